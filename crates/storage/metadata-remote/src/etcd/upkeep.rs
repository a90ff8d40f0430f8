//! Keeps etcd's history from filling its quota, and frees an etcd that is full.
//!
//! etcd keeps every former value of every key until somebody compacts it. A compaction applies to all keys, and other
//! programs may need their history, so by default it is done only where all keys are the cluster's.
//!
//! Any number of processes may take part, as Kubernetes's API servers do. One that has seen the key [`MARKER`] unchanged
//! for a period rewrites it by compare-and-set, and the winner compacts up to the revision of the previous write. So the
//! history of at least one period stays, and a watch that is further behind gets `Event::Resync`. Revisions and the
//! versions of keys do not change.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use metadata::{Address, ConnectError, ConnectOptions};
use runtime::Backoff;
use tls::ClientTls;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};
use tracing::{debug, info};

use super::config::Config;
use super::members::Members;
use super::wire::proto::alarm_request::Action;
use super::wire::proto::{
    AlarmKind, AlarmRequest, AlarmResponse, CompactionRequest, Empty, RangeRequest, StatusResponse,
};
use super::wire::{self, Etcd, Failure, describe, key, when};

/// An empty key. Only the revision of its last write counts.
const MARKER: &str = "/hulse-compaction";

/// A period lasts this long, unless the store grows by one part in [`PARTS_OF_FREE_SPACE`] of its free space before.
const PERIOD: Duration = Duration::from_secs(300);
const PARTS_OF_FREE_SPACE: u64 = 8;

/// The checks are so frequent that writes at this rate cannot use up the free space between two of them.
const FASTEST_BYTES_PER_SECOND: u64 = 8 << 20;
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// etcd's default for `--quota-backend-bytes`, and the largest value that it recommends.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
const LARGEST_QUOTA_BYTES: u64 = 8 << 30;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the calls that rewrite the whole database.
const RELIEF_TIMEOUT: Duration = Duration::from_secs(300);
/// A member serves nothing while it is defragmented, so an etcd that stays full is tried less and less often.
const RELIEF_BACKOFF: Backoff = Backoff::from_millis(10_000, 1_800_000);

/// One process's part in the upkeep of an etcd cluster. It needs no session, which a full etcd would refuse.
pub struct EtcdUpkeep {
    /// Each endpoint with a connection of its own, because sizes and defragmentation concern single members.
    members: Vec<(String, Etcd)>,
    /// The index of the member that is asked.
    current: usize,
    tls: Option<ClientTls>,
    is_wanted: Option<bool>,
    /// Whether etcd may know this process as a user, by a password or by a certificate.
    has_credentials: bool,
    /// The ranges of keys outside the cluster's roots.
    foreign: Vec<(Bytes, Bytes)>,
    survey: Option<Survey>,
    period: Option<Period>,
    /// The number of recent attempts to free the store, and the time of the last.
    reliefs: Option<(u32, Instant)>,
}

/// The members in the URL of an etcd cluster.
#[derive(Clone)]
pub struct EtcdMembers(Vec<(String, Etcd)>);

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdUsage {
    /// The size of the keys and their history. 0 if etcd does not tell this user.
    pub used_bytes: u64,
    pub quota_bytes: u64,
    /// Whether etcd has raised its alarm, and refuses writes.
    pub is_full: bool,
    pub history: History,
}

/// What the cluster does about etcd's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum History {
    Compacted,
    /// It is left alone, for this reason.
    Kept(String),
    /// It should be compacted, or nobody has ever compacted it, but etcd does not let this user. In 3.6.18, only `root` may.
    Refused,
}

/// What rarely changes, and is found out once in a [`PERIOD`].
#[derive(Clone)]
struct Survey {
    at: Instant,
    quota_bytes: Option<u64>,
    history: History,
}

/// The time since this process first saw the present version of the marker.
#[derive(Clone, Copy)]
struct Period {
    /// The revision of the marker's last write, or 0 if there is none.
    marker: i64,
    began: Instant,
    least_bytes: u64,
}

