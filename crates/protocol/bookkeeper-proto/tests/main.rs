//! The integration tests of the `bookkeeper-proto` crate. They form one program, so that they are linked once.

mod golden;
mod properties;
mod wire_golden;
mod wire_properties;
