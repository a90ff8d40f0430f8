//! The integration tests of the `sim` crate. They form one program, so that they are linked once.

mod balancing;
mod brokers;
mod cluster;
mod functions;
mod geo;
mod groups;
mod metadata;
mod node;
mod transactions;
