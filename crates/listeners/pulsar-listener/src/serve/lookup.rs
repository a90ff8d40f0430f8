//! Handlers for topic discovery: lookup, partition metadata, topic lists and topic list watchers.

use std::sync::Arc;

use authorization::{Denied, Permission};
use broker::api::{
    Access, AuthorizationError, BrokerError, BrokerErrorKind, Lookup, PatternError, Resource, Session, TopicPattern,
    TopicsMode, WatcherEnd,
};
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::{NamespaceName, TopicName};
use tokio::sync::oneshot;

use super::super::close_reason::CloseReason;
use super::super::connection::Connection;
use super::super::feeds::Watched;
use super::super::replies;
use super::super::resources::{RequestOutcome, WatcherEvent};
use super::unix_ms;

impl Connection {
    pub(super) fn lookup(&mut self, request: proto::CommandLookupTopic, permission: Permission) {
        let request_id = request.request_id;
        let topic = match TopicName::parse(&request.topic) {
            Ok(topic) => topic,
            Err(error) => {
                return self.answer(replies::lookup_failed(
                    request_id,
                    ServerError::InvalidTopicName,
                    invalid_topic(&error),
                ));
            }
        };
        let Ok(permit) = Arc::clone(&self.shared.lookups).try_acquire_owned() else {
            let error = ServerError::TooManyRequests;
            return self.answer(replies::lookup_failed(request_id, error, TOO_MANY_LOOKUPS.into()));
        };
        let (broker, standalone) = (self.shared.broker.clone(), self.shared.config.standalone);
        let session = self.broker_session.clone();
        self.start(async move {
            let mut result = match session.check(permission, Resource::Topic(&topic), "Lookup").await {
                // A Java leader has chosen this broker, and redirected the client here.
                Ok(()) if request.authoritative == Some(true) => broker.lookup_authoritative(&topic).await,
                Ok(()) => broker.lookup(&topic).await,
                Err(refused) => Err(refused),
            };
            if let Ok(owner) = result {
                result = broker.for_classic_client(&topic, owner).await;
            }
            drop(permit);
            if let Some(listener) = request.advertised_listener_name.filter(|name| !name.trim().is_empty()) {
                let missing = || format!("the broker do not have {listener} listener");
                let for_listener = |found: Lookup| {
                    // If the broker has no named listeners, only the HTTP lookup returns its single address for any
                    // listener name.
                    let found = Some(found).filter(|found| found.listeners.is_some());
                    let found = found.and_then(|found| found.for_listener(&listener));
                    found.ok_or_else(|| BrokerError::new(BrokerErrorKind::ServiceNotReady, missing()))
                };
                result = result.and_then(for_listener);
            }
            RequestOutcome::Answer(replies::lookup(request_id, standalone, result))
        });
    }

    pub(super) fn partition_metadata(
        &mut self,
        request: proto::CommandPartitionedTopicMetadata,
        permission: Permission,
    ) {
        let request_id = request.request_id;
        let topic = match TopicName::parse(&request.topic) {
            Ok(topic) => topic,
            Err(error) => {
                return self.answer(replies::partitions_failed(
                    request_id,
                    ServerError::InvalidTopicName,
                    invalid_topic(&error),
                ));
            }
        };
        let Ok(permit) = Arc::clone(&self.shared.lookups).try_acquire_owned() else {
            let error = ServerError::TooManyRequests;
            return self.answer(replies::partitions_failed(request_id, error, TOO_MANY_LOOKUPS.into()));
        };
        let (broker, auto_create) = (self.shared.broker.clone(), request.metadata_auto_creation_enabled());
        let session = self.broker_session.clone();
        self.start(async move {
            let result = match authorize_partition_metadata(&session, permission, &topic).await {
                Ok(()) if broker.scalable().is_migrated(&topic).await => Ok(0),
                Ok(()) => broker.partitions(&topic, auto_create).await,
                Err(refused) => Err(refused),
            };
            drop(permit);
            RequestOutcome::Answer(replies::partitions(request_id, result))
        });
    }

