//! The integration tests of the `disk` crate. They form one program, so that they are linked once.

mod simulated;
