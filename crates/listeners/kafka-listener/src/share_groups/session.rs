//! Share sessions: ShareFetch and ShareAcknowledge.
//!
//! A session belongs to its connection, and its locks are released when either ends. An acknowledgement is answered
//! when it is durable.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{Access, Grant, LogHandle, Outbox};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kafka_protocol::messages::{
    GroupId, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
    share_acknowledge_response as acknowledged, share_fetch_response as fetched,
};
use kafka_protocol::protocol::StrBytes;
use policies::acls::{Kind, Operation};
use runtime::clock::since_start;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::check_id;
use super::config::GroupConfig;
use super::outcome;
use super::partition::{Holder, Receipt, not_locked};
use super::reading::{Records, read};
use super::versions::{self, Additions};
use super::window::{AcquireMode, Allowance, Verdict};
use crate::context::CONSUME;
use crate::quotas::Direction;
use crate::{Body, Call, Code, ConnectionState, Cx, Refusal, Reply, ShareSettings};

/// The epochs of the requests that open and close a session.
const OPEN_EPOCH: i32 = 0;
const CLOSE_EPOCH: i32 = -1;

const MAX_PARTITIONS: usize = 10_000;

/// No group can lock more records of a partition.
const MAX_LOCKS: usize = ShareSettings::LOCKS[1] as usize;

/// The size at which a response takes no further entry, whatever the client allows.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// How long a request waits for the group's current configs. While the metadata store is away, the last ones apply.
const CONFIG_PATIENCE: Duration = Duration::from_millis(100);

/// The session of a connection. The requests of a connection take turns, so the lock is never contended.
#[derive(Default)]
pub(crate) struct SessionSlot(Option<Arc<Mutex<Option<Session>>>>);

struct Session {
    group: Arc<str>,
    member: String,
    next_epoch: i32,
    config: GroupConfig,
    /// The partitions to fetch from. One is `None` until it is opened, and again after an error.
    partitions: BTreeMap<PartitionId, Option<OpenPartition>>,
    /// The partition that was last served. The next fetch begins after it, so that none is starved.
    last_served: PartitionId,
    /// Charges the tenant of the first partition for the records that are being read.
    read_account: Arc<Outbox>,
}

type PartitionId = (Uuid, i32);

struct OpenPartition {
    grant: Grant,
    holder: Holder,
    log: LogHandle,
    translator: Arc<broker::api::Translator>,
}

/// The fields with which a request names its session.
struct SessionId<'a> {
    group: Option<&'a GroupId>,
    member: Option<&'a StrBytes>,
    epoch: i32,
}

/// The first and last offset of some records, and one acknowledgement type for all of them or one for each.
type Batch<'a> = (i64, i64, &'a [i8]);

pub(super) fn serve_fetch(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let (request, additions) = match versions::decode_fetch(&call, body) {
        Ok(decoded) => decoded,
        Err(close) => return close,
    };
    let (cx, slot) = (state.cx(&call), Arc::clone(state.areas.share_groups.0.get_or_insert_default()));
    let quota = state.quota(&call.client_id, Direction::Fetch).cloned();
    let outbox = Arc::clone(&state.outbox);
    Reply::Later(Box::pin(async move {
        // The wait comes first, because the locks of the records would expire during it. For the same reason a renewal,
        // which fetches nothing, does not wait.
        if let Some(quota) = quota.as_ref().filter(|_| !additions.renews) {
            quota.wait().await;
        }
        let response = fetch(&cx, &mut *slot.lock().await, &request, additions).await.unwrap_or_else(|refusal| {
            ShareFetchResponse::default().with_error_code(refusal.code()).with_error_message(refusal.text())
        });
        if let Some(session) = &*slot.lock().await {
            outbox.adopt_tenant(&session.read_account);
        }
        match versions::encode_fetch(&response) {
            Reply::Now(Body::One(body)) => {
                let weight = body.len();
                outbox.charge(weight);
                if let Some(quota) = &quota {
                    quota.charge(weight);
                }
                Reply::Now(Body::Charged(vec![body], weight))
            }
            close => close,
        }
    }))
}

