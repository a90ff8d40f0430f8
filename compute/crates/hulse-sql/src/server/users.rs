//! Divides the server's connections and turns among its users, so that none of them can take all.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::error::Refusal;

/// What tells one user from another.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum User {
    /// The role: the subject of a JWT, or the name that goes with a password.
    Subject(String),
    /// A token that has no subject.
    Token(String),
    /// The user name of a login without a token.
    Name(String),
}

pub(super) struct Users {
    max_connections: usize,
    max_turns: usize,
    all: Arc<Permits>,
    each: Mutex<HashMap<User, Weak<Permits>>>,
}

/// The part of the server that one user may take: half of it, rounded up.
pub(super) struct Share {
    all: Arc<Permits>,
    own: Arc<Permits>,
}

/// One of the user's permits, and one of the server's.
pub(super) type Permit<'a> = [SemaphorePermit<'a>; 2];

struct Permits {
    connections: Semaphore,
    turns: Semaphore,
}

impl User {
    /// The broker must have accepted the token, because its signature is not checked here.
    pub(super) fn of_token(token: &str) -> Self {
        if let Some((name, _)) = token.split_once(':') {
            return User::Subject(name.to_owned());
        }
        let subject = || {
            let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?.trim_end_matches('=')).ok()?;
            Some(serde_json::from_slice::<serde_json::Value>(&claims).ok()?["sub"].as_str()?.to_owned())
        };
        subject().map_or_else(|| User::Token(token.trim().to_owned()), User::Subject)
    }
}

impl Users {
    pub(super) fn new(max_connections: usize, max_turns: usize) -> Self {
        Users { max_connections, max_turns, all: Permits::new(max_connections, max_turns), each: Mutex::default() }
    }

    pub(super) fn share(&self, user: User) -> Share {
        let mut each = self.each.lock();
        each.retain(|_, permits| permits.strong_count() > 0);
        let known = each.get(&user).and_then(Weak::upgrade);
        let own = known.unwrap_or_else(|| Permits::new(self.max_connections.div_ceil(2), self.max_turns.div_ceil(2)));
        each.insert(user, Arc::downgrade(&own));
        Share { all: self.all.clone(), own }
    }
}

impl Share {
    pub(super) fn connection(&self) -> Result<Permit<'_>, Refusal> {
        let full = |message| Refusal::new("53300", format!("{message} (--max-connections)"));
        let all = self.all.connections.try_acquire();
        let all = all.map_err(|_| full("the server has reached its limit of connections"))?;
        let own = self.own.connections.try_acquire();
        Ok([own.map_err(|_| full("the user has reached the limit of half of the server's connections"))?, all])
    }

    /// Waits for a turn. The user's own permit comes first, so that a user's further queries wait behind each other,
    /// and not in front of those of other users.
    pub(super) async fn turn(&self) -> Permit<'_> {
        let own = self.own.turns.acquire().await.expect("it is never closed");
        [own, self.all.turns.acquire().await.expect("it is never closed")]
    }
}

impl Permits {
    fn new(connections: usize, turns: usize) -> Arc<Self> {
        Arc::new(Permits { connections: Semaphore::new(connections), turns: Semaphore::new(turns) })
    }
}
