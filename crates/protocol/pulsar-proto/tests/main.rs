//! The integration tests of the `pulsar-proto` crate. They form one program, so that they are linked once.

mod golden;
mod hostile;
