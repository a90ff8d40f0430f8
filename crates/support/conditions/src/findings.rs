//! The open conditions with their worst subjects.

mod explaining;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::explaining::Origin;
use crate::condition::fill;
use crate::{Condition, Severity};

/// A condition lists its worst cases, and only counts the others. One tenant cannot crowd out all others.
pub(crate) const MAX_CASES: usize = 100;
pub(crate) const MAX_CASES_PER_TENANT: usize = 10;

/// The open conditions by name. Servers of different releases exchange its JSON, which is also a public interface.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Findings(BTreeMap<String, Cases>);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Cases {
    count: u64,
    /// The highest value is first.
    worst: Vec<Case>,
    /// See [`Findings::explained`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    symptoms: Vec<Case>,
}

/// One subject for which a condition is open.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Case {
    pub severity: Severity,
    pub value: f64,
    /// The summary of the condition for this subject. It must contain no secret.
    #[serde(default)]
    pub cause: String,
    #[serde(default)]
    pub cure: String,
    /// The subject, such as `topic` and `subscription`.
    #[serde(flatten)]
    pub labels: BTreeMap<String, String>,
}

impl Findings {
    /// Opens the condition for a subject if `value` is above a threshold. Returns the case if it is among the worst, so
    /// that the caller can word its cause or cure more precisely.
    pub fn judge(&mut self, condition: &Condition, value: f64, labels: &[(&str, &str)]) -> Option<&mut Case> {
        let severity = condition.severity_at(value).filter(|_| value.is_finite())?;
        let labels = labels.iter().map(|(label, text)| ((*label).to_owned(), (*text).to_owned())).collect();
        let case = Case { severity, value, cause: String::new(), cure: String::new(), labels };
        let case = self.0.entry(condition.name.to_owned()).or_default().insert(case)?;
        case.cause = fill(condition.summary, |name| match name {
            "value" => condition.unit.words(value),
            label => case.labels.get(label).cloned().unwrap_or_default(),
        });
        condition.cure.clone_into(&mut case.cure);
        Some(case)
    }

    /// Judges a condition whose unit is [`SecondsLeft`](crate::Unit::SecondsLeft).
    pub fn judge_time_left(
        &mut self,
        condition: &Condition,
        left: Duration,
        labels: &[(&str, &str)],
    ) -> Option<&mut Case> {
        self.judge(condition, -left.as_secs_f64(), labels)
    }

    /// Opens a condition that has no figure. `reason` is appended to its summary.
    pub fn open(&mut self, condition: &Condition, labels: &[(&str, &str)], reason: &str) -> Option<&mut Case> {
        let case = self.judge(condition, 1.0, labels)?;
        case.cause.extend([": ", reason]);
        Some(case)
    }

    /// Adds the findings of another check or server. A listed subject that both have counts once.
    pub fn merge(&mut self, other: Findings) {
        for (name, Cases { count, worst, .. }) in other.0 {
            let cases = self.0.entry(name).or_default();
            cases.count = cases.count.saturating_add(count.saturating_sub(worst.len() as u64));
            worst.into_iter().for_each(|case| _ = cases.insert(case));
        }
    }

    /// Keeps and counts only the listed cases that are wanted.
    #[must_use]
    pub fn filtered(mut self, is_wanted: impl Fn(&Case) -> bool) -> Findings {
        self.0.retain(|_, cases| {
            cases.worst.retain(&is_wanted);
            cases.count = cases.worst.len() as u64;
            cases.count > 0
        });
        self
    }

    /// Lists at most this many cases of each condition.
    pub fn truncate(&mut self, count: usize) {
        self.0.values_mut().for_each(|cases| cases.worst.truncate(count));
    }

    pub fn remove(&mut self, condition: &Condition) {
        self.0.remove(condition.name);
    }

