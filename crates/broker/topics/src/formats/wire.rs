//! How options travel to a topic's owner in Pulsar's commands, and back in its statistics. An owner that does not know
//! one ignores it.

use std::collections::BTreeMap;

use broker_types::HOLDING_CURSOR;
use bytes::Bytes;
use managed_ledger::Position;
use pulsar_proto::proto::KeyLongValue;
use pulsar_proto::wire::Reader;
use pulsar_proto::{PayloadBlock, entry_metadata};

use crate::consuming::{Ack, NewConsumer, Redeliver, SubscriptionType};
use crate::options::{Passive, PublishOptions, SubscribeOptions, SubscriptionFlag};
use crate::producing::Peer;
use crate::work_queue::{Notice, Return, Returns, Worker};

/// The keys in the metadata of a consumer.
const READS_TRIMMED: &str = "hulse.reads-trimmed";
const RESUMING: &str = "hulse.resuming";
const SHORT_TURNS: &str = "hulse.short-turns";
const PASSIVE: &str = "hulse.passive";
const SUBSCRIBED_SINCE: &str = "hulse.subscribed-since";
const CLASSIC_NAME: &str = "hulse.classic-name";
const RELAY: &str = "hulse.relay";
const ENTRY_METADATA: &str = "hulse.entry-metadata";
const ROLE: &str = "hulse.queue";
const MAX_PRIORITY: &str = "hulse.queue.max-priority";
const TURN: &str = "hulse.queue.turn";
const PREEMPTS: &str = "hulse.queue.preempts";
const GETS_INDEXES: &str = "hulse.gets-indexes";
const CANCELLED: &str = "hulse.queue.cancelled";

/// The keys in the metadata of a producer.
const SEQUENCE_PROBE: &str = "hulse.sequence-probe";
const RELAYED: &str = "hulse.relayed";
const SOURCE_POSITIONS: &str = "hulse.source-positions";
const GAPLESS: &str = "hulse.gapless";
const STORES_COPIES: &str = "hulse.stores-copies";
const RELEASES_DUE: &str = "hulse.releases-due";
const ONLY_AFTER: &str = "hulse.only-after";

/// The keys in both. The first is that of Pulsar's V5 client.
const V5_MARK: &str = "__pulsar.v5.managed";
const CLIENT_VERSION: &str = "hulse.client-version";
const CLIENT_ADDRESS: &str = "hulse.client-address";

/// The key of the first property of an individual acknowledgement that has no message ids, but [`Ack::Ranges`]. The
/// values are the ledger and the entry of each position.
const RANGES: &str = "hulse.ranges";

/// The ledger id that marks the first position of a redelivery request as a [`Notice`].
const NOTICE_LEDGER: i64 = -2;

/// The same for [`Notice::Returned`], with and without a failure. The entry id is the delay.
const FAILED_LEDGER: i64 = -3;
const RELEASED_LEDGER: i64 = -4;

/// The bit of a redelivery count that says that the count may be too low.
const IN_DOUBT: u32 = 1 << 30;

/// The bit that says that not all returns were failures. The count is then two numbers of [`HALF_BITS`] bits: the other
/// returns, and the failures below them.
const SPLIT: u32 = 1 << 31;
const HALF_BITS: u32 = 15;
const MAX_HALF: u32 = (1 << HALF_BITS) - 1;

/// The fields `entry_hash_min` and `entry_hash_max` in the metadata of a segment's entry.
pub const ENTRY_HASH_FIELDS: [u32; 2] = [33, 34];

type Metadata = BTreeMap<String, String>;

/// How often an entry has been delivered before. It is kept in its wire form, because every dispatched entry has one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redeliveries(u32);

impl Redeliveries {
    /// With `is_in_doubt`, a client may have had the entry more often than `returns` says. Only workers are told that, and
    /// which returns were failures.
    pub(crate) fn for_worker(Returns { all, failures }: Returns, is_in_doubt: bool) -> Self {
        let count = match all - failures {
            0 => failures.min(IN_DOUBT - 1),
            others => SPLIT | others.min(MAX_HALF) << HALF_BITS | failures.min(MAX_HALF),
        };
        Self(if is_in_doubt { count | IN_DOUBT } else { count })
    }

    pub fn from_wire(redelivery_count: u32) -> Self {
        Self(redelivery_count)
    }

    pub fn to_wire(self) -> u32 {
        self.0
    }

