//! Rate limit for log lines about repeated failures.

/// Every 60th failure is logged, which is one line per minute for an operation that is retried every second.
const AGAIN: u32 = 60;

/// Counts the consecutive failures of one operation, to decide which of them are logged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Repeated(u32);

impl Repeated {
    /// Records a failure, and returns whether it should be logged.
    pub(crate) fn failed(&mut self) -> bool {
        self.0 = self.0.wrapping_add(1);
        self.0 % AGAIN == 1
    }

    pub(crate) fn succeeded(&mut self) {
        self.0 = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_is_told_and_then_one_a_minute() {
        let mut repeated = Repeated::default();
        let told: Vec<u32> = (1..=130).filter(|_| repeated.failed()).collect();
        assert_eq!(told, [1, 61, 121]);
        repeated.succeeded();
        assert!(repeated.failed());
    }
}