impl EtcdUpkeep {
    /// Returns `None` for another kind of store. With `is_wanted` unset, the history is compacted if every key belongs
    /// to one of `roots`. A root covers a node and its descendants, or with a final `*` all names that begin like it.
    pub fn new(
        address: &Address,
        options: &ConnectOptions,
        is_wanted: Option<bool>,
        roots: &[&str],
    ) -> Result<Option<EtcdUpkeep>, ConnectError> {
        let Address::Etcd { endpoints } = address else { return Ok(None) };
        let (config, mut members) = (Config::read(options)?, Vec::new());
        for endpoint in endpoints {
            let member = Members::new(std::slice::from_ref(endpoint), &config)?;
            members.push((endpoint.clone(), Etcd::new(member, config.login.clone())));
        }
        let has_tls = endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
        let (tls, foreign) = (has_tls.then(|| ClientTls::new(config.tls)).transpose()?, ranges_outside(roots));
        let has_credentials = has_tls || config.login.is_some();
        Ok(Some(EtcdUpkeep {
            members,
            current: 0,
            tls,
            is_wanted,
            has_credentials,
            foreign,
            survey: None,
            period: None,
            reliefs: None,
        }))
    }

    pub fn members(&self) -> EtcdMembers {
        EtcdMembers(self.members.clone())
    }

    /// Measures the store, and compacts or frees it if that is due. After a failure, the next check asks another member.
    pub async fn check(&mut self) -> Result<EtcdUsage, String> {
        self.try_check().await.map_err(|status| {
            let reason = format!("{}: {}", self.members[self.current].0, describe(&status));
            self.current = (self.current + 1) % self.members.len();
            reason
        })
    }

    async fn try_check(&mut self) -> Result<EtcdUsage, Status> {
        let etcd = self.members[self.current].1.clone();
        let status = status(&etcd).await?;
        let survey = match &self.survey {
            Some(survey) if survey.at.elapsed() < survey.lifetime(status.db_size_in_use as u64) => survey.clone(),
            _ => self.survey(&etcd).await?,
        };
        let mut usage = EtcdUsage::new(&status, survey);
        if usage.history != History::Compacted {
            return Ok(usage);
        }
        if usage.is_full {
            usage.is_full = !self.relieve(&etcd, &status, usage.quota_bytes).await?;
            return Ok(usage);
        }
        self.reliefs.take_if(|(_, at)| at.elapsed() > PERIOD);
        let marker = in_time(etcd.range(RangeRequest { key: key(MARKER), ..RangeRequest::default() })).await?;
        let marker = marker.kvs.first().map_or(0, |found| found.mod_revision);
        if Period::observe(&mut self.period, Instant::now(), marker, &usage) {
            self.compact(&etcd, marker).await?;
        }
        Ok(usage)
    }

    async fn survey(&mut self, etcd: &Etcd) -> Result<Survey, Status> {
        let (mut history, quota_bytes) = (self.history(etcd).await?, self.quota().await);
        if history == History::Compacted && self.has_credentials && refuses_compaction(etcd).await? {
            history = History::Refused;
        }
        let quota_bytes = quota_bytes.or(self.survey.as_ref().and_then(|earlier| earlier.quota_bytes));
        Ok(self.survey.insert(Survey { at: Instant::now(), quota_bytes, history }).clone())
    }

    /// Before etcd 3.6, only the page of metrics tells the quota.
    async fn quota(&self) -> Option<u64> {
        let url = format!("{}/metrics", self.members[self.current].0);
        let limits = http_client::Limits { time: CALL_TIMEOUT, response_bytes: 8 << 20 };
        let page = http_client::send(http_client::Request::get(&url), limits, self.tls.as_ref()).await.ok()?.body;
        let mut lines = std::str::from_utf8(&page).ok()?.lines();
        let bytes: f64 = lines.find_map(|line| line.strip_prefix("etcd_server_quota_backend_bytes "))?.parse().ok()?;
        Some(bytes as u64).filter(|bytes| *bytes > 0)
    }

    async fn history(&self, etcd: &Etcd) -> Result<History, Status> {
        match self.is_wanted {
            Some(true) => return Ok(History::Compacted),
            Some(false) => return Ok(History::Kept("compaction is switched off".to_owned())),
            None => {}
        }
        for (key, range_end) in self.foreign.clone() {
            let first = RangeRequest { key, range_end, limit: 1, keys_only: true, ..RangeRequest::default() };
            let found = match in_time(etcd.range(first)).await {
                Err(status) if status.code() == Code::PermissionDenied => {
                    if was_never_compacted(etcd).await? && refuses_compaction(etcd).await? {
                        return Ok(History::Refused);
                    }
                    return Ok(History::Kept("the etcd user cannot see whether other programs have keys".to_owned()));
                }
                answer => answer?.kvs,
            };
            if let Some(found) = found.first() {
                return Ok(History::Kept(format!("the key `{}` is another program's", found.key.escape_ascii())));
            }
        }
        Ok(History::Compacted)
    }