    pub(super) fn topics_of_namespace(
        &mut self,
        mut request: proto::CommandGetTopicsOfNamespace,
        permission: Permission,
    ) -> Result<(), CloseReason> {
        use proto::command_get_topics_of_namespace::Mode;
        let request_id = request.request_id;
        let home = self.home.resolve_list(&mut request.namespace, request.topics_pattern.as_mut());
        let mode = match request.mode() {
            Mode::Persistent => TopicsMode::Persistent,
            Mode::NonPersistent => TopicsMode::NonPersistent,
            Mode::All => TopicsMode::All,
        };
        let Ok(namespace) = NamespaceName::parse(&request.namespace) else {
            return Err(CloseReason::BadNamespace(request.namespace));
        };
        let Ok(permit) = Arc::clone(&self.shared.lookups).try_acquire_owned() else {
            self.answer(replies::error(request_id, ServerError::TooManyRequests, TOO_MANY_LOOKUPS));
            return Ok(());
        };
        // If the pattern is too long for the broker, the list is returned unfiltered and the client applies the
        // pattern.
        let pattern =
            request.topics_pattern.filter(|pattern| !pattern.is_empty() && self.may_evaluate(pattern).is_ok());
        let (shared, session) = (self.shared.clone(), self.broker_session.clone());
        let requester = self.list_requester();
        self.start_large(async move {
            let broker = shared.broker.clone();
            let listed = async {
                session.check(permission, Resource::Namespace(&namespace), "GetTopicsOfNamespace").await?;
                shared.topic_list_history.record_list(&requester, &namespace, request.topics_hash.is_none(), unix_ms());
                let tenant = namespace.tenant().to_owned();
                let list = async move { list_topics(&broker, &namespace, mode, pattern.as_deref()).await };
                shared.background_pool.run(&tenant, list).await
            };
            let listed = listed.await;
            let is_filtered = matches!(listed, Ok((_, true)));
            let result = listed.map(|(topics, _)| home.show(topics));
            drop(permit);
            let known_hash = request.topics_hash.as_deref();
            replies::topics(request_id, known_hash, is_filtered, result)
        });
        Ok(())
    }

    /// Checks whether the broker may evaluate a pattern. The error says why not.
    fn may_evaluate(&self, pattern: &str) -> Result<(), String> {
        match self.shared.broker.config().max_topics_pattern_chars {
            None => Err("Evaluating subscription patterns is disabled.".to_owned()),
            Some(max) if pattern.chars().count() > max => Err(format!("Pattern longer than maximum: {max}")),
            Some(_) => Ok(()),
        }
    }

    pub(super) fn may_watch(&self, pattern: &str) -> Result<(), String> {
        if !self.shared.broker.config().topic_list_watchers {
            return Err("Topic list watchers are disabled by enableBrokerTopicListWatcher.".to_owned());
        }
        self.may_evaluate(pattern)
    }

