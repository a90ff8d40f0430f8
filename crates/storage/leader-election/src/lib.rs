//! Pulsar's leader election: the candidate that creates an ephemeral node in the metadata store leads until that node
//! is deleted. Brokers elect their leader with it, and auto-recovery daemons their auditor.
//!
//! The crate does not interpret the node's value, and must not know what a leader does. Read [`Election`] first. The
//! tests are at the end of this file.
//!
//! **Invariant:** a candidate's role is [`Role::Leader`] only after it has found that the node belongs to its own
//! session. It learns of a deletion late, so two candidates can lead for a moment, and their work must tolerate that.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::sync::Arc;

use bytes::Bytes;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore, SessionState};
use runtime::{BackgroundJob, Next};
use tokio::sync::{Mutex, watch};

/// What a candidate knows about the election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The election has not been decided, the store cannot be reached, or the candidate has resigned.
    Unknown,
    Leader,
    /// Another candidate leads, and has written this value.
    Follower(Bytes),
}

/// One candidate's part in an election.
pub struct Election {
    store: Arc<dyn MetadataStore>,
    path: String,
    value: Bytes,
    role: watch::Sender<Role>,
    /// Locked during each attempt, so that the node is never created after [`Self::resign`] has deleted it.
    candidacy: Mutex<Candidacy>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Candidacy {
    New,
    /// The candidate has completed an attempt in the session with this generation.
    Standing {
        generation: u64,
    },
    Resigned,
}

impl Election {
    /// Prepares a candidacy for the node at `path`. `value` identifies the candidate to the others.
    pub fn new(store: Arc<dyn MetadataStore>, path: String, value: Bytes) -> Election {
        Election { store, path, value, role: watch::Sender::new(Role::Unknown), candidacy: Mutex::new(Candidacy::New) }
    }

    pub fn role(&self) -> Role {
        self.role.borrow().clone()
    }

    /// Returns a receiver that is notified whenever the role changes.
    pub fn roles(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    /// Takes part in the election until the store is closed or the candidate has resigned.
    pub async fn run(&self) {
        let session = self.store.session();
        let causes = self.store.watch(&self.path).with_session(self.store.session());
        let stand = || async {
            let mut candidacy = self.candidacy.lock().await;
            if *candidacy == Candidacy::Resigned {
                return Ok(Next::Never);
            }
            let current = session.current();
            let standing = Candidacy::Standing { generation: current.generation };
            let mut found = Ok(Role::Unknown);
            if current.state == SessionState::Alive {
                found = self.attempt(*candidacy != standing).await.inspect(|_| *candidacy = standing);
            }
            self.set_role(found.as_ref().map_or(Role::Unknown, Role::clone));
            found.map(|_| Next::Within(runtime::RECHECK_INTERVAL))
        };
        BackgroundJob::new("take part in a leader election").about(&self.path).run(causes, stand).await;
        self.set_role(Role::Unknown);
    }

    /// Leaves the election for good, and deletes the node if this candidate leads. Idempotent.
    pub async fn resign(&self) {
        let mut candidacy = self.candidacy.lock().await;
        *candidacy = Candidacy::Resigned;
        self.set_role(Role::Unknown);
        let deleted = match self.store.get(&self.path).await {
            Ok(Some(node)) if node.stat.mine && node.value == self.value => {
                self.store.delete(&self.path, Expected::Version(node.stat.version)).await
            }
            other => other.map(drop),
        };
        if let Err(error) = deleted {
            tracing::debug!(path = self.path, %error, "leader node not deleted; it disappears with the session");
        }
    }

    fn set_role(&self, role: Role) {
        self.role.send_if_modified(|known| std::mem::replace(known, role.clone()) != role);
    }

    /// Creates the node, or finds out who has it.
    ///
    /// A node with this candidate's value but of another session was left by an earlier run or session, and is
    /// replaced. That happens only in the first attempt of a session: two live candidates with the same value would
    /// otherwise depose each other without end.
    async fn attempt(&self, mut may_replace: bool) -> Result<Role, MetadataError> {
        loop {
            let written = match self.store.get(&self.path).await? {
                Some(node) if node.value != self.value => return Ok(Role::Follower(node.value)),
                Some(node) if node.stat.mine => return Ok(Role::Leader),
                Some(node) if !std::mem::take(&mut may_replace) => return Ok(Role::Follower(node.value)),
                Some(node) => self.store.delete(&self.path, Expected::Version(node.stat.version)).await,
                None => self.store.create(&self.path, self.value.clone(), CreateMode::Ephemeral).await.map(drop),
            };
            match written {
                Err(error) if !error.is_bad_version() && !error.is_not_found() => return Err(error),
                // The next read shows who has won.
                Ok(()) | Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    const PATH: &str = "/a/leader";

    fn join(store: &MemoryStore, name: &'static str) -> (Arc<Election>, Arc<MemoryStore>) {
        let session = Arc::new(store.connect());
        let election = Arc::new(Election::new(session.clone(), PATH.to_owned(), name.into()));
        let running = election.clone();
        tokio::spawn(async move { running.run().await });
        (election, session)
    }

    /// Returns the roles once all candidates are idle, which is when the paused clock advances.
    async fn roles<const N: usize>(elections: [&Election; N]) -> [Role; N] {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        elections.map(Election::role)
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_candidate_leads_when_the_leader_resigns() {
        let store = MemoryStore::new();
        let (a, _) = join(&store, "a");
        assert_eq!(roles([&a]).await, [Role::Leader]);
        let ((b, _), (c, _)) = (join(&store, "b"), join(&store, "c"));
        assert_eq!(roles([&a, &b]).await, [Role::Leader, Role::Follower("a".into())]);
        c.resign().await;
        assert_eq!(roles([&a, &c]).await, [Role::Leader, Role::Unknown]);
        a.resign().await;
        assert_eq!(roles([&a, &b, &c]).await, [Role::Unknown, Role::Leader, Role::Unknown]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_candidate_leads_after_a_deletion_or_a_lost_session() {
        let store = MemoryStore::new();
        let candidates = [join(&store, "a"), join(&store, "b")];
        for step in 0..5 {
            let found = roles([&candidates[0].0, &candidates[1].0]).await;
            let value = store.get(PATH).await.unwrap().unwrap().value;
            let leader = usize::from(value == "b");
            assert_eq!([&found[leader], &found[1 - leader]], [&Role::Leader, &Role::Follower(value)]);
            match step % 2 {
                0 => store.delete(PATH, Expected::Any).await.unwrap(),
                _ => {
                    candidates[leader].1.lose_session();
                    assert_eq!(
                        roles([&candidates[leader].0, &candidates[1 - leader].0]).await,
                        [Role::Unknown, Role::Leader]
                    );
                    candidates[leader].1.regain_session();
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_leader_replaces_its_old_node_once() {
        let store = MemoryStore::new();
        store.create(PATH, "a".into(), CreateMode::Ephemeral).await.unwrap();
        let (a, _) = join(&store, "a");
        assert_eq!(roles([&a]).await, [Role::Leader]);
        let (twin, _) = join(&store, "a");
        let found = roles([&a, &twin]).await;
        assert!(found.contains(&Role::Leader) && found.contains(&Role::Follower("a".into())), "{found:?}");
    }
}
