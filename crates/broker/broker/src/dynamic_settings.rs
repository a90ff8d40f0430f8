//! Dynamic configuration: settings that operators change while the brokers of a cluster are running.
//!
//! The overrides are stored as text, by key, in one metadata node that Pulsar's brokers read as well. Every broker
//! watches that node.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, SharedLimits};
use parking_lot::RwLock;
use runtime::{BackgroundJob, TaskKind};
use topics::Command;

use crate::serving::{Broker, limits};
use crate::shards::CONTROL_SHARD;

/// Overridden setting values, by key.
pub type SettingOverrides = BTreeMap<String, String>;

/// An override has a value that its setting cannot take.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct InvalidSetting {
    reason: String,
}

impl From<String> for InvalidSetting {
    fn from(reason: String) -> Self {
        Self { reason }
    }
}

impl From<InvalidSetting> for BrokerError {
    fn from(error: InvalidSetting) -> Self {
        BrokerError::new(BrokerErrorKind::InvalidArgument, error.reason)
    }
}

type Configure = Box<dyn Fn(&SettingOverrides) -> Result<BrokerConfig, InvalidSetting> + Send + Sync>;

/// The keys that can be changed at run time, and how to apply them.
pub struct DynamicSettings {
    pub keys: &'static [&'static str],
    /// Builds the complete configuration from overrides of these keys, or explains why they are invalid.
    pub configure: Configure,
}

/// The configuration that is in effect, which the parts of the broker read.
pub(crate) struct Settings(RwLock<CurrentSettings>);

impl Settings {
    pub(crate) fn at_start(config: &BrokerConfig, limits: SharedLimits) -> Self {
        Self(RwLock::new(CurrentSettings::at_start(config, limits)))
    }

    pub(crate) fn current(&self) -> Arc<BrokerConfig> {
        self.0.read().config.clone()
    }

    /// Whether these are the stored overrides that were last read.
    pub(crate) fn are_read_from(&self, stored: &SettingOverrides) -> bool {
        self.0.read().stored == *stored
    }
}

struct CurrentSettings {
    config: Arc<BrokerConfig>,
    /// The overrides from which `config` was built.
    overrides: SettingOverrides,
    /// All that were stored, also those that this broker ignores.
    stored: SettingOverrides,
    /// The broker-wide publish and dispatch rate limiters.
    limits: SharedLimits,
}

impl CurrentSettings {
    fn at_start(config: &BrokerConfig, limits: SharedLimits) -> Self {
        Self {
            config: Arc::new(config.clone()),
            overrides: SettingOverrides::new(),
            stored: SettingOverrides::new(),
            limits,
        }
    }

    /// Applies a new configuration. A rate limiter whose rates did not change is kept, so traffic that it has already
    /// counted still counts.
    fn change(&mut self, config: Arc<BrokerConfig>, changes: SettingOverrides, shards: usize) {
        let new = SharedLimits::new(config.rates.publish, config.rates.dispatch, shards);
        if config.rates.publish != self.config.rates.publish {
            self.limits.publish = new.publish;
        }
        if config.rates.dispatch != self.config.rates.dispatch {
            self.limits.dispatch = new.dispatch;
        }
        (self.config, self.overrides) = (config, changes);
    }
}

impl DynamicSettings {
    /// Builds the configuration from the stored overrides. Skips keys that only other brokers know, and invalid values.
    fn apply(&self, stored: &SettingOverrides) -> Result<(Arc<BrokerConfig>, SettingOverrides), InvalidSetting> {
        let mut changes = stored.clone();
        changes.retain(|key, value| {
            let single_override = SettingOverrides::from([(key.clone(), value.clone())]);
            let refusal = self.keys.contains(&key.as_str()).then(|| (self.configure)(&single_override).err());
            if let Some(Some(why)) = &refusal {
                tracing::warn!(key, why = why.reason, "ignoring an invalid value of a dynamic setting");
            }
            refusal == Some(None)
        });
        let config = (self.configure)(&changes)?;
        Ok((Arc::new(config), changes))
    }
}

impl Broker {
    /// Returns the current settings. Those that cannot change at run time are also in [`Self::config`].
    pub fn settings(&self) -> Arc<BrokerConfig> {
        self.inner().settings.current()
    }