    /// Returns the redeliveries that are certain.
    pub fn returns(self) -> Returns {
        if self.0 & SPLIT == 0 {
            return Returns::failed(self.0 & !IN_DOUBT);
        }
        let failures = self.0 & MAX_HALF;
        Returns { all: failures + (self.0 >> HALF_BITS & MAX_HALF), failures }
    }

    /// Whether a client may have had the entry before.
    pub fn are_possible(self) -> bool {
        self.0 > 0
    }
}

impl SubscribeOptions {
    /// Reads the options from the metadata of a command or of statistics.
    pub fn from_metadata(metadata: &Metadata) -> Self {
        let text = |key| metadata.get(key).map(String::as_str);
        let is_meant = |passive: &Passive| text(PASSIVE) == Some(passive.to_wire());
        Self {
            reads_trimmed: metadata.contains_key(READS_TRIMMED),
            reads_uncommitted: false,
            resumes: metadata.contains_key(RESUMING),
            has_short_turns: metadata.contains_key(SHORT_TURNS),
            passive: [Passive::Always, Passive::IfTemporary].into_iter().find(is_meant),
            subscribed_since_ms: text(SUBSCRIBED_SINCE).and_then(|text| text.parse().ok()),
            worker: text(ROLE).map(|role| Worker {
                is_sweeper: role == "sweeper",
                max_priority: text(MAX_PRIORITY).and_then(|text| text.parse().ok()).unwrap_or(0),
                turn: text(TURN).and_then(|text| text.parse().ok()),
                preempts: metadata.contains_key(PREEMPTS),
            }),
            gets_indexes: metadata.contains_key(GETS_INDEXES),
            follows_layout: follows_layout(metadata),
            classic_name: metadata.get(CLASSIC_NAME).cloned(),
            relay: text(RELAY).and_then(|text| text.parse().ok()),
            wants_entry_metadata: metadata.contains_key(ENTRY_METADATA),
        }
    }

    /// Writes the options into the client's own metadata.
    pub fn to_metadata(&self, mut metadata: Metadata) -> Metadata {
        set_flag(&mut metadata, READS_TRIMMED, self.reads_trimmed.then_some(""));
        set_flag(&mut metadata, SHORT_TURNS, self.has_short_turns.then_some(""));
        set_flag(&mut metadata, RESUMING, self.resumes.then_some(""));
        set_flag(&mut metadata, V5_MARK, self.follows_layout.then_some("true"));
        let Worker { is_sweeper, max_priority, turn, preempts } = self.worker.unwrap_or_default();
        set_flag(&mut metadata, PREEMPTS, preempts.then_some(""));
        set_flag(&mut metadata, GETS_INDEXES, self.gets_indexes.then_some(""));
        set_flag(&mut metadata, ENTRY_METADATA, self.wants_entry_metadata.then_some(""));
        let role = if is_sweeper { "sweeper" } else { "worker" };
        let values = [
            (PASSIVE, self.passive.map(|passive| passive.to_wire().to_owned())),
            (SUBSCRIBED_SINCE, self.subscribed_since_ms.map(|since_ms| since_ms.to_string())),
            (CLASSIC_NAME, self.classic_name.clone()),
            (RELAY, self.relay.map(|relay| relay.to_string())),
            (ROLE, self.worker.map(|_| role.to_owned())),
            (MAX_PRIORITY, (max_priority > 0).then(|| max_priority.to_string())),
            (TURN, turn.map(|turn| turn.to_string())),
        ];
        metadata.extend(values.into_iter().filter_map(|(key, value)| value.map(|value| (key.to_owned(), value))));
        metadata
    }

    /// Like [`Self::to_metadata`], for statistics.
    pub(crate) fn to_shown_metadata(&self, metadata: Metadata) -> Metadata {
        self.to_metadata(metadata)
            .into_iter()
            .filter(|(key, _)| key != SUBSCRIBED_SINCE && key != ENTRY_METADATA)
            .collect()
    }
}

impl Passive {
    fn to_wire(self) -> &'static str {
        match self {
            Passive::Always => "",
            Passive::IfTemporary => SubscriptionFlag::Temporary.key(),
        }
    }
}

impl PublishOptions {
    /// Reads the options from the metadata of a command or of statistics.
    pub fn from_metadata(metadata: &Metadata) -> Self {
        Self {
            is_probe: metadata.contains_key(SEQUENCE_PROBE),
            is_relayed: metadata.contains_key(RELAYED),
            follows_layout: follows_layout(metadata),
            sends_source_positions: metadata.contains_key(SOURCE_POSITIONS),
            is_gapless: metadata.contains_key(GAPLESS),
            stores_copies: metadata.contains_key(STORES_COPIES),
            releases_due: metadata.contains_key(RELEASES_DUE),
            only_after: metadata.get(ONLY_AFTER).and_then(|text| Position::parse(text)),
        }
    }

