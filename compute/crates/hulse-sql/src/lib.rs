//! The PostgreSQL port of `hulse-sql`. It is a library so that the fuzzer reaches its parsers. Read [`server`] first.
//!
//! **Invariant:** the port has no credentials of its own, and its statements run in one limited process for each
//! connection.

#[doc(hidden)]
pub mod fuzz;
pub mod server;

/// Why the program ends.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
