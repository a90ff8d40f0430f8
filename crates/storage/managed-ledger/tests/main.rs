//! The integration tests of the `managed-ledger` crate. They form one program, so that they are linked once.

mod damage;
mod handover;
mod hostile;
mod model;
mod seeks;
mod stories;
mod world;
