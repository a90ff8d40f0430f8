//! The integration tests of the `bookie-shell` crate. They form one program, so that they are linked once.

mod disk;
mod metadata;
mod wire;
