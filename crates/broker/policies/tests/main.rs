//! The integration tests of the `policies` crate. They form one program, so that they are linked once.

mod hostile;
