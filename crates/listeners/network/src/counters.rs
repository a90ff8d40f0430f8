//! A listener's counters for metrics. They are independent of each other, so all accesses use relaxed ordering.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Live counters of the listener, updated by all connections. [`Self::read`] takes a snapshot.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    opened: AtomicU64,
    closed: AtomicU64,
    handshakes: AtomicU64,
    refused: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    paused: AtomicU64,
    checksum_errors: AtomicU64,
    moved: AtomicU64,
}

/// A snapshot of a listener's counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ListenerStats {
    /// Connections accepted since the start (`pulsar_connection_created_total_count`).
    pub opened: u64,
    /// Connections closed since the start (`pulsar_connection_closed_total_count`).
    pub closed: u64,
    /// Connections open now (`pulsar_active_connections`).
    pub active: u64,
    /// Completed handshakes (`pulsar_connection_create_success_count`).
    pub handshakes: u64,
    /// Connections that closed without completing the handshake, including refused ones
    /// (`pulsar_connection_create_fail_count`).
    pub refused: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Connections whose reading is currently paused by back-pressure (`pulsar_broker_throttled_connections`).
    pub paused: u64,
    /// Messages refused because their checksum was wrong.
    pub checksum_errors: u64,
    /// Number of times that a connection has moved to another shard thread.
    pub moved: u64,
}

impl Counters {
    /// Takes a snapshot. The counters are read one at a time, so the snapshot is not atomic.
    pub(crate) fn read(&self) -> ListenerStats {
        // Read `closed` first, so that `active` never falls below zero.
        let closed = self.closed.load(Relaxed);
        let opened = self.opened.load(Relaxed);
        ListenerStats {
            opened,
            closed,
            active: opened.saturating_sub(closed),
            handshakes: self.handshakes.load(Relaxed),
            refused: self.refused.load(Relaxed),
            bytes_in: self.bytes_in.load(Relaxed),
            bytes_out: self.bytes_out.load(Relaxed),
            paused: self.paused.load(Relaxed),
            checksum_errors: self.checksum_errors.load(Relaxed),
            moved: self.moved.load(Relaxed),
        }
    }

    pub(crate) fn opened(&self) {
        self.opened.fetch_add(1, Relaxed);
    }

    pub(crate) fn closed(&self) {
        self.closed.fetch_add(1, Relaxed);
    }

    pub(crate) fn handshake(&self) {
        self.handshakes.fetch_add(1, Relaxed);
    }

    pub(crate) fn refused(&self) {
        self.refused.fetch_add(1, Relaxed);
    }

    #[inline]
    pub(crate) fn received(&self, bytes: usize) {
        self.bytes_in.fetch_add(bytes as u64, Relaxed);
    }

    #[inline]
    pub(crate) fn sent(&self, bytes: usize) {
        self.bytes_out.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn paused(&self) {
        self.paused.fetch_add(1, Relaxed);
    }

    pub(crate) fn resumed(&self) {
        self.paused.fetch_sub(1, Relaxed);
    }

    pub(crate) fn moved(&self) {
        self.moved.fetch_add(1, Relaxed);
    }

    pub(crate) fn checksum_error(&self) {
        self.checksum_errors.fetch_add(1, Relaxed);
    }
}