pub(super) fn serve_acknowledge(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let (request, additions) = match versions::decode_acknowledge(&call, body) {
        Ok(decoded) => decoded,
        Err(close) => return close,
    };
    let (cx, slot) = (state.cx(&call), Arc::clone(state.areas.share_groups.0.get_or_insert_default()));
    Reply::Later(Box::pin(async move {
        let mut slot = slot.lock().await;
        if let Some(session) = &mut *slot {
            session.refresh_config(&cx).await;
        }
        let lock_ms = slot.as_ref().map_or(0, Session::lock_ms);
        let response = acknowledge(&cx, &mut slot, &request, additions).await.unwrap_or_else(|refusal| {
            ShareAcknowledgeResponse::default().with_error_code(refusal.code()).with_error_message(refusal.text())
        });
        versions::encode_acknowledge(&response, lock_ms, cx.version)
    }))
}

async fn fetch(
    cx: &Cx,
    slot: &mut Option<Session>,
    request: &ShareFetchRequest,
    additions: Additions,
) -> Result<ShareFetchResponse, Refusal> {
    if additions.renews && [request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records] != [0; 4] {
        return Err(Refusal::new(Code::InvalidRequest, "a request that renews locks cannot ask for records"));
    }
    let deadline = Instant::now() + Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0));
    let id = SessionId {
        group: request.group_id.as_ref(),
        member: request.member_id.as_ref(),
        epoch: request.share_session_epoch,
    };
    let named = || {
        let topics = request.topics.iter();
        topics.flat_map(|topic| {
            topic.partitions.iter().map(|one| ((topic.topic_id, one.partition_index), &one.acknowledgement_batches))
        })
    };
    let session = if id.epoch == OPEN_EPOCH {
        if named().any(|(_, batches)| !batches.is_empty()) {
            return Err(Refusal::new(
                Code::InvalidRequest,
                "the first request of a session cannot acknowledge records",
            ));
        }
        slot.insert(Session::open(cx, &id).await?)
    } else {
        cx.admit(Operation::Read, Kind::Group, id.names()?.0).await?;
        let session = resume(slot, &id)?;
        session.refresh_config(cx).await;
        session
    };
    let mut receipts = Vec::new();
    for (partition, batches) in named() {
        if !batches.is_empty() {
            let batches =
                batches.iter().map(|batch| (batch.first_offset, batch.last_offset, &batch.acknowledge_types[..]));
            receipts.push((partition, session.settle(partition, batches, additions)));
        }
        session.partitions.entry(partition).or_default();
    }
    for topic in &request.forgotten_topics_data {
        topic.partitions.iter().for_each(|index| _ = session.partitions.remove(&(topic.topic_id, *index)));
    }
    if session.partitions.len() > MAX_PARTITIONS {
        *slot = None;
        return Err(Refusal::new(
            Code::InvalidRequest,
            format!("a session may have at most {MAX_PARTITIONS} partitions"),
        ));
    }
    let lock_ms = session.lock_ms();
    let mut answers = BTreeMap::new();
    // Locks begin to run when records are acquired, so the wait for the receipts comes first.
    for (partition, receipt) in receipts {
        let answer = answer_for(&mut answers, partition);
        (answer.acknowledge_error_code, answer.acknowledge_error_message) =
            outcome(&durable(cx, partition, receipt).await);
    }
    if id.epoch == CLOSE_EPOCH {
        *slot = None;
    } else {
        for (partition, records) in session.fetch(cx, request, additions.mode, deadline).await {
            let answer = answer_for(&mut answers, partition);
            (answer.error_code, answer.error_message) = outcome(&records);
            if let Ok(Records { batches, acquired }) = records {
                (answer.records, answer.acquired_records) = (Some(batches.concat().into()), acquired);
            }
        }
    }
    let topic = |(id, partitions)| {
        fetched::ShareFetchableTopicResponse::default().with_topic_id(id).with_partitions(partitions)
    };
    let topics = by_topic(answers).into_iter().map(topic).collect();
    Ok(ShareFetchResponse::default().with_acquisition_lock_timeout_ms(lock_ms).with_responses(topics))
}

