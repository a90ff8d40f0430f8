//! The integration tests of the `metadata` crate. They form one program, so that they are linked once.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests are not simulated")]

mod common;
mod conformance;
mod corruption;
mod crash;
mod embedded;
