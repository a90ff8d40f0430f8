//! [`Findings`] as the metrics `hulse_condition` and `hulse_open_conditions`.

use telemetry::Sample;

use crate::{Findings, Severity, list};

pub(crate) const CONDITION: &str = "hulse_condition";

/// The labels that the subjects of a [`Monitor`](crate::Monitor) can have, in JSON and in the metric.
pub(crate) const LABELS: &[(&str, &str)] = &[
    ("authMethod", "auth_method"),
    ("bookie", "bookie"),
    ("broker", "broker"),
    ("bundle", "bundle"),
    ("check", "check"),
    ("file", "file"),
    ("fqfn", "fqfn"),
    ("kind", "kind"),
    ("member", "member"),
    ("origin", "origin"),
    ("peer", "peer"),
    ("remoteCluster", "remote_cluster"),
    ("resource", "resource"),
    ("server", "server"),
    ("subscription", "subscription"),
    ("task", "task"),
    ("tenant", "tenant"),
    ("topic", "topic"),
];

impl Findings {
    /// Returns the number of open conditions for each severity, and then the figure of each listed case. A symptom with a
    /// known cause is not counted, but has its figure.
    pub fn samples(&self) -> Vec<Sample> {
        let explained = self.clone().explained();
        let open = |severity: Severity| {
            let worst = list::all().filter_map(|condition| explained.worst(condition));
            let count = worst.filter(|case| case.severity == severity).count() as u64;
            Sample {
                labels: vec![("severity", severity.name().to_owned())],
                ..Sample::gauge("hulse_open_conditions", count)
            }
        };
        let mut all = Vec::from(Severity::ALL.map(open));
        for (name, case) in self.cases() {
            let mut labels = vec![("condition", name.to_owned())];
            labels.extend(case.namespace().map(|namespace| ("namespace", namespace.to_owned())));
            labels.extend(LABELS.iter().filter_map(|(key, label)| Some((*label, case.labels.get(*key)?.clone()))));
            all.push(Sample { name: CONDITION, kind: "gauge", labels, value: case.value });
        }
        all
    }

    /// Reads the cases on the metrics page of a server that cannot be asked otherwise. It skips what it does not know.
    pub(crate) fn of_page(page: &str) -> Findings {
        let mut found = Findings::default();
        for line in page.lines().filter_map(|line| line.strip_prefix(CONDITION)?.strip_prefix('{')) {
            let Some((labels, value)) = line.rsplit_once("\"} ") else { continue };
            let labels = Vec::from_iter(labels.split("\",").filter_map(|pair| pair.split_once("=\"")));
            let text = |wanted: &str| labels.iter().find(|(label, _)| *label == wanted).map(|(_, text)| *text);
            let subject = Vec::from_iter(LABELS.iter().filter_map(|(key, label)| Some((*key, text(label)?))));
            let condition = list::all().find(|condition| Some(condition.name) == text("condition"));
            if let Some((condition, value)) = condition.zip(value.parse().ok()) {
                found.judge(condition, value, &subject);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use telemetry::Page;

    use super::*;

    #[test]
    fn a_page_has_each_listed_case_and_can_be_read_again() {
        let (mut found, mut page) = (Findings::default(), Page::default());
        found.judge(&list::REPLICATION_DELAY, 61.0, &[("topic", "persistent://t/n/x"), ("remoteCluster", "west")]);
        found.judge(&list::CERTIFICATE_EXPIRING, -60.0, &[("server", "s"), ("file", "/a b.pem")]);
        page.samples(&found.samples());
        let expected = r#"# TYPE hulse_open_conditions gauge
hulse_open_conditions{severity="warning"} 1
hulse_open_conditions{severity="critical"} 1
# TYPE hulse_condition gauge
hulse_condition{condition="HulseCertificateExpiring",file="/a b.pem",server="s"} -60
hulse_condition{condition="HulseReplicationDelayed",namespace="t/n",remote_cluster="west",topic="persistent://t/n/x"} 61
"#;
        assert_eq!(page.text(), expected);
        let unknown = "hulse_condition{condition=\"Later\"} 1\nhulse_condition{\nhulse_condition{a=\"\"} x\n";
        assert_eq!(Findings::of_page(&format!("{unknown}{expected}")), found);
    }
}
