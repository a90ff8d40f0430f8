//! A session process's permission to parse, plan and run statements. The server grants `--max-running-queries` of them.
//!
//! After the login, each message on the control socket is one signed byte. Turns are numbered from 1 to 127 in a
//! circle, so that a late message about an earlier turn is ignored.
//!
//! | From | Byte | Meaning |
//! |---|---|---|
//! | process | `n` | It asks for turn `n`. |
//! | process | 0 | It gives the turn back, or no longer waits for it. |
//! | server | `n` | Turn `n` is granted. |
//! | server | `-n` | The client cancels what turn `n` is for. |
//!
//! **Invariant:** a process without a turn computes nothing, and keeps little memory. So the number of turns bounds the
//! memory of all processes together.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};
use topic_tables::Session;

use super::error::{Ended, Refusal};
use super::memory::{EXIT_KEEPS_TOO_MUCH, Memory};

const GIVE_BACK: i8 = 0;

/// How long the tasks of a query that has ended may take to free their memory.
const CLEAN_UP_TIME: Duration = Duration::from_secs(5);

pub(super) struct Turn {
    control: UnixStream,
    number: i8,
    pub(super) state: State,
    pub(super) memory: Memory,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    NotHeld,
    Held,
    /// It is held, and a query has been started in it.
    Used,
}

impl Turn {
    pub(super) fn new(control: UnixStream, memory: Memory) -> Self {
        Turn { control, number: 0, state: State::NotHeld, memory }
    }

    /// Waits for a turn, unless one is held. The session's time limit counts from the start of the wait.
    pub(super) async fn take(&mut self, session: &mut Session) -> Result<(), Ended> {
        if self.state != State::NotHeld {
            return Ok(());
        }
        self.number = self.number % i8::MAX + 1;
        self.control.write_i8(self.number).await.map_err(Ended::of_io)?;
        session.counts_from = Some(Instant::now());
        let refusal = match session.limits().timed(async { Ok(self.answer().await) }).await {
            Ok(1..) => {
                self.state = State::Held;
                return Ok(());
            }
            Ok(_) => Refusal::cancelled(),
            Err(late) => Refusal::new("53400", format!("{late} while it waited for a turn (--max-running-queries)")),
        };
        self.control.write_i8(GIVE_BACK).await.map_err(Ended::of_io)?;
        Err(refusal.into())
    }

    /// Resolves when the client cancels the work of this turn. It is cancellation safe.
    pub(super) async fn cancelled(&mut self) {
        while self.answer().await > 0 {}
    }

    /// Ignores the cancellations so far, which came while no request was running.
    pub(super) fn forget_cancellations(&mut self) {
        while let Ok(1..) = self.control.try_read(&mut [0; 64]) {}
    }

    /// Waits until the queries that were dropped have stopped and freed their memory, and gives the turn back. If they
    /// do not stop, the server kills the process. If the memory stays, the process exits.
    pub(super) async fn give_back(&mut self) -> Result<(), Ended> {
        workers_rest().await;
        let deadline = Instant::now() + CLEAN_UP_TIME;
        while self.memory.is_large() {
            if Instant::now() > deadline {
                std::process::exit(EXIT_KEEPS_TOO_MUCH);
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.state = State::NotHeld;
        self.control.write_i8(GIVE_BACK).await.map_err(Ended::of_io)
    }

    /// Returns the server's next byte about the current turn, or 0 if the server is gone.
    async fn answer(&mut self) -> i8 {
        loop {
            match self.control.read_i8().await {
                Ok(byte) if byte.wrapping_abs() != self.number => {}
                answer => return answer.unwrap_or(0),
            }
        }
    }
}

/// Resolves once each worker thread has been out of work. The connection itself runs on another thread.
async fn workers_rest() {
    let metrics = Handle::current().metrics();
    for worker in 0..metrics.num_workers() {
        // The count is odd while the worker is parked.
        let before = metrics.worker_park_unpark_count(worker);
        while before.is_multiple_of(2) && metrics.worker_park_unpark_count(worker) == before {
            sleep(Duration::from_millis(1)).await;
        }
    }
}
