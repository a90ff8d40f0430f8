//! The sessions of a partition that other brokers run, because their clients are connected there.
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
use futures_util::future::{BoxFuture, join_all};
use peers::Peers;
use runtime::HashMap;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tracing::{error, info};

use super::{DeletedNamespaces, Partition, SUPERVISION_INTERVAL, index_of};
use crate::calls::{self, Answer, Host, HostedSession, Lend, ListHosted, Record, Request, TakeOver};
use crate::handshake::{OWNER_PATIENCE, connect_of};
use crate::listener::Shared;
use crate::records::{Contents, Header, SessionKey, is_progress};
use crate::refusal::unavailable;
use crate::session::{Loan, Newcomer, Session, Share};

/// How long a host may take to list its sessions, and how often in a row it may fail to.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_FAILURES: u32 = 3;

/// The same for a host without a registration. After an outage of the metadata store, brokers return one by one.
const MAX_FAILURES_UNREGISTERED: u32 = 20;

/// A host that has lost its sessions is called this often, until its lease has ended, in case that it still runs them.
const MAX_CALLS: u32 = 30;

/// How long a host may take to end a connection, which first finishes what its client has sent.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(12);

/// The remote sessions of one partition.
#[derive(Default)]
pub(super) struct RemoteSessions {
    sessions: HashMap<SessionKey, Remote>,
    /// The brokers that have connections of this partition, whether or not those are valid.
    hosts: HashMap<Host, Followed>,
    /// The number of sessions that have been lent.
    loans: u64,
    /// What the hosts are being told. Nothing is lent meanwhile, because that session would be told in neither place.
    pub(super) deleting: Option<Arc<DeletedNamespaces>>,
}

#[derive(Default)]
struct Followed {
    failures: u32,
    is_unregistered: bool,
    /// The connections that it must end.
    unknown: Vec<u64>,
}

struct Remote {
    host: Host,
    connection: u64,
    /// The number of the last write. An earlier one that arrives late must not undo it.
    sequence: u64,
    records: HashMap<Bytes, Bytes>,
    /// The number of its loan, or 0. A list that was asked for before that says nothing about it.
    loan: u64,
    /// Keeps its place for its return.
    _share: Option<Share>,
}

impl RemoteSessions {
    /// Returns the host and the connection of a session.
    pub(super) fn host_of(&self, key: &SessionKey) -> Option<(Host, u64)> {
        self.sessions.get(key).map(|remote| (remote.host.clone(), remote.connection))
    }

    /// Returns the answer for a host that has not got the first one. A session without records is simply lent again.
    fn repeat_loan(&mut self, key: &SessionKey, connection: u64) -> Option<Answer> {
        let Remote { records, .. } = self.sessions.get(key).filter(|remote| remote.connection == connection)?;
        let records = records.iter().map(|(key, value)| Record { key: key.clone(), value: Some(value.clone()) });
        let records: Vec<Record> = records.collect();
        if records.is_empty() {
            self.sessions.remove(key);
            return None;
        }
        Some(Answer { is_present: records.len() > 1, records, ..Answer::default() })
    }

