//! Tests of the console, mounted in the HTTP listener of an in-memory broker.

mod fixture;
mod pages;
mod permissions;
mod sessions;