    /// Looks at the keys again, because a compaction cannot be undone.
    async fn may_compact(&mut self, etcd: &Etcd) -> Result<bool, Status> {
        let is_allowed = self.history(etcd).await? == History::Compacted;
        if !is_allowed {
            self.survey = None;
        }
        Ok(is_allowed)
    }

    async fn compact(&mut self, etcd: &Etcd, marker: i64) -> Result<(), Status> {
        let rewrite = vec![wire::add(MARKER, &Bytes::new(), 0)];
        let rewrite = when(vec![wire::is_unchanged_since(MARKER, marker)], rewrite, vec![]);
        if self.may_compact(etcd).await? && in_time(etcd.txn(rewrite)).await?.succeeded && marker > 0 {
            in_time(compact_to(etcd, CompactionRequest { revision: marker, physical: false })).await?;
            debug!(revision = marker, "compacted the history of etcd");
        }
        Ok(())
    }

    /// Drops all history, shrinks the file of each member in turn, and lifts the alarm. Returns whether that has helped.
    async fn relieve(&mut self, etcd: &Etcd, full: &StatusResponse, quota_bytes: u64) -> Result<bool, Status> {
        let is_waiting = self.reliefs.is_some_and(|(count, at)| at.elapsed() < RELIEF_BACKOFF.delay(count));
        if is_waiting || !self.may_compact(etcd).await? {
            return Ok(false);
        }
        let is_retry = self.reliefs.is_some();
        self.reliefs = Some((self.reliefs.map_or(0, |(count, _)| count + 1), Instant::now()));
        // A full etcd takes no lock. But its revision stands still, so only one process compacts it. The others step in
        // later, in case that one has ended.
        let revision = full.header.map_or(0, |header| header.revision);
        let is_first = within(RELIEF_TIMEOUT, compact_to(etcd, CompactionRequest { revision, physical: true })).await?;
        if !is_first && !is_retry {
            return Ok(false);
        }
        info!(bytes = full.db_size, "etcd is full; its history is compacted, and its members are defragmented");
        let (room_bytes, mut largest_bytes) = (quota_bytes.max(full.db_size as u64) / 10 * 9, 0);
        for (_, member) in &self.members {
            // A member that is down raises the alarm again when it returns.
            if status(member).await.is_err() {
                continue;
            }
            // The read waits while another process defragments this member.
            within(RELIEF_TIMEOUT, member.range(RangeRequest { key: key(MARKER), ..RangeRequest::default() })).await?;
            let found = status(member).await?;
            // Right after a compaction, the size in use still counts the freed pages.
            if is_full(&found) && (is_first || found.db_size_in_use < found.db_size / 10 * 9) {
                let _: Empty = within(RELIEF_TIMEOUT, member.unary(DEFRAGMENT, Empty {})).await?;
            }
            largest_bytes = largest_bytes.max(status(member).await?.db_size as u64);
        }
        if largest_bytes >= room_bytes {
            return Ok(false);
        }
        let raised: AlarmResponse = in_time(etcd.unary(ALARM, AlarmRequest::default())).await?;
        for alarm in raised.alarms.iter().filter(|alarm| alarm.kind() == AlarmKind::NoSpace) {
            let lift = AlarmRequest { action: Action::Deactivate.into(), member: alarm.member, kind: alarm.kind };
            let _: Empty = in_time(etcd.unary(ALARM, lift)).await?;
        }
        info!(bytes = largest_bytes, "etcd takes writes again");
        Ok(true)
    }
}

impl EtcdMembers {
    /// Returns whether a member lets a client read that has neither the password nor the certificate of `options`.
    pub async fn admit_strangers(address: &Address, options: &ConnectOptions) -> Result<bool, ConnectError> {
        let Address::Etcd { endpoints } = address else { return Ok(false) };
        let mut config = Config::read(options)?;
        config.tls.identity = None;
        let mut reads = Vec::new();
        for endpoint in endpoints {
            let etcd = Etcd::new(Members::new(std::slice::from_ref(endpoint), &config)?, None);
            let request = RangeRequest { key: key(MARKER), ..RangeRequest::default() };
            reads.push(async move { within(PROBE_TIMEOUT, etcd.range(request)).await.is_ok() });
        }
        Ok(join_all(reads).await.contains(&true))
    }