    /// Keeps only the cases of one condition.
    #[must_use]
    pub fn only(mut self, condition: &Condition) -> Findings {
        self.0.retain(|name, _| name == condition.name);
        self
    }

    /// Closes a condition for the listed subject that has exactly these labels.
    pub fn withdraw(&mut self, condition: &Condition, labels: &[(&str, &str)]) {
        let Some(cases) = self.0.get_mut(condition.name) else { return };
        let has_labels =
            |case: &mut Case| case.labels.iter().map(|(label, text)| (&**label, &**text)).eq(labels.iter().copied());
        cases.count = cases.count.saturating_sub(cases.worst.extract_if(.., has_labels).count() as u64);
        if cases.count == 0 {
            self.remove(condition);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of subjects for which a condition is open, including those that are not listed.
    pub fn count(&self, condition: &Condition) -> u64 {
        self.0.get(condition.name).map_or(0, |cases| cases.count)
    }

    /// Returns the number of cases that are counted but not listed.
    pub fn unlisted(&self) -> u64 {
        let unlisted = |cases: &Cases| cases.count.saturating_sub(cases.worst.len() as u64);
        self.0.values().map(unlisted).fold(0, u64::saturating_add)
    }

    pub fn worst(&self, condition: &Condition) -> Option<&Case> {
        self.0.get(condition.name)?.worst.first()
    }

    /// Returns the listed cases with the names of their conditions, the critical ones first.
    pub fn cases(&self) -> Vec<(&str, &Case)> {
        let all = self.0.iter().flat_map(|(name, cases)| cases.worst.iter().map(move |case| (name.as_str(), case)));
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|(_, case)| std::cmp::Reverse(case.severity));
        all
    }

    /// Returns a line for each listed case, for tests: the name without `Hulse`, the severity and the labels.
    #[doc(hidden)]
    pub fn lines(&self) -> Vec<String> {
        let line = |name: &str, case: &Case| {
            let words = [name.trim_start_matches("Hulse"), case.severity.name()];
            Vec::from_iter(words.into_iter().chain(case.labels.values().map(String::as_str))).join(" ")
        };
        self.0.iter().flat_map(|(name, cases)| cases.worst.iter().map(move |case| line(name, case))).collect()
    }
}

impl Case {
    /// Returns the tenant that the subject belongs to, or `None` if it is a part of the cluster itself.
    pub fn tenant(&self) -> Option<&str> {
        self.labels.get("tenant").map(String::as_str).or_else(|| Some(self.namespace()?.split_once('/')?.0))
    }

