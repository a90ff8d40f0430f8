//! Who may stay connected to a port, and who has to go when it is full.
//!
//! What lives here: limits of connections, and the choice between them. A connection is *at work* while something would be lost with
//! it; else it *waits*, and gives its seat to a newcomer when there is no other. So strangers who only hold connections open keep
//! nobody out. What it must never know: protocols, sockets. Read first: [`Seats::take`], then `table`, which decides, with its tests.

mod table;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::table::Table;

/// How many connections there may be. `None`: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    pub in_all: Option<usize>,
    /// From one address.
    pub by_address: Option<usize>,
    /// Those that are not at work.
    pub waiting: Option<usize>,
}

/// Everybody who could make room is at work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    #[error("as many connections are at work as there may be")]
    InAll,
    #[error("as many connections of {0} are at work as one address may have")]
    ByAddress(IpAddr),
}

/// The seats of one port, or of several that share them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Seats {
    table: Arc<Mutex<Table<oneshot::Sender<()>>>>,
}

/// The seat of one connection; dropping it frees the seat.
#[derive(Debug)]
pub struct Seat {
    seats: Seats,
    id: u64,
}

/// Resolves when the seat has gone to another: the connection is to be ended without a word. Never while it is at work.
#[derive(Debug)]
pub struct Replaced(oneshot::Receiver<()>);

impl Seats {
    pub fn new(limits: Limits) -> Self {
        Self { table: Arc::new(Mutex::new(Table::new(limits))) }
    }

    /// A seat for a connection that has just come, and waits.
    ///
    /// # Errors
    /// [`Full`]: nobody can be sent away for it.
    pub fn take(&self, address: IpAddr) -> Result<(Seat, Replaced), Full> {
        let (end, ended) = oneshot::channel();
        let (id, replaced) = self.table.lock().take(address, end)?;
        // Tells it, without the lock.
        drop(replaced);
        Ok((Seat { seats: self.clone(), id }, Replaced(ended)))
    }
}

impl Seat {
    /// The connection is at work from now on. `false`: its seat has gone to another, and it must not begin.
    pub fn begin(&self) -> bool {
        self.seats.table.lock().begin(self.id)
    }

    /// It waits again.
    pub fn rest(&self) {
        self.seats.table.lock().rest(self.id);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let own = self.seats.table.lock().leave(self.id);
        drop(own);
    }
}

impl Future for Replaced {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // Nobody sends anything: the other end is dropped.
        Pin::new(&mut self.0).poll(cx).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seat_is_free_again_after_its_connection_and_the_replaced_one_hears_of_it() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let address = IpAddr::from([10, 0, 0, 1]);
            let seats = Seats::new(Limits { in_all: Some(1), ..Limits::default() });
            let (first, replaced) = seats.take(address).unwrap();
            assert!(first.begin());
            assert_eq!(seats.take(address).unwrap_err(), Full::InAll);
            first.rest();
            let (second, _) = seats.take(address).unwrap();
            replaced.await;
            assert!(!first.begin());
            drop(first);
            assert!(second.begin(), "the seat is not the first one's to free");
            assert_eq!(seats.take(address).unwrap_err(), Full::InAll);
            drop(second);
            seats.take(address).unwrap();
        });
    }
}
