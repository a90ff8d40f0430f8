//! Runs a topic's [`Controller`] as a coordinator, and performs its steps. Its state is the layout, so it has no log.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, WebAddress};
use futures_util::future::{LocalBoxFuture, try_join_all};
use managed_ledger::discarding::{Reason, ReasonKind};
use metadata::{Expected, Revision, Watch};
use parking_lot::Mutex;
use pulsar_proto::TopicName;
use runtime::{Backoff, clock};
use scalable::{Change, Controller, Effect, Event, Status, Step, remaining_steps};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

use super::ScalableTopics;
use super::group_nodes::groups_path;
use super::journals::SeenJournals;
use super::layouts::not_found;
use crate::coordinator::{Input, Log, Replay, StateMachine, Tenure};
use crate::owners::not_ready;

/// The delay after a step has failed. Producers may be waiting.
const RETRY: Backoff = Backoff::from_millis(20, 2000);

/// How long the survey for a new member of a group waits for further ones.
const JOIN_DELAY: Duration = Duration::from_secs(1);

type Reply = oneshot::Sender<Result<(), BrokerError>>;

pub(crate) struct ControllerDriver {
    scalable: Arc<ScalableTopics>,
    topic: TopicName,
    controller: Controller<Reply>,
    /// The revision of the layout that was read or written last.
    revision: Revision,
    step: Option<LocalBoxFuture<'static, (Event<Reply>, Revision)>>,
    /// The number of failures since the controller was last without work.
    failures: u32,
    wake_at: Option<Instant>,
    survey_at: Instant,
    /// When a survey is due between the regular ones.
    extra_survey_at: Option<Instant>,
    /// Whether the next survey is a regular one, which counts as an interval for the expiry of subscriptions.
    is_regular: bool,
    groups: Watch,
    journals: Arc<Mutex<SeenJournals>>,
    status: Arc<Mutex<Status>>,
}

impl StateMachine for ControllerDriver {
    const NAME: &'static str = "scalable topic";

    type Context = ScalableTopics;
    type Request = Event<Reply>;
    type Event = Event<Reply>;
    type View = Arc<Mutex<Status>>;

    async fn start(
        scalable: &Arc<ScalableTopics>,
        tenure: &Tenure<Self>,
        replay: Replay,
    ) -> Result<(Self, Log), BrokerError> {
        let (scalable, topic, now) = (Arc::clone(scalable), tenure.log().clone(), Instant::now());
        let log = replay.without_records(Box::pin(scalable.clone().until_deposed(topic.clone())));
        let (controller, survey_at) = (Controller::default(), now + scalable.config.scalable.survey_interval);
        let (groups, status) = (scalable.storage.metadata.watch(&groups_path(&topic)), tenure.view().clone());
        Ok((
            Self {
                scalable,
                topic,
                controller,
                revision: Revision::NOT_STORED,
                step: None,
                failures: 0,
                wake_at: Some(now),
                survey_at,
                extra_survey_at: None,
                is_regular: false,
                groups,
                journals: Arc::default(),
                status,
            },
            log,
        ))
    }

    fn handle(&mut self, input: Input<Self>, log: &mut Log) {
        let (Input::Request(event) | Input::Event(event)) = input else { return };
        if let Event::Failed(error) = &event
            && error.kind != BrokerErrorKind::TopicNotFound
        {
            self.wake_at = Some(Instant::now() + RETRY.delay(self.failures));
            self.failures = self.failures.saturating_add(1);
            if self.failures.is_power_of_two() {
                info!(topic = %self.topic, %error, attempts = self.failures, "a step of the controller failed; retrying");
            }
        }
        let mut effects = Vec::new();
        self.controller.on_event(clock::unix_ms(), event, &mut effects);
        *self.status.lock() = self.controller.status();
        for effect in effects {
            match effect {
                Effect::Reply(to, result) => log.reply(to, result),
                Effect::SurveyAfter(delay) => self.survey_after(delay),
                Effect::Perform(step) => {
                    let is_regular = matches!(step, Step::Survey(_)) && std::mem::take(&mut self.is_regular);
                    let (scalable, topic, mut revision) = (self.scalable.clone(), self.topic.clone(), self.revision);
                    let journals = self.journals.clone();
                    self.step = Some(Box::pin(async move {
                        if let (Step::Survey(layout), true) = (&step, is_regular)
                            && let Err(error) = Box::pin(scalable.expire_subscriptions(&topic, layout)).await
                        {
                            debug!(%topic, %error, "cannot expire subscriptions");
                        }
                        if is_regular && let Err(error) = Box::pin(scalable.expire_journals(&topic, &journals)).await {
                            debug!(%topic, %error, "cannot expire the journals of producers");
                        }
                        let event = scalable.perform(&topic, step, &mut revision).await.unwrap_or_else(Event::Failed);
                        (event, revision)
                    }));
                }
            }
        }
        if self.step.is_none() && self.wake_at.is_none() {
            self.failures = 0;
        }
    }

