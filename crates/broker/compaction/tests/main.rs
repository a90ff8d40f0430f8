//! The integration tests of the `compaction` crate. They form one program, so that they are linked once.

mod hostile;
mod memory;
mod model;
mod rules;
mod topic;
