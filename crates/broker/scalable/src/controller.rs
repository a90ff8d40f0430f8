//! The state machine that changes the layout of one topic.
//!
//! A change is first recorded in the layout. Then the children are created with their parents' subscriptions, the
//! parents are sealed, and the next layout is written. Each step can be repeated and each write is a compare-and-set, so
//! a successor finishes the change, and two controllers at once do no harm.
//!
//! **Invariant:** no layout names a child as active before its parents refuse messages and it has their subscriptions.

use std::collections::VecDeque;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};

use crate::auto_scale::AutoScaler;
use crate::status::{Operation, Outcome, Status};
use crate::{Change, Layout, Segment, SegmentId, Survey};

/// The number of requested changes that may wait for an earlier one.
const MAX_WAITING: usize = 64;

/// `R` identifies a request. At most one [`Step`] is in progress.
pub struct Controller<R> {
    waiting: VecDeque<(Change, R)>,
    /// What the last survey has decided and is not begun yet.
    decided: VecDeque<Change>,
    /// The steps after the one in progress. `None` if none is in progress.
    plan: Option<VecDeque<Step>>,
    requester: Option<R>,
    /// The last change, with the id of its first child. A Pulsar broker that rewrites the layout drops its record.
    begun: Option<(SegmentId, Change)>,
    /// What the plan is for. It stays after a failure, until the next read shows whether it goes on.
    operation: Option<Operation>,
    last: Option<(Operation, Outcome, u64)>,
    is_survey_due: bool,
    scaler: AutoScaler,
}

/// Work for the driver. Its result is [`Event::Done`] or [`Event::Failed`], unless stated otherwise.
#[derive(Clone, Debug)]
pub enum Step {
    /// The result is [`Event::Read`].
    Read,
    /// The result is [`Event::Surveyed`].
    Survey(Layout),
    /// Replaces the layout that was read or written last, and fails if that is no longer the stored one.
    Write(Layout),
    /// Creates what is missing of the children, and of the parents' subscriptions at the start of each.
    Open {
        children: Vec<Segment>,
        parents: Vec<Segment>,
    },
    Seal(Vec<Segment>),
    Delete(Segment),
}

/// An input of a [`Controller`].
pub enum Event<R> {
    Request(Change, R),
    /// The layout may have an unfinished change.
    Wake,
    SurveyDue,
    Read(Layout),
    Surveyed(Layout, Box<Survey>),
    Done,
    /// The driver sends [`Event::Wake`] some time after this.
    Failed(BrokerError),
}

/// An output of a [`Controller`].
pub enum Effect<R> {
    Perform(Step),
    Reply(R, Result<(), BrokerError>),
    /// Send [`Event::SurveyDue`] after this time at the latest, when the cooldown of a change is over.
    SurveyAfter(Duration),
}

impl<R> Controller<R> {
    pub fn status(&self) -> Status {
        Status { last: self.last.clone(), ..self.scaler.status() }
    }

    /// `now_ms` is the Unix time.
    pub fn on_event(&mut self, now_ms: u64, event: Event<R>, out: &mut Vec<Effect<R>>) {
        self.is_survey_due |= matches!(event, Event::SurveyDue);
        let steps = match event {
            Event::Request(_, request) if self.waiting.len() >= MAX_WAITING => {
                let busy =
                    BrokerError::new(BrokerErrorKind::TooManyRequests, "too many changes of this topic are waiting");
                return out.push(Effect::Reply(request, Err(busy)));
            }
            Event::Request(change, request) => {
                self.waiting.push_back((change, request));
                return self.on_event(now_ms, Event::Wake, out);
            }
            // Every plan ends with a read.
            Event::Wake | Event::SurveyDue if self.plan.is_some() => return,
            Event::Wake | Event::SurveyDue => Some(VecDeque::new()),
            Event::Read(layout) => self.plan_for(layout, now_ms, out),
            Event::Surveyed(layout, survey) => Some(self.plan_upkeep(layout, &survey, now_ms, out)),
            Event::Done => {
                if let Some(done) = self.operation.take_if(|_| self.plan.as_ref().is_some_and(VecDeque::is_empty)) {
                    self.last = Some((done, Outcome::Success, now_ms));
                }
                self.plan.take()
            }
            Event::Failed(error) => {
                self.decided.clear();
                if let Some(operation) = self.operation.clone() {
                    self.last = Some((operation, Outcome::Interrupted(error.to_string()), now_ms));
                }
                let message = format!("the change is interrupted, and the controller goes on trying: {error}");
                let unfinished = BrokerError::new(BrokerErrorKind::ServiceNotReady, message);
                out.extend(self.requester.take().map(|request| Effect::Reply(request, Err(unfinished))));
                out.extend(self.waiting.drain(..).map(|(_, request)| Effect::Reply(request, Err(error.clone()))));
                None
            }
        };
        self.plan = steps;
        let Some(plan) = &mut self.plan else { return };
        if plan.is_empty() {
            out.extend(self.requester.take().map(|request| Effect::Reply(request, Ok(()))));
        }
        if let Some(Step::Write(layout)) = plan.front() {
            // The requester may ask for the statistics before the next read.
            self.scaler.observe(layout);
        }
        out.push(Effect::Perform(plan.pop_front().unwrap_or(Step::Read)));
    }

