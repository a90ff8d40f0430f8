//! Keeps the dead letters that no subscription keeps, and counts those that nobody reads.
//!
//! Clients create their dead letter topics without a subscription, so trimming and the deletion of inactive topics would
//! take the messages at once. Such a topic gets [`TopicFlag::DeadLetters`], and with it a least retention. The flag outlasts
//! the first subscription, because that begins at the end by default.

use std::sync::Arc;

use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{
    Context, CursorId, InitialPosition, ManagedLedgerConfig, NewCursor, OpenError, Position, Retention, RetentionSize,
    RetentionTime,
};
use policies::Effective;
use prost::Message;
use pulsar_proto::TopicName;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use tokio::sync::oneshot;

use super::publishing::Producer;
use super::subscriptions::Consuming;
use super::{ShardContext, State, Topic, TopicLog, is_reserved};
use crate::closed::SubscriptionBacklog;
use crate::formats::cursors::{CursorRecord, MissedThrough};
use crate::options::TopicFlag;
use crate::producing::Publish;

/// The properties in which Pulsar's clients say where a dead letter comes from. Go's adds to the second name.
const ORIGIN_PROPERTIES: [&str; 2] = ["REAL_TOPIC", "ORIGIN_MESSAGE_ID"];

/// What a topic shows to decide about its dead letters.
pub(super) struct DeadLetters<'a> {
    name: &'a TopicName,
    policies: &'a Effective,
    log: &'a TopicLog,
    consuming: &'a Consuming,
}

/// What one subscription leaves unread, at both ends of its topic.
struct Unread {
    missed: Option<MissedThrough>,
    /// It is 0 while a consumer is about to read it.
    backlog: u64,
}

impl<'a> DeadLetters<'a> {
    pub(super) fn of(topic: &'a Topic) -> Self {
        Self { name: &topic.name, policies: &topic.policies, log: &topic.ledger, consuming: &topic.consuming }
    }

    /// Whether a producer's first message is a dead letter that nothing keeps yet.
    #[cold]
    pub(super) fn is_exposed(&self, producer: &Producer, first: &Publish) -> bool {
        self.policies.log.is_none()
            && !self.log.has(TopicFlag::DeadLetters)
            && !self.consuming.subscriptions.values().any(|subscription| subscription.durable)
            && self.is_dead_letter(producer, first)
    }

    fn is_dead_letter(&self, producer: &Producer, publish: &Publish) -> bool {
        // A replay copies the properties of a dead letter, so they alone do not override a chosen retention.
        let may_tell_by_origin = self.policies.retention.is_none();
        has_dead_letter_name(self.name)
            || producer.name.ends_with("-DLQ")
            || may_tell_by_origin && names_origin(publish)
    }

    /// Whether the topic has its flag, or may have lost it. A restore recovers the messages of a topic that is newer than
    /// its backup, but not the properties.
    pub(super) fn are_kept(&self) -> bool {
        self.log.has(TopicFlag::DeadLetters) || self.consuming.is_held() && has_dead_letter_name(self.name)
    }

    fn are_counted(&self) -> bool {
        are_counted(self.name, self.policies, self.log.has(TopicFlag::DeadLetters))
    }

    /// Lets a subscription that begins at the end remember that it has not read the dead letters before it.
    pub(super) fn note_missed(&self, mut new: NewCursor) -> NewCursor {
        if matches!(new.initial, InitialPosition::Latest) && self.unread() > 0 {
            new.properties.extend(MissedThrough(self.log.last_confirmed()).encode());
        }
        new
    }

    /// Returns the entries of a dead letter topic that no subscription has acknowledged, and no consumer is about to read.
    pub(super) fn unread(&self) -> u64 {
        let Some(log) = self.log.managed().filter(|_| self.are_counted()) else { return 0 };
        let all = self.consuming.subscriptions.values().map(|one| Unread {
            missed: self.log.record(one.cursor),
            backlog: if one.consumers().is_empty() { self.log.backlog_entries(one.cursor) } else { 0 },
        });
        unread_by_all(all.collect(), |position| log.entries_after(position))
    }
}

