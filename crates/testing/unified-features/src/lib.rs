//! Makes every test build select the same features of third-party libraries. This crate has no code.
//!
//! Cargo unifies features only among the packages named on its command line, so `cargo test -p topics` and
//! `cargo test --workspace` would each compile their own `tokio`, and their own copy of everything that depends on it.
//! This crate depends on every library with every feature that the workspace uses, and every crate has it as a
//! dev-dependency. Release builds never see it, so test-only features such as `tokio/test-util` stay out of them.
//!
//! When you add a library or a feature, add it to this crate's manifest too. `cargo xtask lint` checks that.
