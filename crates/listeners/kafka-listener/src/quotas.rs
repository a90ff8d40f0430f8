//! Client quotas: the byte rates of users and client ids, on each broker.
//!
//! All quotas are in one node of the metadata store. Requests use the last copy that was read, and never wait for it.

mod requests;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use metadata::Mirror;
use parking_lot::Mutex;
use rate_limit::{Limit, Rate, Rates};
use runtime::clock::since_start;
use runtime::{BackgroundJob, TaskKind};
use serde::{Deserialize, Serialize};
use tracing::warn;

pub(crate) use self::requests::check_change;
use crate::{Api, Area, Code, ConnectionState, Refusal, Settings, Shared, api, stored};

const PATH: &str = "/kafka/client-quotas";

/// The user of a connection without authentication, as in Kafka.
const ANONYMOUS: &str = "ANONYMOUS";

/// The longest name in a quota. Longer client ids are told apart by this many bytes.
const MAX_NAME_BYTES: usize = 255;

/// The longest pause. Clients give a request 30 s, and the debt remains for the next one.
const MAX_THROTTLE: Duration = Duration::from_secs(20);

/// The most limits that are kept only for their debt.
const MAX_UNUSED_LIMITS: usize = 1024;

#[derive(Default)]
pub(crate) struct Quotas {
    /// Counts the changes of the rates.
    generation: AtomicU64,
    table: Mutex<Table>,
    mirror: Arc<Mirror<()>>,
}

/// The limits of a connection's last client id, by [`Direction`].
#[derive(Default)]
pub(crate) struct ClientLimits {
    generation: u64,
    client_id: String,
    limits: [Option<Quota>; 2],
}

#[derive(Clone)]
pub(crate) struct Quota {
    limit: Arc<Limit>,
    pub(crate) bytes_per_second: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Direction {
    Produce,
    Fetch,
}

/// The clients that a quota applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Entity {
    user: Name,
    client_id: Name,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Name {
    /// All names share the quota.
    #[default]
    Absent,
    /// Each name has the quota for itself.
    Default,
    Exact(String),
}

/// The value of the node. The rates are in bytes per second.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    quotas: Vec<(Entity, BTreeMap<Direction, u64>)>,
}

#[derive(Default)]
struct Table {
    rates: BTreeMap<Entity, BTreeMap<Direction, u64>>,
    /// The rate limits in use. The entity of each names the clients that share it.
    limits: BTreeMap<(Entity, Direction), Quota>,
    /// The number of limits at which the unused ones are dropped.
    prune_at: usize,
}

impl Area for Quotas {
    type Connection = ClientLimits;

    const APIS: &'static [Api] =
        &[api!(DescribeClientQuotas, 0..=1, requests::describe), api!(AlterClientQuotas, 0..=1, requests::alter)];

    fn new(_: &Settings) -> Self {
        Self::default()
    }

    fn start(shared: &Arc<Shared>) {
        let (weak, mirror) = (Arc::downgrade(shared), shared.areas.quotas.mirror.clone());
        mirror.watch(shared.store.watch(PATH), |_| Some(()));
        shared.broker.spawn(TaskKind::Critical("Kafka client quotas"), move || follow(weak, mirror));
    }
}

impl ConnectionState {
    #[inline]
    pub(crate) fn quota(&mut self, client_id: &str, direction: Direction) -> Option<&Quota> {
        let (quotas, own) = (&self.shared.areas.quotas, &mut self.areas.quotas);
        let generation = Some(quotas.generation.load(Relaxed)).filter(|generation| *generation > 0)?;
        let client_id = &client_id[..client_id.floor_char_boundary(MAX_NAME_BYTES)];
        if own.generation != generation || own.client_id != client_id {
            let (user, mut table) = (self.client.caller.role().unwrap_or(ANONYMOUS), quotas.table.lock());
            let limits =
                [Direction::Produce, Direction::Fetch].map(|one| table.quota(user, client_id, one, since_start()));
            *own = ClientLimits { generation, client_id: client_id.to_owned(), limits };
        }
        own.limits[direction as usize].as_ref()
    }

    /// Charges traffic to the client's quota, and returns for how long the connection is paused.
    #[inline]
    pub(crate) fn charge_quota(&mut self, client_id: &str, direction: Direction, bytes: usize) -> Duration {
        let pause = self.quota(client_id, direction).map_or(Duration::ZERO, |quota| quota.charge(bytes));
        if !pause.is_zero() {
            self.throttle(pause);
        }
        pause
    }
}

impl Quota {
    /// Returns for how long the client must pause.
    pub(crate) fn charge(&self, bytes: usize) -> Duration {
        let now = since_start();
        self.limit.charge(now, 0, 0, bytes as u64).saturating_sub(now).min(MAX_THROTTLE)
    }

