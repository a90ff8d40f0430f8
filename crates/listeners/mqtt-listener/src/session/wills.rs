//! Publishes the wills of a session.
//!
//! A will that is due, but cannot be stored before its client returns or its session ends, becomes *overdue*. Overdue
//! wills stay in the header, and are published in their order, whether the client is connected or not. The client's own
//! messages wait for them, so that no will follows the news of its return.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::api::{BrokerError, Feature, Peer};
use futures_util::future::BoxFuture;
use gateway::{LinkEvent, Links, ProducerOptions, now_ms};
use mqtt_proto::Publish;
use runtime::clock::{agreed_ms, since_start};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::Session;
use super::absence::RETRY_DELAY_MS;
use crate::calls::{self, RetainedMessage};
use crate::listener::Shared;
use crate::partition::DeletedNamespaces;
use crate::records::Will;
use crate::refusal::unavailable;
use crate::routing::Destination;

/// For how long a returning client waits for its will to be stored.
const RETURN_PATIENCE: Duration = Duration::from_secs(2);

/// For how long a will waits while a change of the rules moves its name.
const MOVE_PATIENCE: Duration = Duration::from_secs(2);

/// Publishes the session's [oldest will](Session::oldest_will). It fails only if a later attempt may succeed.
pub(super) type WillAttempt = BoxFuture<'static, Result<(), BrokerError>>;

impl Session {
    /// Begins to measure the absence of the client, unless that has begun.
    pub(super) fn note_absence(&mut self) {
        if let Some(disconnected_ms) = self.header.as_ref().and_then(|header| header.disconnected_ms)
            && disconnected_ms != self.seen_absence.0
        {
            self.seen_absence = (disconnected_ms, since_start().as_millis() as u64);
        }
    }

    /// When the will of the last connection is due: after its delay, or when the session ends. That time is over when the
    /// agreed time or the monotonic clock shows it, so a wrong clock neither hastens nor stops a will.
    fn will_due_ms(&self) -> Option<u64> {
        let header = self.header.as_ref()?;
        let disconnected_ms = header.disconnected_ms?;
        let delay_ms = u64::from(header.will.as_ref()?.delay_s.min(header.expiry_s)) * 1000;
        let mut passed_ms = agreed_ms().saturating_sub(disconnected_ms);
        if disconnected_ms == self.seen_absence.0 {
            passed_ms = passed_ms.max((since_start().as_millis() as u64).saturating_sub(self.seen_absence.1));
        }
        Some(if passed_ms >= delay_ms { 0 } else { now_ms() + (delay_ms - passed_ms) })
    }

    /// When the oldest will is due.
    pub(super) fn next_will_ms(&self) -> Option<u64> {
        if self.has_overdue_wills() { Some(0) } else { self.will_due_ms() }
    }

    fn oldest_will(&self) -> Option<&Will> {
        self.overdue_wills().first().or(self.header.as_ref()?.will.as_deref())
    }

    pub(super) fn overdue_wills(&self) -> &[Will] {
        self.header.as_ref().map_or(&[], |header| &header.overdue_wills)
    }

    #[inline]
    pub(crate) fn has_overdue_wills(&self) -> bool {
        !self.overdue_wills().is_empty()
    }

    /// Removes the will of the last connection.
    pub(crate) fn forget_will(&mut self) {
        if self.header.as_mut().and_then(|header| header.will.take()).is_some() {
            self.record_header();
        }
    }

    pub(super) fn forget_wills_in(&mut self, deleted: &DeletedNamespaces) {
        let shared = Arc::clone(&self.shared);
        let is_deleted = |will: &Will| {
            shared
                .settings
                .scope
                .split(&will.publish.topic)
                .is_some_and(|(scope, _)| deleted.contains(&scope.namespace))
        };
        if self.oldest_will().is_some_and(is_deleted) {
            self.will_attempt = None;
        }
        if self.header.as_ref().and_then(|header| header.will.as_deref()).is_some_and(is_deleted) {
            self.forget_will();
        }
        if self.overdue_wills().iter().any(is_deleted) {
            self.change_overdue_wills(|wills| wills.retain(|will| !is_deleted(will)));
        }
    }

    /// If the will is due when its client returns, publishes it or makes it overdue.
    pub(super) async fn settle_will(&mut self, ends_session: bool) -> Result<(), BrokerError> {
        // The wall clock may have gone back since the attempt began.
        let is_begun = self.will_attempt.is_some() && !self.has_overdue_wills();
        if !self.will_due_ms().is_some_and(|due_ms| ends_session || is_begun || due_ms <= now_ms()) {
            return Ok(());
        }
        if !self.may_defer_will() {
            while self.oldest_will().is_some() {
                poll_fn(|cx| self.poll_will(cx)).await?;
            }
        } else if !self.has_overdue_wills() {
            // An attempt that takes longer goes on in the session.
            let _ = timeout(RETURN_PATIENCE, poll_fn(|cx| self.poll_will(cx))).await;
        }
        self.defer_will();
        Ok(())
    }

