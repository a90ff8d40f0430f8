//! Turns what the nodes report into the conditions of `hulse node status`. It does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use auto_recovery::fragments::Presence;
use bookkeeper_proto::BookieId;
use conditions::{Findings, judge_disk, list, roughly};

use super::checks::{Member, Report};
use crate::capacity::etcd::Outlook;

/// With different values of these keys, what happens to a topic depends on the node that owns it. None is a secret.
const SHARED_KEYS: &str = "authenticationEnabled authenticationProviders authorizationEnabled superUserRoles proxyRoles
    readOnlyRoles
    anonymousUserRole tokenAuthClaim tokenAudience brokerClientTlsEnabled maxMessageSize
    managedLedgerDefaultEnsembleSize managedLedgerDefaultWriteQuorum managedLedgerDefaultAckQuorum
    managedLedgerOffloadDriver defaultRetentionTimeInMinutes defaultRetentionSizeInMB ttlDurationDefaultInSeconds
    brokerDeduplicationEnabled brokerDeleteInactiveTopicsEnabled subscriptionExpirationTimeMinutes
    autoSkipNonRecoverableData allowAutoTopicCreation allowAutoTopicCreationType defaultNumPartitions
    topicLevelPoliciesEnabled transactionCoordinatorEnabled fastFailoverEnabled kafkaTenant kafkaNamespace
    kafkaMetadataTenant kafkaMetadataNamespace defaultTenant defaultNamespace mqttMetadataTenant mqttTopicMappings
    amqpTenant brokerName rocketmqTenant rocketmqNamespace rocketmqMetadataTenant rocketmqMetadataNamespace";

/// These keys must be set on all nodes or on none.
const LISTENER_KEYS: [&str; 4] = ["kafkaListeners", "mqttListeners", "amqpListeners", "rocketmqListeners"];

pub(super) type Reports = BTreeMap<BookieId, Report>;