/// Returns [`DeadLetters::unread`] for a closed topic that has these backlogs.
pub(crate) async fn unread_dead_letters(
    topic: &TopicName,
    log: &UnloadedLog,
    backlogs: &[SubscriptionBacklog],
    policies: &Effective,
    storage: &Context,
) -> Result<u64, OpenError> {
    if !are_counted(topic, policies, log.property(TopicFlag::DeadLetters.key()).is_some()) {
        return Ok(0);
    }
    let mut all = Vec::new();
    for cursor in &log.cursors {
        if !is_reserved(&cursor.name) {
            let missed = MissedThrough::decode(&log.cursor_properties(storage, cursor).await?);
            let backlog = backlogs.iter().find(|one| *one.name == *cursor.name).map_or(0, |one| one.entries);
            all.push(Unread { missed, backlog });
        }
    }
    Ok(unread_by_all(all, |position| log.entries_after(position)))
}

/// Topics of Kafka clients are read without subscriptions.
fn are_counted(topic: &TopicName, policies: &Effective, has_flag: bool) -> bool {
    policies.log.is_none() && (has_flag || has_dead_letter_name(topic))
}

/// Returns the number of entries that every subscription leaves unread.
fn unread_by_all(mut all: Vec<Unread>, entries_after: impl Fn(Position) -> u64) -> u64 {
    let start = |one: &Unread| one.missed.as_ref().map_or(Position::EARLIEST, |missed| missed.0);
    all.sort_by_key(start);
    let mut in_gaps = 0;
    let mut at_end = entries_after(Position::EARLIEST);
    for one in &all {
        in_gaps += at_end.saturating_sub(entries_after(start(one)));
        at_end = at_end.min(one.backlog);
    }
    in_gaps + at_end
}

/// Whoever resets a subscription or clears its backlog has decided about the dead letters that it has missed.
pub(super) fn forget_missed(log: &mut TopicLog, cursor: CursorId, ctx: &mut ShardContext<'_>) {
    if log.record::<MissedThrough>(cursor).is_some() {
        log.set_record(ctx.now, cursor, None::<MissedThrough>, None, ctx.effects);
    }
}

/// Gives an open topic its flag, and returns `config` with the least retention. A size that somebody has chosen stays.
pub(super) fn keep(
    topic: &mut Topic,
    config: ManagedLedgerConfig,
    ctx: &mut ShardContext<'_>,
) -> Arc<ManagedLedgerConfig> {
    let least = ctx.env.config.dead_letter_retention;
    if least.is_zero() {
        return Arc::new(config);
    }
    if !topic.ledger.has(TopicFlag::DeadLetters) && matches!(topic.state, State::Open) {
        // The result is ignored. If the write fails, the topic is opened again, and its producers begin anew.
        topic.change_properties(TopicFlag::DeadLetters.to_changes(), oneshot::channel().0, ctx);
    }
    let time = match config.retention.time {
        RetentionTime::For(time) => RetentionTime::For(time.max(least)),
        RetentionTime::Unlimited => RetentionTime::Unlimited,
    };
    let size = match config.retention.size {
        RetentionSize::Bytes(0) => RetentionSize::Unlimited,
        chosen => chosen,
    };
    Arc::new(ManagedLedgerConfig { retention: Retention { time, size }, ..config })
}

/// Whether the topic is named as Pulsar's or RocketMQ's clients name one for dead letters.
pub fn has_dead_letter_name(topic: &TopicName) -> bool {
    let name = topic.local_name();
    name.ends_with("-DLQ") || name.contains("-DLQ-partition-") || name.starts_with("%DLQ%")
}

fn names_origin(publish: &Publish) -> bool {
    let block = PayloadBlock::parse(publish.payload.clone()).ok();
    let metadata = block.as_ref().and_then(|block| MessageMetadata::decode(block.metadata().ok()?).ok());
    metadata.is_some_and(|metadata| {
        ORIGIN_PROPERTIES.iter().all(|name| metadata.properties.iter().any(|property| property.key.starts_with(name)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_letter_is_unread_until_some_subscription_has_it() {
        // Each subscription has missed the first of ten entries, and has the last as its backlog.
        let check = |subscriptions: &[(i64, u64)], expected| {
            let unread = |&(missed, backlog): &(i64, u64)| Unread {
                missed: (missed > 0).then(|| MissedThrough(Position::new(1, missed - 1))),
                backlog,
            };
            let entries_after = |position: Position| (9 - position.entry.0) as u64;
            assert_eq!(unread_by_all(subscriptions.iter().map(unread).collect(), entries_after), expected);
        };
        check(&[], 10);
        check(&[(0, 3), (0, 7)], 3);
        check(&[(4, 1)], 5);
        check(&[(4, 0), (0, 10)], 4);
        check(&[(4, 0), (0, 6)], 0);
        check(&[(8, 1), (2, 5)], 6);
    }
}
