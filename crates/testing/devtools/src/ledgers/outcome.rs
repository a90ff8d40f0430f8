//! The outcome of a test case, and the assertions that produce it.

use std::error::Error;
use std::fmt::Debug;

use crate::run::failed;

pub(super) type Outcome<T = ()> = Result<T, NotPassed>;

/// The reason why a case did not pass.
#[derive(Debug)]
pub(super) enum NotPassed {
    Failed(String),
    /// The case cannot run on this cluster.
    Skipped(String),
}

impl<E: Error> From<E> for NotPassed {
    fn from(error: E) -> NotPassed {
        NotPassed::Failed(failed(error).0)
    }
}

pub(super) fn skipped(why: &str) -> Outcome {
    Err(NotPassed::Skipped(why.to_owned()))
}

pub(super) fn equal<T: PartialEq + Debug>(found: T, expected: T, what: &str) -> Outcome {
    let differs = || NotPassed::Failed(format!("{what}: expected {expected:?}, found {found:?}"));
    if found == expected { Ok(()) } else { Err(differs()) }
}

pub(super) fn holds(condition: bool, what: &str) -> Outcome {
    if condition { Ok(()) } else { Err(NotPassed::Failed(format!("check failed: {what}"))) }
}

/// Checks that `result` is an error for which `is_expected` returns true.
pub(super) fn refused<T, E: Error>(result: Result<T, E>, is_expected: impl Fn(&E) -> bool, what: &str) -> Outcome {
    match result {
        Ok(_) => Err(NotPassed::Failed(format!("{what} succeeded unexpectedly"))),
        Err(error) if is_expected(&error) => Ok(()),
        Err(error) => Err(NotPassed::Failed(format!("{what}: {}", failed(error).0))),
    }
}
