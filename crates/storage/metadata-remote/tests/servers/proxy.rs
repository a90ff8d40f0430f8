//! A TCP proxy between a store and its server that injects network faults.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NetworkCondition {
    Healthy,
    /// Requests are delivered, but responses are dropped.
    NoAnswers,
    /// Requests are dropped.
    NoRequests,
    /// Requests are held back until the condition changes.
    LateRequests,
    /// Existing connections are closed, and so are new ones.
    Cut,
}

pub(crate) struct Proxy {
    pub(crate) port: u16,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    condition: watch::Sender<NetworkCondition>,
    /// Counts the cuts, so that a short one is not overlooked.
    cuts: watch::Sender<u64>,
    /// The bytes dropped since the condition last changed.
    swallowed: Mutex<Vec<u8>>,
    swallowed_more: Notify,
    /// The first megabyte that the server has sent.
    answers: Mutex<Vec<u8>>,
}

impl Proxy {
    pub(crate) async fn to(target: u16) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(Shared {
            condition: watch::Sender::new(NetworkCondition::Healthy),
            cuts: watch::Sender::new(0),
            swallowed: Mutex::default(),
            swallowed_more: Notify::new(),
            answers: Mutex::default(),
        });
        let task = tokio::spawn(serve(listener, target, shared.clone()));
        Proxy { port, shared, task }
    }

    pub(crate) fn set(&self, condition: NetworkCondition) {
        self.shared.swallowed.lock().clear();
        self.shared.condition.send_replace(condition);
        if condition == NetworkCondition::Cut {
            self.shared.cuts.send_modify(|cuts| *cuts += 1);
        }
    }

    /// Returns whether the server has sent data that contains `text`.
    pub(crate) fn has_answered(&self, text: &str) -> bool {
        self.shared.answers.lock().windows(text.len()).any(|window| window == text.as_bytes())
    }

    /// Waits until the proxy has dropped data that contains `text`.
    pub(crate) async fn wait_until_dropped(&self, text: &str) {
        loop {
            let more = self.shared.swallowed_more.notified();
            if self.shared.swallowed.lock().windows(text.len()).any(|window| window == text.as_bytes()) {
                return;
            }
            more.await;
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
        self.set(NetworkCondition::Cut);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Requests,
    Answers,
}

async fn serve(listener: TcpListener, target: u16, shared: Arc<Shared>) {
    loop {
        let (client, _) = listener.accept().await.unwrap();
        let cuts = shared.cuts.subscribe();
        if *shared.condition.borrow() == NetworkCondition::Cut {
            continue;
        }
        // If the server refuses because it is being killed, the client's connection is closed too.
        let Ok(server) = TcpStream::connect(("127.0.0.1", target)).await else { continue };
        let ((client_in, client_out), (server_in, server_out)) = (client.into_split(), server.into_split());
        tokio::spawn(forward(client_in, server_out, shared.clone(), cuts.clone(), Direction::Requests));
        tokio::spawn(forward(server_in, client_out, shared.clone(), cuts, Direction::Answers));
    }
}

async fn forward(
    from: OwnedReadHalf,
    to: OwnedWriteHalf,
    shared: Arc<Shared>,
    mut cuts: watch::Receiver<u64>,
    direction: Direction,
) {
    let is_cut = async { drop(cuts.changed().await) };
    tokio::select! {
        // Check for a cut first, so that no data is forwarded after one.
        biased;
        () = is_cut => {}
        () = pass(from, to, &shared, direction) => {}
    }
}

async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, shared: &Shared, direction: Direction) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(size @ 1..) = from.read(&mut buffer).await {
        if direction == Direction::Answers && shared.answers.lock().len() < 1 << 20 {
            shared.answers.lock().extend_from_slice(&buffer[..size]);
        }
        let mut condition = shared.condition.subscribe();
        if direction == Direction::Requests
            && condition.wait_for(|current| *current != NetworkCondition::LateRequests).await.is_err()
        {
            return;
        }
        let swallow = matches!(
            (*shared.condition.borrow(), direction),
            (NetworkCondition::NoAnswers, Direction::Answers) | (NetworkCondition::NoRequests, Direction::Requests)
        );
        if swallow {
            shared.swallowed.lock().extend_from_slice(&buffer[..size]);
            shared.swallowed_more.notify_waiters();
        } else if to.write_all(&buffer[..size]).await.is_err() {
            return;
        }
    }
}
