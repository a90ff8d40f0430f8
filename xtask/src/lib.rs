//! What `cargo xtask` shares with the `devtools` crate: running programs and building the server.
//!
//! The commands themselves start in `main.rs`. This crate must not depend on any product crate, so that it compiles in
//! seconds and an edit of the product never rebuilds it.

pub mod build;
pub mod compute;
pub mod fuzz_targets;
pub mod order;
pub mod run;
