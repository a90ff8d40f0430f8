//! Releases the messages of the schedule into their partitions. The broker's delayed delivery keeps them until they are
//! nearly due, and `releaser` decides from there.

mod releaser;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, Position, SubscriptionType, TopicName};
use gateway::{LinkEvent, now_ms};
use tokio::time::{Instant, interval};
use tracing::warn;

use self::releaser::{Effect, Event, Outcome, Releaser, Scheduled};
use crate::held::{self, Envelope, Gone, Held, OWNERSHIP_INTERVAL, sleep_until_ms};
use crate::listener::Shared;
use crate::mapping::Entry;
use crate::publisher::Publisher;

/// The most messages that have left the topic and are not acknowledged. The outbox limits their bytes.
const WINDOW: u32 = 1024;

/// A partition that refuses messages is logged at most this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A message of the schedule.
struct Delivered {
    position: Position,
    weight: usize,
    sent_ms: u64,
    entry: Entry,
}

type Message = Scheduled<TopicName, Delivered>;

/// What a publish is for.
enum Purpose {
    Release(Message),
    Postpone(Message),
    SetAside(Message),
}

pub(crate) async fn serve(shared: &Shared) -> Infallible {
    let tenure = async || {
        let mut publisher = Publisher::internal(&shared.gateway);
        // Otherwise the messages for a few held partitions would fill the window, which all tenants share.
        publisher.links = publisher.links.without_waiting_for_quotas();
        let Err(reason) = release(shared, &mut publisher).await;
        // Returns the weight of the messages in memory to the broker's budget.
        publisher.links.outbox().close();
        reason
    };
    shared.held.schedule.serve(&shared.broker, tenure).await
}

async fn release(shared: &Shared, publisher: &mut Publisher<Purpose>) -> Result<Infallible, BrokerError> {
    let Held { schedule, undeliverable, .. } = &shared.held;
    let consumer = schedule.subscribe(&mut publisher.links, SubscriptionType::Shared);
    let (mut releaser, mut effects) = (Releaser::default(), Vec::new());
    let (mut ownership, mut next_warning) = (interval(OWNERSHIP_INTERVAL), Instant::now());
    loop {
        // All branches are cancel-safe. Timers come first, so that a busy topic cannot starve them.
        let event = runtime::select! {
            biased;
            now = ownership.tick() => {
                schedule.check_owner(&shared.broker).await?;
                held::expire_deletions(shared).await?;
                publisher.close_idle(now);
                Event::Tick
            }
            () = sleep_until_ms(releaser.next_due_ms()) => Event::Tick,
            event = publisher.links.event() => match event {
                LinkEvent::Subscribed { is_again: false, .. } => {
                    publisher.links.outbox().mark_reading();
                    publisher.links.flow(consumer, WINDOW);
                    continue;
                }
                LinkEvent::Subscribed { is_again: true, .. } => return Err(held::moved()),
                LinkEvent::ConsumerFailed { error, .. } => return Err(error),
                LinkEvent::Acked { .. } => continue,
                LinkEvent::Entry { entry: stored, weight, .. } => {
                    let position = stored.position;
                    let Some(held) = schedule.unwrap(position, broker::api::unpinned(stored.entry)) else {
                        publisher.links.outbox().written(weight);
                        publisher.links.flow(consumer, 1);
                        continue;
                    };
                    let message = Delivered { position, weight, sent_ms: held.sent_ms, entry: held.entry };
                    Event::Delivered(Scheduled { target: held.partition, due_ms: held.envelope.due_ms, message })
                }
                LinkEvent::Published { token: Purpose::Postpone(message), result, .. } => {
                    result?;
                    Event::Postponed(message)
                }
                LinkEvent::Published { token: Purpose::SetAside(message), result, .. } => {
                    Event::SetAside { message, is_durable: result.is_ok() }
                }
                LinkEvent::Published { token: Purpose::Release(message), result, .. } => {
                    released(shared, message, result, &mut next_warning).await
                }
            },
        };
        releaser.on_event(now_ms(), event, &mut effects);
        let mut queued = VecDeque::from_iter(effects.drain(..));
        while let Some(effect) = queued.pop_front() {
            match effect {
                Effect::Release(message) => {
                    let (target, entry) = (message.target.clone(), message.message.entry.clone());
                    let event = match shared.held.gone_since(&shared.broker, &target, message.message.sent_ms).await? {
                        None => {
                            publisher.publish(&target, entry, Purpose::Release(message));
                            continue;
                        }
                        Some(Gone::Namespace) => Event::Released(message, Outcome::Discarded),
                        Some(Gone::Topic) => {
                            let error = BrokerError::new(BrokerErrorKind::TopicNotFound, "the topic was deleted");
                            released(shared, message, Err(error), &mut next_warning).await
                        }
                    };
                    releaser.on_event(now_ms(), event, &mut effects);
                    queued.extend(effects.drain(..));
                }
                Effect::Postpone(message, until_ms) => {
                    let mut entry = wrapped(&message);
                    entry.metadata.deliver_at_time = Some(until_ms as i64);
                    publisher.publish(&schedule.name, entry, Purpose::Postpone(message));
                }
                Effect::SetAside(message) => {
                    let entry = wrapped(&message);
                    publisher.publish(&undeliverable.name, entry, Purpose::SetAside(message));
                }
                Effect::Acknowledge(Delivered { position, weight, .. }) => {
                    held::acknowledge(&mut publisher.links, consumer, position);
                    publisher.links.outbox().written(weight);
                    publisher.links.flow(consumer, 1);
                }
            }
        }
    }
}

fn wrapped(Scheduled { target, due_ms, message }: &Message) -> Entry {
    Envelope::new(target, *due_ms).sent_at(message.sent_ms).wrap(message.entry.clone())
}

async fn released(
    shared: &Shared,
    message: Message,
    result: Result<Position, BrokerError>,
    next_warning: &mut Instant,
) -> Event<TopicName, Delivered> {
    match outcome_of(result, &message.target, next_warning) {
        // An operator may have deleted that topic or its subscription since it was last used.
        Outcome::TargetGone if shared.held.undeliverable.create(&shared.broker).await.is_err() => {
            Event::Released(message, Outcome::Failed)
        }
        outcome => Event::Released(message, outcome),
    }
}

fn outcome_of(result: Result<Position, BrokerError>, topic: &TopicName, next_warning: &mut Instant) -> Outcome {
    let Err(error) = result else { return Outcome::Stored };
    let is_gone = matches!(error.kind, BrokerErrorKind::TopicNotFound | BrokerErrorKind::TopicTerminated);
    if Instant::now() >= *next_warning {
        *next_warning = Instant::now() + WARNING_INTERVAL;
        let consequence = if is_gone { "it is kept in the topic UNDELIVERABLE" } else { "will try again" };
        warn!(%topic, %error, "cannot release a delayed or committed message: {consequence}");
    }
    if is_gone { Outcome::TargetGone } else { Outcome::Failed }
}
