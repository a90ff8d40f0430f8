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
use rand::Rng;

use super::agenda::{Event, Moment};
use super::plan::Plan;
use super::planted::Planted;
use super::scene::Scene;
use super::weather::LocalWeather;
use crate::broken::Broken;
use crate::executor;
use crate::streams::stream;

/// One client's view of the product's in-memory store, through an unreliable connection.
pub(super) struct Store {
    client: usize,
    scene: Scene,
    patience: Duration,
    session: Arc<MemoryStore>,
    way: Mutex<Way>,
    planted: Option<Planted>,
}

struct Way {
    weather: LocalWeather,
    blocked_until: Moment,
}

/// What happens to a call on the network.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Passage {
    Through,
    NeverSent,
    /// The request reaches the server, but its response is lost.
    AnswerLost,
    /// The call takes effect this long after its caller has timed out.
    Late(Duration),
}

/// Maximum time by which a write may take effect after its caller has timed out.
pub(super) const LATEST_WRITE: Duration = Duration::from_secs(1);

/// What an injected bug does to a write. In both cases the caller is told that the write succeeded.
enum Mistake {
    Late,
    Swallowed,
}

impl Store {
    /// Creates the view for a client. `client` is its number and the number of its process.
    pub(super) fn new(plan: &Plan, client: (usize, u32), scene: Scene, session: MemoryStore) -> Store {
        let weather = LocalWeather::new(plan.weather, stream(plan.seed, ("metadata", client)));
        let (patience, way) = (weather.patience(), Mutex::new(Way { weather, blocked_until: Moment::ZERO }));
        Store { client: client.0, scene, patience, session: Arc::new(session), way, planted: plan.planted }
    }

    pub(super) fn block(&self, until: Moment) {
        let mut way = self.way.lock();
        way.blocked_until = until.max(way.blocked_until);
    }

    /// Returns whether an injected fault currently blocks the connection to the servers.
    pub(super) fn is_cut_off(&self) -> bool {
        self.scene.agenda.now() < self.way.lock().blocked_until
    }

    /// Returns the session as the servers see it, bypassing the simulated network.
    pub(super) fn server(&self) -> &MemoryStore {
        &self.session
    }

    pub(super) fn calm(&self) {
        self.way.lock().weather.calm();
    }

    pub(super) fn lose_session(&self) {
        self.session.lose_session();
    }

    /// Starts a new session, after ending the old one if it still exists.
    pub(super) fn renew_session(&self) {
        self.session.lose_session();
        self.session.regain_session();
    }

    fn draw(&self) -> (Passage, Duration) {
        let now = self.scene.agenda.now();
        let mut way = self.way.lock();
        let delay = way.weather.delay(now);
        let fails = now < way.blocked_until || way.weather.fails(now);
        let passage = match way.weather.rng.random_range(0..4) {
            _ if !fails => Passage::Through,
            0 => Passage::Late(LATEST_WRITE.mul_f64(way.weather.rng.random())),
            1 => Passage::AnswerLost,
            _ => Passage::NeverSent,
        };
        (passage, delay)
    }

    async fn pause(&self, time: Duration) {
        self.scene.agenda.pause(self.client, time).await;
    }

    async fn read<T>(&self, read: impl Future<Output = Result<T, MetadataError>> + Send) -> Result<T, MetadataError> {
        let (passage, delay) = self.draw();
        if passage != Passage::Through {
            self.pause(self.patience).await;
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
        let (passage, delay) = self.draw();
        match passage {
            Passage::Through => {
                self.pause(delay).await;
                let done = write.await;
                self.pause(delay).await;
                return done;
            }
            Passage::NeverSent => {
                self.pause(self.patience).await;
                return Err(MetadataError::Unreachable { reason: "simulated".into() });
            }
            Passage::AnswerLost => {
                self.pause(delay).await;
                drop(write.await);
                self.pause(self.patience).await;
            }
            Passage::Late(later) => {
                self.write_later(self.patience + later, write);
                self.pause(self.patience).await;
            }
        }
        self.scene.count("metadata write of unknown outcome");
        Err(MetadataError::OutcomeUnknown { reason: "simulated".into() })
    }

    fn write_later<T>(&self, delay: Duration, write: impl Future<Output = T> + Send + 'static) {
        let late = Box::new(move || drop(executor::run(write, 1, || ())));
        self.scene.agenda.after(delay, Event::LateWrite(late));
    }

    /// Returns how the injected bug alters this write, if it is one of an open ledger's metadata, and the `Stat` to
    /// report.
    fn mistake(&self, path: &str, value: &Bytes, expected: Expected) -> Option<(Mistake, Stat)> {
        let planted = self.planted?;
        let Expected::Version(version) = expected else { return None };
        let metadata = LedgerMetadata::decode(value).ok().filter(|metadata| metadata.state == LedgerState::Open)?;
        let before = executor::run(self.session.get(path), 1, || ())?.ok()??;
        let mistake = match planted {
            Planted::ConfirmsDuringChange => Mistake::Late,
            Planted::ComesBackSilently if before.value == metadata.encode() => Mistake::Swallowed,
            _ => return None,
        };
        Some((mistake, Stat { version: version + 1, ..before.stat }))
    }
}

#[async_trait]
impl MetadataStore for Store {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.read(self.session.get(path)).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        let mistake = self.mistake(path, &value, expected);
        let (session, scene, path) = (self.session.clone(), self.scene.clone(), path.to_owned());
        let write = async move {
            let written = session.put(&path, value.clone(), expected).await?;
            if let Some(ledger) = parse_ledger_path(&path) {
                let what = scene.promises(|promises| match LedgerMetadata::decode(&value) {
                    Ok(metadata) => promises.metadata(ledger, &metadata),
                    Err(error) => Err(Broken(format!("the metadata of ledger {ledger} cannot be read: {error}"))),
                });
                scene.tell(|| format!("metadata of ledger {ledger}: {what}"));
                scene.count(what);
            }
            Ok(written)
        };
        match mistake {
            None => self.write(write).await,
            Some((Mistake::Swallowed, stat)) => Ok(stat),
            Some((Mistake::Late, stat)) => {
                self.write_later(self.patience, write);
                Ok(stat)
            }
        }
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let (session, path) = (self.session.clone(), path.to_owned());
        self.write(async move { session.create(&path, value, mode).await }).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        let (session, scene, path) = (self.session.clone(), self.scene.clone(), path.to_owned());
        self.write(async move {
            session.delete(&path, expected).await?;
            if let Some(ledger) = parse_ledger_path(&path) {
                scene.promises(|promises| {
                    promises.deleted(ledger);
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
