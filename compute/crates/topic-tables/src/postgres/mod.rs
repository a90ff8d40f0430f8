//! Gives the statements of the PostgreSQL port the meaning that they have in PostgreSQL, where DataFusion's differs.
//!
//! `syntax` rewrites the parsed statement. Most rules depend on types, which only the planner knows, and the planner
//! shows them to extensions only for binary operators. So `syntax` turns such an expression into the left operand of a
//! marker operator, and `operators` and `functions` replace it when DataFusion plans that operator.
//!
//! To add a rule, first add its case to `tests/e2e/sql/corners.txt`, which is compared with a real PostgreSQL.

mod aggregates;
mod arithmetic;
mod arrays;
mod casts;
mod comparisons;
mod float_aggregates;
mod functions;
mod intervals;
mod introspection;
mod json;
mod kernel;
mod names;
mod numeric;
mod operators;
mod output;
mod patterns;
mod refusals;
mod regex_syntax;
mod regexes;
mod subqueries;
mod syntax;
mod types;
mod using;
mod windows;
mod zone;

pub use self::casts::convert;
pub(crate) use self::comparisons::with_comparison_keys;
pub(crate) use self::introspection::{simplify, with_kept_subqueries};
pub(crate) use self::json::Json;
pub(crate) use self::names::shown;
pub use self::numeric::numeric_type;
pub(crate) use self::operators::{Planner, TO_MICROSECONDS, with_number_unions};
pub use self::output::to_text;
pub(crate) use self::patterns::{format_number, format_time, parse_time};
pub(crate) use self::refusals::refuse_wrong_plans;
pub(crate) use self::regexes::Matcher;
pub(crate) use self::subqueries::with_exact_subqueries;
pub(crate) use self::syntax::{Translator, tokens};
pub(crate) use self::types::with_standard_columns;
pub use self::types::{sent_type, textual_type};
pub use self::zone::Zone;
