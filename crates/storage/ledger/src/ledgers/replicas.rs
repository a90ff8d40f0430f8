//! Decides which replica a read is sent to, and when the next replica is tried.

use std::collections::VecDeque;
use std::time::Duration;

/// Speculative reads: how long a reader waits for a bookie before it also asks the next one. The defaults are those of
/// the BookKeeper client; a Pulsar broker disables speculative reads.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Speculation {
    /// `speculativeReadTimeout`: the wait for the first bookie.
    pub first_wait: Duration,
    /// `speculativeReadTimeoutBackoffMultiplier`: the factor by which the wait grows for each further bookie.
    pub growth: f64,
    /// `maxSpeculativeReadTimeout`: the upper limit of the growing wait.
    pub longest_wait: Duration,
}

impl Default for Speculation {
    fn default() -> Speculation {
        let wait = Duration::from_secs(2);
        Speculation { first_wait: wait, growth: 2.0, longest_wait: wait }
    }
}

impl Speculation {
    fn wait_after(&self, before: Duration) -> Duration {
        let grown = Duration::try_from_secs_f64(before.as_secs_f64() * self.growth);
        grown.map_or(self.longest_wait, |grown| grown.min(self.longest_wait))
    }
}

/// The bookies that hold the entries of one read, as positions in the ensemble.
///
/// They are asked one after another: the next bookie is asked when one fails or takes too long.
pub(super) struct Replicas {
    /// Bookies that have not been asked yet.
    waiting: VecDeque<usize>,
    /// Bookies with an outstanding request, in the order in which they were asked.
    asked: Vec<usize>,
    speculation: Option<Speculation>,
    /// The speculative timeout of the bookie that was asked last.
    timeout: Option<Duration>,
}

impl Replicas {
    /// `order` lists the positions to ask. Without `speculation`, only a failure moves on to the next one.
    pub(super) fn new(order: Vec<usize>, speculation: Option<Speculation>) -> Replicas {
        Replicas { waiting: order.into(), asked: Vec::new(), speculation, timeout: None }
    }

    /// Returns the next position to ask, or `None` if all have been asked.
    pub(super) fn ask_next(&mut self) -> Option<usize> {
        let position = self.waiting.pop_front()?;
        self.asked.push(position);
        self.timeout = self.speculation.map(|speculation| match self.timeout {
            None => speculation.first_wait,
            Some(before) => speculation.wait_after(before),
        });
        Some(position)
    }

    /// How long to wait for a response before asking the next bookie. `None` if no bookie is left or speculative reads
    /// are off.
    pub(super) fn timeout(&self) -> Option<Duration> {
        self.timeout.filter(|_| !self.waiting.is_empty())
    }

    pub(super) fn failed(&mut self, position: usize) {
        self.asked.retain(|asked| *asked != position);
    }

    /// Returns the positions that were asked before `position` and have not answered yet.
    pub(super) fn slower_than(&self, position: usize) -> impl Iterator<Item = usize> {
        self.asked.iter().copied().take_while(move |asked| *asked != position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bookies 2, 0 and 1 hold an entry. Input: `~`: no answer in time; `x2`: bookie 2 fails; `0`: bookie 0 returns the
    /// entry. Output: `2`: bookie 2 is asked without a timeout; `2:100`: it is asked with a timeout of 100 ms; `<2`: it
    /// is reported as slow.
    fn check(speculation: Option<Speculation>, input: &str, expected: &str) {
        let mut replicas = Replicas::new(vec![2, 0, 1], speculation);
        let mut out = Vec::new();
        let ask = |replicas: &mut Replicas, out: &mut Vec<String>| {
            if let Some(position) = replicas.ask_next() {
                let timeout = replicas.timeout().map_or_else(String::new, |wait| format!(":{}", wait.as_millis()));
                out.push(format!("{position}{timeout}"));
            }
        };
        ask(&mut replicas, &mut out);
        for word in input.split_whitespace() {
            match word.strip_prefix('x') {
                _ if word == "~" => ask(&mut replicas, &mut out),
                Some(position) => {
                    replicas.failed(position.parse().expect("a position"));
                    ask(&mut replicas, &mut out);
                }
                None => {
                    out.extend(replicas.slower_than(word.parse().expect("a position")).map(|slow| format!("<{slow}")));
                }
            }
        }
        assert_eq!(out.join(" "), expected, "after `{input}`");
    }

    #[test]
    fn the_next_replica_is_asked_after_a_failure() {
        check(None, "2", "2");
        check(None, "x2 0", "2 0");
        check(None, "x2 x0 x1", "2 0 1");
    }

    #[test]
    fn the_next_replica_is_asked_after_a_speculative_timeout() {
        let ms = Duration::from_millis;
        let growing = Some(Speculation { first_wait: ms(100), growth: 1.5, longest_wait: ms(1000) });
        check(growing, "2", "2:100");
        check(growing, "~ ~ 0", "2:100 0:150 1 <2");
        check(growing, "~ ~ 1", "2:100 0:150 1 <2 <0");
        check(growing, "~ 2", "2:100 0:150");
        check(growing, "~ x2 0", "2:100 0:150 1");
        for (growth, second) in [(0.0, 0), (2.0, 200), (1e300, 1000)] {
            let speculation = Speculation { first_wait: ms(100), growth, longest_wait: ms(1000) };
            check(Some(speculation), "~", &format!("2:100 0:{second}"));
        }
    }
}
