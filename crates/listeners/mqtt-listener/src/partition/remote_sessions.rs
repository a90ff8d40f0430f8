//! The sessions of a partition that an earlier owner still runs, because their clients have stayed connected.
//!
//! Before it serves, a new owner asks all brokers for such sessions. It keeps only their records, and writes those that
//! their hosts send. When the connection ends, the client connects again or the host fails, it *takes the session
//! back*: it starts it from the records, as after a replay.
//!
//! Invariant: a host's records are written only while its session has no task here.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, LogRecord};
use bytes::Bytes;
use futures_util::future::join_all;
use runtime::{HashMap, HashSet};
use tokio::time::{sleep, timeout};
use tracing::{error, info};

use super::{DeletedNamespaces, Partition, SUPERVISION_INTERVAL, index_of};
use crate::calls::{self, Host, HostedSession, ListHosted, Record, Request, TakeOver};
use crate::listener::Shared;
use crate::records::{Contents, Header, SessionKey};
use crate::refusal::unavailable;
use crate::session::Session;

/// How long a host may take to list its sessions, and how often in a row it may fail to.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_FAILURES: u32 = 3;

/// How long a host may take to end a connection, which first finishes what its client has sent.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(12);

/// The remote sessions of one partition.
#[derive(Default)]
pub(super) struct RemoteSessions {
    sessions: HashMap<SessionKey, Remote>,
    /// The brokers that have connections of this partition, whether or not those are valid.
    hosts: Vec<Host>,
}

struct Remote {
    host: Host,
    connection: u64,
    /// The number of the last write. An earlier one that arrives late must not undo it.
    sequence: u64,
    records: HashMap<Bytes, Bytes>,
}

impl RemoteSessions {
    /// Asks all brokers, and takes the sessions that they run out of `contents`. `records` are those of the whole log.
    pub(super) async fn find(
        shared: &Arc<Shared>,
        partition: u32,
        contents: &mut Contents,
        records: HashMap<Bytes, Bytes>,
        has_deletions: bool,
    ) -> Result<RemoteSessions, BrokerError> {
        // Without the list, the wills of connected clients would be published.
        let (mut found, hosts) = (RemoteSessions::default(), calls::all_brokers(shared).await?);
        let request = ListHosted { partition, is_first: true, ..ListHosted::default() };
        let lists = join_all(hosts.iter().map(|host| list(shared, host, request.clone()))).await;
        for (host, listed) in hosts.into_iter().zip(lists) {
            let Some(listed) = listed.filter(|listed| !listed.is_empty()) else { continue };
            // A session cannot store what a deletion does to it before the partition serves, and so is started here.
            for hosted in listed.into_iter().filter(|_| !has_deletions) {
                let Some(key) = hosted.name.as_ref().map(SessionKey::from) else { continue };
                let header = contents.sessions.get(&key).map(|stored| &stored.header);
                if is_current(&hosted, header) && !found.sessions.contains_key(&key) {
                    contents.sessions.remove(&key);
                    let (host, connection) = (host.clone(), hosted.connection);
                    found.sessions.insert(key, Remote { host, connection, sequence: 0, records: HashMap::default() });
                }
            }
            found.hosts.push(host);
        }
        for (key, value) in records.into_iter().filter(|_| !found.hosts.is_empty()) {
            if let Some(remote) = SessionKey::of_record(&key).and_then(|session| found.sessions.get_mut(&session)) {
                remote.records.insert(Bytes::copy_from_slice(&key), value);
            }
        }
        Ok(found)
    }
}

impl Partition {
    /// Writes the records of a remote session durably. Returns false if the session has been taken back.
    pub(crate) async fn write_remote(&self, key: &SessionKey, write: &calls::Write) -> Result<bool, BrokerError> {
        let written = {
            let mut all = self.remote.lock();
            let remote = match all.sessions.get_mut(key).filter(|remote| remote.connection == write.connection) {
                Some(_) if write.records.is_empty() => return Ok(true),
                Some(remote) if remote.sequence <= write.sequence => remote,
                Some(_) | None => return Ok(false),
            };
            remote.sequence = write.sequence;
            // The request may be a slice of a read buffer.
            let copy = |Record { key, value }: &Record| LogRecord {
                key: Bytes::copy_from_slice(key),
                value: value.as_deref().map(Bytes::copy_from_slice),
            };
            let records: Vec<LogRecord> = write.records.iter().map(copy).collect();
            for LogRecord { key, value } in records.iter().cloned() {
                match value {
                    Some(value) => remote.records.insert(key, value),
                    None => remote.records.remove(&key),
                };
            }
            self.write(records)
        };
        written.await.map(|()| true).map_err(|_| unavailable("the partition has moved to another broker"))
    }

