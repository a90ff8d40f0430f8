//! The integration tests of the `managed-ledger` crate. They form one program, so that they are linked once.
#![expect(clippy::disallowed_methods, reason = "the tests delete their own ledgers")]

mod carrying;
mod catch_up;
mod clocks;
mod corruption;
mod first_ledger;
mod fixture;
mod gaps;
mod handover;
mod hostile;
mod long_lists;
mod model;
mod offloading;
mod overlap;
mod scenarios;
mod seeks;
mod stale_owners;
mod striping;
