//! Tests with peers that violate the protocol.

use std::io::Write as _;
use std::net::Shutdown;

use bookkeeper_proto::wire::Status;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::fixture::{Fixture, eventually, read};

#[test]
fn a_malformed_frame_closes_the_connection() {
    let fixture = Fixture::new();
    let cases: [&[u8]; 9] = [
        // Longer than any frame.
        &[0xff, 0xff, 0xff, 0xff],
        &[0x00, 0x50, 0x28, 0x01],
        // Empty, and too short.
        &[0, 0, 0, 0],
        &[0, 0, 0, 3, 2, 2, 0],
        // READ_LAC and an unknown operation in version 2.
        &[0, 0, 0, 4, 2, 4, 0, 0],
        &[0, 0, 0, 4, 2, 99, 0, 0],
        // A READ without ids, and a fence without its key.
        &[0, 0, 0, 4, 2, 2, 0, 0],
        &[0, 0, 0, 20, 2, 2, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1],
        // The beginning of a protobuf message that goes on beyond the frame.
        &[0, 0, 0, 3, 0x0a, 0x7f, 0x08],
    ];
    for (n, case) in cases.into_iter().enumerate() {
        let mut client = fixture.connect();
        client.stream.write_all(case).unwrap();
        assert!(client.try_receive().is_none(), "{case:?}");
        assert_eq!(fixture.stats.counts().connections_broken, n as u64 + 1, "{case:?}");
    }
    assert_eq!(fixture.connect().ask(read(1, 0)).status(), Status::NoLedger);
}

#[test]
fn any_bytes_leave_the_server_in_good_health() {
    let fixture = Fixture::new();
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..300 {
        let mut client = fixture.connect();
        let mut bytes = Vec::new();
        for _ in 0..random.random_range(1..6) {
            let mut body = vec![0; random.random_range(0..120)];
            random.fill(&mut body[..]);
            // Most frames begin like a real message.
            if let Some(first) = body.first_mut().filter(|_| random.random_bool(0.8)) {
                *first = if random.random_bool(0.5) { 0x0a } else { 2 };
            }
            if let Some(second) = body.get_mut(1).filter(|_| random.random_bool(0.8)) {
                *second = random.random_range(1..9);
            }
            let len = if random.random_bool(0.9) { body.len() as u32 } else { random.random() };
            bytes.extend_from_slice(&len.to_be_bytes());
            bytes.extend_from_slice(&body);
        }
        // The server may close the connection before all bytes are written.
        let _ = client.stream.write_all(&bytes);
        let _ = client.stream.shutdown(Shutdown::Write);
        while client.try_receive_body().is_some() {}
    }
    eventually("all are gone", || fixture.stats.counts().connections == 0);
    assert_eq!(fixture.connect().ask(read(1 << 40, 0)).status(), Status::NoLedger);
    eventually("nothing is held", || fixture.server().held_bytes() == (0, 0));
}

#[test]
fn idle_connections_hold_no_memory_and_block_no_other_client() {
    let fixture = Fixture::new();
    let mut silent: Vec<_> = (0..500).map(|_| fixture.connect()).collect();
    for client in silent.iter_mut().step_by(2) {
        client.stream.write_all(&[0, 0x40, 0, 0, 2]).unwrap();
    }
    eventually("all are open", || fixture.stats.counts().connections == 500);
    assert_eq!(fixture.connect().ask(read(1, 0)).status(), Status::NoLedger);
    assert_eq!(fixture.server().held_bytes(), (0, 0));
    drop(silent);
    eventually("all are gone", || fixture.stats.counts().connections <= 1);
}