    /// Applies the stored overrides and keeps applying later changes. Call this once, before the listeners start.
    pub async fn follow_settings(&self, dynamic: DynamicSettings) -> Result<(), BrokerError> {
        self.inner().stored_settings.watch(self.inner().tenancy.watch_changed_settings(), |_| Some(()));
        // If this is called twice, the first value is kept.
        let _ = self.inner().dynamic_settings.set(dynamic);
        self.reload_settings().await?;
        let broker = self.clone();
        self.spawn_on(CONTROL_SHARD, TaskKind::Critical("dynamic settings"), move || async move {
            let mut job = BackgroundJob::new("read the dynamic settings").urgent();
            while broker.inner().stored_settings.until_outdated().await {
                // The settings include the superuser roles, so a change must not be dropped because the store did not
                // answer.
                loop {
                    let result = broker.reload_settings().await;
                    job.record(result.as_ref());
                    match result {
                        Err(error) if error.kind != BrokerErrorKind::InvalidArgument => job.back_off().await,
                        Ok(_) | Err(_) => break,
                    }
                }
            }
        });
        Ok(())
    }

    async fn reload_settings(&self) -> Result<(), BrokerError> {
        let Some(reading) = self.inner().stored_settings.begin_reading().await else { return Ok(()) };
        let applied = self.apply_settings(self.changed_settings().await?).await;
        // Reading invalid settings again would not help.
        reading.finish();
        applied
    }

    async fn apply_settings(&self, stored: SettingOverrides) -> Result<(), BrokerError> {
        let Some(dynamic) = self.inner().dynamic_settings.get() else { return Ok(()) };
        let applied = dynamic.apply(&stored);
        {
            let mut current = self.inner().settings.0.write();
            current.stored = stored;
            let (config, changes) = applied?;
            if current.overrides == changes {
                return Ok(());
            }
            tracing::info!(?changes, "settings changed");
            current.change(config.clone(), changes, self.inner().shards.all().len());
            // This is posted under the lock so that all shards end up with the same limits.
            let shared = &current.limits;
            self.inner()
                .shards
                .all()
                .iter()
                .for_each(|shard| shard.post(Command::Settings(config.clone(), shared.clone())));
        }
        self.inner().tenancy.set_limits(limits(&self.settings()));
        self.inner().permission_changes.send_replace(());
        // The settings apply wherever no policy overrides them, so the effective policies may have changed.
        self.inner().followed.refresh_all().await;
        Ok(())
    }

    /// Returns the keys that this broker can change at run time.
    pub fn dynamic_keys(&self) -> &'static [&'static str] {
        self.inner().dynamic_settings.get().map_or(&[], |dynamic| dynamic.keys)
    }

    /// Returns all overrides stored for this cluster, whichever broker wrote them.
    pub async fn changed_settings(&self) -> Result<SettingOverrides, BrokerError> {
        self.inner().tenancy.changed_settings().await
    }

    /// Returns the overrides that are in effect on this broker.
    pub fn overrides_in_effect(&self) -> SettingOverrides {
        self.inner().settings.0.read().overrides.clone()
    }

    /// Overrides a setting on all brokers. A `value` of `None` restores each broker's own configured value.
    ///
    /// # Errors
    /// `PreconditionFailed` if the key cannot be changed at run time; `InvalidArgument` if the value is invalid.
    pub async fn change_setting(&self, key: &str, value: Option<&str>) -> Result<(), BrokerError> {
        let Some(dynamic) = self.inner().dynamic_settings.get().filter(|changing| changing.keys.contains(&key)) else {
            let message = format!("setting `{key}` cannot be changed while a broker runs");
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        };
        if let Some(value) = value {
            let single_override = SettingOverrides::from([(key.to_owned(), value.to_owned())]);
            (dynamic.configure)(&single_override)?;
        }
        self.inner().tenancy.change_setting(key, value).await?;
        // Reload now, so that the caller sees its own change.
        self.inner().stored_settings.note(());
        self.reload_settings().await
    }
}

#[cfg(test)]
mod tests {
    use rate_limit::Rate;

    use super::*;

    #[test]
    fn a_limit_outlasts_changes_of_other_settings() {
        let mut config = BrokerConfig::default();
        let mut current = CurrentSettings::at_start(&config, SharedLimits::default());
        config.rates.publish.messages = Rate::per_second(5);
        current.change(Arc::new(config.clone()), SettingOverrides::new(), 1);
        let before = current.limits.publish.clone().unwrap();
        config.rates.dispatch.messages = Rate::per_second(7);
        current.change(Arc::new(config), SettingOverrides::new(), 1);
        assert!(Arc::ptr_eq(&before, &current.limits.publish.unwrap()) && current.limits.dispatch.is_some());
    }
}
