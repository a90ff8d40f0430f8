//! The integration tests of this crate, in one program.

mod as_produced;
mod conversion;
mod golden;
mod hostile;
mod support;
