//! Judges whether a metadata store demands credentials. Whoever can write to it can gain all rights.

use std::fs;

use conditions::{Check, Findings, Monitor, list};
use metadata::{Address, ConnectOptions};
use metadata_remote::{EtcdMembers, EtcdUpkeep};

use crate::monitoring::LONG_PERIOD;
use crate::process::AnyError;

/// A metadata store, with the credentials that a process has for it.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) address: Address,
    pub(crate) options: ConnectOptions,
}

struct OpenCheck {
    server: String,
    /// `None` once the store was found closed, because etcd logs each client that it refuses.
    store: Option<Store>,
}

impl Store {
    /// Whether this process has no credentials for the store, which must then admit everyone.
    pub(crate) fn lacks_credentials(&self) -> bool {
        let file = self.options.config_path.as_ref().and_then(|path| fs::read(path).ok()).unwrap_or_default();
        let has_credentials = self.options.private_nodes || restricts_access(&java_properties::text(&file));
        !has_credentials && !matches!(self.address, Address::Memory { .. })
    }

    /// Asks etcd for what the configuration cannot tell. It returns `None` if no member tells its version.
    pub(crate) async fn warnings_of_members(&self) -> Result<Option<Vec<String>>, AnyError> {
        let Some(upkeep) = EtcdUpkeep::new(&self.address, &self.options, Some(false), &[])? else {
            return Ok(Some(Vec::new()));
        };
        let Some(outdated) = upkeep.members().outdated().await else { return Ok(None) };
        let mut found = Findings::default();
        for (member, version) in &outdated {
            found.open(&list::ETCD_OUTDATED, &[("member", member)], version);
        }
        if !self.lacks_credentials() && EtcdMembers::admit_strangers(&self.address, &self.options).await? {
            found.judge(&list::STORE_OPEN, 1.0, &[("server", "this configuration")]);
        }
        Ok(Some(found.cases().into_iter().map(|(_, case)| format!("{}. {}", case.cause, case.cure)).collect()))
    }

    /// Reports the store for as long as it is open.
    pub(crate) fn add_check_to(self, monitor: &Monitor) {
        let check = OpenCheck { server: monitor.server().to_owned(), store: Some(self) };
        monitor.add("the credentials of the metadata store", LONG_PERIOD, check);
    }
}

impl Check for OpenCheck {
    async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
        let Some(store) = &self.store else { return Ok(()) };
        let asking = EtcdMembers::admit_strangers(&store.address, &store.options);
        if store.lacks_credentials() || asking.await.map_err(|error| error.to_string())? {
            found.judge(&list::STORE_OPEN, 1.0, &[("server", &self.server)]);
        } else {
            self.store = None;
        }
        Ok(())
    }
}

/// Whether a store's configuration file has a client certificate, a user of etcd, or ZooKeeper's ACLs.
fn restricts_access(file: &str) -> bool {
    file.lines().filter_map(|line| line.split_once(['=', ':'])).any(|(key, value)| {
        ["tlsKeyFilePath", "user", "zookeeper.ssl.keyStore.location", "zkEnableSecurity"].contains(&key.trim())
            && !["", "false"].contains(&value.trim())
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn encryption_alone_does_not_restrict_a_store() {
        let files = ["", "useTls: true\n# user: a", "zkEnableSecurity=false", "user: a", "zkEnableSecurity = true"];
        assert_eq!(files.map(super::restricts_access), [false, false, false, true, true]);
    }
}
