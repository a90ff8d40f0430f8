//! Finds the topics that a restart, a move or an unload has left closed, so that their retention and TTL go on, and the
//! metrics have their backlogs.
//!
//! Each broker reads the metadata of the unloaded topics of its bundles, and keeps a [record](topics::evicted) of each.
//! The leader sees to it that those bundles have an owner. A topic for which nobody has set a retention or a TTL is read
//! only if it has a subscription, and only once in a tenure, because its backlog cannot change while it is closed.
//!
//! A broker that has read topic-level policies keeps following them, so the leader reads none. Where only they can call for
//! a survey, it gives their topic an owner, and that broker sees to the other bundles.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, EffectivePolicies, Namespace, is_system};
use futures_util::future::join_all;
use leader_election::Role;
use metadata::{Event, Watch};
use policies::Effective;
use pulsar_proto::{NamespaceName, TopicName};
use runtime::clock::since_start;
use runtime::{BackgroundJob, HashMap, HashSet, Stateful};
use tenancy::Owner;
use tokio::task::coop::consume_budget;
use tokio::time::{sleep, timeout};
use topics::evicted::chosen_retention;
use tracing::debug;

use super::{BATCH_TIMEOUT, OPENING_PAUSE, Upkeep};
use crate::closed_topics::Purpose;
use crate::topic_policies::change_events_topic;

/// How often a broker looks, in its memory, for new bundles and new policies. The first look leaves a start to the clients.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// How often topics are listed again. That finds those which were unloaded alone, or whose record had no room.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);

/// The delay of the next pass after one that could not look at everything.
const RETRY_DELAY: Duration = Duration::from_secs(300);

/// The number of topics that are read together, and the pause for each. A topic takes about four reads of the store.
const BATCH: usize = 32;
const READING_PAUSE: Duration = Duration::from_millis(5);

/// The pause for a topic of which only the cursors have been listed.
const LISTING_PAUSE: Duration = Duration::from_millis(1);

/// The last pass over an owned bundle.
#[derive(Clone, Copy)]
struct Pass {
    tenure: u64,
    reach: Reach,
    /// A pass of this tenure has read all backlogs.
    has_backlogs: bool,
    next_at: Duration,
}

/// Which topics of a namespace have a retention or a TTL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    None,
    Some,
    /// The namespace or the broker has a policy.
    All,
}

/// The topics whose bundles need an owner.
#[derive(Clone, Copy)]
enum Wanted<'a> {
    All,
    /// Those with a retention or a TTL among these policies.
    SurveyedBy(&'a EffectivePolicies),
    /// Those with a subscription or the name of a dead letter topic, which may have a backlog.
    Subscribed,
}

/// What the leader knows of the bundles that may lack an owner.
struct Assigning {
    /// Tells of the bundles that lose their owner.
    watch: Watch,
    /// The namespaces whose bundles without an owner may have backlogs; `None` stands for all.
    unchecked: Option<BTreeSet<NamespaceName>>,
    /// When all namespaces have their turn.
    next_at: Duration,
}

impl Upkeep {
    pub(super) async fn keep_surveying(self: Arc<Self>) {
        let mut passes = HashMap::default();
        let mut assigning = None;
        let look = Stateful(async move || {
            if self.registration.election.as_ref().is_some_and(|election| election.role() != Role::Leader) {
                assigning = None;
            } else {
                let begin = || Assigning {
                    watch: self.storage.metadata.watch("/namespace"),
                    unchecked: None,
                    next_at: Duration::ZERO,
                };
                Box::pin(self.assign_unowned(assigning.get_or_insert_with(begin))).await;
            }
            Box::pin(self.forget_lost_bundles(&mut passes)).await;
            Box::pin(self.survey_changed()).await;
            let bundles = self.ownership.bundles().into_iter();
            let names = BTreeSet::from_iter(bundles.filter_map(|one| NamespaceName::parse(one.namespace()).ok()));
            let mut result = Ok(());
            for name in names {
                if let Err(error) = Box::pin(self.survey_bundles(&name, &mut passes)).await {
                    result = Err(format!("{name}: {error}"));
                }
            }
            result
        });
        BackgroundJob::new("look for unloaded topics").after_each(CHECK_INTERVAL, look).await;
    }

