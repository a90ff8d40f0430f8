//! Topics as SQL tables, on DataFusion. It reads as an ordinary Pulsar client, and knows neither a terminal nor a port.
//!
//! Read [`Session`] first: it plans a statement and starts it as a [`Query`]. The unit tests cover decoding and
//! push-down; `tests/e2e/sql/test_sql*.py` run the program against a real broker and compare it with PostgreSQL.
//!
//! - To change which tables exist, start in `catalog`; for their columns, in `decode` and `rows`.
//! - To change what is read for a query, start in `pushdown` and `scan`.
//! - To change what an expression means on the PostgreSQL port, start in [`postgres`]; its cases are in
//!   `tests/e2e/sql/corners.txt`.
//! - To change which statements are allowed, start in `session`; for the limits, in `query`.
//!
//! **Invariant:** a scan ends with the message that was the last one when it began, and the broker decides what it gets.
//!
//! **Invariant:** no message fails a query. What cannot be decoded is NULL, with the reason in `__error__`.
//!
//! **Invariant:** a session for [`Audience::Remote`] has no object store and no directory for temporary files, so no
//! plan can reach a file, even if the check of statements missed it.

mod catalog;
mod complexity;
mod copy;
mod decode;
mod error;
pub mod fuzz;
mod listing;
mod padding;
pub mod postgres;
mod pushdown;
mod query;
mod rows;
mod scan;
mod session;
mod staging;
pub mod text;
mod wording;

pub use self::error::{ErrorKind, QueryError};
pub use self::listing::AdminApi;
pub use self::query::{Limits, Progress, Query};
pub use self::scan::TimePushdown;
pub use self::session::{Audience, Engine, Plan, Session, Settings};