    /// Writes the options into the client's own metadata.
    pub fn to_metadata(self, mut metadata: Metadata) -> Metadata {
        set_flag(&mut metadata, SEQUENCE_PROBE, self.is_probe.then_some(""));
        set_flag(&mut metadata, RELAYED, self.is_relayed.then_some("true"));
        set_flag(&mut metadata, V5_MARK, self.follows_layout.then_some(""));
        set_flag(&mut metadata, SOURCE_POSITIONS, self.sends_source_positions.then_some(""));
        set_flag(&mut metadata, GAPLESS, self.is_gapless.then_some("true"));
        set_flag(&mut metadata, STORES_COPIES, self.stores_copies.then_some("true"));
        set_flag(&mut metadata, RELEASES_DUE, self.releases_due.then_some("true"));
        metadata.extend(self.only_after.map(|end| (ONLY_AFTER.to_owned(), end.to_string())));
        metadata
    }
}

/// Returns the properties with which [`Ack::Ranges`] travels.
pub fn ranges_to_properties(ranges: &[(Position, Position)]) -> Vec<KeyLongValue> {
    let numbers = ranges.iter().flat_map(|(after, last)| [after.ledger.0, after.entry.0, last.ledger.0, last.entry.0]);
    let mut key = RANGES.to_owned();
    numbers.map(|number| KeyLongValue { key: std::mem::take(&mut key), value: number as u64 }).collect()
}

/// The inverse of [`ranges_to_properties`].
pub fn ranges_of_properties(properties: &[KeyLongValue]) -> Option<Ack> {
    let at = |ledger: &KeyLongValue, entry: &KeyLongValue| Position::new(ledger.value as i64, entry.value as i64);
    let (ranges, rest) = properties.as_chunks();
    (properties.first()?.key == RANGES && rest.is_empty())
        .then(|| Ack::Ranges(ranges.iter().map(|[a, b, c, d]| (at(a, b), at(c, d))).collect()))
}

impl Redeliver {
    /// Reads the message ids of a redelivery command.
    pub fn from_wire(mut ids: Vec<Position>) -> Redeliver {
        let Some(&first) = ids.first() else { return Redeliver::All };
        match Notice::from_wire(first) {
            Some(notice) => notice.about(ids.drain(1..)),
            None => Redeliver::Some(ids),
        }
    }

    /// Returns the message ids of the command, or `None` if there is nothing to send.
    pub fn into_wire(self) -> Option<Vec<Position>> {
        match self {
            Redeliver::All => Some(Vec::new()),
            Redeliver::Some(positions) => Some(positions).filter(|positions| !positions.is_empty()),
            Redeliver::Notice(notice, positions) => Some([notice.to_wire()].into_iter().chain(positions).collect()),
        }
    }
}

impl Notice {
    fn from_wire(mark: Position) -> Option<Notice> {
        let how = Return { is_failure: mark.ledger.0 == FAILED_LEDGER, delay_ms: mark.entry.0.try_into().ok()? };
        let all = [Notice::Holding, Notice::Unseen, Notice::Cancelled, Notice::Returned(how)];
        all.into_iter().find(|one| one.to_wire() == mark)
    }

    fn to_wire(self) -> Position {
        match self {
            Notice::Holding => Position::new(NOTICE_LEDGER, 0),
            Notice::Unseen => Position::new(NOTICE_LEDGER, 1),
            Notice::Cancelled => Position::new(NOTICE_LEDGER, 2),
            Notice::Returned(Return { is_failure, delay_ms }) => {
                Position::new(if is_failure { FAILED_LEDGER } else { RELEASED_LEDGER }, delay_ms.into())
            }
        }
    }
}

/// Whether the producer or consumer with this metadata [follows the layout](SubscribeOptions::follows_layout).
pub fn follows_layout(metadata: &Metadata) -> bool {
    metadata.contains_key(V5_MARK)
}

