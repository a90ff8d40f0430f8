//! Catches expected panics without printing them. The redb database panics when it opens a corrupt file, which is
//! reported as an ordinary error instead.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::thread;

thread_local! {
    static IS_QUIET: Cell<bool> = const { Cell::new(false) };
}

static HOOK: Once = Once::new();

/// Works like [`catch_unwind`], but does not call the process's panic hook for a panic inside `work`.
pub(super) fn catch<T>(work: impl FnOnce() -> T) -> thread::Result<T> {
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if !IS_QUIET.get() {
                previous_hook(panic);
            }
        }));
    });
    IS_QUIET.set(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_QUIET.set(false);
    result
}
