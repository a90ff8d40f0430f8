//! What a login rests on, and the signal that ends its connection when that is revoked.

use std::fmt;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use ring::digest;

use crate::{Identity, Origin};

/// Tells when the credentials of one login are revoked. One task may wait for it. The default is never revoked.
#[derive(Clone, Debug, Default)]
pub struct Validity(Option<Arc<Login>>);

#[derive(Debug)]
pub(crate) struct Login {
    pub(crate) identity: Identity,
    pub(crate) origin: Origin,
    is_revoked: AtomicBool,
    waker: AtomicWaker,
}

/// The logins whose [`Validity`] somebody holds.
#[derive(Default)]
pub(crate) struct Logins(Mutex<Vec<Weak<Login>>>);

/// What has convinced a provider. It suffices to check a login again, and has no secret of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    /// A certificate, an internal token or the anonymous role.
    Irrevocable,
    StoredPassword(Fingerprint),
    PasswordInFile(Fingerprint),
    Token(TokenProof),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokenProof {
    /// Covers the header and the claims. A holder can change the text of the signature and keep it valid.
    pub(crate) digest: Fingerprint,
    pub(crate) issued_ms: Option<u64>,
    /// The configured key that has verified the token. `None` for OpenID Connect.
    pub(crate) key: Option<Fingerprint>,
}

/// The SHA-256 of a key, a token or a salted hash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint(pub(crate) [u8; 32]);

impl Validity {
    #[inline]
    pub fn poll_revoked(&self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(login) = &self.0 else { return Poll::Pending };
        login.waker.register(cx.waker());
        if login.is_revoked.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits for the revocation. This is cancel-safe.
    pub async fn revoked(&self) {
        poll_fn(|cx| self.poll_revoked(cx)).await;
    }
}

impl Login {
    /// Returns whether the login was valid until now.
    pub(crate) fn revoke(&self) -> bool {
        let was_revoked = self.is_revoked.swap(true, Ordering::Release);
        self.waker.wake();
        !was_revoked
    }
}

impl Logins {
    pub(crate) fn add(&self, identity: &Identity, origin: Origin) -> Validity {
        if identity.proof == Proof::Irrevocable {
            return Validity::default();
        }
        let identity = identity.clone();
        let login = Arc::new(Login { identity, origin, is_revoked: AtomicBool::new(false), waker: AtomicWaker::new() });
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|login| login.strong_count() > 0);
            // The next pass comes after as many logins as are left, so each pays for a constant part.
            let left = all.len();
            all.shrink_to(2 * left);
            all.reserve_exact(left);
        }
        all.push(Arc::downgrade(&login));
        Validity(Some(login))
    }

    pub(crate) fn all(&self) -> Vec<Weak<Login>> {
        self.0.lock().clone()
    }
}

impl Fingerprint {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        Self(digest::digest(&digest::SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