    /// Takes a session back if it is remote, because its client has connected again.
    pub(crate) async fn recall(self: &Arc<Self>, shared: &Arc<Shared>, key: &SessionKey) {
        let remote = self.remote.lock().sessions.get(key).map(|remote| (remote.host.clone(), remote.connection));
        let Some((host, connection)) = remote else { return };
        let request = Request::TakeOver(TakeOver { partition: index_of(self.tenure.log()), connection });
        // A host that misses this is told by a later call, or runs out of its lease.
        let _ = Box::pin(timeout(TAKEOVER_TIMEOUT, calls::ask_broker(shared, &host, &request))).await;
        let mut all = self.remote.lock();
        if let Some(remote) = all.sessions.remove(key) {
            self.start_from(shared, remote);
        }
    }

    /// Runs until no broker has a connection of an earlier owner.
    pub(super) async fn follow_hosts(self: &Arc<Self>, shared: &Arc<Shared>) {
        let hosts = self.remote.lock().hosts.clone();
        join_all(hosts.iter().map(|host| self.follow_host(shared, host))).await;
    }

    /// Has the remote sessions forget deleted namespaces. Those that may not have done so are taken back.
    pub(super) async fn tell_hosts(self: &Arc<Self>, shared: &Arc<Shared>, deleted: &DeletedNamespaces) {
        let (partition, hosts) = (index_of(self.tenure.log()), self.remote.lock().hosts.clone());
        for host in hosts {
            let deleted = deleted.namespaces.iter().map(ToString::to_string).collect();
            let listed = list(shared, &host, ListHosted { partition, deleted, ..ListHosted::default() }).await;
            self.take_back_unlisted(shared, &host, &listed.unwrap_or_default());
        }
    }

    async fn follow_host(self: &Arc<Self>, shared: &Arc<Shared>, host: &Host) {
        let mut request = ListHosted { partition: index_of(self.tenure.log()), ..ListHosted::default() };
        let mut failures = 0;
        while failures < MAX_FAILURES {
            match list(shared, host, request.clone()).await {
                Some(listed) if listed.is_empty() => break,
                Some(listed) => (failures, request.unknown) = (0, self.take_back_unlisted(shared, host, &listed)),
                None => failures += 1,
            }
            sleep(SUPERVISION_INTERVAL).await;
        }
        if let Some(broker) = host.as_ref().filter(|_| failures == MAX_FAILURES) {
            info!(topic = %self.tenure.log(), broker = broker.name(), "taking over the MQTT sessions of a broker that does not answer");
        }
        self.take_back_unlisted(shared, host, &[]);
        self.remote.lock().hosts.retain(|other| other != host);
    }

    /// Takes back a host's sessions that it does not list, and returns the listed connections that are not valid.
    fn take_back_unlisted(self: &Arc<Self>, shared: &Arc<Shared>, host: &Host, listed: &[HostedSession]) -> Vec<u64> {
        let mut unknown: HashSet<u64> = listed.iter().map(|hosted| hosted.connection).collect();
        let mut all = self.remote.lock();
        let ended = all.sessions.extract_if(|_, remote| remote.host == *host && !unknown.remove(&remote.connection));
        ended.for_each(|(_, remote)| self.start_from(shared, remote));
        unknown.into_iter().collect()
    }

    /// The caller holds the lock of the remote sessions, so that no connection finds the session in neither place.
    fn start_from(self: &Arc<Self>, shared: &Arc<Shared>, remote: Remote) {
        let mut contents = Contents::default();
        for (key, value) in remote.records {
            if let Err(why) = contents.add(&key, value) {
                error!(topic = %self.tenure.log(), why, "cannot read a record of an MQTT session from another broker");
            }
        }
        let (mut sessions, (deleted, _)) = (self.sessions.lock(), DeletedNamespaces::new(Vec::new()));
        for (key, stored) in contents.sessions.into_iter().filter(|_| !self.is_closed()) {
            let shard = remote.connection as usize % shared.broker.shards();
            sessions.insert(key.clone(), Session::start(shared, self, key, Some((stored, &deleted)), shard));
        }
    }
}

async fn list(shared: &Arc<Shared>, host: &Host, request: ListHosted) -> Option<Vec<HostedSession>> {
    let request = Request::ListHosted(request);
    Some(timeout(LIST_TIMEOUT, calls::ask_broker(shared, host, &request)).await.ok()?.ok()?.hosted)
}

/// Whether the log shows that no owner has taken the session back since this connection began.
fn is_current(hosted: &HostedSession, header: Option<&Header>) -> bool {
    header
        .map_or(!hosted.is_logged, |header| header.connection == hosted.connection && header.disconnected_ms.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_keeps_a_session_only_if_nothing_has_happened_to_it_elsewhere() {
        let header = |connection, disconnected_ms| Some(Header { connection, disconnected_ms, ..Header::default() });
        for (is_logged, stored, expected) in [
            (true, header(7, None), true),
            (true, header(7, Some(1)), false),
            (true, header(8, None), false),
            (true, None, false),
            (false, None, true),
            (false, header(7, None), true),
            (false, header(8, None), false),
        ] {
            let hosted = HostedSession { connection: 7, name: None, is_logged };
            assert_eq!(is_current(&hosted, stored.as_ref()), expected, "{is_logged} {stored:?}");
        }
    }
}
