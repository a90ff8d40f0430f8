//! The integration tests of the `transactions` crate. They form one program, so that they are linked once.

mod golden;
mod hostile;