    /// An earlier release would drop overdue wills.
    pub(super) fn may_defer_will(&self) -> bool {
        self.shared.broker.cluster_version().allows(Feature::MqttOverdueWills)
    }

    /// Makes the will of the last connection overdue, if there is one. Of the wills with one name, the first and the
    /// latest are kept. The others end connections that have published nothing, and a client that keeps reconnecting would
    /// fill the reserve with them.
    pub(super) fn defer_will(&mut self) {
        let Some(will) = self.header.as_mut().and_then(|header| header.will.take()) else { return };
        self.change_overdue_wills(|wills| {
            let has_name = |index: &usize| wills[*index].publish.topic == will.publish.topic;
            if let Some(second) = (0..wills.len()).filter(has_name).nth(1) {
                wills.remove(second);
            }
            if wills.iter().all(|other| other.publish != will.publish) {
                wills.push(*will);
            }
        });
    }

    fn change_overdue_wills(&mut self, change: impl FnOnce(&mut Vec<Will>)) {
        let Some(header) = &mut self.header else { return };
        let mut wills = std::mem::take(&mut header.overdue_wills).into_vec();
        change(&mut wills);
        header.overdue_wills = wills.into();
        self.record_header();
    }

    /// Publishes the overdue wills while the client is connected. Ready when an attempt has ended.
    #[inline]
    pub(crate) fn poll_overdue_wills(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BrokerError>> {
        if !self.has_overdue_wills() {
            return Poll::Pending;
        }
        let published = ready!(self.poll_will(cx));
        if published.is_err() {
            let next = self.attempt_will();
            self.will_attempt = Some(Box::pin(async move {
                sleep(Duration::from_millis(RETRY_DELAY_MS)).await;
                next.await
            }));
        }
        Poll::Ready(published)
    }

    /// Continues the attempt, or begins one.
    fn poll_will(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BrokerError>> {
        let attempt = self.will_attempt.take().unwrap_or_else(|| self.attempt_will());
        let published = ready!(self.will_attempt.insert(attempt).as_mut().poll(cx));
        self.end_will_attempt(&published);
        Poll::Ready(published)
    }

    pub(super) fn end_will_attempt(&mut self, published: &Result<(), BrokerError>) {
        self.will_attempt = None;
        match published {
            Ok(()) if self.has_overdue_wills() => self.change_overdue_wills(|wills| drop(wills.remove(0))),
            Ok(()) => self.forget_will(),
            Err(_) => {}
        }
    }

    pub(super) fn attempt_will(&self) -> WillAttempt {
        let will = self.oldest_will().map(|will| will.publish.clone());
        let (shared, key, origin) = (Arc::clone(&self.shared), self.key.clone(), self.origin);
        // A session with a connection keeps running here when its partition moves.
        let is_away = self.header.as_ref().is_some_and(|header| header.disconnected_ms.is_some());
        let (partition, roles) = (self.partition.clone().filter(|_| is_away && shared.peers.is_some()), self.roles());
        Box::pin(async move {
            // The ACL may have changed with a restart.
            let will = will.filter(|will| shared.rights_of(&key).may_write(&will.topic, &shared.settings.scope));
            let Some(will) = will else { return Ok(()) };
            // At the next owner, the client may have disconnected normally, or be back.
            if let Some(partition) = partition {
                partition.check_tenure(&shared).await?;
            }
            match publish(&shared, shared.session_of(roles), origin, will).await {
                Err(error) if !error.is_transient() => {
                    info!(client_id = &*key.client_id, %error, "the will of an MQTT client is refused");
                    Ok(())
                }
                outcome => outcome,
            }
        })
    }
}

/// Publishes a message without the client's connection.
async fn publish(
    shared: &Arc<Shared>,
    session: broker::api::Session,
    origin: u64,
    publish: Publish,
) -> Result<(), BrokerError> {
    let settled = shared.rule_store.wait_for(|rules| !rules.is_moving(&publish.topic, &shared.settings.scope));
    let rules = timeout(MOVE_PATIENCE, settled).await.map_err(|_| unavailable("the rules are changing"))?;
    let (destination, retain) = (Destination::find(shared, &rules, &session, &publish.topic).await?, publish.retain);
    let _update = retain.then(|| shared.retaining.begin(&destination.scope, &destination.path));
    let mut message = shared.settings.mapping.to_message(publish, origin, now_ms());
    let mut links = Links::for_task(&shared.gateway, session, Peer::default());
    let mapped =
        rules.of_path(&destination.scope, &destination.path).map(|rule| (rule.partitioning, &*destination.path));
    let topic = destination.topics[destination.place(&mut message, mapped, origin)].clone();
    let producer = links.producer(topic, ProducerOptions::default());
    links.publish(producer, &message, ());
    if let LinkEvent::Published { result, .. } = links.event().await {
        result?;
    }
    if retain {
        calls::retain(shared, vec![(destination.scope, RetainedMessage::of(&destination.path, &message))]).await?;
    }
    Ok(())
}
