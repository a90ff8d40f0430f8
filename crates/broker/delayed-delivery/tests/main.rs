//! The integration tests of the `delayed-delivery` crate. They form one program, so that they are linked once.

mod format;
mod model;
