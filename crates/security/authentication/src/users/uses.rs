//! When each password was last used, and the node `/hulse/password-uses-1/user-<name>`. Another format gets another root.
//!
//! A server notes each login in memory. It stores the first use of a password at once and later ones once an hour, so
//! that a fleet that reconnects causes no writes. A reader merges the nodes with the memory of the running servers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::{Expected, Guard, MetadataError, MetadataStore as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::user::{Credential, PREFIX, User};
use super::{UserStore, node_name};
use crate::token::encode;
use crate::validity::Fingerprint;

const ROOT: &str = "/hulse/password-uses-1";

/// A use is stored if the last one that was stored is so much older.
pub(crate) const STORED_EVERY: Duration = Duration::from_secs(3600);

const READS_AT_ONCE: usize = 64;

/// The last use of some passwords in Unix milliseconds, by the first nine bytes of a verifier's fingerprint in Base64. The
/// fingerprint covers a random salt, so a later user of the same name has others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uses(BTreeMap<String, u64>);

/// The uses that this server has seen.
#[derive(Default)]
pub(crate) struct SeenUses {
    state: Mutex<State>,
    pub(crate) has_unstored: Notify,
}

#[derive(Default)]
struct State {
    by_user: BTreeMap<String, Vec<Seen>>,
    /// The users with a use that is due to be stored.
    unstored: BTreeSet<String>,
}

struct Seen {
    password: Fingerprint,
    last_ms: u64,
    /// The last use that was due to be stored.
    due_ms: u64,
}

impl Uses {
    /// Returns the time of a password's last use, if one is known.
    pub fn of(&self, password: &Credential) -> Option<u64> {
        password.fingerprints().filter_map(|one| self.0.get(&key(one)).copied()).max()
    }

    pub fn merge(&mut self, other: Uses) {
        for (key, time_ms) in other.0 {
            let known = self.0.entry(key).or_default();
            *known = time_ms.max(*known);
        }
    }

    /// A node that cannot be read is replaced by the next use.
    fn decode(bytes: &[u8]) -> Uses {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    /// Whether this has a use that `stored` lacks, or that is much later.
    fn is_ahead_of(&self, stored: &Uses) -> bool {
        self.0.iter().any(|(key, time_ms)| stored.0.get(key).is_none_or(|stored_ms| is_due(*time_ms, *stored_ms)))
    }
}

impl SeenUses {
    pub(crate) fn note(&self, user: &str, password: Fingerprint, now_ms: u64) {
        let mut state = self.state.lock();
        match state.by_user.get_mut(user).and_then(|all| all.iter_mut().find(|seen| seen.password == password)) {
            Some(seen) => {
                seen.last_ms = now_ms;
                if !is_due(now_ms, seen.due_ms) {
                    return;
                }
                seen.due_ms = now_ms;
            }
            None => {
                let first = Seen { password, last_ms: now_ms, due_ms: now_ms };
                state.by_user.entry(user.to_owned()).or_default().push(first);
            }
        }
        state.unstored.insert(user.to_owned());
        self.has_unstored.notify_one();
    }
}

impl UserStore {
    /// Returns the uses that this server has seen of the passwords of some users.
    pub(crate) fn seen_uses(&self, is_chosen: impl Fn(&str) -> bool) -> Uses {
        let state = self.uses.state.lock();
        let chosen = state.by_user.iter().filter(|(name, _)| is_chosen(name)).flat_map(|(_, all)| all);
        Uses(chosen.map(|seen| (key(seen.password), seen.last_ms)).collect())
    }

    /// Reads the uses that any server has stored for these users. There are none during an outage of the store, so that
    /// users can still be listed then.
    pub async fn stored_uses(&self, names: &[&str]) -> Result<Uses, MetadataError> {
        let mut uses = Uses::default();
        if !self.users.store().is_answering().await {
            return Ok(uses);
        }
        for names in names.chunks(READS_AT_ONCE) {
            let paths = Vec::from_iter(names.iter().map(|name| path(name)));
            for node in self.users.store().get_all(&paths).await?.into_iter().flatten() {
                uses.merge(Uses::decode(&node.value));
            }
        }
        Ok(uses)
    }