async fn acknowledge(
    cx: &Cx,
    slot: &mut Option<Session>,
    request: &ShareAcknowledgeRequest,
    additions: Additions,
) -> Result<ShareAcknowledgeResponse, Refusal> {
    let id = SessionId {
        group: request.group_id.as_ref(),
        member: request.member_id.as_ref(),
        epoch: request.share_session_epoch,
    };
    if id.epoch == OPEN_EPOCH {
        return Err(Refusal::new(Code::InvalidShareSessionEpoch, "only ShareFetch can open a session"));
    }
    let (session, mut receipts) = (resume(slot, &id)?, Vec::new());
    for topic in &request.topics {
        for one in &topic.partitions {
            let (partition, batches) = ((topic.topic_id, one.partition_index), one.acknowledgement_batches.iter());
            let batches = batches.map(|batch| (batch.first_offset, batch.last_offset, &batch.acknowledge_types[..]));
            receipts.push((partition, session.settle(partition, batches, additions)));
        }
    }
    if id.epoch == CLOSE_EPOCH {
        *slot = None;
    }
    let mut answers = BTreeMap::new();
    for (partition, receipt) in receipts {
        let mut answer = acknowledged::PartitionData::default().with_partition_index(partition.1);
        (answer.error_code, answer.error_message) = outcome(&durable(cx, partition, receipt).await);
        (answer.current_leader.leader_id, answer.current_leader.leader_epoch) = (-1, -1);
        answers.insert(partition, answer);
    }
    let topic = |(id, partitions)| {
        acknowledged::ShareAcknowledgeTopicResponse::default().with_topic_id(id).with_partitions(partitions)
    };
    Ok(ShareAcknowledgeResponse::default().with_responses(by_topic(answers).into_iter().map(topic).collect()))
}

/// Returns the session that a request continues, and advances its epoch.
fn resume<'a>(slot: &'a mut Option<Session>, id: &SessionId<'_>) -> Result<&'a mut Session, Refusal> {
    let (group, member) = id.names()?;
    let session = slot.as_mut().filter(|session| *session.group == *group && session.member == member);
    let session =
        session.ok_or_else(|| Refusal::new(Code::ShareSessionNotFound, "the connection has no such session"))?;
    if id.epoch != CLOSE_EPOCH && id.epoch != session.next_epoch {
        let message = format!("expected epoch {}, not {}", session.next_epoch, id.epoch);
        return Err(Refusal::new(Code::InvalidShareSessionEpoch, message));
    }
    session.next_epoch = session.next_epoch.checked_add(1).unwrap_or(1);
    Ok(session)
}

impl SessionId<'_> {
    fn names(&self) -> Result<(&str, &str), Refusal> {
        let (group, member) = (self.group.map_or("", |group| group.as_str()), self.member.map_or("", StrBytes::as_str));
        check_id("group", group)?;
        check_id("member", member)?;
        Ok((group, member))
    }
}

impl Session {
    async fn open(cx: &Cx, id: &SessionId<'_>) -> Result<Self, Refusal> {
        let (group, member) = id.names()?;
        crate::groups::check_group_id(cx, group, Operation::Read).await?;
        Ok(Self {
            config: GroupConfig::read(cx, group).await?,
            group: group.into(),
            member: member.to_owned(),
            next_epoch: 1,
            partitions: BTreeMap::new(),
            last_served: PartitionId::default(),
            read_account: cx.broker().new_outbox(),
        })
    }

