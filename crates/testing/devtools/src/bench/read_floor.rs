//! The baseline for reading a backlog: two threads read one file in direct reads of 1 MiB, compute the checksum of each, and
//! write it to a socket. There is no protocol, index or interleaving.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};

use super::baseline::{BLOCK_BYTES, aligned};
use super::figures::Figures;
use super::server::ScratchDir;
use super::{backlog, incompressible, now, process};
use crate::run::{Failed, failed};

const READ_BYTES: usize = 1 << 20;
const THREADS: usize = 2;

/// Writes a file of `megabytes`, and measures the threads that send it.
pub(super) fn drain(megabytes: u64) -> Result<Figures, Failed> {
    let folder = ScratchDir::new()?;
    let flags = OFlags::CREATE | OFlags::RDWR;
    #[cfg(target_os = "linux")]
    let flags = flags | OFlags::DIRECT;
    let file = rustix::fs::open(folder.path().join("backlog"), flags, Mode::RUSR | Mode::WUSR).map_err(failed)?;
    measure(&file.into(), (megabytes as usize * 1_000_000).div_ceil(READ_BYTES)).map_err(failed)
}

fn measure(mut file: &File, reads: usize) -> io::Result<Figures> {
    let mut memory = incompressible(READ_BYTES + BLOCK_BYTES).to_vec();
    (0..reads).try_for_each(|_| file.write_all(aligned(&mut memory)))?;
    file.sync_all()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let server = listener.accept()?.0;
    let sockets = (0..THREADS).map(|_| server.try_clone()).collect::<io::Result<Vec<_>>>()?;
    // The client sees the end when both threads have closed their sockets.
    drop(server);
    let started = now();
    let cpu = std::thread::scope(|scope| {
        let start = |(first, socket)| scope.spawn(move || send(file, (first..reads).step_by(THREADS), socket));
        let threads = Vec::from_iter(sockets.into_iter().enumerate().map(start));
        while client.read(&mut memory)? > 0 {}
        threads.into_iter().map(|thread| thread.join().expect("sending does not panic")).sum::<io::Result<Duration>>()
    })?;
    Ok(backlog::rate_and_cost((reads * READ_BYTES) as f64, now() - started, cpu))
}

/// Sends the parts of the file with these numbers, and returns the CPU time of the calling thread.
fn send(file: &File, numbers: impl Iterator<Item = usize>, mut socket: TcpStream) -> io::Result<Duration> {
    let mut memory = vec![0; READ_BYTES + BLOCK_BYTES];
    let buffer = aligned(&mut memory);
    for number in numbers {
        file.read_exact_at(buffer, (number * READ_BYTES) as u64)?;
        std::hint::black_box(checksum::of_payload(buffer));
        socket.write_all(buffer)?;
    }
    Ok(process::cpu_of_this_thread())
}
