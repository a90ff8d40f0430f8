//! A simulated client's session with the metadata store, with latency, outages and lost responses.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::ledger_path::parse_ledger_path;
use bookkeeper_proto::{LedgerMetadata, LedgerState};
use bytes::Bytes;
use metadata::{
    CreateMode, Created, Expected, MemoryStore, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch,
};
use parking_lot::Mutex;
use rand::RngExt;

use super::conditions::RouteConditions;
use super::context::SimContext;
use super::event_queue::{Event, SimTime};
use super::injected_bug::InjectedBug;
use super::plan::Plan;
use crate::executor;
use crate::invariant::InvariantError;
use crate::streams::stream;

/// One client's view of the product's in-memory store, through an unreliable connection.
pub(super) struct Store {
    client: usize,
    sim: SimContext,
    timeout: Duration,
    session: Arc<MemoryStore>,
    connection: Mutex<StoreConnection>,
    injected_bug: Option<InjectedBug>,
}

/// The network conditions between a client and the metadata store.
struct StoreConnection {
    conditions: RouteConditions,
    blocked_until: SimTime,
}

/// What happens to a call on the network.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Delivered,
    NeverSent,
    /// The request reaches the server, but its response is lost.
    AnswerLost,
    /// The call takes effect this long after its caller has timed out.
    Late(Duration),
}

/// Maximum time by which a write may take effect after its caller has timed out.
pub(super) const MAX_WRITE_DELAY: Duration = Duration::from_secs(1);

/// What an injected bug does to a write. In both cases the caller is told that the write succeeded.
enum BugEffect {
    /// The write takes effect only after a delay.
    Late,
    /// The write never takes effect.
    Swallowed,
}

impl Store {
    /// Creates the view for a client. `client` is its number and the number of its process.
    pub(super) fn new(plan: &Plan, client: (usize, u32), sim: SimContext, session: MemoryStore) -> Store {
        let conditions = RouteConditions::new(plan.conditions, stream(plan.seed, ("metadata", client)));
        let (timeout, connection) =
            (conditions.timeout(), Mutex::new(StoreConnection { conditions, blocked_until: SimTime::ZERO }));
        Store {
            client: client.0,
            sim,
            timeout,
            session: Arc::new(session),
            connection,
            injected_bug: plan.injected_bug,
        }
    }

    pub(super) fn block(&self, until: SimTime) {
        let mut connection = self.connection.lock();
        connection.blocked_until = until.max(connection.blocked_until);
    }

    /// Returns whether an injected fault currently blocks the connection to the servers.
    pub(super) fn is_cut_off(&self) -> bool {
        self.sim.events.now() < self.connection.lock().blocked_until
    }

    /// Returns the session as the servers see it, bypassing the simulated network.
    pub(super) fn server(&self) -> &MemoryStore {
        &self.session
    }

    pub(super) fn stop_random_faults(&self) {
        self.connection.lock().conditions.stop_random_faults();
    }

    pub(super) fn lose_session(&self) {
        self.session.lose_session();
    }

    /// Starts a new session, after ending the old one if it still exists.
    pub(super) fn renew_session(&self) {
        self.session.lose_session();
        self.session.regain_session();
    }

    /// Decides at random what happens to the next call, and its one-way delay.
    fn draw(&self) -> (Delivery, Duration) {
        let now = self.sim.events.now();
        let mut connection = self.connection.lock();
        let delay = connection.conditions.delay(now);
        let fails = now < connection.blocked_until || connection.conditions.fails(now);
        let delivery = match connection.conditions.rng.random_range(0..4) {
            _ if !fails => Delivery::Delivered,
            0 => Delivery::Late(MAX_WRITE_DELAY.mul_f64(connection.conditions.rng.random())),
            1 => Delivery::AnswerLost,
            _ => Delivery::NeverSent,
        };
        (delivery, delay)
    }

    async fn pause(&self, time: Duration) {
        self.sim.events.pause(self.client, time).await;
    }