    /// Asks all brokers, and takes the sessions that they run out of `contents`. `records` are those of the whole log.
    pub(super) async fn find(
        shared: &Arc<Shared>,
        partition: u32,
        contents: &mut Contents,
        records: HashMap<Bytes, Bytes>,
    ) -> Result<RemoteSessions, BrokerError> {
        // Without the lists, the wills of connected clients would be published. No host answers an unknown broker.
        let is_known = || shared.peers.as_ref().is_none_or(Peers::is_registered);
        let registered =
            || async { is_known().then_some(()).ok_or_else(|| unavailable("the broker is not registered")) };
        calls::persist(OWNER_PATIENCE, registered).await?;
        let (mut found, hosts) = (RemoteSessions::default(), calls::all_brokers(shared).await?);
        let request = ListHosted { partition, is_first: true, ..ListHosted::default() };
        let lists = join_all(hosts.iter().map(|host| list(shared, host, request.clone()))).await;
        for (host, listed) in hosts.into_iter().zip(lists) {
            // A host that has not answered is called again, so that it ends the connections that it has lost.
            if listed.as_ref().is_some_and(Vec::is_empty) {
                continue;
            }
            for hosted in listed.into_iter().flatten() {
                let Some(key) = hosted.name.as_ref().map(SessionKey::from) else { continue };
                let header = contents.sessions.get(&key).map(|stored| &stored.header);
                if is_current(&hosted, header) && !found.sessions.contains_key(&key) {
                    contents.sessions.remove(&key);
                    let (host, connection, records) = (host.clone(), hosted.connection, HashMap::default());
                    found
                        .sessions
                        .insert(key, Remote { host, connection, sequence: 0, records, loan: 0, _share: None });
                }
            }
            found.hosts.insert(host, Followed::default());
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
                Some(_) | None if self.is_closed() => return Err(moved()),
                Some(_) | None => return Ok(false),
            };
            remote.sequence = write.sequence;
            // The request may be a slice of a read buffer.
            let copy = |Record { key, value }: &Record| LogRecord {
                key: Bytes::copy_from_slice(key),
                value: value.as_deref().map(Bytes::copy_from_slice),
            };
            let records: Vec<LogRecord> = write.records.iter().map(copy).collect();
            for LogRecord { key, value } in records.iter().filter(|record| !is_progress(&record.key)).cloned() {
                match value {
                    Some(value) => remote.records.insert(key, value),
                    None => remote.records.remove(&key),
                };
            }
            self.write(records)
        };
        written.await.map(|()| true).map_err(|_| moved())
    }

    /// Answers [`Request::Lend`]. The future is boxed because a recall is another request.
    pub(crate) fn lend<'a>(
        self: Arc<Self>,
        shared: &'a Arc<Shared>,
        key: &'a SessionKey,
        Lend { connection, host, connect, roles, .. }: &'a Lend,
    ) -> BoxFuture<'a, Result<Answer, BrokerError>> {
        Box::pin(async move {
            if let Some(answer) = self.remote.lock().repeat_loan(key, *connection) {
                return Ok(answer);
            }
            // Near a limit, the session must grow where it is stored.
            let (Some(host), false) = (find_host(shared, host).await, shared.is_crowded()) else {
                return Ok(Answer::default());
            };
            let connect = connect_of(connect.clone()).map_err(|violation| unavailable(violation.why))?;
            let (reply, answer) = oneshot::channel();
            let loan = Box::new(Loan { host, connection: *connection, connect, roles: roles.clone(), reply });
            drop(self.admit(shared, key, Newcomer::Elsewhere(loan)).await);
            answer.await.map_err(|_| unavailable("the session cannot be lent at the moment"))
        })
    }

    /// Makes a session remote if `end_task` agrees, which is asked while no connection can be admitted.
    pub(crate) fn hand_over(
        &self,
        key: &SessionKey,
        host: Host,
        connection: u64,
        records: &[LogRecord],
        end_task: impl FnOnce() -> Option<Share>,
    ) -> bool {
        let (mut all, mut sessions) = (self.remote.lock(), self.sessions.lock());
        let Some(share) = (all.deleting.is_none() && !self.is_closed()).then(end_task).flatten() else { return false };
        sessions.remove(key);
        all.hosts.entry(host.clone()).or_default().failures = 0;
        all.loans += 1;
        let records = records.iter().filter_map(|record| Some((record.key.clone(), record.value.clone()?))).collect();
        let remote = Remote { host, connection, sequence: 0, records, loan: all.loans, _share: Some(share) };
        all.sessions.insert(key.clone(), remote);
        true
    }

    /// Takes a session back because its client has connected again.
    pub(super) async fn recall(self: &Arc<Self>, shared: &Arc<Shared>, key: &SessionKey, host: &Host, connection: u64) {
        let request = Request::TakeOver(TakeOver { partition: index_of(self.tenure.log()), connection });
        // A host that misses this is told by a later call, or runs out of its lease.
        let _ = Box::pin(timeout(TAKEOVER_TIMEOUT, calls::ask_broker(shared, host, &request))).await;
        self.take_back(shared, key, connection);
    }

    pub(crate) fn take_back(self: &Arc<Self>, shared: &Arc<Shared>, key: &SessionKey, connection: u64) {
        let mut all = self.remote.lock();
        if all.sessions.get(key).is_some_and(|remote| remote.connection == connection)
            && let Some(remote) = all.sessions.remove(key)
        {
            self.start_from(shared, remote, all.deleting.clone());
        }
    }

    /// Returns whether another broker runs a persistent session whose key is `chosen`.
    pub(crate) fn has_lent_persistent(&self, chosen: impl Fn(&SessionKey) -> bool) -> bool {
        let all = self.remote.lock();
        all.sessions.iter().filter(|(key, _)| chosen(key)).any(|(_, remote)| {
            let mut contents = Contents::default();
            remote.records.iter().any(|(key, value)| contents.add(key, value.clone()).is_err())
                || contents.sessions.values().any(|stored| stored.header.is_persistent)
        })
    }

    /// Runs for as long as the partition can have a host.
    pub(super) async fn follow_hosts(self: &Arc<Self>, shared: &Arc<Shared>) {
        loop {
            let hosts = Vec::from_iter(self.remote.lock().hosts.keys().cloned());
            if hosts.is_empty() && shared.peers.is_none() {
                return;
            }
            join_all(hosts.iter().map(|host| self.check_host(shared, host, Vec::new()))).await;
            sleep(SUPERVISION_INTERVAL).await;
        }
    }

    /// Has the remote sessions forget deleted namespaces. Those that may not have done so are taken back.
    pub(super) async fn tell_hosts(self: &Arc<Self>, shared: &Arc<Shared>) {
        let Some(deleted) = self.remote.lock().deleting.clone() else { return };
        let hosts = Vec::from_iter(self.remote.lock().hosts.keys().cloned());
        let names = Vec::from_iter(deleted.namespaces.iter().map(ToString::to_string));
        join_all(hosts.iter().map(|host| self.check_host(shared, host, names.clone()))).await;
    }

    /// Takes back a host's sessions that it does not list, and notes the listed connections that are not valid.
    async fn check_host(self: &Arc<Self>, shared: &Arc<Shared>, host: &Host, deleted: Vec<String>) {
        let (loans_before, mut unknown) = {
            let all = self.remote.lock();
            (all.loans, all.hosts.get(host).map(|followed| followed.unknown.clone()).unwrap_or_default())
        };
        // These may be the connections that the next owner has admitted.
        if !unknown.is_empty() && !matches!(timeout(LIST_TIMEOUT, self.check_tenure(shared)).await, Ok(Ok(()))) {
            unknown.clear();
        }
        let (partition, must_answer) = (index_of(self.tenure.log()), !deleted.is_empty());
        let listed = list(shared, host, ListHosted { partition, is_first: false, unknown, deleted }).await;
        let is_unregistered = listed.is_none() && !is_registered(shared, host).await;
        let max_failures = if is_unregistered { MAX_FAILURES_UNREGISTERED } else { MAX_FAILURES };
        let mut all = self.remote.lock();
        let RemoteSessions { sessions, hosts, deleting, .. } = &mut *all;
        let Some(followed) = hosts.get_mut(host) else { return };
        // A host that has just registered again gets the usual number of attempts.
        let has_returned = std::mem::replace(&mut followed.is_unregistered, is_unregistered) && !is_unregistered;
        followed.failures =
            if listed.is_some() || has_returned { u32::from(listed.is_none()) } else { followed.failures + 1 };
        if (1..max_failures).contains(&followed.failures) && !must_answer {
            return;
        }
        if let Some(broker) = host.as_ref().filter(|_| followed.failures == max_failures) {
            info!(topic = %self.tenure.log(), broker = broker.name(), "taking over the MQTT sessions of a broker that does not answer");
        }
        let is_done = listed.as_ref().map_or(followed.failures >= MAX_CALLS, Vec::is_empty);
        let mut unknown: HashMap<u64, bool> =
            listed.iter().flatten().map(|one| (one.connection, one.is_pending)).collect();
        let ended = sessions.extract_if(|_, remote| {
            remote.host == *host && unknown.remove(&remote.connection).is_none() && remote.loan <= loans_before
        });
        ended.for_each(|(_, remote)| self.start_from(shared, remote, deleting.clone()));
        followed.unknown = unknown.into_iter().filter(|(_, is_pending)| !is_pending).map(|(one, _)| one).collect();
        if is_done && sessions.values().all(|remote| remote.host != *host) {
            hosts.remove(host);
        }
    }

    /// The caller holds the lock of the remote sessions, so that no connection finds the session in neither place.
    fn start_from(self: &Arc<Self>, shared: &Arc<Shared>, remote: Remote, deleted: Option<Arc<DeletedNamespaces>>) {
        let mut contents = Contents::default();
        for (key, value) in remote.records {
            if let Err(why) = contents.add(&key, value) {
                error!(topic = %self.tenure.log(), why, "cannot read a record of an MQTT session from another broker");
            }
        }
        let deleted = deleted.unwrap_or_else(|| DeletedNamespaces::new(Vec::new()).0);
        let mut sessions = self.sessions.lock();
        for (key, stored) in contents.sessions.into_iter().filter(|_| !self.is_closed()) {
            let shard = remote.connection as usize % shared.broker.shards();
            sessions.insert(key.clone(), Session::start(shared, self, key, Some((stored, &deleted)), shard));
        }
    }
}

fn moved() -> BrokerError {
    unavailable("the partition has moved to another broker")
}

/// Returns the broker with this id, if a new owner would ask it for its sessions.
async fn find_host(shared: &Shared, id: &str) -> Option<Host> {
    if id == shared.broker.config().broker_id {
        return Some(None);
    }
    let members = shared.peers.as_ref()?.members().await.ok()?;
    members.iter().find(|member| member.id == id && member.is_serving).map(|member| Some(member.as_owner()))
}

async fn is_registered(shared: &Shared, host: &Host) -> bool {
    let Some((peers, host)) = shared.peers.as_ref().zip(host.as_ref()) else { return true };
    let members = timeout(LIST_TIMEOUT, peers.members()).await.ok().and_then(Result::ok);
    members.is_some_and(|members| members.iter().any(|member| member.is(host)))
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
            let hosted = HostedSession { connection: 7, name: None, is_logged, is_pending: false };
            assert_eq!(is_current(&hosted, stored.as_ref()), expected, "{is_logged} {stored:?}");
        }
    }
}
