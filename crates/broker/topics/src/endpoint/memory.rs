//! The memory that publishes take along until they have an outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// What an unanswered publish takes besides its entry, summed over all queues that it passes through.
pub const PUBLISH_OVERHEAD_BYTES: usize = 512;

/// Bytes of unanswered publishes, which count towards a total until they are removed or this value is dropped. Whoever
/// holds the publishes holds this too, so a close cannot forget their memory.
///
/// A connection has one total for each tenant, and charges it to the publish buffer before it waits. The buffer, which all
/// threads share, is thus not updated for each message.
#[derive(Default)]
pub struct PublishMemory {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl PublishMemory {
    /// Returns further bytes of the same total.
    #[inline]
    #[must_use]
    pub fn beside(&self, bytes: usize) -> Self {
        self.total.fetch_add(bytes, Ordering::Relaxed);
        Self { total: Arc::clone(&self.total), bytes }
    }

    #[inline]
    pub fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    #[inline]
    pub fn remove(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "{bytes} bytes of publishes are released, but only {} are held", self.bytes);
        self.bytes -= bytes;
        self.total.fetch_sub(bytes, Ordering::Relaxed);
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub fn total(&self) -> usize {
        self.total.load(Ordering::Relaxed)
    }
}

impl Drop for PublishMemory {
    #[inline]
    fn drop(&mut self) {
        self.remove(self.bytes);
    }
}