    async fn next_event(&mut self) -> Event<Reply> {
        if let Some(step) = &mut self.step {
            let (event, revision) = step.await;
            self.step = None;
            self.revision = revision;
            return event;
        }
        loop {
            // Both branches are cancel-safe.
            runtime::select! {
                () = sleep_until(self.wake_at.or(self.extra_survey_at).unwrap_or(self.survey_at)) => break,
                Some(event) = self.groups.next() => {
                    if matches!(event, metadata::Event::Created { path } if path.ends_with('@')) {
                        self.survey_after(JOIN_DELAY);
                    }
                }
            }
        }
        if self.wake_at.take().is_some() {
            return Event::Wake;
        }
        if self.extra_survey_at.take().is_none() {
            (self.survey_at, self.is_regular) = (Instant::now() + self.scalable.config.scalable.survey_interval, true);
        }
        Event::SurveyDue
    }
}

impl ControllerDriver {
    fn survey_after(&mut self, delay: Duration) {
        let planned = self.extra_survey_at.unwrap_or(self.survey_at);
        self.extra_survey_at = Instant::now().checked_add(delay).filter(|at| *at < planned).or(self.extra_survey_at);
    }
}

impl ScalableTopics {
    /// Splits, merges or rebuckets segments. On return the new layout is stored.
    ///
    /// # Errors
    /// Those of [`scalable::Layout::changed`]. `ServiceNotReady` either redirects to the controller, or means that the
    /// change may still be finished.
    pub async fn change_layout(&self, topic: &TopicName, change: Change) -> Result<(), BrokerError> {
        let (topic, max) = (topic.scalable_topic().ok_or_else(|| not_found(topic))?, self.config.scalable.max_buckets);
        if matches!(change, Change::Rebucket { buckets, .. } if buckets > max) {
            let message = format!("bucketCount must be between 1 and {max}");
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        self.check_is_controller(&topic).await?;
        self.host.start_controller(&topic)?.ask(|reply| Event::Request(change, reply)).await?
    }

    /// Fails with a redirect if another broker is the topic's controller.
    pub async fn check_is_controller(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let Some(other) = self.elect(topic).await? else { return Ok(()) };
        let there = WebAddress { url: other.web_service_url.unwrap_or_default(), url_tls: other.web_service_url_tls };
        Err(BrokerError::served_elsewhere(format!("another broker is the controller of {topic}"), there))
    }

    /// Sees to it that a recorded change is being finished.
    pub(super) async fn resume_change(&self, topic: &TopicName) -> Result<(), BrokerError> {
        let topic = &topic.scalable_topic().ok_or_else(|| not_found(topic))?;
        if self.has_java_controller(topic).await? {
            // Pulsar does not know the record.
            let (layout, mut revision) = self.live_layout(topic).await?;
            for step in remaining_steps(&layout, clock::unix_ms()).unwrap_or_default() {
                Box::pin(self.perform(topic, step, &mut revision)).await?;
            }
        } else if let Some(tenure) = self.controllers.get(topic) {
            tenure.post(Event::Wake);
        }
        Ok(())
    }

    async fn perform(
        &self,
        topic: &TopicName,
        step: Step,
        revision: &mut Revision,
    ) -> Result<Event<Reply>, BrokerError> {
        match step {
            Step::Read => {
                let layout;
                (layout, *revision) = self.live_layout(topic).await?;
                return Ok(Event::Read(layout));
            }
            Step::Survey(layout) => {
                let survey = self.survey(topic, &layout).await?;
                return Ok(Event::Surveyed(layout, Box::new(survey)));
            }
            Step::Write(mut layout) => {
                // A classic topic may have been created at the same time. No client has seen this layout yet.
                let is_new = layout.epoch == 0 && layout.pending.is_none() && !layout.has_classic_parts();
                layout.deleted = is_new && self.has_classic_topic(topic).await?;
                let written = self.write_layout(topic, &layout, Expected::Revision(*revision)).await?;
                *revision = written.ok_or_else(|| changed_meanwhile(topic))?;
                info!(%topic, epoch = layout.epoch, segments = layout.segments.len(), begins = ?layout.pending, "layout stored");
            }
            // The names of these segments may belong to a new topic by now.
            Step::Seal(_) | Step::Delete(_) if self.live_layout(topic).await?.1 != *revision => {
                return Err(changed_meanwhile(topic));
            }
            Step::Open { children, parents } => self.open_children(topic, &children, &parents).await?,
            Step::Seal(segments) => {
                // The producers of one parent would otherwise wait while another is being loaded.
                self.prepare_seal(topic, &segments).await?;
                let found = self.find().named_scalable(topic, revision.incarnation);
                let sealing =
                    Vec::from_iter(segments.iter().map(|segment| self.seal_segment(&found, segment.topic(topic))));
                try_join_all(sealing).await?;
            }
            Step::Delete(segment) => {
                let found = self.find().named_scalable(topic, revision.incarnation);
                self.remove_segment(&found, &segment, Reason::Decided(ReasonKind::Retention)).await?
            }
        }
        Ok(Event::Done)
    }
}

fn changed_meanwhile(topic: &TopicName) -> BrokerError {
    not_ready(format!("the layout of {topic} has been written by another request"))
}