    /// Returns `tenant/namespace` if the subject is a namespace, or has the full name of a topic.
    pub(crate) fn namespace(&self) -> Option<&str> {
        if let Some(namespace) = self.labels.get("namespace") {
            return Some(namespace);
        }
        let (_, path) = self.labels.get("topic")?.split_once("://")?;
        path.match_indices('/').nth(1).map(|(end, _)| &path[..end])
    }
}

impl Cases {
    /// Returns `None` if the case is not listed, or if its subject has a case already that is as bad.
    fn insert(&mut self, case: Case) -> Option<&mut Case> {
        match self.worst.iter().position(|known| known.labels == case.labels) {
            Some(index) if self.worst[index].value >= case.value => return None,
            Some(index) => _ = self.worst.remove(index),
            None => self.count = self.count.saturating_add(1),
        }
        // Equal values are ordered by name, so that the list does not change with the order of the topics.
        let is_worse =
            |known: &Case| known.value > case.value || known.value == case.value && known.labels < case.labels;
        let rank = self.worst.partition_point(is_worse);
        let tenant = case.tenant();
        let mut of_tenant =
            (0..self.worst.len()).filter(|index| tenant.is_some() && self.worst[*index].tenant() == tenant);
        match of_tenant.nth(MAX_CASES_PER_TENANT - 1) {
            Some(last) if last < rank => return None,
            Some(last) => _ = self.worst.remove(last),
            None => {}
        }
        self.worst.insert(rank, case);
        self.worst.truncate(MAX_CASES);
        self.worst.get_mut(rank)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::list::{BACKLOG, DISK_FULL_SOON, NOT_FINALIZED, NOT_WRITABLE, UNDER_REPLICATED};

    fn backlog(found: &mut Findings, tenant: usize, topic: usize, value: f64) {
        found.judge(&BACKLOG, value, &[("topic", &format!("persistent://t{tenant}/n/{topic}")), ("subscription", "s")]);
    }

    fn values(found: &Findings) -> Vec<f64> {
        found.cases().into_iter().map(|(_, case)| case.value).collect()
    }

    #[test]
    fn the_severity_follows_the_thresholds() {
        let severities = [5000.0, 5001.0, 100_001.0, f64::NAN].map(|value| BACKLOG.severity_at(value));
        assert_eq!(severities, [None, Some(Severity::Warning), Some(Severity::Critical), None]);
        assert_eq!(UNDER_REPLICATED.severity_at(1e9), Some(Severity::Warning), "only its duration makes it critical");
    }

    #[test]
    fn a_cause_names_the_subject_and_the_figure() {
        let mut found = Findings::default();
        found.judge(&BACKLOG, 6000.0, &[("topic", "t"), ("subscription", "{topic}")]);
        found.judge_time_left(&DISK_FULL_SOON, Duration::from_secs(7200), &[("bookie", "b")]);
        found.open(&NOT_WRITABLE, &[("bookie", "b")], "why");
        let causes = Vec::from_iter(found.cases().into_iter().map(|(_, case)| case.cause.as_str()));
        let expected = [
            "the disk of b will be full in 2 hours at the present rate",
            "{topic} on t is 6000 messages behind",
            "b takes no new entries: why",
        ];
        assert_eq!(causes, expected);
    }

    #[test]
    fn only_the_worst_cases_are_listed_and_a_tenant_leaves_room_for_others() {
        let mut found = Findings::default();
        backlog(&mut found, 1, 0, 5001.0);
        (0..1000).for_each(|topic| backlog(&mut found, 0, topic, 6000.0 + (topic * 7 % 1000) as f64));
        assert_eq!(values(&found), Vec::from_iter((6990..7000).rev().chain([5001]).map(f64::from)));
        assert_eq!((found.count(&BACKLOG), found.unlisted()), (1001, 990));
        let own = found.clone().filtered(|case| case.tenant() == Some("t1"));
        assert_eq!((values(&own), own.count(&BACKLOG)), (vec![5001.0], 1));

        (2..500).for_each(|tenant| backlog(&mut found, tenant, 0, 8000.0));
        assert_eq!(values(&found), [8000.0; MAX_CASES]);
    }

    #[test]
    fn a_subject_that_several_servers_report_counts_once() {
        let of_server = |topic, value| {
            let mut found = Findings::default();
            found.judge(&NOT_FINALIZED, 1.0, &[]);
            backlog(&mut found, 0, topic, value);
            found
        };
        let mut all = of_server(0, 6000.0);
        all.merge(of_server(0, 7000.0));
        all.merge(of_server(1, 6500.0));
        assert_eq!((all.count(&NOT_FINALIZED), all.count(&BACKLOG)), (1, 2));
        assert_eq!(values(&all), [7000.0, 6500.0, 1.0]);
    }

    #[test]
    fn the_json_is_that_of_earlier_releases_with_two_more_texts() {
        let earlier = r#"{"HulseBacklogHigh":{"count":2,"worst":[{"severity":"warning","value":6000.0,"topic":"t"}]}}"#;
        let now = earlier.replace(r#""topic""#, r#""cause":"","cure":"","topic""#);
        for golden in [earlier, &now] {
            assert_eq!(serde_json::to_string(&serde_json::from_str::<Findings>(golden).unwrap()).unwrap(), now);
        }
    }
}
