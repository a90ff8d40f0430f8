//! The integration tests of the `metadata` crate. They form one program, so that they are linked once.

mod common;
mod conformance;
mod corruption;
mod crash;
mod embedded;
mod remote;
