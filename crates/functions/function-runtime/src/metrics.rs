//! The metrics `pulsar_function_*`, `pulsar_source_*` and `pulsar_sink_*`, in Prometheus's text format.

use std::collections::BTreeSet;

use function_model::Kind;
use telemetry::{Labels, Page};

use crate::status::LATENCY_QUANTILES;
use crate::{Counters, Exception, Instance, InstanceStatus, Summary};

type Count = fn(&Counters) -> u64;

fn counts(kind: Kind) -> [(&'static str, Count); 4] {
    let (processed, exceptions) = match kind {
        Kind::Function => ("processed_successfully", "user_exceptions"),
        Kind::Source => ("written", "source_exceptions"),
        Kind::Sink => ("written", "sink_exceptions"),
    };
    [
        ("received", |counters| counters.received),
        (processed, |counters| counters.processed),
        ("system_exceptions", |counters| counters.system_exceptions),
        (exceptions, |counters| counters.user_exceptions),
    ]
}

/// Appends the metrics of `instances` to `out`. It appends nothing if there is no instance.
pub fn write_metrics<'a>(out: &mut String, cluster: &str, instances: impl IntoIterator<Item = &'a Instance>) {
    let labelled = |instance: &Instance| {
        let spec = instance.spec();
        let details = &spec.details;
        let namespace = format!("{}/{}", details.tenant, details.namespace);
        let labels = Labels::new(&[
            ("tenant", &details.tenant),
            ("namespace", &namespace),
            ("name", &details.name),
            ("instance_id", &spec.instance_id.to_string()),
            ("cluster", cluster),
            ("fqfn", &format!("{namespace}/{}", details.name)),
        ]);
        (labels, instance.status())
    };
    let instances: Vec<&Instance> = instances.into_iter().collect();
    let mut page = Page::default();
    for kind in Kind::ALL {
        let of_kind = instances.iter().copied().filter(|instance| instance.spec().details.kind() == kind);
        write_families(&mut page, kind, &of_kind.map(labelled).collect::<Vec<_>>());
    }
    out.push_str(page.text());
}

fn write_families(page: &mut Page, kind: Kind, instances: &[(Labels, InstanceStatus)]) {
    if instances.is_empty() {
        return;
    }
    let word = kind.word();
    let mut numbers = |name: &str, metric_type: &str, value: &dyn Fn(&InstanceStatus) -> u64| {
        let name = format!("pulsar_{word}_{name}");
        page.family(&name, metric_type);
        for (labels, status) in instances {
            page.value_with(&name, labels, &[], value(status).into());
        }
    };
    for (name, count) in counts(kind) {
        numbers(&format!("{name}_total"), "counter", &|status| count(&status.total));
        numbers(&format!("{name}_total_1min"), "gauge", &|status| count(&status.last_minute));
    }
    numbers("last_invocation", "gauge", &|status| status.last_invocation_ms);

    // Pulsar's names for the latest exceptions are those of the counters, in the singular.
    let [.., (system, _), (user, _)] = counts(kind);
    let mut exceptions = |name: &str, of: fn(&InstanceStatus) -> &[Exception]| {
        let name = format!("pulsar_{word}_{}", name.trim_end_matches('s'));
        page.family(&name, "gauge");
        for (labels, status) in instances {
            let types: BTreeSet<&str> = of(status).iter().map(|exception| type_of(&exception.text)).collect();
            types.into_iter().for_each(|error| page.value_with(&name, labels, &[("error", error)], 1_u64.into()));
        }
    };
    exceptions(system, |status| &status.system_exceptions);
    exceptions(user, |status| &status.user_exceptions);

    if kind == Kind::Function {
        let name = "pulsar_function_process_latency_ms";
        page.family(name, "summary");
        for (labels, status) in instances {
            for (quantile, ms) in LATENCY_QUANTILES.into_iter().zip(status.latency_quantiles_ms.into_iter().flatten()) {
                page.value_with(name, labels, &[("quantile", quantile)], ms.into());
            }
            write_summary(page, name, labels, &[], status.total.latency_ms);
        }
        let name = "pulsar_function_process_latency_ms_1min";
        page.family(name, "summary");
        for (labels, status) in instances {
            write_summary(page, name, labels, &[], status.last_minute.latency_ms);
        }
    }
    let name = format!("pulsar_{word}_user_metric");
    page.family(&name, "summary");
    for (labels, status) in instances {
        for (metric, summary) in &status.user_metrics {
            write_summary(page, &name, labels, &[("metric", metric)], *summary);
        }
    }
}

fn write_summary(page: &mut Page, name: &str, labels: &Labels, more: &[(&str, &str)], summary: Summary) {
    page.value_with(&format!("{name}_count"), labels, more, summary.count.into());
    page.value_with(&format!("{name}_sum"), labels, more, summary.sum.into());
}

/// Returns the class that the text of an exception starts with, or `other`. The rest may quote a message or a secret,
/// and the page shows all tenants to whoever scrapes it.
fn type_of(text: &str) -> &str {
    let name = text.split(':').next().unwrap_or_default();
    let is_name = name.len() <= 100 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._$".contains(&byte));
    if is_name && (name.ends_with("Error") || name.ends_with("Exception")) { name } else { "other" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_class_of_an_exception_is_shown() {
        let texts =
            ["KeyError: 'card 4711'", "KeyError: 'x'", "java.io.IOException", "secret: wrong", "a secret Error"];
        let user_exceptions = texts.map(|text| Exception { text: text.to_owned(), time_ms: 1 }).into();
        let status = InstanceStatus { user_exceptions, ..InstanceStatus::default() };
        let mut page = Page::default();
        write_families(&mut page, Kind::Sink, &[(Labels::default(), status)]);
        let shown: Vec<_> =
            page.text().lines().filter_map(|line| line.strip_prefix("pulsar_sink_sink_exception{")).collect();
        assert_eq!(shown, ["error=\"KeyError\"} 1", "error=\"java.io.IOException\"} 1", "error=\"other\"} 1"]);
    }

    #[test]
    fn the_name_of_a_user_metric_stays_text() {
        let user_metrics = [("a\"}\n\\".to_owned(), Summary { count: 2, sum: 1.5 })].into();
        let mut page = Page::default();
        write_families(
            &mut page,
            Kind::Function,
            &[(Labels::new(&[("name", "f")]), InstanceStatus { user_metrics, ..InstanceStatus::default() })],
        );
        let out = page.text();
        assert!(out.ends_with("pulsar_function_user_metric_sum{name=\"f\",metric=\"a\\\"}\\n\\\\\"} 1.5\n"), "{out}");
    }
}
