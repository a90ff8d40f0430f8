//! Answers the [questions](PolicyQuestion) that precede discarding: compares this broker's copy of the policies with their
//! sources, and changes nothing.
//!
//! A *pass* serves all questions that were asked before it began. It makes two calls to the metadata store, one to a separate
//! configuration store, and two for each namespace, whatever the number of topics. Without a question there is no pass.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, Bundles, EffectivePolicies, Namespace, SharedLimits};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use managed_ledger::{ManagedLedger, Position};
use metadata::MetadataStore;
use policies::Effective;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::BackgroundJob;
use tenancy::metadata_error;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use topics::PolicyQuestion;

use super::followed::{FollowedNamespace, Progress};
use super::{TopicPolicyStore, change_events_topic};
use crate::log_rules::LogRecords;

/// The pause after a pass has begun, in which the questions for the next one gather.
const PASS_PAUSE: Duration = Duration::from_millis(50);

/// A source that takes longer has not answered. Safety does not depend on this time.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// A failure is forgotten when nothing has asked for this long. Topics ask again at least with each check of their TTL.
const QUIET_TIME: Duration = Duration::from_secs(60);

/// The sources of the policies of all topics.
pub(crate) struct PolicySources {
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) policies: Arc<TopicPolicyStore>,
    pub(crate) records: Arc<LogRecords>,
}

impl PolicySources {
    /// Runs until its shard stops.
    pub(crate) async fn answer(self, mut questions: mpsc::UnboundedReceiver<PolicyQuestion>) {
        let mut job = BackgroundJob::new("confirm the policies by which topics discard");
        let (mut passes, mut asked) = (FuturesUnordered::new(), Vec::new());
        let mut pause = std::pin::pin!(sleep(Duration::ZERO));
        let mut is_failing = false;
        loop {
            let next = async {
                pause.as_mut().await;
                questions.recv_many(&mut asked, usize::MAX).await
            };
            // All branches are cancel-safe. Passes overlap, so that a silent source holds up only its own namespace.
            runtime::select! {
                count = next => {
                    if count == 0 {
                        return;
                    }
                    passes.push(Box::pin(self.pass(std::mem::take(&mut asked))));
                    pause.set(sleep(PASS_PAUSE));
                }
                Some(result) = passes.next() => is_failing = job.record(result).is_none(),
                () = sleep(QUIET_TIME), if is_failing => {
                    is_failing = false;
                    job.succeeded();
                }
            }
        }
    }

    async fn pass(&self, questions: Vec<PolicyQuestion>) -> Result<(), BrokerError> {
        if let Err(error) = in_time(self.confirm_common()).await {
            questions.into_iter().for_each(|question| (question.answer)(None));
            return Err(error);
        }
        let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
        for question in questions {
            by_namespace.entry(question.topic.namespace()).or_default().push(question);
        }
        let mut answers = FuturesUnordered::new();
        for (name, questions) in by_namespace {
            answers.push(self.answer_for(name, questions));
        }
        let mut result = Ok(());
        while let Some(answered) = answers.next().await {
            result = result.and(answered);
        }
        result
    }

    async fn answer_for(&self, name: NamespaceName, questions: Vec<PolicyQuestion>) -> Result<(), BrokerError> {
        let confirmed = in_time(self.confirm_namespace(&name)).await;
        for question in questions {
            (question.answer)(confirmed.as_ref().ok().cloned());
        }
        confirmed.map(drop)
    }

    /// Confirms the Kafka configs of all topics, by the events of their watch, and the dynamic settings.
    async fn confirm_common(&self) -> Result<(), BrokerError> {
        self.store.sync_watches().await.map_err(|error| metadata_error("/", error))?;
        // A leader that was replaced could answer the reads of the namespaces by itself.
        self.store.sync_configuration().await.map_err(|error| metadata_error("/", error))?;
        self.records.catch_up().await?;
        let stored = self.policies.tenancy.changed_settings().await?;
        if self.policies.settings.are_read_from(&stored) { Ok(()) } else { Err(outdated("the dynamic settings")) }
    }

    async fn confirm_namespace(&self, name: &NamespaceName) -> Result<Arc<EffectivePolicies>, BrokerError> {
        let store = &*self.policies;
        let followed = store.followed.get(name).ok_or_else(|| outdated(name))?;
        if store.catalog.is_heartbeat(name) {
            return Ok(followed.effective.clone());
        }
        if store.followed.has_topic_policies(name) {
            self.catch_up_with_events(&change_events_topic(name)?, &followed).await?;
        }
        let stored = match store.tenancy.stored_policies(name).await? {
            Some(policies) => Namespace::new(policies, Bundles::even(1), SharedLimits::default()),
            None if store.catalog.needs_no_creation(name) => Namespace::implicit(),
            None => return Err(outdated(name)),
        };
        let stored = stored.effective_policies(&store.settings.current().policies());
        let known = followed.effective.of_namespace();
        // The affinity is among the local policies, none of which discards.
        if *known != (Effective { bookie_affinity: known.bookie_affinity.clone(), ..stored }) {
            return Err(outdated(name));
        }
        Ok(followed.effective.clone())
    }

    async fn catch_up_with_events(&self, topic: &TopicName, followed: &FollowedNamespace) -> Result<(), BrokerError> {
        let name = topic.managed_ledger_name();
        match ManagedLedger::stored_revision(&*self.store, &name).await.map_err(|error| metadata_error(&name, error))? {
            Some(_) => self.policies.catch_up(&topic.namespace(), followed).await,
            None if *followed.progress.borrow() == Progress::ReadTo(Position::EARLIEST) => Ok(()),
            None => Err(outdated(topic)),
        }
    }
}

async fn in_time<T>(read: impl Future<Output = Result<T, BrokerError>>) -> Result<T, BrokerError> {
    let silent = || BrokerError::new(BrokerErrorKind::ServiceNotReady, "a source of policies does not answer");
    timeout(SOURCE_TIMEOUT, Box::pin(read)).await.unwrap_or_else(|_| Err(silent()))
}

fn outdated(what: impl std::fmt::Display) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("the latest change of {what} is not in effect here"))
}
