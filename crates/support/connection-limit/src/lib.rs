//! Connection limits for a port, and the choice of which connection to evict when a limit is reached.
//!
//! A connection is *busy* while closing it would lose work; otherwise it is *idle*. At a limit, the connection that has
//! been idle longest is evicted in favor of the new one, so untrusted clients cannot lock others out by merely holding
//! connections open. A busy connection is never evicted.
//!
//! The crate must not depend on protocols or sockets. Read [`ConnectionLimiter::acquire`] first, then `table`, which
//! makes the decisions and contains most of the tests.

mod table;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::table::Table;

/// The maximum numbers of connections. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    pub in_all: Option<usize>,
    /// The limit for connections from one IP address.
    pub by_address: Option<usize>,
    /// The limit for idle connections.
    pub waiting: Option<usize>,
}

/// A limit is reached, and all connections that could be evicted are busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    #[error("the connection limit is reached and all connections are busy")]
    InAll,
    #[error("the per-address connection limit of {0} is reached and all its connections are busy")]
    ByAddress(IpAddr),
}

/// Enforces the connection limits of one port, or of several that share them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Seats {
    table: Arc<Mutex<Table<oneshot::Sender<()>>>>,
}

/// The permit of one connection to stay open. Dropping it frees its slot.
#[derive(Debug)]
pub struct Seat {
    seats: Seats,
    id: u64,
}

/// A future that resolves when the connection is evicted, after which it must be closed without a response. It never
/// resolves while the connection is busy.
#[derive(Debug)]
pub struct Replaced(oneshot::Receiver<()>);

impl Seats {
    pub fn new(limits: Limits) -> Self {
        Self { table: Arc::new(Mutex::new(Table::new(limits))) }
    }

    /// Acquires a permit for a new connection, which starts out idle. This may evict another idle connection.
    ///
    /// # Errors
    /// [`LimitReached`]: no connection can be evicted for it.
    pub fn take(&self, address: IpAddr) -> Result<(Seat, Replaced), Full> {
        let (end, ended) = oneshot::channel();
        let (id, replaced) = self.table.lock().take(address, end)?;
        // Dropping the sender notifies the evicted connection. This is done outside the lock.
        drop(replaced);
        Ok((Seat { seats: self.clone(), id }, Replaced(ended)))
    }
}

impl Seat {
    /// Marks the connection as busy. Returns `false` if it has been evicted, in which case it must not start any work.
    pub fn begin(&self) -> bool {
        self.seats.table.lock().begin(self.id)
    }

    /// Marks the connection as idle again.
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
        // Nothing is ever sent: eviction drops the sender.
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
            assert!(second.begin(), "dropping an evicted permit does not free its successor's slot");
            assert_eq!(seats.take(address).unwrap_err(), Full::InAll);
            drop(second);
            seats.take(address).unwrap();
        });
    }
}