    /// As in Kafka, a change of the group's configs applies to the members that are connected.
    async fn refresh_config(&mut self, cx: &Cx) {
        if let Ok(Ok(config)) = timeout(CONFIG_PATIENCE, GroupConfig::read(cx, &self.group)).await {
            self.config = config;
            self.partitions.values().flatten().for_each(|open| open.holder.set_limits(&config));
        }
    }

    fn lock_ms(&self) -> i32 {
        i32::try_from(self.config.lock_duration.as_millis()).unwrap_or(i32::MAX)
    }

    /// Applies the acknowledgements for one partition: all of them, or none.
    fn settle<'a>(
        &self,
        partition: PartitionId,
        batches: impl Iterator<Item = Batch<'a>>,
        additions: Additions,
    ) -> Result<Receipt, Refusal> {
        let renewal = additions.renews.then(|| Verdict::Renew { until: since_start() + self.config.lock_duration });
        let verdicts = verdicts_of(batches, renewal)?;
        if !self.config.may_renew_locks && verdicts.iter().any(|(_, verdict)| Some(*verdict) == renewal) {
            return Err(Refusal::new(Code::InvalidRecordState, "the group has share.renew.acknowledge.enable=false"));
        }
        let open = self.partitions.get(&partition).and_then(Option::as_ref).ok_or_else(not_locked)?;
        open.check_grant()?;
        open.holder.settle(&verdicts)
    }

    /// Waits until there are records, an error or the deadline. Returns the partitions that have something to report.
    async fn fetch(
        &mut self,
        cx: &Cx,
        request: &ShareFetchRequest,
        mode: AcquireMode,
        deadline: Instant,
    ) -> Vec<(PartitionId, Result<Records, Refusal>)> {
        let mut found = Vec::new();
        let max_bytes = usize::try_from(request.max_bytes).unwrap_or(0).min(MAX_RESPONSE_BYTES);
        let allowance = Allowance { records: request.max_records.try_into().unwrap_or(0), bytes: max_bytes, mode };
        if allowance.is_used_up() {
            return found;
        }
        for open in self.partitions.values_mut() {
            open.take_if(|open| !open.holder.has_isolation_of(&self.config));
        }
        for (id, open) in self.partitions.iter_mut().filter(|(_, open)| open.is_none()) {
            match Box::pin(OpenPartition::open(cx, *id, &self.group, &self.read_account)).await {
                Ok(opened) => *open = Some(opened),
                Err(refusal) => found.push((*id, Err(refusal))),
            }
        }
        let min_bytes = usize::try_from(request.min_bytes).unwrap_or(0).clamp(1, max_bytes);
        loop {
            let is_last_try = !self.wait_for_records(min_bytes, deadline, &mut found).await;
            // An error is reported without waiting for memory.
            let until = if found.is_empty() { deadline } else { Instant::now() };
            let Ok(_memory) = timeout_at(until, self.read_account.share().acquire(max_bytes)).await else {
                return found;
            };
            self.acquire(cx, Allowance { bytes: max_bytes, ..allowance }, &mut found).await;
            // Another member may have been faster.
            if is_last_try || !found.is_empty() {
                return found;
            }
        }
    }

    /// Returns whether `min_bytes` can be acquired. It gives up at the deadline, and as soon as an error is in `found`.
    async fn wait_for_records(
        &mut self,
        min_bytes: usize,
        deadline: Instant,
        found: &mut Vec<(PartitionId, Result<Records, Refusal>)>,
    ) -> bool {
        loop {
            let (mut changes, mut available) = (FuturesUnordered::new(), 0);
            for (id, slot) in &mut self.partitions {
                let Some(open) = slot else { continue };
                // Subscribe to changes before looking, so that none is missed.
                changes.push(open.holder.changed());
                match open.check_grant().and_then(|()| open.holder.available_bytes(min_bytes)) {
                    Ok(bytes) => available += bytes,
                    Err(refusal) => {
                        *slot = None;
                        found.push((*id, Err(refusal)));
                    }
                }
            }
            if !found.is_empty() || changes.is_empty() || Instant::now() >= deadline {
                return false;
            }
            if available >= min_bytes {
                return true;
            }
            // After the deadline the loop looks once more.
            let _ = timeout_at(deadline, changes.next()).await;
        }
    }

    /// Acquires and reads records from the partitions in turn.
    async fn acquire(
        &mut self,
        cx: &Cx,
        mut allowance: Allowance,
        found: &mut Vec<(PartitionId, Result<Records, Refusal>)>,
    ) {
        let (earlier, later): (Vec<_>, Vec<_>) =
            self.partitions.iter_mut().partition(|(id, _)| **id <= self.last_served);
        for (id, slot) in later.into_iter().chain(earlier) {
            let Some(open) = slot else { continue };
            let max_bytes = allowance.bytes;
            let acquired = open.holder.acquire(self.config.lock_duration, &mut allowance);
            if acquired.is_empty() {
                continue;
            }
            self.last_served = *id;
            match read(cx, &mut open.log, &open.translator, &open.holder, acquired, max_bytes).await {
                Ok(records) if records.acquired.is_empty() => {}
                Ok(records) => {
                    // Converted records may be much larger than their entries.
                    allowance.bytes = max_bytes.saturating_sub(records.batches.iter().map(Bytes::len).sum());
                    found.push((*id, Ok(records)));
                }
                Err(refusal) => {
                    // After any other error the member keeps its locks on the records of earlier responses.
                    slot.take_if(|_| refusal.code == Code::NotLeaderOrFollower);
                    found.push((*id, Err(refusal)));
                }
            }
        }
    }
}