    fn plan_for(&mut self, layout: Layout, now_ms: u64, out: &mut Vec<Effect<R>>) -> Option<VecDeque<Step>> {
        self.scaler.observe(&layout);
        if let Some(steps) = remaining_steps(&layout, now_ms) {
            return Some(steps);
        }
        if let Some((_, change)) = self.begun.take().filter(|(first_child, _)| *first_child == layout.next_segment_id)
            && let Ok(steps) = self.begin(&layout, change, now_ms)
        {
            return Some(steps);
        }
        self.operation = None;
        while let Some(change) = self.decided.pop_front() {
            // A layout that is full stays as it is.
            if let Ok(steps) = self.begin(&layout, change, now_ms) {
                self.operation = Some(Operation::Automatic(change));
                return Some(steps);
            }
        }
        while let Some((change, request)) = self.waiting.pop_front() {
            match layout.check_requested(change).and_then(|()| self.begin(&layout, change, now_ms)) {
                Ok(steps) => {
                    (self.requester, self.operation) = (Some(request), Some(Operation::Requested(change)));
                    return Some(steps);
                }
                Err(error) => {
                    self.last = Some((Operation::Requested(change), Outcome::Refused(error.to_string()), now_ms));
                    out.push(Effect::Reply(request, Err(error)));
                }
            }
        }
        std::mem::take(&mut self.is_survey_due).then(|| [Step::Survey(layout)].into())
    }

    fn plan_upkeep(
        &mut self,
        mut layout: Layout,
        survey: &Survey,
        now_ms: u64,
        out: &mut Vec<Effect<R>>,
    ) -> VecDeque<Step> {
        let mut steps = VecDeque::new();
        for id in &survey.expired {
            // The data goes first, because nothing would find it without its entry in the layout.
            steps.extend(layout.remove(*id).map(Step::Delete));
        }
        if !steps.is_empty() {
            steps.push_back(Step::Write(layout.clone()));
            self.operation = Some(Operation::Removal(survey.expired.clone()));
        }
        let again_after = |cooldown: u64| Effect::SurveyAfter(Duration::from_secs(cooldown.saturating_add(1)));
        match self.scaler.decide(&layout, survey, now_ms) {
            Some(Change::Rebucket { buckets, .. }) => {
                let lacking = layout.active().into_iter().filter(|segment| segment.buckets() < buckets);
                self.decided.extend(lacking.map(|segment| Change::Rebucket { segment: segment.id, buckets }));
                out.push(again_after(survey.policy.rebucket_cooldown_seconds));
            }
            Some(split @ Change::Split(_)) => {
                self.decided.push_back(split);
                out.push(again_after(survey.policy.split_cooldown_seconds));
            }
            merge => self.decided.extend(merge),
        }
        steps
    }

    fn begin(&mut self, layout: &Layout, change: Change, now_ms: u64) -> Result<VecDeque<Step>, BrokerError> {
        layout.changed(change, now_ms)?.check_size()?;
        self.begun = (change != Change::Create).then_some((layout.next_segment_id, change));
        let recorded = Layout { pending: Some(change), ..layout.clone() };
        let mut steps = remaining_steps(&recorded, now_ms).expect("the change has just been tried");
        steps.push_front(Step::Write(recorded));
        Ok(steps)
    }
}

impl<R> Default for Controller<R> {
    fn default() -> Self {
        let (waiting, decided, scaler) = Default::default();
        Controller {
            waiting,
            decided,
            operation: None,
            last: None,
            plan: None,
            requester: None,
            begun: None,
            is_survey_due: false,
            scaler,
        }
    }
}

/// Returns the steps that finish the change that a layout records, if it records one.
pub fn remaining_steps(layout: &Layout, now_ms: u64) -> Option<VecDeque<Step>> {
    let change = layout.pending?;
    let next = layout.changed(change, now_ms).ok()?;
    let is_affected =
        |segment: &&Segment| change == Change::Create || layout.segments.get(&segment.id) != Some(*segment);
    let (children, parents): (Vec<_>, Vec<_>) =
        next.segments.values().filter(is_affected).cloned().partition(Segment::is_active);
    let mut steps = VecDeque::new();
    // A restore does not find the subscriptions that had acknowledged nothing in a recovered segment.
    for sealed in parents.iter().filter(|segment| change == Change::Create && !segment.parent_ids.is_empty()) {
        let own = parents.iter().filter(|parent| sealed.parent_ids.contains(&parent.id));
        steps.push_back(Step::Open { children: vec![sealed.clone()], parents: own.cloned().collect() });
    }
    let open = Step::Open { children, parents: parents.clone() };
    // The first opening does the slow work while producers go on. The second adds the subscriptions made since then.
    steps.extend([open.clone(), Step::Seal(parents), open, Step::Write(next)]);
    Some(steps)
}