    pub fn are_several(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns the endpoints whose release has known defects, each with its version. It returns `None` if no member
    /// tells its version.
    pub async fn outdated(&self) -> Option<Vec<(String, String)>> {
        let probes = self.0.iter().map(|(endpoint, etcd)| async move {
            Some((endpoint.clone(), within(PROBE_TIMEOUT, etcd.status()).await.ok()?.version))
        });
        let versions = Vec::from_iter(join_all(probes).await.into_iter().flatten());
        (!versions.is_empty()).then(|| versions.into_iter().filter(|(_, version)| is_outdated(version)).collect())
    }

    /// Returns the endpoints that do not answer or have no leader, each with the reason. It returns `None` if that holds
    /// for all of them, because the fault may then be on this side.
    pub async fn missing(&self) -> Option<Vec<(String, String)>> {
        let probes = self.0.iter().map(|(endpoint, etcd)| async move {
            let reason = match within(PROBE_TIMEOUT, status(etcd)).await {
                Ok(status) => status.errors.into_iter().find(|error| error.contains("no leader"))?,
                Err(status) => describe(&status),
            };
            Some((endpoint.clone(), reason))
        });
        let missing = Vec::from_iter(join_all(probes).await.into_iter().flatten());
        (missing.len() < self.0.len()).then_some(missing)
    }
}

impl Survey {
    /// An operator who has granted the right to compact, or has raised a tight quota, soon sees the effect.
    fn lifetime(&self, used_bytes: u64) -> Duration {
        let is_tight = self.quota_bytes.is_some_and(|quota_bytes| used_bytes > quota_bytes / 2);
        if is_tight || self.history == History::Refused { LONGEST_PAUSE } else { PERIOD }
    }
}

impl EtcdUsage {
    fn new(status: &StatusResponse, survey: Survey) -> EtcdUsage {
        let assumed =
            if status.db_size as u64 > DEFAULT_QUOTA_BYTES { LARGEST_QUOTA_BYTES } else { DEFAULT_QUOTA_BYTES };
        let told = u64::try_from(status.db_size_quota).ok().filter(|bytes| *bytes > 0);
        EtcdUsage {
            used_bytes: status.db_size_in_use as u64,
            quota_bytes: told.or(survey.quota_bytes).unwrap_or(assumed),
            is_full: is_full(status),
            history: survey.history,
        }
    }