    async fn read<T>(&self, read: impl Future<Output = Result<T, MetadataError>> + Send) -> Result<T, MetadataError> {
        let (delivery, delay) = self.draw();
        if delivery != Delivery::Delivered {
            self.pause(self.timeout).await;
            return Err(MetadataError::Unreachable { reason: "simulated".into() });
        }
        self.pause(delay).await;
        let found = read.await;
        self.pause(delay).await;
        found
    }

    async fn write<T: Send + 'static>(
        &self,
        write: impl Future<Output = Result<T, MetadataError>> + Send + 'static,
    ) -> Result<T, MetadataError> {
        let (delivery, delay) = self.draw();
        match delivery {
            Delivery::Delivered => {
                self.pause(delay).await;
                let done = write.await;
                self.pause(delay).await;
                return done;
            }
            Delivery::NeverSent => {
                self.pause(self.timeout).await;
                return Err(MetadataError::Unreachable { reason: "simulated".into() });
            }
            Delivery::AnswerLost => {
                self.pause(delay).await;
                drop(write.await);
                self.pause(self.timeout).await;
            }
            Delivery::Late(later) => {
                self.write_later(self.timeout + later, write);
                self.pause(self.timeout).await;
            }
        }
        self.sim.count("metadata write of unknown outcome");
        Err(MetadataError::OutcomeUnknown { reason: "simulated".into() })
    }

    fn write_later<T>(&self, delay: Duration, write: impl Future<Output = T> + Send + 'static) {
        let late = Box::new(move || drop(executor::run(write, 1, || ())));
        self.sim.events.after(delay, Event::LateWrite(late));
    }

    /// Returns how the injected bug alters this write, if it is one of an open ledger's metadata, and the `Stat` to
    /// report.
    fn bug_effect(&self, path: &str, value: &Bytes, expected: Expected) -> Option<(BugEffect, Stat)> {
        let injected_bug = self.injected_bug?;
        let Expected::Version(version) = expected else { return None };
        let metadata = LedgerMetadata::decode(value).ok().filter(|metadata| metadata.state == LedgerState::Open)?;
        let before = executor::run(self.session.get(path), 1, || ())?.ok()??;
        let effect = match injected_bug {
            InjectedBug::ConfirmsDuringChange => BugEffect::Late,
            InjectedBug::ComesBackSilently if before.value == metadata.encode() => BugEffect::Swallowed,
            _ => return None,
        };
        Some((effect, Stat { version: version + 1, ..before.stat }))
    }
}

#[async_trait]
impl MetadataStore for Store {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.read(self.session.get(path)).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        let effect = self.bug_effect(path, &value, expected);
        let (session, sim, path) = (self.session.clone(), self.sim.clone(), path.to_owned());
        let write = async move {
            let written = session.put(&path, value.clone(), expected).await?;
            if let Some(ledger) = parse_ledger_path(&path) {
                let what = sim.with_model(|model| match LedgerMetadata::decode(&value) {
                    Ok(metadata) => model.metadata(ledger, &metadata),
                    Err(error) => {
                        Err(InvariantError(format!("the metadata of ledger {ledger} cannot be read: {error}")))
                    }
                });
                sim.log(|| format!("metadata of ledger {ledger}: {what}"));
                sim.count(what);
            }
            Ok(written)
        };
        match effect {
            None => self.write(write).await,
            Some((BugEffect::Swallowed, stat)) => Ok(stat),
            Some((BugEffect::Late, stat)) => {
                self.write_later(self.timeout, write);
                Ok(stat)
            }
        }
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let (session, path) = (self.session.clone(), path.to_owned());
        self.write(async move { session.create(&path, value, mode).await }).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        let (session, sim, path) = (self.session.clone(), self.sim.clone(), path.to_owned());
        self.write(async move {
            session.delete(&path, expected).await?;
            if let Some(ledger) = parse_ledger_path(&path) {
                sim.with_model(|model| {
                    model.deleted(ledger);
                    Ok(())
                });
            }
            Ok(())
        })
        .await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        let (session, path) = (self.session.clone(), path.to_owned());
        self.write(async move { session.delete_recursive(&path).await }).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.read(self.session.children(path)).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.read(self.session.exists(path)).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.session.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.session.session()
    }

    async fn close(&self) {
        self.session.close().await;
    }
}
