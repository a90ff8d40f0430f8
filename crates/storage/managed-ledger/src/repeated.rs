//! What the log is told of failures: not every repetition.

/// One line a minute is enough for what is tried once a second.
const AGAIN: u32 = 60;

/// Failures in a row of one operation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Repeated(u32);

impl Repeated {
    /// It failed. True: say so.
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
