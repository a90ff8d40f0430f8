//! The model of a value that one client changes and many read.

use std::cell::RefCell;
use std::fmt::Debug;
use std::time::Duration;

use futures_util::FutureExt as _;
use runtime::clock;

use crate::simulation::protocols::{Attempt, require};

/// The values that have been sent, in order. `None` stands for absence, which is confirmed from the start.
pub(super) struct Register<T> {
    pub(super) name: String,
    writes: RefCell<Vec<Write<T>>>,
}

struct Write<T> {
    value: Option<T>,
    confirmed_at: Option<Duration>,
}

impl<T: Clone + Debug + PartialEq> Register<T> {
    pub(super) fn new(name: String) -> Self {
        Register { name, writes: RefCell::new(vec![Write { value: None, confirmed_at: Some(Duration::ZERO) }]) }
    }

    /// Returns the value that was confirmed last.
    pub(super) fn confirmed(&self) -> Option<T> {
        self.writes.borrow()[self.last_confirmed()].value.clone()
    }

    /// Sends a request that sets this value. If it fails or is dropped, it may still take effect at any later time.
    pub(super) async fn write(&self, value: Option<T>, request: impl Future<Output = Attempt<()>>) -> Attempt<()> {
        let index = self.writes.borrow().len();
        self.writes.borrow_mut().push(Write { value, confirmed_at: None });
        request.await?;
        self.writes.borrow_mut()[index].confirmed_at = Some(clock::since_start());
        Ok(())
    }

    /// Sends a request for the value. It must find the last one that was confirmed before, a later one, or one that was
    /// never confirmed.
    pub(super) async fn read(&self, request: impl Future<Output = Attempt<Option<T>>>) -> Attempt<()> {
        let oldest = self.last_confirmed();
        let found = request.await?;
        let writes = self.writes.borrow();
        let mut possible =
            writes.iter().enumerate().filter(|(at, write)| *at >= oldest || write.confirmed_at.is_none());
        let (value, time) = (&writes[oldest].value, writes[oldest].confirmed_at.unwrap());
        require(
            possible.any(|(_, write)| write.value == found),
            format_args!("{} is {found:?}, but {value:?} was confirmed at {time:.3?}", self.name),
        )
    }

    fn last_confirmed(&self) -> usize {
        self.writes.borrow().iter().rposition(|write| write.confirmed_at.is_some()).unwrap()
    }
}

#[test]
fn a_read_may_find_the_last_confirmed_value_or_an_unconfirmed_one() {
    let register = Register::new("r".to_owned());
    for (value, outcome) in [(1, Ok(())), (2, Err("lost".into())), (3, Ok(())), (4, Err("lost".into()))] {
        let _ = register.write(Some(value), async { outcome }).now_or_never();
    }
    let is_allowed = |found| register.read(async move { Ok(found) }).now_or_never().unwrap().is_ok();
    let found = [None, Some(1), Some(2), Some(3), Some(4), Some(5)];
    assert_eq!(found.map(is_allowed), [false, false, true, true, true, false]);
}