/// Selects [`Report::settings`] from the effective values of all keys.
pub(super) fn shared_settings(all: Vec<(&'static str, String)>) -> BTreeMap<String, String> {
    let shared = |(key, value): (&str, String)| {
        if LISTENER_KEYS.contains(&key) {
            return Some((key.to_owned(), if value.is_empty() { "" } else { "set" }.to_owned()));
        }
        let value = Some(value.to_lowercase()).filter(|it| it.parse::<bool>().is_ok()).unwrap_or(value);
        let mut items = Vec::from_iter(value.split(',').map(str::trim));
        items.sort_unstable();
        SHARED_KEYS.split_whitespace().any(|it| it == key).then(|| (key.to_owned(), items.join(",")))
    };
    all.into_iter().filter_map(shared).collect()
}

/// Joins the conditions that the nodes have found with those that only a comparison shows.
pub(super) fn findings(members: &[Member], reports: &Reports) -> Findings {
    let mut found = Findings::default();
    for (id, report) in reports {
        found.merge(report.conditions.clone());
        // Earlier releases report only figures.
        let left = report.disk_seconds_left.map(|seconds| seconds as f64);
        judge_disk(&mut found, &id.0, report.disk_used_percent.map(f64::from), left);
        report.etcd.iter().for_each(|etcd| etcd.judge(&mut found));
    }
    judge_absent(&mut found, members);
    let has_other_machines = members.iter().any(|member| member.has_loopback_address() == Some(false));
    for member @ Member { id, .. } in members {
        let (bookie, report) = (("bookie", id.0.as_str()), reports.get(id));
        let is_local = member.presence != Presence::Gone && member.has_loopback_address() == Some(true);
        found.judge(&list::LOOPBACK_ADDRESS, (has_other_machines && is_local).into(), &[bookie]);
        found.judge(&list::NODE_SILENT, (member.is_running_node() && report.is_none()).into(), &[bookie]);
        found.judge(&list::NOT_WRITABLE, (member.presence == Presence::ReadOnly).into(), &[bookie]);
        // One case stands for all ports of a node.
        for failures in report.iter().flat_map(|report| report.failures.chunk_by(|one, next| one.0.node == next.0.node))
        {
            let (target, failure) = &failures[0];
            let addresses = Vec::from_iter(failures.iter().map(|(target, _)| &*target.address)).join(", ");
            let labels = [bookie, ("peer", &target.node), ("addresses", &addresses)];
            if let Some(case) = found.open(&list::NODE_UNREACHABLE, &labels, &failure.to_string()) {
                case.cure = format!("{}.", failure.remedy());
            }
        }
    }
    if let Some(values) = differences(reports, |report| Some(&report.release)) {
        found.open(&list::RELEASES_DIFFER, &[], &values);
    }
    for key in SHARED_KEYS.split_whitespace().chain(LISTENER_KEYS) {
        if let Some(values) = differences(reports, |report| report.settings.get(key)) {
            found.open(&list::SETTING_DIFFERS, &[("key", key)], &values);
        }
    }
    let clocks = || reports.iter().map(|(id, report)| (report.clock_ms, id));
    if let Some(((earliest, behind), (latest, ahead))) = clocks().min().zip(clocks().max()) {
        found.judge(
            &list::CLOCKS_DIFFER,
            (latest - earliest) as f64 / 1000.0,
            &[("bookie", &ahead.0), ("peer", &behind.0)],
        );
    }
    found.judge(&list::TOO_FEW_NODES, (members.len() < 3).into(), &[]);
    found.explained()
}

/// Says how long the disks and the metadata store will last.
pub(super) fn forecasts(reports: &Reports) -> Vec<String> {
    let first = reports.iter().filter_map(|(id, report)| Some((disk_time_left(report)?, id))).min();
    let disks = first.map_or("no growth of a disk has been measured".to_owned(), |(left, id)| disk_forecast(id, left));
    [(!reports.is_empty()).then_some(disks), etcd_outlook(reports).map(Outlook::summary)]
        .into_iter()
        .flatten()
        .collect()
}

fn disk_time_left(report: &Report) -> Option<Duration> {
    report.disk_seconds_left.map(Duration::from_secs)
}

fn disk_forecast(id: &BookieId, left: Duration) -> String {
    match left {
        Duration::ZERO => format!("the disk of {id} is full"),
        left => format!("the disk of {id} will be full in {} at the present rate", roughly(left)),
    }
}

fn etcd_outlook(reports: &Reports) -> Option<&Outlook> {
    reports.values().filter_map(|report| report.etcd.as_ref()).min_by_key(|etcd| etcd.rank())
}

/// One case stands for all nodes that are down, because they must be abandoned together.
fn judge_absent(found: &mut Findings, members: &[Member]) {
    let down = Vec::from_iter(members.iter().filter(|it| it.presence == Presence::Gone).map(|it| &*it.id.0));
    let Some(case) = found.judge(&list::SERVER_DOWN, down.len() as f64, &[]) else { return };
    let (command, otherwise) = match down.len() == 1 && members.len() > 2 {
        true => ("remove", ", or `hulse node abandon` if that cannot move its ledgers"),
        false => ("abandon", ""),
    };
    let nodes = down.join(" ");
    case.cause = format!("down: {}", down.join(", "));
    case.cure =
        format!("Start what is down. If its data is lost for good, run `hulse node {command} {nodes}`{otherwise}.");
}

/// Lists each value with its nodes, unless there is only one.
fn differences(reports: &Reports, value_of: impl Fn(&Report) -> Option<&String>) -> Option<String> {
    let mut values = BTreeMap::<&String, Vec<&str>>::new();
    for (value, id) in reports.iter().filter_map(|(id, report)| Some((value_of(report)?, id))) {
        values.entry(value).or_default().push(&id.0);
    }
    let parts = Vec::from_iter(values.iter().map(|(value, ids)| format!("`{value}` on {}", ids.join(", "))));
    (parts.len() > 1).then(|| parts.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes the last of three healthy nodes.
    fn check(change: impl FnOnce(&mut Member, &mut Report), expected: &[&str]) {
        let member = |id: &str| Member {
            id: id.into(),
            presence: Presence::Writable,
            address: Some(format!("{id}:1")),
            broker: Some(id.to_owned()),
            is_new: false,
        };
        let mut members = ["a", "b", "c"].map(member);
        let report = Report { release: "1".into(), settings: roles("x,y"), ..Report::default() };
        let mut reports: Reports = members.iter().map(|member| (member.id.clone(), report.clone())).collect();
        change(&mut members[2], reports.values_mut().next_back().unwrap());
        assert_eq!(
            Vec::from_iter(findings(&members, &reports).cases().into_iter().map(|(_, case)| case.cause.clone())),
            expected
        );
    }

    fn roles(list: &str) -> BTreeMap<String, String> {
        shared_settings(vec![("superUserRoles", list.to_owned())])
    }

    #[test]
    fn each_problem_has_one_finding() {
        check(|_, report| report.settings = roles("y, x"), &[]);
        check(|_, report| report.settings = roles("x"), &["superUserRoles differs: `x` on c; `x,y` on a, b"]);
        check(|_, report| report.release = "2".into(), &["the releases differ: `1` on a, b; `2` on c"]);
        check(|_, report| report.clock_ms = 60_000, &["the clock of c is 60 seconds ahead of that of a"]);
        check(|_, report| report.disk_used_percent = Some(93), &["the disk of c is 93 % full"]);
        let days = |count: u64| Some(count * 86_400);
        check(|_, report| report.disk_seconds_left = days(8), &[]);
        check(
            |_, report| report.disk_seconds_left = days(6),
            &["the disk of c will be full in 6 days at the present rate"],
        );
        check(|_, report| report.disk_seconds_left = Some(0), &["the disk of c is full"]);
        check(
            |_, report| _ = report.conditions.judge(&list::CERTIFICATE_EXPIRED, 1.0, &[("server", "c"), ("file", "f")]),
            &["the certificate f of c has expired"],
        );
        let etcd = |seconds_left| {
            Some(Outlook { used_bytes: 1 << 29, quota_bytes: 1 << 31, seconds_left, history_kept: None })
        };
        check(|_, report| report.etcd = etcd(days(31)), &[]);
        check(
            |_, report| report.etcd = etcd(days(24)),
            &["etcd has used 25 % of its 2048 MB, and will be full in 24 days at the present rate"],
        );
        check(|member, _| member.presence = Presence::Gone, &["down: c"]);
        check(|member, _| member.presence = Presence::ReadOnly, &["c takes no new entries"]);
        check(
            |member, _| member.address = Some("localhost:1".into()),
            &["c has a loopback address, which leads every machine to itself"],
        );
    }
}