    /// Forgets the passwords that have been removed.
    pub(crate) fn forget_old_uses(&self) {
        let State { by_user, unstored } = &mut *self.uses.state.lock();
        by_user.retain(|name, all| {
            let user = self.users.get(name);
            all.retain(|seen| user.as_ref().is_some_and(|user| user.has(seen.password)));
            !all.is_empty()
        });
        unstored.retain(|name| by_user.contains_key(name));
    }

    /// Stores the uses that are due, one user at a time.
    pub(crate) async fn store_uses(&self) -> Result<(), MetadataError> {
        loop {
            let Some(name) = self.uses.state.lock().unstored.pop_first() else { return Ok(()) };
            let Some(user) = self.users.get(&name) else { continue };
            if let Err(error) = self.store_uses_of(&name, &user).await {
                self.uses.state.lock().unstored.insert(name);
                return Err(error);
            }
        }
    }

    async fn store_uses_of(&self, name: &str, user: &User) -> Result<(), MetadataError> {
        let mut seen = Uses::default();
        for one in self.uses.state.lock().by_user.get(name).into_iter().flatten() {
            seen.0.insert(key(one.password), one.last_ms);
        }
        let present = BTreeSet::from_iter(user.credentials().iter().flat_map(Credential::fingerprints).map(key));
        seen.0.retain(|key, _| present.contains(key));
        let store = self.users.store();
        let path = path(name);
        loop {
            let node = store.get(&path).await?;
            let mut stored = node.as_ref().map(|node| Uses::decode(&node.value)).unwrap_or_default();
            if !seen.is_ahead_of(&stored) {
                return Ok(());
            }
            stored.0.retain(|key, _| present.contains(key));
            stored.merge(seen.clone());
            let value = serde_json::to_vec(&stored).expect("a map of strings and numbers encodes");
            match store.put(&path, value.into(), Expected::unchanged(node.as_ref())).await {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                written => return written.map(drop),
            }
        }
    }
}

pub(super) async fn delete(guard: &Guard, name: &str) -> Result<(), MetadataError> {
    match guard.delete(&path(name), Expected::Any).await {
        Err(error) if error.is_not_found() || error.is_invalid_path() => Ok(()),
        deleted => deleted,
    }
}

fn is_due(use_ms: u64, stored_ms: u64) -> bool {
    Duration::from_millis(use_ms.saturating_sub(stored_ms)) >= STORED_EVERY
}

fn key(password: Fingerprint) -> String {
    encode(&password.0[..9])
}

fn path(name: &str) -> String {
    format!("{ROOT}/{}", node_name(PREFIX, name))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster_version::ClusterVersion;
    use metadata::{MemoryStore, MetadataStore};

    use super::*;
    use crate::scram::{Hash, Verifier};

    #[tokio::test]
    async fn the_first_use_is_stored_in_its_golden_form_and_later_ones_once_an_hour() {
        let store: Arc<dyn MetadataStore> = Arc::new(MemoryStore::new());
        let users = UserStore::of(None, &store);
        let verifier = Verifier::new(Hash::Sha256, 4096, b"salt", b"salted password");
        let mut user = User::default();
        user.set_mechanism(Hash::Sha256, verifier.clone());
        users.change_user("a b", ClusterVersion::V0_8, |_| Ok(Some(user.clone()))).await.unwrap();
        let path = "/hulse/password-uses-1/user-a+b";
        for (now_ms, stored_ms) in [(7, 7), (3_600_006, 7), (3_600_007, 3_600_007)] {
            users.uses.note("a b", verifier.fingerprint(), now_ms);
            users.store_uses().await.unwrap();
            assert_eq!(store.get(path).await.unwrap().unwrap().value, format!(r#"{{"I18eEqZZd-ag":{stored_ms}}}"#));
            assert_eq!(users.stored_uses(&["a b"]).await.unwrap().of(&user.credentials()[0]), Some(stored_ms));
            assert_eq!(users.seen_uses(|_| true).of(&user.credentials()[0]), Some(now_ms));
        }
        users.delete(&users.find("a b").await.unwrap().unwrap()).await.unwrap();
        users.forget_old_uses();
        assert_eq!(users.seen_uses(|_| true), Uses::default());
        assert!(!store.exists(path).await.unwrap());
    }
}
