//! The integration tests of this crate, in one program.

mod conversion;
mod golden;
mod hostile;
mod support;
