use std::future::{pending, ready};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};

use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::*;
use crate::net::{BoundPort, TcpStream};
use crate::{HashSet, Thread, clock, random, spawn, spawn_with_result, while_serving};

const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1)), 7);
const MINUTE: Duration = Duration::from_secs(60);

fn start_echo() -> Process {
    let serve = async || {
        let listener = BoundPort::bind(SERVER).unwrap().attach().unwrap();
        loop {
            let (mut input, mut output) = listener.accept().await.unwrap().0.into_split();
            spawn(TaskKind::Connection("echo"), async move { drop(tokio::io::copy(&mut input, &mut output).await) });
        }
    };
    Process::start(SERVER.ip(), async move {
        Thread::start("echo", TaskKind::Duty("echo"), serve).unwrap();
        pending().await
    })
}

#[test]
fn a_seed_decides_everything() {
    let history = async || {
        start_echo();
        let (go, waiting) = tokio::sync::watch::channel(());
        let client = |_| {
            let mut waiting = waiting.clone();
            spawn_with_result("client", async move {
                waiting.changed().await.unwrap();
                let branch = crate::select! { a = ready(1) => a, b = ready(2) => b };
                let sent = format!("{branch} {} {:?}", random::uuid(), HashSet::from_iter(0..100));
                let (mut socket, mut echoed) = (TcpStream::connect(SERVER).await.unwrap(), String::new());
                socket.write_all(sent.as_bytes()).await.unwrap();
                socket.shutdown().await.unwrap();
                socket.read_to_string(&mut echoed).await.unwrap();
                assert_eq!(echoed, sent);
                (echoed, clock::wall())
            })
        };
        let clients: Vec<_> = (0..20).map(client).collect();
        sleep(MINUTE).await;
        go.send_replace(());
        futures_util::future::try_join_all(clients).await.unwrap()
    };
    assert_eq!(run(1, history()), run(1, history()));
    assert_ne!(run(1, history()).trace, run(2, history()).trace);
}

#[test]
fn a_freeze_and_a_partition_delay_bytes_and_a_kill_closes_sockets() {
    run(1, async {
        let server = start_echo();
        let mut socket = TcpStream::connect(SERVER).await.unwrap();
        let faults: [&dyn Fn(); 2] = [&|| server.freeze(), &|| partition(SERVER.ip(), Ipv4Addr::LOCALHOST.into())];
        for fault in faults {
            fault();
            socket.write_u8(5).await.unwrap();
            timeout(MINUTE, socket.read_u8()).await.unwrap_err();
            server.resume();
            heal();
            assert_eq!(socket.read_u8().await.unwrap(), 5);
        }
        server.kill();
        assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
        assert!(socket.has_hung_up());
        assert_eq!(TcpStream::connect(SERVER).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
        start_echo();
        TcpStream::connect(SERVER).await.unwrap();
    });
}

#[test]
fn the_kind_of_a_task_decides_whether_its_process_survives() {
    for (kind, ending, survives, failures) in [
        (TaskKind::Duty("task"), "panic", false, 1),
        (TaskKind::Duty("task"), "return", false, 1),
        (TaskKind::Duty("task"), "return during shutdown", true, 0),
        (TaskKind::Critical("task"), "panic", false, 1),
        (TaskKind::Critical("task"), "return", true, 0),
        (TaskKind::Connection("task"), "panic", true, 1),
        (TaskKind::Job("task"), "panic", true, 1),
    ] {
        let outcome = run(1, async move {
            let process = Process::start(SERVER.ip(), async move {
                spawn(kind, async move {
                    sleep(if ending == "return during shutdown" { 3 * MINUTE } else { MINUTE }).await;
                    assert_ne!(ending, "panic");
                });
                while_serving(sleep(2 * MINUTE)).await;
                pending().await
            });
            sleep(4 * MINUTE).await;
            process.is_alive()
        });
        assert_eq!((outcome.result, outcome.failures.len()), (survives, failures), "{kind:?}: {ending}");
    }
}

#[test]
fn blocking_calls_share_their_device_and_delay_results_and_wake_ups() {
    run(1, async {
        let device = Device::idle();
        let calls = |count| {
            let device = device.clone();
            crate::blocking("calls", move || (0..count).for_each(|_| device.occupy(Duration::from_micros(250))))
        };
        let (long, short) = (calls(4000), calls(40));
        short.await.unwrap();
        assert!((10..50).contains(&clock::since_start().as_millis()), "{:?}", clock::since_start());
        long.await.unwrap();
        assert!((1010..1015).contains(&clock::since_start().as_millis()), "{:?}", clock::since_start());

        let (done, is_done) = tokio::sync::oneshot::channel();
        spawn(TaskKind::Job("commit"), async move {
            device.occupy(MINUTE);
            done.send(()).unwrap();
            pending().await
        });
        is_done.await.unwrap();
        assert_eq!(clock::since_start().as_secs(), 61);
    });
}

#[test]
fn a_leap_counts_for_ages_and_long_sleeps_but_not_for_sessions_and_timers() {
    run(1, async {
        let long = spawn_with_result("long", clock::sleep_long(10 * MINUTE).map(|()| clock::session_time()));
        let timer = spawn_with_result("timer", sleep(10 * MINUTE).map(|()| clock::session_time()));
        sleep(MINUTE).await;
        assert_eq!(Process::FIRST.tasks(), ["main", "long", "timer"]);
        leap(7 * MINUTE);
        assert_eq!((clock::unix(), clock::since_start()), (UNIX_START + 8 * MINUTE, 8 * MINUTE));
        assert_eq!((long.await.unwrap(), timer.await.unwrap()), (3 * MINUTE, 10 * MINUTE));
    });
}
