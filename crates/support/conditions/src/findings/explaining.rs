//! Presents symptoms: under the open conditions that cause them, so that one incident is told once, and without details for
//! tenants.

use super::{Case, Cases, Findings};
use crate::condition::fill;
use crate::{Condition, list};

/// Where the error of a symptom comes from, which decides what can explain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Any of the [`list::CLUSTER_CAUSES`] explains it.
    Cluster,
    /// One of the [`list::LIMIT_CAUSES`] explains it, if that is open for its topic or tenant.
    Limit,
    /// The topic has a fault of its own, which no other condition describes.
    Topic,
}

impl Origin {
    /// Returns the label that the case of a symptom must have.
    pub fn label(self) -> (&'static str, &'static str) {
        match self {
            Origin::Cluster => ("origin", "cluster"),
            Origin::Limit => ("origin", "limit"),
            Origin::Topic => ("origin", "topic"),
        }
    }

    fn is_of(self, symptom: &Case) -> bool {
        let (label, text) = self.label();
        symptom.labels.get(label).is_some_and(|found| found == text)
    }
}

impl Findings {
    /// Moves each symptom that an open condition explains into that condition. Merge all findings before this.
    #[must_use]
    pub fn explained(mut self) -> Findings {
        for condition in list::SYMPTOMS {
            let Some(Cases { mut count, worst, .. }) = self.0.remove(condition.name) else { continue };
            let mut unexplained = Vec::new();
            for symptom in worst {
                match self.cause_of(&symptom).and_then(|cause| self.0.get_mut(cause.name)) {
                    Some(cause) => {
                        cause.symptoms.push(symptom);
                        count = count.saturating_sub(1);
                    }
                    None => unexplained.push(symptom),
                }
            }
            // Those that are only counted go with the listed ones.
            if !unexplained.is_empty() {
                self.0.insert(condition.name.to_owned(), Cases { count, worst: unexplained, symptoms: Vec::new() });
            }
        }
        self
    }

    /// Words the symptoms without the names and the errors of brokers, which are not for tenants.
    #[must_use]
    pub fn without_details(mut self) -> Findings {
        for condition in list::SYMPTOMS {
            for case in self.0.get_mut(condition.name).into_iter().flat_map(|cases| &mut cases.worst) {
                case.labels.remove("broker");
                let summary = fill(condition.summary, |name| match name {
                    "value" => condition.unit.words(case.value),
                    "broker" => "a broker".to_owned(),
                    "namespace" => case.namespace().unwrap_or_default().to_owned(),
                    label => case.labels.get(label).cloned().unwrap_or_default(),
                });
                let subject =
                    ["subscription", "topic", "namespace"].into_iter().find_map(|label| case.labels.get(label));
                case.cause = format!("{summary}: {}", subject.map_or("", String::as_str));
                "Ask an operator, who sees the error and its cure.".clone_into(&mut case.cure);
            }
        }
        self
    }

    /// Returns the symptoms that [`Self::explained`] has moved into the condition of this name.
    pub fn symptoms_of(&self, name: &str) -> &[Case] {
        self.0.get(name).map_or(&[], |cases| &cases.symptoms)
    }

    fn cause_of(&self, symptom: &Case) -> Option<&'static Condition> {
        if Origin::Cluster.is_of(symptom) {
            return list::CLUSTER_CAUSES.into_iter().find(|cause| self.count(cause) > 0);
        }
        let concerns = |cause: &Case| match cause.labels.get("topic").zip(symptom.labels.get("topic")) {
            Some((limited, refused)) => limited == refused,
            None => cause.tenant() == symptom.tenant(),
        };
        let is_open = |cause: &&Condition| self.0.get(cause.name).is_some_and(|cases| cases.worst.iter().any(concerns));
        list::LIMIT_CAUSES.into_iter().find(is_open).filter(|_| Origin::Limit.is_of(symptom))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: (&str, &str) = ("topic", "persistent://shop/n/t");

    #[test]
    fn a_symptom_goes_under_a_cause_of_its_origin() {
        for (origin, cause, subject, is_explained) in [
            (Origin::Cluster, &list::STORE_UNREACHABLE, ("server", "s"), true),
            (Origin::Cluster, &list::UNDER_REPLICATED, ("server", "s"), false),
            (Origin::Cluster, &list::SIZE_QUOTA, TOPIC, false),
            (Origin::Topic, &list::SERVER_DOWN, ("broker", "b"), false),
            (Origin::Topic, &list::SIZE_QUOTA, TOPIC, false),
            (Origin::Limit, &list::SIZE_QUOTA, TOPIC, true),
            (Origin::Limit, &list::SIZE_QUOTA, ("topic", "persistent://shop/n/other"), false),
            (Origin::Limit, &list::TENANT_LIMIT, ("tenant", "shop"), true),
            (Origin::Limit, &list::TENANT_LIMIT, ("tenant", "other"), false),
            (Origin::Limit, &list::DISK_FULL, ("bookie", "b"), false),
        ] {
            let mut found = Findings::default();
            found.judge(cause, 1.0, &[subject]);
            found.judge(&list::PUBLISHES_FAILING, 40.0, &[TOPIC, origin.label()]);
            let found = found.explained();
            let places = (found.symptoms_of(cause.name).len(), found.count(&list::PUBLISHES_FAILING));
            assert_eq!(places, if is_explained { (1, 0) } else { (0, 1) }, "{origin:?} {} {subject:?}", cause.name);
        }
    }

    #[test]
    fn a_tenant_learns_neither_the_broker_nor_the_error() {
        let mut found = Findings::default();
        let case = found.judge(&list::PUBLISHES_FAILING, 40.0, &[TOPIC, ("broker", "secret")]).unwrap();
        case.cause = "secret".to_owned();
        case.cure = "secret".to_owned();
        let found = found.without_details();
        assert!(!serde_json::to_string(&found).unwrap().contains("secret"));
        let expected = "publishes in shop/n have failed or waited on a broker for 40 seconds: persistent://shop/n/t";
        assert_eq!(found.cases()[0].1.cause, expected);
    }

    /// Earlier releases take each unknown field of a case for a label, which must be a text.
    #[test]
    fn the_json_has_the_symptoms_beside_the_cases() {
        let mut found = Findings::default();
        found.judge(&list::DISK_FULL, 1.0, &[]);
        found.judge(&list::PUBLISHES_FAILING, 40.0, &[("namespace", "shop/n"), Origin::Cluster.label()]);
        let json = serde_json::to_value(found.explained()).unwrap();
        assert_eq!(json["HulseDiskFull"]["symptoms"][0]["namespace"], "shop/n");
        assert_eq!(json.as_object().unwrap().len(), 1);
    }
}