/// Returns the lowest and the highest bucket hash of an entry's keys, if its metadata has them.
pub fn entry_hashes(entry: &Bytes) -> Option<[u16; 2]> {
    let block = PayloadBlock::parse(entry_metadata::strip(entry.clone()).ok()?).ok()?;
    let (mut fields, mut hashes) = (Reader::new(block.metadata().ok()?), [None; 2]);
    while let Some(field) = fields.next_field().ok()? {
        if let Some(index) = ENTRY_HASH_FIELDS.iter().position(|number| *number == field.number) {
            hashes[index] = u16::try_from(field.varint().ok()?).ok();
        }
    }
    Some([hashes[0]?, hashes[1]?])
}

/// Whether a consumer has the name that the V5 client gives to its part on one segment.
pub fn is_named_after_segment(consumer: &str) -> bool {
    consumer.rsplit_once("-seg-").is_some_and(|(_, id)| id.parse::<u64>().is_ok())
}

/// Whether the statistics of a worker say that it has sent [`Notice::Cancelled`].
pub fn is_cancelled(metadata: &Metadata) -> bool {
    metadata.contains_key(CANCELLED)
}

pub(crate) fn mark_cancelled(metadata: &mut Metadata) {
    metadata.insert(CANCELLED.to_owned(), "true".to_owned());
}

/// Returns the metadata that names the client behind another broker in the owner's statistics.
pub fn client_metadata(peer: &Peer) -> Vec<(String, String)> {
    let Some(version) = &peer.client_version else { return Vec::new() };
    let pair = |key: &str, value: &str| (key.to_owned(), format!("{value:.100}"));
    vec![pair(CLIENT_VERSION, version), pair(CLIENT_ADDRESS, &peer.address)]
}

/// Whether the metadata has that of [`client_metadata`].
pub fn has_client(metadata: &Metadata) -> bool {
    metadata.contains_key(CLIENT_VERSION)
}

/// Brokers up to 0.4.0 make no claims. They name a connected client, and create an absent one's subscription with a
/// consumer that has no name.
pub(crate) fn is_session_of_earlier_release(request: &NewConsumer, is_new: bool) -> bool {
    let is_connected = request.metadata.get(CLIENT_VERSION).is_some_and(|client| client.starts_with("MQTT"));
    let is_absent = is_new && request.name.is_empty();
    request.sub_type == SubscriptionType::Exclusive
        && request.subscription != HOLDING_CURSOR
        && (is_connected || is_absent)
}

