//! Settings that operators change while the brokers of a cluster run.
//!
//! They lie in one node of the metadata store, by key and as text, which the original's brokers read as well. Each broker follows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, SharedLimits};
use topics::Command;

use crate::serving::{Broker, limits};

/// By key.
pub type Changes = BTreeMap<String, String>;

type Configure = Box<dyn Fn(&Changes) -> Result<BrokerConfig, String> + Send + Sync>;

/// What may be changed, and how.
pub struct ChangingSettings {
    pub keys: &'static [&'static str],
    /// From the changes of these keys to all settings; or why that cannot be.
    pub configure: Configure,
}

/// What holds now.
pub(crate) struct CurrentSettings {
    pub config: Arc<BrokerConfig>,
    changes: Changes,
    limits: SharedLimits,
}

impl CurrentSettings {
    pub(crate) fn at_start(config: &BrokerConfig, limits: SharedLimits) -> Self {
        Self { config: Arc::new(config.clone()), changes: Changes::new(), limits }
    }

    /// A limit whose rates stay is kept, with what is owed to it.
    fn change(&mut self, config: Arc<BrokerConfig>, changes: Changes, shards: usize) {
        let new = SharedLimits::new(config.rates.publish, config.rates.dispatch, shards);
        if config.rates.publish != self.config.rates.publish {
            self.limits.publish = new.publish;
        }
        if config.rates.dispatch != self.config.rates.dispatch {
            self.limits.dispatch = new.dispatch;
        }
        (self.config, self.changes) = (config, changes);
    }
}

impl ChangingSettings {
    /// Leaves out what cannot be in force: keys that only other brokers know, and values that none of ours can have.
    fn apply(&self, stored: &Changes) -> Result<(Arc<BrokerConfig>, Changes), String> {
        let mut changes = stored.clone();
        changes.retain(|key, value| {
            let alone = Changes::from([(key.clone(), value.clone())]);
            let refusal = self.keys.contains(&key.as_str()).then(|| (self.configure)(&alone).err());
            if let Some(Some(why)) = &refusal {
                tracing::warn!(key, why, "a setting was changed to what it cannot be: it stays as it was");
            }
            refusal == Some(None)
        });
        let config = (self.configure)(&changes)?;
        Ok((Arc::new(config), changes))
    }
}

const READ_AGAIN_AFTER: std::time::Duration = std::time::Duration::from_secs(3);

impl Broker {
    /// The settings as they are now. What cannot change is in [`Self::config`], too.
    pub fn settings(&self) -> Arc<BrokerConfig> {
        self.inner().settings.read().config.clone()
    }

    /// Takes over what operators have changed, and goes on doing so. To be called once, before the doors open.
    pub async fn follow_settings(&self, changing: ChangingSettings) -> Result<(), BrokerError> {
        let mut watch = self.inner().tenancy.watch_changed_settings();
        // Whoever was first stays.
        let _ = self.inner().changing.set(changing);
        self.take_over_settings().await?;
        let broker = self.clone();
        self.spawn_on(0, move || async move {
            while watch.next().await.is_some() {
                // Among them is who may do everything: a change must not be forgotten because the store did not answer.
                while let Err(error) = broker.take_over_settings().await {
                    tracing::warn!(%error, "cannot read changed settings: those in force stay");
                    if error.kind == BrokerErrorKind::InvalidArgument {
                        break;
                    }
                    tokio::time::sleep(READ_AGAIN_AFTER).await;
                }
            }
        });
        Ok(())
    }

    async fn take_over_settings(&self) -> Result<(), BrokerError> {
        // Else what was read earlier could replace what was read later, and a change return before it is in force.
        let _turn = self.inner().taking_over.lock().await;
        let stored = self.changed_settings().await?;
        let Some(changing) = self.inner().changing.get() else { return Ok(()) };
        let (config, changes) =
            changing.apply(&stored).map_err(|why| BrokerError::new(BrokerErrorKind::InvalidArgument, why))?;
        {
            let mut in_force = self.inner().settings.write();
            if in_force.changes == changes {
                return Ok(());
            }
            tracing::info!(?changes, "settings changed");
            in_force.change(config.clone(), changes, self.all_shards().len());
            // Under the lock: all shards end up with the same limits.
            let shared = &in_force.limits;
            self.all_shards().iter().for_each(|shard| shard.post(Command::Settings(config.clone(), shared.clone())));
        }
        self.inner().tenancy.set_limits(limits(&config));
        self.inner().rights.send_replace(());
        // They count where no policy does.
        self.tell_policies(&self.inner().followed.names()).await
    }

    /// The keys that can be changed here.
    pub fn changing_keys(&self) -> &'static [&'static str] {
        self.inner().changing.get().map_or(&[], |changing| changing.keys)
    }

    /// What has been changed, in this cluster and by whomever.
    pub async fn changed_settings(&self) -> Result<Changes, BrokerError> {
        self.inner().tenancy.changed_settings().await
    }

    /// What of it is in force in this broker.
    pub fn changes_in_force(&self) -> Changes {
        self.inner().settings.read().changes.clone()
    }

    /// Changes a setting of all brokers, or (`None`) gives each its own value back.
    ///
    /// # Errors
    /// `PreconditionFailed`: it cannot be changed; `InvalidArgument`: it cannot have that value.
    pub async fn change_setting(&self, key: &str, value: Option<&str>) -> Result<(), BrokerError> {
        let Some(changing) = self.inner().changing.get().filter(|changing| changing.keys.contains(&key)) else {
            let message = format!("setting `{key}` cannot be changed while a broker runs");
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        };
        if let Some(value) = value {
            let alone = Changes::from([(key.to_owned(), value.to_owned())]);
            (changing.configure)(&alone).map_err(|why| BrokerError::new(BrokerErrorKind::InvalidArgument, why))?;
        }
        self.inner().tenancy.change_setting(key, value).await?;
        // Who has changed it finds it so.
        self.take_over_settings().await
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
        current.change(Arc::new(config.clone()), Changes::new(), 1);
        let before = current.limits.publish.clone().unwrap();
        config.rates.dispatch.messages = Rate::per_second(7);
        current.change(Arc::new(config), Changes::new(), 1);
        assert!(Arc::ptr_eq(&before, &current.limits.publish.unwrap()) && current.limits.dispatch.is_some());
    }
}
