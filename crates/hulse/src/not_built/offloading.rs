//! Takes the place of `offloading` without the feature `tiered-storage`. `features` refuses its keys and a data
//! directory that has a store on record, and a managed ledger without tiered storage does not open if it has offloaded
//! ledgers.

use std::convert::Infallible;
use std::sync::Arc;

use broker::api::Offload;
use hulse_config::OffloadKeys;
use hulse_config::memory::Budget;
use managed_ledger::TieredStorage;
use telemetry::Sample;

use crate::machine::Machine;

#[derive(Clone)]
pub(crate) struct Offloading {
    pub(crate) defaults: Offload,
    pub(crate) is_usable: bool,
}

pub(crate) fn config(_: &OffloadKeys) -> Result<(), Infallible> {
    Ok(())
}

impl Offloading {
    pub(crate) fn new(keys: &OffloadKeys, budget: Budget, _: &dyn Machine) -> Result<(Offloading, Budget), Infallible> {
        Ok((Offloading { defaults: keys.settings().without_credentials(), is_usable: false }, budget))
    }

    pub(crate) fn storage(&self) -> Option<Arc<dyn TieredStorage>> {
        None
    }

    pub(crate) fn start(&self, _: broker::Broker) {}

    pub(crate) fn samples(&self, _: bool) -> Vec<Sample> {
        Vec::new()
    }
}
