//! A limit drops a message only when a question that was asked after that decision has found the queue's policy unchanged.
//!
//! A queue with a policy asks the store. One without may have got its first one elsewhere, so it asks for a proof, which the
//! other brokers also give while the store is away. A standalone has no copy that could lag, and does not ask.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime::TaskKind;
use runtime::clock::session_time;

use crate::exception::Exception;
use crate::queue::Queue;
use crate::vhost::VirtualHost;

/// How often a consumer looks whether its question has been answered.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An answer is used for this long, so that a decision does not wait out an outage.
const ANSWER_LIFETIME: Duration = Duration::from_secs(1);

/// The question of a queue's consumers, which cannot wait for it where they deliver.
#[derive(Default)]
pub(crate) struct Question(Mutex<State>);

#[derive(Default)]
enum State {
    #[default]
    NotAsked,
    Asked {
        /// Whether the question before this one has had no answer.
        has_failed: bool,
    },
    Answered {
        /// The Unix time before the read.
        asked_ms: u64,
        until: Duration,
        is_confirmed: bool,
    },
}

/// Returns when the queue has the policies that were stored before the call. The caller then looks at its limits again.
pub(crate) async fn confirm(vhost: &Arc<VirtualHost>, queue: &Queue) -> Result<(), Exception> {
    if !queue.has_policy() {
        vhost.require_current().await?;
    } else if vhost.is_clustered() {
        Box::pin(vhost.broker().topic_policy_store().confirm(&queue.topic)).await?;
        Box::pin(vhost.apply_changes()).await?;
    }
    Ok(())
}

/// Returns whether a message may be dropped that has been beyond a limit since this Unix time, or `None` while that is asked.
pub(crate) fn verdict(vhost: &Arc<VirtualHost>, queue: &Arc<Queue>, since_ms: u64) -> Option<bool> {
    if !vhost.is_clustered() {
        return Some(true);
    }
    // The messages behind this one must not wait for a question that cannot be answered.
    let is_store_silent = vhost.broker().proof().is_store_silent();
    if is_store_silent && queue.has_policy() {
        return Some(false);
    }
    let mut state = queue.question.0.lock();
    let has_failed = match *state {
        State::Answered { asked_ms, until, is_confirmed } if since_ms < asked_ms && session_time() < until => {
            return Some(is_confirmed);
        }
        State::Asked { has_failed } => return (has_failed && is_store_silent).then_some(false),
        State::NotAsked => false,
        State::Answered { is_confirmed, .. } => !is_confirmed,
    };
    *state = State::Asked { has_failed };
    let (vhost, queue) = (vhost.clone(), queue.clone());
    runtime::spawn_local(TaskKind::Job("confirming the policy of an AMQP queue"), async move {
        let asked_ms = gateway::now_ms();
        let is_confirmed = confirm(&vhost, &queue).await.is_ok();
        *queue.question.0.lock() = State::Answered { asked_ms, until: session_time() + ANSWER_LIFETIME, is_confirmed };
    });
    (has_failed && is_store_silent).then_some(false)
}
