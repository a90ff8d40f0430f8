//! Limits the time that password checks take, so that neither guessing nor a fleet that reconnects delays messages.

use std::sync::{Arc, OnceLock};

use ring::hmac;
use tokio::sync::{Mutex, Semaphore};

use crate::AuthenticationError;
use crate::validity::Fingerprint;

/// The limit for checks that are slow, or that each occupy a scarce connection.
pub(crate) const FEW_WAITING: usize = 256;

const CORES_PER_HASH: usize = 8;
const NAME_GROUPS: usize = 64;

/// Runs slow hashes on a few threads, none of which serves clients.
pub(crate) struct HashQueue {
    pub(crate) waiting: Semaphore,
    /// Groups of names take turns, so guesses at one user's password hold up few others. The group does not depend on
    /// whether the user exists.
    groups: Vec<Mutex<()>>,
    running: Arc<Semaphore>,
}

/// A fast HMAC of the password that has matched a slow hash. A client that presents it again waits in no queue.
#[derive(Clone, Default)]
pub(crate) struct Verified(OnceLock<(Fingerprint, hmac::Tag)>);

impl HashQueue {
    pub(crate) fn new(max_waiting: usize) -> Self {
        Self {
            waiting: Semaphore::new(max_waiting),
            groups: (0..NAME_GROUPS).map(|_| Mutex::new(())).collect(),
            running: Arc::new(Semaphore::new((runtime::cores() / CORES_PER_HASH).max(1))),
        }
    }

    /// Returns the stored hash that the password of `user` matches. `verify` runs only if `recall` finds none.
    pub(crate) async fn check(
        &self,
        user: &str,
        recall: impl Fn() -> Option<Fingerprint>,
        verify: impl FnOnce() -> Option<Fingerprint> + Send + 'static,
    ) -> Result<Option<Fingerprint>, AuthenticationError> {
        if let Some(matched) = recall() {
            return Ok(Some(matched));
        }
        let _waiting =
            self.waiting.try_acquire().map_err(|_| AuthenticationError::new("too many password checks are pending"))?;
        let _turn = self.groups[usize::from(Fingerprint::of(user.as_bytes()).0[0]) % NAME_GROUPS].lock().await;
        if let Some(matched) = recall() {
            return Ok(Some(matched));
        }
        let running = self.running.clone().acquire_owned().await;
        let matched = runtime::blocking("password check", move || {
            let _running = running;
            verify()
        });
        Ok(matched.await.ok().flatten())
    }
}

impl Verified {
    /// Notes that `password` matches the salted hash `matched`, and returns that.
    pub(crate) fn remember(&self, matched: Fingerprint, password: &[u8]) -> Fingerprint {
        self.0.get_or_init(|| (matched, hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &matched.0), password))).0
    }

    pub(crate) fn recall(&self, password: &[u8]) -> Option<Fingerprint> {
        let (matched, tag) = self.0.get()?;
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &matched.0), password, tag.as_ref()).is_ok().then_some(*matched)
    }
}