    /// Waits until the traffic so far is paid for.
    pub(crate) async fn wait(&self) {
        if let Some(debt) = self.limit.paid_at().checked_sub(since_start()) {
            tokio::time::sleep(debt.min(MAX_THROTTLE)).await;
        }
    }
}

impl Table {
    /// The user decides before the client id. For each, its name comes before the default, and that before neither.
    fn quota(&mut self, user: &str, client_id: &str, direction: Direction, now: Duration) -> Option<Quota> {
        let choices = |name: &str| [Name::Exact(name.to_owned()), Name::Default, Name::Absent];
        let with_user = |user: Name| choices(client_id).map(|client_id| Entity { user: user.clone(), client_id });
        let mut entities = choices(user).into_iter().flat_map(with_user);
        let (bytes_per_second, entity) =
            entities.find_map(|one| Some((*self.rates.get(&one)?.get(&direction)?, one)))?;
        let own = |name: Name, own: &str| if name == Name::Default { Name::Exact(own.to_owned()) } else { name };
        let sharing = Entity { user: own(entity.user, user), client_id: own(entity.client_id, client_id) };
        if self.limits.len() >= self.prune_at {
            let mut places = 0..MAX_UNUSED_LIMITS;
            self.limits.retain(|_, Quota { limit, .. }| {
                Arc::strong_count(limit) > 1 || limit.paid_at() > now && places.next().is_some()
            });
            self.prune_at = 2 * self.limits.len() + MAX_UNUSED_LIMITS;
        }
        let rates = Rates { messages: None, bytes: Rate::per_second(bytes_per_second as i64) };
        let new = || Quota { limit: Arc::new(Limit::new(rates)), bytes_per_second };
        let quota = self.limits.entry((sharing, direction)).or_insert_with(new);
        if std::mem::replace(&mut quota.bytes_per_second, bytes_per_second) != bytes_per_second {
            quota.limit.set(now, rates);
        }
        Some(quota.clone())
    }
}

/// Reads the quotas now, and puts them into effect.
async fn load(shared: &Shared) -> Result<Record, Refusal> {
    let _turn = shared.areas.quotas.mirror.turn().await;
    read(shared).await
}

/// The caller has the turn of the mirror.
async fn read(shared: &Shared) -> Result<Record, Refusal> {
    let quotas = &shared.areas.quotas;
    let node = shared.store.get(PATH).await?;
    let record = node.map_or(Ok(Record::default()), |node| stored::decode(PATH, &node.value))?;
    let (rates, mut table) = (record.quotas.iter().cloned().collect(), quotas.table.lock());
    if table.rates != rates {
        table.rates = rates;
        quotas.generation.fetch_add(1, Relaxed);
    }
    Ok(record)
}

/// Loads the quotas now and after each change. The task ends with its shard.
async fn follow(shared: Weak<Shared>, mirror: Arc<Mirror<()>>) {
    let mut job = BackgroundJob::new("read the client quotas of Kafka");
    while mirror.until_outdated().await
        && let Some(reading) = mirror.begin_reading().await
        && let Some(shared) = shared.upgrade()
    {
        let loaded = read(&shared).await;
        drop(shared);
        job.record(loaded.as_ref().map_err(|refusal| &refusal.message));
        match loaded {
            Ok(_) => reading.finish(),
            Err(Refusal { code: Code::KafkaStorageError, message }) => {
                warn!(error = message, "cannot read the client quotas of Kafka; the last known ones apply");
                reading.finish();
            }
            Err(_) => {
                drop(reading);
                job.back_off().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_of_the_golden_quotas_applies() {
        let golden = r#"{"version":1,"quotas":[
            [{"user":{"Exact":"ann"},"client_id":{"Exact":"a"}},{"Produce":1}],
            [{"user":{"Exact":"ann"},"client_id":"Absent"},{"Produce":2}],
            [{"user":"Default","client_id":{"Exact":"b"}},{"Produce":3}],
            [{"user":"Absent","client_id":"Default"},{"Produce":4,"Fetch":5}]]}"#;
        let record: Record = stored::decode("", golden.as_bytes()).unwrap();
        let mut table = Table { rates: record.quotas.into_iter().collect(), ..Table::default() };
        assert_eq!(table.quota("ann", "a", Direction::Fetch, Duration::ZERO).unwrap().bytes_per_second, 5);
        let clients =
            [("ann", "a"), ("ann", "b"), ("ann", "c"), ("bob", "b"), ("eve", "b"), ("bob", "c"), ("eve", "c")];
        let quotas = clients.map(|(user, id)| table.quota(user, id, Direction::Produce, Duration::ZERO).unwrap());
        assert_eq!(quotas.each_ref().map(|quota| quota.bytes_per_second), [1, 2, 2, 3, 3, 4, 4]);
        assert_eq!([1, 3, 5].map(|at| Arc::ptr_eq(&quotas[at].limit, &quotas[at + 1].limit)), [true, false, true]);
    }
}
