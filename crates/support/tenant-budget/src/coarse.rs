//! A charge for memory that changes with every message.

use crate::{Account, Charge};

/// Follows an amount in whole steps, so that the budget's lock is rarely taken, and tells its holder when to apply
/// back-pressure.
///
/// A holder may grow while it has less than its account has left. So the first holders leave room for later ones, and
/// one with less than a step never waits.
#[derive(Debug)]
pub struct CoarseCharge {
    charge: Charge,
    step: usize,
    room: usize,
}

impl CoarseCharge {
    pub fn new(account: &Account, step: usize) -> Self {
        Self { charge: account.empty_charge(), step, room: account.room() }
    }

    /// Records the amount that is held, and returns whether more may be taken.
    #[inline]
    pub fn update(&mut self, amount: usize) -> bool {
        let charged = self.charge.amount();
        if !(charged..charged + self.step).contains(&amount) || !self.may_grow() {
            self.charge.force_resize(amount - amount % self.step);
            self.refresh();
        }
        self.may_grow()
    }

    /// Returns the result of the last [`Self::update`].
    #[inline]
    pub fn may_grow(&self) -> bool {
        self.room >= self.charge.amount()
    }

    /// Returns the room that the account had when it was last read.
    #[inline]
    pub fn room(&self) -> usize {
        self.room
    }

    /// Reads the room of the account again.
    pub fn refresh(&mut self) {
        self.room = self.charge.account().room();
    }

    /// Returns when other holders have released enough for [`Self::update`] to allow more. This is cancel-safe.
    pub fn wait_for_room(&self) -> impl Future<Output = ()> + use<> {
        let account = self.charge.account().clone();
        let amount = self.charge.amount();
        async move { account.wait_for_room(amount).await }
    }
}
