//! Back-pressure on a connection that has too many publishes waiting to become durable.

/// Stops reading at `limit` unanswered publishes and resumes at half of that, so that reading does not toggle with
/// every publish.
#[derive(Debug)]
pub(super) struct Throttle {
    limit: usize,
    pending: usize,
    stopped: bool,
}

impl Throttle {
    /// A `limit` of 0 is treated as 1.
    pub(super) fn new(limit: usize) -> Self {
        Self { limit: limit.max(1), pending: 0, stopped: false }
    }

    /// Records that a publish has been handed to its topic and awaits an answer.
    pub(super) fn published(&mut self) {
        self.pending += 1;
        self.stopped |= self.pending >= self.limit;
    }

    /// Records that `count` publishes have been answered, or never will be.
    pub(super) fn answered(&mut self, count: usize) {
        assert!(count <= self.pending, "{count} publishes answered, but only {} pending", self.pending);
        self.pending -= count;
        self.stopped &= self.pending > self.limit / 2;
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_at_the_limit_and_goes_on_at_half() {
        let mut throttle = Throttle::new(4);
        let mut trace = String::new();
        for step in "++++-+--+-".chars() {
            match step {
                '+' => throttle.published(),
                _ => throttle.answered(1),
            }
            trace.push(if throttle.is_stopped() { 'S' } else { '.' });
        }
        assert_eq!(trace, "...SSSS...");
        let mut narrow = Throttle::new(1);
        narrow.published();
        assert!(narrow.is_stopped());
        narrow.answered(1);
        assert!(!narrow.is_stopped());
    }
}
