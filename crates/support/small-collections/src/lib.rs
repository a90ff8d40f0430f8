//! Compact containers for objects that exist by the hundred thousand, such as topics, and whose collections mostly hold
//! zero or one element.
//!
//! [`OnDemand`] takes one word until it is first modified. [`SmallMap`] stores its first entry inline. The crate must
//! not depend on the types that it stores. The tests are in the modules.

mod map;
mod on_demand;

pub use crate::map::SmallMap;
pub use crate::on_demand::{Collection, OnDemand, StaticDefault};