    /// Drops the records of the bundles that have gone, whose next owner is about to count them in its metrics.
    async fn forget_lost_bundles(&self, passes: &mut HashMap<Bundle, Pass>) {
        let is_lost = |bundle: &Bundle| matches!(self.ownership.local_ownership(bundle), Ok(None));
        let lost = passes.extract_if(|bundle, _| is_lost(bundle));
        let names = BTreeSet::from_iter(lost.filter_map(|(bundle, _)| NamespaceName::parse(bundle.namespace()).ok()));
        for name in names {
            if let Ok(Some(namespace)) = self.served(&name).await {
                let bundle_of = |topic: &TopicName| namespace.bundles.of(name.as_str(), topic.bundle_hash());
                let gone = HashSet::from_iter(namespace.bundles.all(name.as_str()).filter(is_lost));
                self.memory.evicted.remove_where(&name, |topic| gone.contains(&bundle_of(topic)));
            }
        }
    }

    /// Reads the topics that were closed while their bundle stayed here. One that fails waits for the next check.
    async fn survey_changed(&self) {
        for topic in self.memory.evicted.take_changed() {
            let survey = async {
                let Some(namespace) = self.served(&topic.namespace()).await? else { return Ok(true) };
                let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
                let Some(owner) = self.ownership.local_ownership(&bundle)? else { return Ok(true) };
                let policies = self.followed.load_effective_policies(&topic, &namespace).await;
                Ok::<_, BrokerError>(self.survey_batch(&[(&topic, owner)], &namespace, &policies).await)
            };
            if topic.is_persistent() && !is_system(&topic) && !matches!(survey.await, Ok(true)) {
                self.memory.evicted.note_changed(&topic);
            }
            consume_budget().await;
        }
    }

    /// Whether somebody has set a retention or a TTL that is among these policies. An unlimited retention never causes an
    /// opening, but the records of its topics put their bytes into the metrics.
    fn is_surveyed(&self, policies: &Effective) -> bool {
        policies.message_ttl.is_some() || chosen_retention(policies, &self.storage.config).is_some()
    }

    fn surveys_all_of(&self, namespace: &Namespace) -> bool {
        self.is_surveyed(&namespace.effective_policies(&self.settings.current().policies()))
    }

    /// Returns the policies of a namespace, and which of its topics are surveyed by them.
    async fn policies_of(
        &self,
        name: &NamespaceName,
        namespace: &Namespace,
    ) -> Option<(Arc<EffectivePolicies>, Reach)> {
        // Only a name that is not that of a system topic waits for the topic-level policies.
        let any_topic = TopicName::parse(&format!("persistent://{name}/any")).ok()?;
        let policies = self.followed.load_effective_policies(&any_topic, namespace).await;
        let reach = match (self.surveys_all_of(namespace), policies.has_own_retention_or_ttl()) {
            (true, _) => Reach::All,
            (false, true) => Reach::Some,
            (false, false) => Reach::None,
        };
        Some((policies, reach))
    }

    async fn served(&self, name: &NamespaceName) -> Result<Option<Arc<Namespace>>, BrokerError> {
        if self.catalog.is_heartbeat(name) || self.router.has_stopped() {
            return Ok(None);
        }
        Ok(self.catalog.served_namespace(name).await?.filter(|one| !one.policies.deleted))
    }

    async fn stored_topics(&self, name: &NamespaceName) -> Result<Vec<TopicName>, BrokerError> {
        let mut topics = self.tenancy.persistent_topics(name).await?;
        topics.extend(self.tenancy.segments_in(name).await?);
        Ok(topics)
    }

