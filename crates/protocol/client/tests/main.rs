//! The integration tests of the `client` crate. They form one program, so that they are linked once.

mod hostile;
mod secured;
