//! Gives the statements of the PostgreSQL port the meaning that they have in PostgreSQL, where DataFusion's differs.
//!
//! `syntax` rewrites the parsed statement. Most rules depend on types, which only the planner knows, and the planner
//! shows them to extensions only for binary operators. So `syntax` turns such an expression into the left operand of a
//! marker operator, and `operators` and `functions` replace it when DataFusion plans that operator.
//!
//! To add a rule, first add its case to `tests/e2e/sql/corners.txt`, which is compared with a real PostgreSQL.

mod arithmetic;
mod arrays;
mod casts;
mod functions;
mod intervals;
mod introspection;
mod kernel;
mod names;
mod operators;
mod output;
mod patterns;
mod subqueries;
mod syntax;
mod using;
mod windows;
mod zone;

pub use self::casts::{NUMERIC, convert};
pub(crate) use self::intervals::with_intervals_sorted_by_length;
pub(crate) use self::introspection::simplify;
pub(crate) use self::names::shown;
pub(crate) use self::operators::{Planner, TO_MICROSECONDS, with_float_unions};
pub use self::output::to_text;
pub(crate) use self::patterns::{format_number, format_time, parse_time};
pub(crate) use self::subqueries::with_exact_subqueries;
pub(crate) use self::syntax::{Translator, tokens};
pub use self::zone::Zone;