    /// Has an owner chosen for each bundle with a topic to survey: in the namespaces of which a bundle has lost its owner,
    /// and from time to time in all.
    async fn assign_unowned(&self, state: &mut Assigning) {
        while let Some(event) = state.watch.try_next() {
            match event {
                Event::Deleted { path } => {
                    let name =
                        Bundle::from_owner_path(&path).and_then(|one| NamespaceName::parse(one.namespace()).ok());
                    state.unchecked.iter_mut().for_each(|unchecked| unchecked.extend(name.clone()));
                }
                Event::Resync => state.unchecked = None,
                Event::Created { .. } | Event::Modified { .. } | Event::ChildrenChanged { .. } => {}
            }
        }
        let is_of_all = state.next_at <= since_start() || state.unchecked.is_none();
        let names = match state.unchecked.as_ref().filter(|_| !is_of_all) {
            Some(unchecked) => Vec::from_iter(unchecked.iter().cloned()),
            None => match self.tenancy.all_namespaces().await {
                Ok(names) => names,
                Err(error) => return debug!(%error, "cannot list the namespaces, trying again"),
            },
        };
        let unchecked = state.unchecked.get_or_insert_with(|| names.iter().cloned().collect());
        let mut is_complete = true;
        for name in names {
            match self.assign_in(&name, unchecked.contains(&name)).await {
                Ok(()) => _ = unchecked.remove(&name),
                Err(error) => {
                    debug!(namespace = %name, %error, "cannot assign the bundles of unloaded topics, trying again");
                    is_complete = false;
                }
            }
            sleep(READING_PAUSE).await;
        }
        if is_of_all {
            state.next_at = next_pass_at(is_complete);
        }
    }

    async fn assign_in(&self, name: &NamespaceName, is_for_backlogs: bool) -> Result<(), BrokerError> {
        let Some(namespace) = self.served(name).await? else { return Ok(()) };
        let clusters = &namespace.effective_policies(&self.settings.current().policies()).replication_clusters;
        if !clusters.is_empty() && !clusters.contains(&self.config.cluster) {
            return Ok(());
        }
        if self.surveys_all_of(&namespace) {
            return self.assign_bundles(name, &namespace, Wanted::All).await;
        }
        let events = change_events_topic(name)?;
        if self.tenancy.managed_ledger_exists(&events).await? {
            self.owners.owner(&events).await?;
        }
        if is_for_backlogs {
            self.assign_bundles(name, &namespace, Wanted::Subscribed).await?;
        }
        Ok(())
    }