    /// Returns the time until the next check.
    pub fn pause(&self) -> Duration {
        let free_bytes = if self.is_full { 0 } else { self.quota_bytes.saturating_sub(self.used_bytes) };
        Duration::from_secs(free_bytes / FASTEST_BYTES_PER_SECOND).clamp(SHORTEST_PAUSE, LONGEST_PAUSE)
    }
}

impl Period {
    /// Records a check, and returns whether the period is over.
    fn observe(period: &mut Option<Period>, now: Instant, marker: i64, usage: &EtcdUsage) -> bool {
        period.take_if(|period| period.marker != marker);
        let period = period.get_or_insert(Period { marker, began: now, least_bytes: usage.used_bytes });
        period.least_bytes = period.least_bytes.min(usage.used_bytes);
        let allowed_bytes = usage.quota_bytes.saturating_sub(period.least_bytes) / PARTS_OF_FREE_SPACE;
        now - period.began >= PERIOD || usage.used_bytes - period.least_bytes > allowed_bytes
    }
}

const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";

/// Some releases of etcd tell their status only to root. The history is then compacted by time alone.
async fn status(etcd: &Etcd) -> Result<StatusResponse, Status> {
    match in_time(etcd.status()).await {
        Err(status) if Failure::of(&status) == Failure::Refused => Ok(StatusResponse::default()),
        answer => answer,
    }
}

/// Source: etcd's changelogs. These releases have fixed the corruption by a snapshot during a defragmentation, and the
/// renewal of revoked leases.
fn is_outdated(version: &str) -> bool {
    matches!(wire::release(version), Some((3, ..4, _) | (3, 4, ..38) | (3, 5, ..23) | (3, 6, ..5)))
}

fn is_full(status: &StatusResponse) -> bool {
    status.errors.iter().any(|error| error.contains("NOSPACE"))
}

async fn was_never_compacted(etcd: &Etcd) -> Result<bool, Status> {
    match in_time(etcd.range(RangeRequest { key: key(MARKER), revision: 1, ..RangeRequest::default() })).await {
        Err(status) if matches!(status.code(), Code::OutOfRange | Code::PermissionDenied) => Ok(false),
        answer => answer.map(|_| true),
    }
}

/// Asks for a compaction that can have no effect. etcd checks the user before it looks at the revision.
async fn refuses_compaction(etcd: &Etcd) -> Result<bool, Status> {
    match in_time(compact_to(etcd, CompactionRequest { revision: i64::MAX, physical: false })).await {
        Err(status) if status.code() == Code::PermissionDenied => Ok(true),
        answer => answer.map(|_| false),
    }
}

/// Returns false if somebody else has compacted at least as far.
async fn compact_to(etcd: &Etcd, request: CompactionRequest) -> Result<bool, Status> {
    match etcd.unary::<_, Empty>("/etcdserverpb.KV/Compact", request).await {
        Err(status) if status.code() == Code::OutOfRange => Ok(false),
        answer => answer.map(|_| true),
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    within(CALL_TIMEOUT, call).await
}

async fn within<T>(time: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(time, call).await.map_err(|_| Status::deadline_exceeded("no answer"))?
}

/// Returns the half-open ranges of all keys that no root covers. For etcd, the end `\0` means that there is none.
fn ranges_outside(roots: &[&str]) -> Vec<(Bytes, Bytes)> {
    let mut covered = Vec::new();
    for root in roots {
        match root.strip_suffix('*') {
            // No name has the byte 0xff, because names are UTF-8.
            Some(start) => covered.push((key(start), Bytes::from([start.as_bytes(), &[0xff][..]].concat()))),
            None => covered.extend([(key(root), key(&format!("{root}\0"))), wire::below(root)]),
        }
    }
    covered.extend([(key("/"), key("/\0")), (key(MARKER), key(&format!("{MARKER}\0")))]);
    covered.sort();
    let (mut outside, mut next) = (Vec::new(), key("\0"));
    for (first, end) in covered {
        if next < first {
            outside.push((next.clone(), first));
        }
        next = next.max(end);
    }
    outside.push((next, key("\0")));
    outside
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_series_is_outdated_before_its_fix() {
        for version in ["3.3.27", "3.4.23", "3.4.37", "3.5.22", "3.6.4"] {
            assert!(is_outdated(version), "{version}");
        }
        for version in ["", "3.4.38", "3.5.23", "3.6.5", "3.7.0", "3.8.0-alpha.0", "4.0.0"] {
            assert!(!is_outdated(version), "{version}");
        }
    }

    #[test]
    fn a_key_is_foreign_unless_a_root_covers_it() {
        let outside = ranges_outside(&["/a", "/a-b", "/h*", "/hulse"]);
        let is_foreign =
            |name: &&str| outside.iter().any(|(first, end)| *first <= key(name) && (key(name) < *end || *end == "\0"));
        assert_eq!(["/", "/a", "/a/x", "/a-b/x", "/h", "/hx/y", "/hulse/x"].into_iter().find(is_foreign), None);
        let foreign = ["+", "/0", "/a-", "/a0", "/ab", "/i", "/registry/pods", "compact_rev_key"];
        assert_eq!(foreign.into_iter().find(|name| !is_foreign(name)), None);
    }

    #[test]
    fn a_period_ends_by_time_or_by_growth() {
        let (mut period, start) = (None, Instant::now());
        // The second of the check, the marker, the used bytes of 1000, and whether a compaction is due.
        for (second, marker, used_bytes, expected) in [
            (0, 0, 200, false),
            (299, 0, 300, false),
            (300, 0, 300, true),
            (301, 7, 300, false),
            (302, 7, 200, false),
            (303, 7, 301, true),
            (304, 9, 960, false),
            (305, 9, 960, false),
            (306, 9, 966, true),
        ] {
            let usage = EtcdUsage { used_bytes, quota_bytes: 1000, is_full: false, history: History::Compacted };
            let is_due = Period::observe(&mut period, start + Duration::from_secs(second), marker, &usage);
            assert_eq!(is_due, expected, "at {second} s");
        }
    }
}
