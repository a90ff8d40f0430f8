//! Who is at the other end of a TCP connection: which user, or which part of the network.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

/// Whether both ends of an established IPv4 loopback connection are known to belong to one user. It blocks.
///
/// # Errors
/// The system does not tell. Only Linux does.
pub fn is_same_user(here: SocketAddr, there: SocketAddr) -> io::Result<bool> {
    let sockets = crate::read_on_linux("/proc/self/net/tcp")?;
    Ok(owner(&sockets, here, there).is_some_and(|user| owner(&sockets, there, here) == Some(user)))
}

/// Whether `peer` is in a network to which this machine is attached, and is not a gateway. Only Linux tells.
pub fn is_neighbour(peer: Ipv4Addr) -> bool {
    crate::read_on_linux("/proc/self/net/route").is_ok_and(|routes| is_neighbour_by(&routes, peer))
}

fn is_neighbour_by(table: &str, peer: Ipv4Addr) -> bool {
    let peer = u32::from_ne_bytes(peer.octets());
    let routes = Vec::from_iter(table.lines().filter_map(|line| {
        let column = |index| u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok();
        Some((column(1)?, column(2)?, column(7)?))
    }));
    routes.iter().any(|&(network, gateway, mask)| gateway == 0 && mask != 0 && peer & mask == network)
        && routes.iter().all(|&(_, gateway, _)| gateway != peer)
}

/// Returns the uid of an established socket from the kernel's TCP table. Other states are ignored, because such sockets
/// are listed as root's whoever owned them.
fn owner(sockets: &str, from: SocketAddr, to: SocketAddr) -> Option<&str> {
    const ESTABLISHED: &str = "01";
    let format_address = |address| match address {
        SocketAddr::V4(v4) => Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(v4.ip().octets()), v4.port())),
        SocketAddr::V6(_) => None,
    };
    let row = format!(": {} {} {ESTABLISHED} ", format_address(from)?, format_address(to)?);
    // The uid follows the columns for the queues, the timer and the retransmissions.
    sockets.split_once(&row)?.1.split_whitespace().nth(3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn neither_the_gateway_nor_what_is_behind_it_is_a_neighbour() {
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
            eth0 00000000 010011AC 0003 0 0 0 00000000 0 0 0\n\
            eth0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n";
        let peers = [[172, 17, 0, 3], [172, 17, 0, 1], [192, 168, 65, 1], [127, 0, 0, 1]];
        assert_eq!(peers.map(|peer| is_neighbour_by(table, peer.into())), [true, false, false, false]);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn only_established_sockets_have_an_owner() {
        let sockets = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:0001 0100007F:0002 01 00000000:00000000 00:00000000 00000000     0        0 4711 1\n\
            1: 0100007F:0002 0100007F:0001 01 00000000:00000000 00:00000000 00000000  1000        0 4712 1\n\
            2: 0100007F:0003 0100007F:0001 05 00000000:00000000 03:00001770 00000000     0        0 0 3\n";
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        for (from, to, expected) in [(1, 2, Some("0")), (2, 1, Some("1000")), (3, 1, None), (4, 1, None)] {
            assert_eq!(owner(sockets, at(from), at(to)), expected, "{from} to {to}");
        }
    }
}
