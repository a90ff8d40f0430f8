//! Containers for what there are a hundred thousand of, each of which mostly holds nothing, or one thing.
//!
//! Lives here: [`OnDemand`], which takes one word until it is needed, and [`FewMap`], which has its first entry within itself. Must never
//! know: what they hold. Tests: beside them.

mod map;
mod on_demand;

pub use crate::map::FewMap;
pub use crate::on_demand::{Collection, OnDemand, Unused};
