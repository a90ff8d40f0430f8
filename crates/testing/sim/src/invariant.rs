//! The error for a violated invariant, and the macro that checks an invariant.

use std::fmt;

/// The description of an invariant that a simulation violated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantError(pub String);

impl fmt::Display for InvariantError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns an [`InvariantError`] with the formatted message unless the condition holds.
macro_rules! ensure_invariant {
    ($holds:expr, $($what:tt)*) => {
        if !$holds {
            return Err($crate::invariant::InvariantError(format!($($what)*)));
        }
    };
}
pub(crate) use ensure_invariant;