/// A flag keeps the value that the client has sent. One that has been refused is removed, so that no broker passes it on.
fn set_flag(metadata: &mut Metadata, key: &str, value: Option<&str>) {
    match value {
        Some(value) => _ = metadata.entry(key.to_owned()).or_insert_with(|| value.to_owned()),
        None => _ = metadata.remove(key),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(words: &str) -> Metadata {
        let pairs = words.split_whitespace().map(|word| word.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn the_options_of_a_consumer_are_stable() {
        let none = SubscribeOptions::default;
        let worker = Some(Worker { is_sweeper: false, max_priority: 5, turn: Some(7), preempts: false });
        let preempting = Some(Worker { preempts: true, ..Worker::default() });
        let sweeper = Some(Worker { is_sweeper: true, ..Worker::default() });
        for (golden, options) in [
            ("", none()),
            ("hulse.reads-trimmed=", SubscribeOptions { reads_trimmed: true, ..none() }),
            ("hulse.resuming=", SubscribeOptions { resumes: true, ..none() }),
            ("hulse.passive=", SubscribeOptions { passive: Some(Passive::Always), ..none() }),
            ("hulse.passive=mqtt.shared", SubscribeOptions { passive: Some(Passive::IfTemporary), ..none() }),
            ("hulse.subscribed-since=9", SubscribeOptions { subscribed_since_ms: Some(9), ..none() }),
            ("hulse.queue=worker hulse.queue.max-priority=5 hulse.queue.turn=7", SubscribeOptions { worker, ..none() }),
            ("hulse.queue=sweeper", SubscribeOptions { worker: sweeper, ..none() }),
            ("hulse.queue=worker hulse.queue.preempts=", SubscribeOptions { worker: preempting, ..none() }),
            ("hulse.gets-indexes=", SubscribeOptions { gets_indexes: true, ..none() }),
            ("__pulsar.v5.managed=true", SubscribeOptions { follows_layout: true, ..none() }),
            ("hulse.short-turns=", SubscribeOptions { has_short_turns: true, ..none() }),
            ("hulse.relay=7", SubscribeOptions { relay: Some(7), ..none() }),
            ("hulse.entry-metadata=", SubscribeOptions { wants_entry_metadata: true, ..none() }),
            ("hulse.classic-name=c", SubscribeOptions { classic_name: Some("c".to_owned()), ..none() }),
        ] {
            assert_eq!(options.to_metadata(Metadata::new()), metadata(golden));
            assert_eq!(SubscribeOptions::from_metadata(&metadata(golden)), options);
        }
    }

    #[test]
    fn the_options_of_a_producer_are_stable() {
        let none = PublishOptions::default();
        for (golden, options) in [
            ("", none),
            ("hulse.sequence-probe=", PublishOptions { is_probe: true, ..none }),
            ("hulse.relayed=true", PublishOptions { is_relayed: true, ..none }),
            ("__pulsar.v5.managed=", PublishOptions { follows_layout: true, ..none }),
            ("hulse.source-positions=", PublishOptions { sends_source_positions: true, ..none }),
            ("hulse.gapless=true", PublishOptions { is_gapless: true, ..none }),
            ("hulse.stores-copies=true", PublishOptions { stores_copies: true, ..none }),
            ("hulse.releases-due=true", PublishOptions { releases_due: true, ..none }),
        ] {
            assert_eq!(options.to_metadata(Metadata::new()), metadata(golden));
            assert_eq!(PublishOptions::from_metadata(&metadata(golden)), options);
        }
    }

    #[test]
    fn statistics_show_what_the_client_has_sent_without_a_refused_option() {
        let sent = metadata("a=b __pulsar.v5.managed=yes hulse.resuming=x hulse.subscribed-since=9");
        let options = SubscribeOptions { resumes: false, ..SubscribeOptions::from_metadata(&sent) };
        let mut shown = options.to_shown_metadata(sent);
        assert!(!is_cancelled(&shown));
        mark_cancelled(&mut shown);
        assert!(is_cancelled(&shown));
        assert_eq!(shown, metadata("a=b __pulsar.v5.managed=yes hulse.queue.cancelled=true"));
    }

    #[test]
    fn acknowledged_ranges_are_stable() {
        let ranges = [(Position::new(3, -1), Position::new(4, 5))];
        let golden = [("hulse.ranges", 3), ("", u64::MAX), ("", 4), ("", 5)];
        let golden = golden.map(|(key, value)| KeyLongValue { key: key.to_owned(), value });
        assert_eq!(ranges_to_properties(&ranges), golden);
        assert!(matches!(ranges_of_properties(&golden), Some(Ack::Ranges(read)) if read == ranges));
        assert!(ranges_of_properties(&golden[..3]).or(ranges_of_properties(&golden[1..])).is_none());
    }

    #[test]
    fn redelivery_requests_are_stable() {
        let (at, mark) = (Position::new(3, 4), |entry| Position::new(-2, entry));
        for (golden, request) in [
            (vec![], Redeliver::All),
            (vec![at], Redeliver::Some(vec![at])),
            (vec![mark(0), at], Notice::Holding.about([at])),
            (vec![mark(1), at], Notice::Unseen.about([at])),
            (vec![mark(2)], Notice::Cancelled.about([])),
            (vec![at], Return::FAILURE.of(vec![at])),
            (vec![Position::new(-3, 9), at], Return { is_failure: true, delay_ms: 9 }.of(vec![at])),
            (vec![Position::new(-4, 0), at], Return { is_failure: false, delay_ms: 0 }.of(vec![at])),
            (vec![mark(3), at], Redeliver::Some(vec![mark(3), at])),
        ] {
            assert_eq!(Redeliver::from_wire(golden.clone()), request);
            assert_eq!(request.into_wire(), Some(golden));
        }
        assert_eq!(Redeliver::Some(Vec::new()).into_wire(), None);
    }

    #[test]
    fn redelivery_counts_are_stable() {
        for (golden, all, failures, is_in_doubt) in [
            (0, 0, 0, false),
            (2, 2, 2, false),
            (0x4000_0000, 0, 0, true),
            (0x4000_0002, 2, 2, true),
            (0x8000_8000, 1, 0, false),
            (0xc001_8002, 5, 2, true),
        ] {
            let returns = Returns { all, failures };
            assert_eq!(Redeliveries::for_worker(returns, is_in_doubt).to_wire(), golden);
            let read = Redeliveries::from_wire(golden);
            assert_eq!((read.returns(), read.are_possible()), (returns, all > 0 || is_in_doubt));
        }
        let many = Redeliveries::for_worker(Returns { all: 1 << 20, failures: 3 }, false);
        assert_eq!(many.returns(), Returns { all: 32_770, failures: 3 });
    }
}
