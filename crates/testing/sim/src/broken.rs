//! The error for a violated invariant, and the macro that checks an invariant.

use std::fmt;

/// The description of an invariant that a history violated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken(pub String);

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns an [`InvariantError`] with the formatted message unless the condition holds.
macro_rules! promise {
    ($kept:expr, $($what:tt)*) => {
        if !$kept {
            return Err($crate::broken::Broken(format!($($what)*)));
        }
    };
}
pub(crate) use promise;
