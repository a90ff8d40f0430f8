//! Dynamic configuration: the broker settings that operators have overridden, by key.

use std::collections::BTreeMap;

use broker_types::BrokerError;
use metadata::Watch;

use crate::{Tenancy, TenancyLimits};

const PATH: &str = "/admin/configuration";

impl Tenancy {
    /// Replaces the limits after a configuration change.
    pub fn set_limits(&self, limits: TenancyLimits) {
        *self.limits.write() = limits;
    }

    /// Watches the node that holds the overrides.
    pub fn watch_changed_settings(&self) -> Watch {
        self.store.watch(PATH)
    }

    /// Returns the stored overrides, by key.
    pub async fn changed_settings(&self) -> Result<BTreeMap<String, String>, BrokerError> {
        Ok(self.read(PATH).await?.map(|(changes, _)| changes).unwrap_or_default())
    }

    /// Stores the override of one key, or removes it when `value` is `None`.
    pub async fn change_setting(&self, key: &str, value: Option<&str>) -> Result<(), BrokerError> {
        let change = |changes: &mut BTreeMap<String, String>| match value {
            Some(value) => changes.insert(key.to_owned(), value.to_owned()).as_deref() != Some(value),
            None => changes.remove(key).is_some(),
        };
        let mut initial = BTreeMap::new();
        change(&mut initial);
        self.create_or_change(PATH, &initial, change).await
    }
}
