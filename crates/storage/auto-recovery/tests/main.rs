//! The integration tests of the `auto-recovery` crate. They form one program, so that they are linked once.

mod cluster;
mod real_bookies;