impl OpenPartition {
    async fn open(cx: &Cx, (topic, index): PartitionId, group: &Arc<str>, account: &Outbox) -> Result<Self, Refusal> {
        let (topic, session) = (cx.topic_by_id(topic, CONSUME).await?, &cx.client.session);
        let name = topic.partition(index)?;
        account.set_tenant(name.tenant());
        let grant =
            session.grant(Access::Consume { topic: name.clone(), subscription: Some(group.to_string()) }).await?;
        let log = session.open_log(&name).await?.without_expired();
        // The session's copy may be outdated, and would change the isolation level back.
        let config = GroupConfig::read(cx, group).await?;
        let translator = cx.broker().topic_schemas().translator(&name);
        let holder =
            cx.shared.areas.share_groups.partitions.join(cx, (topic, index), (name, Arc::clone(group)), config);
        holder.set_limits(&config);
        Ok(Self { grant, holder, log, translator })
    }

    fn check_grant(&self) -> Result<(), Refusal> {
        match self.grant.revocation() {
            None => Ok(()),
            Some(reason) if reason.is_transient() => Err(Refusal::new(Code::NotLeaderOrFollower, reason.message)),
            Some(_) => Err(Refusal::new(Code::TopicAuthorizationFailed, "the permission to consume has been revoked")),
        }
    }
}

/// Checks that the batches ascend without overlap, and converts them to runs of equal verdicts. `renewal` is `None` if the
/// request has not announced that it renews locks.
fn verdicts_of<'a>(
    batches: impl Iterator<Item = Batch<'a>>,
    renewal: Option<Verdict>,
) -> Result<Vec<(Range<u64>, Verdict)>, Refusal> {
    let invalid = |why: &str| Refusal::new(Code::InvalidRequest, why);
    let mut verdicts: Vec<(Range<u64>, Verdict)> = Vec::new();
    for (first, last, types) in batches {
        let earliest = verdicts.last().map_or(0, |(offsets, _)| offsets.end);
        let Some(mut start) = u64::try_from(first).ok().filter(|start| *start >= earliest && first <= last) else {
            return Err(invalid("the offsets of acknowledgements must ascend without overlap"));
        };
        let count = last.abs_diff(first) + 1;
        let records_per_type = match types.len() as u64 {
            1 => count,
            types if types == count => 1,
            _ => return Err(invalid("expected one acknowledgement type, or one for each offset")),
        };
        for kind in types {
            let verdict = match kind {
                // A gap, an accepted record and a rejected one are all never delivered again.
                0 | 1 | 3 => Verdict::Finish,
                2 => Verdict::Release,
                4 => renewal
                    .ok_or_else(|| invalid("a request that renews locks must have version 2, and set IsRenewAck"))?,
                _ => return Err(invalid("expected an acknowledgement type from 0 to 4")),
            };
            let end = start + records_per_type;
            match verdicts.last_mut() {
                Some((offsets, previous)) if offsets.end == start && *previous == verdict => offsets.end = end,
                _ => verdicts.push((start..end, verdict)),
            }
            start = end;
            if verdicts.len() > MAX_LOCKS {
                return Err(not_locked());
            }
        }
    }
    Ok(verdicts)
}