    pub(super) fn watch_topic_list(&mut self, mut request: proto::CommandWatchTopicList) -> Result<(), CloseReason> {
        let proto::CommandWatchTopicList { request_id, watcher_id, .. } = request;
        // The limit on its length is for the pattern that the client has written.
        let may_watch = self.may_watch(&request.topics_pattern);
        let home = self.home.resolve_list(&mut request.namespace, Some(&mut request.topics_pattern));
        let Ok(namespace) = NamespaceName::parse(&request.namespace) else {
            return Err(CloseReason::BadNamespace(request.namespace));
        };
        let refusal = match may_watch {
            Err(reason) => Some((ServerError::NotAllowedError, reason)),
            // The client reconciles its list. The new watcher replaces the old one.
            Ok(()) if self.watchers.contains_key(&(Watched::TopicList, watcher_id)) => None,
            Ok(()) if self.watchers.len() >= MAX_WATCHERS => Some((
                ServerError::TooManyRequests,
                format!("the connection already has the maximum of {MAX_WATCHERS} watchers"),
            )),
            Ok(()) => None,
        };
        if let Some((error, reason)) = refusal {
            let message = format!("Unable to create topic list watcher: {reason}");
            self.answer(replies::error(request_id, error, message));
            return Ok(());
        }
        let (cancel_on_drop, cancelled) = oneshot::channel();
        self.watchers.insert((Watched::TopicList, watcher_id), cancel_on_drop);
        let (shared, session, requester) = (self.shared.clone(), self.broker_session.clone(), self.list_requester());
        let (pattern, is_first) = (request.topics_pattern, request.topics_hash.is_none());
        self.start_watching(cancelled, async move {
            let broker = shared.broker.clone();
            let watching = async {
                let grant = session.grant(Access::Watch { namespace: namespace.clone() }).await?;
                shared.topic_list_history.record_list(&requester, &namespace, is_first, unix_ms());
                let tenant = namespace.tenant().to_owned();
                let watch = async move {
                    let compiled = TopicPattern::parse(&pattern).map_err(|error| pattern_refused(&pattern, &error))?;
                    broker.watch_all_topics(&namespace, compiled).await
                };
                Ok((shared.background_pool.run(&tenant, watch).await?, grant))
            };
            let result = watching.await;
            WatcherEvent::Listed { watcher_id, home, request_id, known_hash: request.topics_hash, result }
        });
        Ok(())
    }

    /// Runs one step of a topic list watcher, unless the watcher is closed first.
    fn start_watching(
        &mut self,
        mut cancelled: oneshot::Receiver<()>,
        step: impl Future<Output = WatcherEvent> + Send + 'static,
    ) {
        self.start(async move {
            // Closing takes priority: a closed watcher sends nothing more, and dropping the step loses nothing else.
            runtime::select! {
                biased;
                _ = &mut cancelled => RequestOutcome::Nothing,
                event = step => RequestOutcome::Watched(Box::new(event), cancelled),
            }
        });
    }

    /// Handles the event from a watcher's step and starts the next step.
    pub(in super::super) fn on_watcher_event(
        &mut self,
        event: WatcherEvent,
        cancelled: oneshot::Receiver<()>,
    ) -> Result<(), CloseReason> {
        let (watcher_id, home, watcher, grant) = match event {
            WatcherEvent::Listed { watcher_id, home, request_id, known_hash, result: Ok((watcher, grant)) } => {
                let topics = home.show(watcher.topics().map(str::to_owned).collect());
                self.answer(replies::watching(request_id, watcher_id, known_hash.as_deref(), topics));
                (watcher_id, home, watcher, grant)
            }
            WatcherEvent::Listed { watcher_id, request_id, result: Err(error), .. } => {
                self.watchers.remove(&(Watched::TopicList, watcher_id));
                self.answer(replies::refused(request_id, error));
                return Ok(());
            }
            WatcherEvent::Changed { watcher_id, home, watcher, grant, mut change } => {
                self.shared.topic_list_history.record_list(
                    &self.list_requester(),
                    watcher.namespace(),
                    false,
                    unix_ms(),
                );
                change.new = home.show(change.new);
                change.deleted = home.show(change.deleted);
                let renamed = home.0.is_some().then(|| home.show(watcher.topics().map(str::to_owned).collect()));
                let topics: Vec<&str> = match &renamed {
                    Some(renamed) => renamed.iter().map(String::as_str).collect(),
                    None => watcher.topics().collect(),
                };
                self.answer(replies::topics_changed(watcher_id, change, &topics));
                (watcher_id, home, watcher, grant)
            }
            // The protocol cannot tell a client that its watcher has ended, so the updates just stop.
            WatcherEvent::Revoked { watcher_id } => {
                self.watchers.remove(&(Watched::TopicList, watcher_id));
                return Ok(());
            }
            WatcherEvent::Ended(WatcherEnd::Stopping) => return Ok(()),
            // The protocol cannot tell a client that its watcher has ended, and the client must not miss topics.
            WatcherEvent::Ended(WatcherEnd::OutOfMemory) => return Err(CloseReason::WatcherOutOfMemory),
            WatcherEvent::Ended(WatcherEnd::Undecided) => return Err(CloseReason::WatcherUndecided),
        };
        self.start_watching(cancelled, async move {
            let mut watcher = watcher;
            // Revocation takes priority, and the watcher is dropped with it.
            let changed = runtime::select! {
                biased;
                reason = grant.revoked() => {
                    return match reason {
                        reason if reason.is_stopping() => WatcherEvent::Ended(WatcherEnd::Stopping),
                        reason if reason.is_transient() => WatcherEvent::Ended(WatcherEnd::Undecided),
                        _ => WatcherEvent::Revoked { watcher_id },
                    };
                }
                changed = watcher.changed() => changed,
            };
            match changed {
                Ok(change) => WatcherEvent::Changed { watcher_id, home, watcher, grant, change },
                Err(end) => WatcherEvent::Ended(end),
            }
        });
        Ok(())
    }

