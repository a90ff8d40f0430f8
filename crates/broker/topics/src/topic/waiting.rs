//! Finds the clients that wait for a topic, and reports them as [symptoms](crate::symptoms).
//!
//! It only reads what the topic keeps anyway, so a message costs nothing for it. Each wait begins with an event, so an idle
//! topic need not be looked at.

use std::hash::BuildHasher as _;
use std::time::Duration;

use broker_types::BrokerError;
use ledger::ErrorChain;
use managed_ledger::{Now, ReadError};
use pulsar_proto::TopicName;
use rustc_hash::FxBuildHasher;

use super::{ShardContext, Topic};
use crate::outbound::Outboxes;
use crate::subscription::Subscription;
use crate::symptoms::{Attempt, Obstacle, Operation, Symptoms};

/// What has got on this recently does not wait. It must be shorter than the ticks for which a topic stays active.
const RECENT_MS: u64 = 1500;

/// Looks at an active topic after its tick. It stays active for as long as a client waits.
pub(crate) fn report_waiting(topic: &mut Topic, symptoms: &Symptoms, out: &Outboxes, now: Now) {
    let time = Duration::from_millis(now.monotonic_ms);
    let is_recent = |unix_ms: u64| unix_ms.abs_diff(now.unix_ms) < RECENT_MS;
    let mut has_waiting = false;
    let mut waits = |attempt: Attempt<'_>, progress: u64, obstacle: Option<Obstacle>| {
        has_waiting = true;
        symptoms.waits(attempt, progress, obstacle, time);
    };
    let publish = || Attempt::on_topic(Operation::Publish, &topic.name);
    let is_old = |since_us: u64| now.monotonic_us.saturating_sub(since_us) > 1000 * RECENT_MS;
    if is_recent(topic.meters.counters.last_publish_ms) {
        if symptoms.has_any() {
            symptoms.succeeded(publish());
        }
    } else if topic.publishing.oldest_since_us().is_some_and(is_old) || topic.followers.idempotence.holds_publishes() {
        waits(publish(), topic.meters.counters.entries_in, None);
    }
    let Some(log) = topic.ledger.managed() else { return };
    // A transaction that still gets messages has a live client, however long it is.
    let oldest_open = topic.followers.transactions.watch_oldest_open();
    let transaction = || Some(Obstacle::Transaction(oldest_open.map(|(id, _)| id)));
    let transaction_progress = oldest_open.map_or(0, |(_, messages)| messages);
    for subscription in topic.consuming.subscriptions.values() {
        if !is_recent(subscription.counters.last_consumed_ms) && subscription.keeps_consumer_waiting(log, out) {
            let attempt = Attempt::dispatch(&topic.name, &subscription.name);
            if subscription.retries.is_paused_by_transaction() {
                waits(attempt, progress_of(subscription).wrapping_add(transaction_progress), transaction());
            } else {
                waits(attempt, progress_of(subscription), None);
            }
        }
    }
    if let Some(fetching) = &topic.fetching {
        for offset in fetching.offsets_read_since(is_old) {
            waits(Attempt::fetch(&topic.name, offset), 0, None);
        }
        if let Some(offset) = fetching.offset_behind_transaction() {
            waits(Attempt::fetch(&topic.name, offset), transaction_progress, transaction());
        }
    }
    if has_waiting {
        topic.activity.touch();
    }
}

/// Reports an error that a publish is answered with, unless that is the producer's own mistake.
#[cold]
pub(super) fn publish_failed(topic: &TopicName, error: &BrokerError, ctx: &ShardContext<'_>) {
    if let Some(obstacle) = Obstacle::of(error) {
        ctx.env.symptoms.failed(Attempt::on_topic(Operation::Publish, topic), obstacle, ctx.time());
    }
}

/// Tells why a subscription waits. `skipping` says how to step over an entry that is lost.
#[cold]
pub(super) fn read_failed(
    topic: &TopicName,
    subscription: &Subscription,
    error: &ReadError,
    skipping: Option<String>,
    ctx: &ShardContext<'_>,
) {
    let obstacle = Obstacle::Unreadable { message: ErrorChain(error).to_string(), skipping };
    let attempt = Attempt::dispatch(topic, &subscription.name);
    ctx.env.symptoms.waits(attempt, progress_of(subscription), Some(obstacle), ctx.time());
}

/// Returns a number that changes when a subscription sends or passes an entry.
fn progress_of(subscription: &Subscription) -> u64 {
    FxBuildHasher.hash_one((subscription.counters.messages_out, subscription.read_position()))
}