/// Waits until an acknowledgement is durable. If it has failed because its topic was deleted, the error says so.
async fn durable(cx: &Cx, (topic, _): PartitionId, receipt: Result<Receipt, Refusal>) -> Result<(), Refusal> {
    let Err(refusal) = async { receipt?.durable().await }.await else { return Ok(()) };
    let lookup = Box::pin(cx.shared.topic_by_id(topic)).await;
    Err(lookup.err().filter(|missing| missing.code == Code::UnknownTopicId).unwrap_or(refusal))
}

fn answer_for(
    answers: &mut BTreeMap<PartitionId, fetched::PartitionData>,
    id: PartitionId,
) -> &mut fetched::PartitionData {
    answers.entry(id).or_insert_with(|| {
        // Without a leader in the response, clients ask for metadata.
        let no_leader = fetched::LeaderIdAndEpoch::default().with_leader_id(-1).with_leader_epoch(-1);
        let answer = fetched::PartitionData::default().with_partition_index(id.1);
        answer.with_current_leader(no_leader).with_records(Some(Bytes::new()))
    })
}

fn by_topic<T>(answers: BTreeMap<PartitionId, T>) -> BTreeMap<Uuid, Vec<T>> {
    let mut topics: BTreeMap<Uuid, Vec<T>> = BTreeMap::new();
    answers.into_iter().for_each(|((topic, _), answer)| topics.entry(topic).or_default().push(answer));
    topics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(batches: &[Batch<'_>], expected: &str) {
        let verdicts = verdicts_of(batches.iter().copied(), None);
        assert_eq!(verdicts.map_or_else(|refusal| refusal.code().to_string(), |all| format!("{all:?}")), expected);
    }

    #[test]
    fn acknowledgements_become_runs_of_verdicts() {
        check(
            &[(0, 4, &[1]), (5, 8, &[0, 3, 2, 2]), (10, 10, &[2])],
            "[(0..7, Finish), (7..9, Release), (10..11, Release)]",
        );
        check(&[(0, i64::MAX, &[1])], "[(0..9223372036854775808, Finish)]");
        check(&[(0, 4, &[1]), (4, 5, &[1])], "42");
        check(&[(-1, 4, &[1])], "42");
        check(&[(4, 3, &[1])], "42");
        check(&[(0, 2, &[1, 1])], "42");
        check(&[(0, 0, &[])], "42");
        check(&[(0, 0, &[4])], "42");
        check(&[(0, 10_001, &[1, 2].repeat(5001))], "121");
    }

    #[test]
    fn an_announced_renewal_is_a_verdict() {
        let renewal = Verdict::Renew { until: Duration::from_secs(9) };
        let verdicts = |types: &[i8]| verdicts_of([(0, 2, types)].into_iter(), Some(renewal)).map_err(|no| no.code);
        assert_eq!(verdicts(&[1, 4, 4]), Ok(vec![(0..1, Verdict::Finish), (1..3, renewal)]));
        assert_eq!(verdicts(&[5]), Err(Code::InvalidRequest));
    }
}