    pub(super) fn close_topic_watcher(&mut self, close: proto::CommandWatchTopicListClose) {
        // Dropping the sender stops the watcher.
        self.watchers.remove(&(Watched::TopicList, close.watcher_id));
        self.answer(replies::success(close.request_id));
    }

    /// Parses a topic name. If the name is invalid, sends ERROR and returns `None`.
    pub(super) fn topic(&mut self, request_id: u64, name: &str) -> Option<TopicName> {
        match TopicName::parse(name) {
            Ok(topic) => Some(topic),
            Err(error) => {
                self.answer(replies::error(request_id, ServerError::InvalidTopicName, invalid_topic(&error)));
                None
            }
        }
    }
}

/// Maximum number of topic list watchers per connection. Each one holds the names of its topics in memory.
const MAX_WATCHERS: usize = 1000;

const TOO_MANY_LOOKUPS: &str = "Failed due to too many pending lookup requests";

/// Returns the topics, and whether the pattern has been applied to them. A pattern that exceeds the broker's engine or its
/// limits is left to the client.
async fn list_topics(
    broker: &broker::Broker,
    namespace: &NamespaceName,
    mode: TopicsMode,
    pattern: Option<&str>,
) -> Result<(Vec<String>, bool), BrokerError> {
    if let Some(text) = pattern {
        match TopicPattern::parse(text) {
            Ok(pattern) => match broker.matching_topics(namespace, mode, Some(&pattern)).await {
                Err(error) if error.kind == BrokerErrorKind::NotAllowed => {}
                matching => return Ok((matching?, true)),
            },
            Err(error @ PatternError::Invalid(_)) => return Err(pattern_refused(text, &error)),
            Err(PatternError::Unsupported(_) | PatternError::TooLarge) => {}
        }
    }
    Ok((broker.matching_topics(namespace, mode, None).await?, false))
}

/// Pulsar sends an unknown error, which clients retry until their timeout. This one is final.
fn pattern_refused(pattern: &str, error: &PatternError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotAllowed, format!("cannot use the topics pattern `{pattern}`: {error}"))
}

fn invalid_topic(error: &impl std::fmt::Display) -> String {
    format!("Invalid topic name: {error}")
}

/// Checks the permission of a partition metadata request. As in Pulsar, this is the only refusal that reveals that a
/// tenant does not exist: it is reported as without authorization.
async fn authorize_partition_metadata(
    session: &Session,
    permission: Permission,
    topic: &TopicName,
) -> Result<(), BrokerError> {
    session.decide(permission, Resource::Topic(topic)).await.map_err(|error| match error {
        AuthorizationError::Undecided(error) => error,
        AuthorizationError::Denied(Denied::NoTenant) => {
            let message = format!("Tenant or namespace or topic does not exist: {}", topic.namespace_str());
            BrokerError::new(BrokerErrorKind::TopicNotFound, message)
        }
        AuthorizationError::Denied(_) => {
            BrokerError::new(BrokerErrorKind::Unauthorized, "Client is not authorized to Get Partition Metadata")
        }
    })
}