    async fn is_wanted(&self, topic: &TopicName, wanted: Wanted<'_>) -> Result<bool, BrokerError> {
        match wanted {
            Wanted::All => Ok(true),
            Wanted::SurveyedBy(policies) => Ok(self.is_surveyed(&policies.for_topic(topic))),
            Wanted::Subscribed => {
                sleep(LISTING_PAUSE).await;
                let found = self.closed.may_have_backlog(topic).await;
                found.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, error.to_string()))
            }
        }
    }

    /// Has an owner chosen for each bundle with a topic that is wanted.
    async fn assign_bundles(
        &self,
        name: &NamespaceName,
        namespace: &Namespace,
        wanted: Wanted<'_>,
    ) -> Result<(), BrokerError> {
        let mut unowned = HashSet::default();
        for bundle in Vec::from_iter(namespace.bundles.all(name.as_str())) {
            if self.ownership.local_ownership(&bundle)?.is_none()
                && self.ownership.other_owner(&bundle).await?.is_none()
            {
                unowned.insert(bundle);
            }
        }
        if unowned.is_empty() {
            return Ok(());
        }
        for topic in self.stored_topics(name).await? {
            let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
            if unowned.contains(&bundle) && !is_system(&topic) && self.is_wanted(&topic, wanted).await? {
                unowned.remove(&bundle);
                self.owners.owner(&topic).await?;
            }
            consume_budget().await;
        }
        Ok(())
    }

    /// Passes over those of a namespace's owned bundles whose turn has come.
    async fn survey_bundles(
        &self,
        name: &NamespaceName,
        passes: &mut HashMap<Bundle, Pass>,
    ) -> Result<(), BrokerError> {
        let Some(namespace) = self.served(name).await? else { return Ok(()) };
        let Some((policies, reach)) = self.policies_of(name, &namespace).await else { return Ok(()) };
        let events = change_events_topic(name)?;
        let (mut due, mut is_complete) = (self.due_bundles(name, &namespace, reach, passes)?, true);
        if reach == Reach::Some && due.contains_key(&namespace.bundles.of(name.as_str(), events.bundle_hash())) {
            is_complete = self.assign_bundles(name, &namespace, Wanted::SurveyedBy(&policies)).await.is_ok();
            due = self.due_bundles(name, &namespace, reach, passes)?;
        }
        if due.is_empty() {
            return Ok(());
        }
        let (topics, mut batch) = (self.stored_topics(name).await?, Vec::new());
        for topic in &topics {
            consume_budget().await;
            let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
            let Some((owner, pass)) = due.get(&bundle).filter(|_| !is_system(topic)) else { continue };
            // A record from an earlier tenure does not know what another broker has done since.
            if self.memory.evicted.tenure_of(topic) != Some(pass.tenure)
                && (!pass.has_backlogs || self.is_surveyed(&policies.for_topic(topic)))
                && !self.catalog.is_open(topic).await
            {
                batch.push((topic, owner.clone()));
            }
            if batch.len() == BATCH {
                is_complete &= self.survey_batch(&std::mem::take(&mut batch), &namespace, &policies).await;
            }
        }
        is_complete &= self.survey_batch(&batch, &namespace, &policies).await;
        let next_at = next_pass_at(is_complete);
        let done = |pass: Pass| Pass { has_backlogs: pass.has_backlogs || is_complete, next_at, ..pass };
        passes.extend(due.into_iter().map(|(bundle, (_, pass))| (bundle, done(pass))));
        Ok(())
    }

    /// Returns the owned bundles whose turn has come, each with the pass that begins.
    fn due_bundles(
        &self,
        name: &NamespaceName,
        namespace: &Namespace,
        reach: Reach,
        passes: &HashMap<Bundle, Pass>,
    ) -> Result<HashMap<Bundle, (Owner, Pass)>, BrokerError> {
        let (now, mut due) = (since_start(), HashMap::default());
        for bundle in namespace.bundles.all(name.as_str()) {
            let Some(owner @ Owner::Us { tenure, .. }) = self.ownership.local_ownership(&bundle)? else { continue };
            let last = passes.get(&bundle).filter(|last| last.tenure == tenure);
            let has_backlogs = last.is_some_and(|last| last.has_backlogs);
            let has_work = reach > Reach::None || !has_backlogs;
            if last.is_none_or(|last| has_work && last.next_at <= now || reach > last.reach) {
                due.insert(bundle, (owner, Pass { tenure, reach, has_backlogs, next_at: now }));
            }
        }
        Ok(due)
    }

    /// Makes the records of some topics, and opens those that are due. Returns whether nothing has failed.
    pub(super) async fn survey_batch(
        &self,
        batch: &[(&TopicName, Owner)],
        namespace: &Arc<Namespace>,
        policies: &EffectivePolicies,
    ) -> bool {
        if batch.is_empty() {
            return true;
        }
        let looks = Vec::from_iter(batch.iter().map(|(topic, owner)| self.survey(topic, owner, namespace, policies)));
        let Ok(pauses) = timeout(BATCH_TIMEOUT, join_all(looks)).await else { return false };
        sleep(pauses.iter().map(|pause| pause.unwrap_or(OPENING_PAUSE)).sum()).await;
        pauses.iter().all(Option::is_some)
    }

    /// Returns the pause that this work calls for, or `None` after a failure.
    async fn survey(
        &self,
        topic: &TopicName,
        owner: &Owner,
        namespace: &Arc<Namespace>,
        policies: &EffectivePolicies,
    ) -> Option<Duration> {
        let policies = policies.for_topic(topic);
        let (Owner::Us { tenure, .. }, false) = (owner, policies.is_in_doubt) else { return None };
        let purpose = if self.is_surveyed(&policies) { Purpose::Upkeep } else { Purpose::Backlog };
        let Some(found) = self.closed.survey(topic, *tenure, &policies, purpose).await.ok()? else {
            return Some(LISTING_PAUSE);
        };
        let is_due = found.record.is_due(&policies, since_start().as_millis() as u64);
        if is_due {
            self.open(topic, namespace, owner).await;
        }
        found.is_complete.then_some(if is_due { OPENING_PAUSE } else { READING_PAUSE })
    }
}

fn next_pass_at(is_complete: bool) -> Duration {
    since_start() + if is_complete { PASS_INTERVAL } else { RETRY_DELAY }
}
