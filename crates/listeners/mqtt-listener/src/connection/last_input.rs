//! Decides how long a connection that has ended goes on reading what its client had sent.
//!
//! A pending read does not prove that nothing is left. The runtime may not have asked the kernel yet, or the bytes may
//! still be in the client's socket buffer. So reading ends after a silence, or at a limit if the client goes on sending.

use std::time::Duration;

use tokio::time::Instant;

/// This is more than the socket buffers of both sides hold by default.
const MAX_BYTES: usize = 16 << 20;

/// The next connection waits meanwhile, so reading ends this long after its first mebibyte.
const MAX_TIME: Duration = Duration::from_secs(4);
const UNTIMED_BYTES: usize = 1 << 20;

const SILENCE_WITHIN_PACKET: Duration = Duration::from_secs(1);
const SILENCE_BETWEEN_PACKETS: Duration = Duration::from_millis(2);
const MAX_WAITS_BETWEEN_PACKETS: u8 = 16;

#[derive(Default)]
pub(super) struct LastInput {
    read_bytes: usize,
    timed_since: Option<Instant>,
    waits_between_packets: u8,
    silent_at: Option<Instant>,
    is_finished: bool,
}

impl LastInput {
    pub(super) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns when [`Self::on_timer`] is due.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.silent_at
    }

    pub(super) fn finish(&mut self) {
        (self.is_finished, self.silent_at) = (true, None);
    }

    pub(super) fn on_read(&mut self, bytes: usize, now: Instant) {
        self.silent_at = None;
        self.read_bytes += bytes;
        let is_late = self.read_bytes >= UNTIMED_BYTES && now - *self.timed_since.get_or_insert(now) >= MAX_TIME;
        self.is_finished |= is_late || self.read_bytes >= MAX_BYTES;
    }

    /// Silence proves nothing while the broker is not reading.
    pub(super) fn on_paused(&mut self) {
        self.silent_at = None;
    }

    /// Notes that a read has found nothing, and returns whether that changes the state.
    pub(super) fn on_pending(&mut self, is_within_packet: bool, now: Instant) -> bool {
        if self.silent_at.is_some() {
            return false;
        }
        if is_within_packet {
            self.silent_at = Some(now + SILENCE_WITHIN_PACKET);
        } else if self.waits_between_packets < MAX_WAITS_BETWEEN_PACKETS {
            self.waits_between_packets += 1;
            self.silent_at = Some(now + SILENCE_BETWEEN_PACKETS);
        } else {
            self.finish();
        }
        true
    }

    pub(super) fn on_timer(&mut self, now: Instant) {
        if self.silent_at.is_some_and(|at| at <= now) {
            self.finish();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_silence_while_the_broker_reads_ends_the_input() {
        let (mut input, start) = (LastInput::default(), Instant::now());
        let later = start + SILENCE_WITHIN_PACKET;
        assert!(input.on_pending(false, start));
        input.on_paused();
        input.on_timer(later);
        assert!(input.on_pending(true, later) && !input.on_pending(true, later));
        input.on_timer(later + SILENCE_BETWEEN_PACKETS);
        assert!(!input.is_finished());
        input.on_timer(later + SILENCE_WITHIN_PACKET);
        assert!(input.is_finished() && input.deadline().is_none());
    }

    #[test]
    fn a_client_that_goes_on_sending_is_cut_off() {
        for (bytes, is_within_packet, seconds, reads) in
            [(10, false, 1, 17), (1 << 19, true, 0, 32), (1 << 19, true, 1, 6)]
        {
            let (mut input, mut now) = (LastInput::default(), Instant::now());
            for _ in 0..reads {
                assert!(!input.is_finished());
                input.on_pending(is_within_packet, now);
                input.on_read(bytes, now);
                now += Duration::from_secs(seconds);
            }
            assert!(input.is_finished());
        }
    }
}
