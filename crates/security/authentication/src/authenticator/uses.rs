//! Tells and stores when passwords were used. A password with an open connection is in use.

use std::sync::Weak;

use runtime::BackgroundJob;
use runtime::clock::unix_ms;
use tokio::time::{Instant, timeout_at};

use super::Authenticator;
use crate::users::uses::STORED_EVERY;
use crate::validity::Proof;
use crate::{Identity, Uses};

impl Authenticator {
    /// Returns the uses that this server has seen since its start, of the users whose names are chosen.
    pub fn seen_uses(&self, is_chosen: impl Fn(&str) -> bool) -> Uses {
        self.note_open_logins();
        self.user_store().map(|users| users.seen_uses(is_chosen)).unwrap_or_default()
    }

    /// Stores the uses whenever `may_store` allows that. It never returns if there is a store of users.
    pub async fn store_uses(&self, may_store: impl Fn() -> bool) {
        let Some(users) = self.user_store() else { return };
        let mut job = BackgroundJob::new("store when passwords were used");
        let mut next_round = Instant::now() + STORED_EVERY;
        loop {
            if job.is_failing() {
                job.back_off().await;
            } else if timeout_at(next_round, users.uses.has_unstored.notified()).await.is_err() {
                users.forget_old_uses();
                self.note_open_logins();
                next_round = Instant::now() + STORED_EVERY;
            }
            job.record(if may_store() { users.store_uses().await } else { Ok(()) });
        }
    }

    pub(super) fn note_use(&self, identity: &Identity) {
        if let (Proof::StoredPassword(password), Some(users)) = (identity.proof, self.user_store()) {
            users.uses.note(&identity.role, password, unix_ms());
        }
    }

    fn note_open_logins(&self) {
        for login in self.inner.logins.all().iter().filter_map(Weak::upgrade) {
            self.note_use(&login.identity);
        }
    }
}
