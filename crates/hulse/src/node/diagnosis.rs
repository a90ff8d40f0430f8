//! Turns what the nodes report into the findings of `hulse node status`. It does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use auto_recovery::fragments::Presence;
use bookkeeper_proto::BookieId;

use super::checks::{Member, Report};
use crate::capacity::etcd::Outlook;
use crate::capacity::roughly;

/// With different values of these keys, what happens to a topic depends on the node that owns it. None is a secret.
const SHARED_KEYS: &str = "authenticationEnabled authenticationProviders authorizationEnabled superUserRoles proxyRoles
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

const NEARLY_FULL_PERCENT: u8 = 90;

/// A disk that lasts for less than this is a problem.
const SOON: Duration = Duration::from_secs(7 * 86_400);

/// This is more than the time that a node may take to see a question.
const MAX_CLOCK_DIFFERENCE_MS: u64 = 10_000;

/// A problem and its remedy.
pub(super) type Finding = (String, String);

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

pub(super) fn findings(members: &[Member], reports: &Reports) -> Vec<Finding> {
    let mut found = Vec::from_iter(of_absent(members));
    let mut add = |problem: String, remedy: &str| found.push((problem, remedy.to_owned()));
    let has_other_machines = members.iter().any(|member| member.has_loopback_address() == Some(false));
    for member @ Member { id, .. } in members {
        if has_other_machines && member.presence != Presence::Gone && member.has_loopback_address() == Some(true) {
            add(
                format!("{id} has a loopback address, which leads every machine to itself"),
                "Restart it with an advertisedAddress that all machines reach",
            );
        }
        let report = reports.get(id);
        if member.is_running_node() && report.is_none() {
            add(
                format!("{id} does not answer checks"),
                "Look at its process and its log. Releases up to 0.4.0 never answer",
            );
        }
        if let Some(used @ NEARLY_FULL_PERCENT..) = report.and_then(|report| report.disk_used_percent) {
            add(format!("the disk of {id} is {used} % full"), "Enlarge it, add a node, or shorten the retention");
        } else if let Some(left) = report.and_then(disk_time_left).filter(|left| *left < SOON) {
            add(disk_forecast(id, left), "Enlarge it, add a node, or shorten the retention");
        }
        if member.presence == Presence::ReadOnly {
            add(
                format!("{id} takes no new entries"),
                "Its log says why: a full or failed disk, a removal, or a setting",
            );
        }
        // One finding stands for all ports of a node.
        for failures in report.iter().flat_map(|report| report.failures.chunk_by(|one, next| one.0.node == next.0.node))
        {
            let (target, failure) = &failures[0];
            let addresses = Vec::from_iter(failures.iter().map(|(target, _)| &*target.address)).join(", ");
            add(format!("{id} cannot reach {} at {addresses}: {failure}", target.node), failure.remedy());
        }
    }
    if let Some(etcd) = etcd_outlook(reports).filter(|etcd| etcd.is_alarming()) {
        add(etcd.summary(), &etcd.remedy());
    }
    if let Some(values) = differences(reports, |report| Some(&report.release)) {
        add(format!("the releases differ: {values}"), "Finish the upgrade, one node at a time");
    }
    for key in SHARED_KEYS.split_whitespace().chain(LISTENER_KEYS) {
        if let Some(values) = differences(reports, |report| report.settings.get(key)) {
            add(format!("{key} differs: {values}"), "Give all nodes the same value, and restart those that change");
        }
    }
    let clocks = || reports.iter().map(|(id, report)| (report.clock_ms, id));
    if let Some(((earliest, behind), (latest, ahead))) = clocks().min().zip(clocks().max())
        && latest - earliest > MAX_CLOCK_DIFFERENCE_MS
    {
        add(
            format!("the clock of {ahead} is {} s ahead of that of {behind}", (latest - earliest) / 1000),
            "Synchronize the clocks, because retention, delays and tokens go by them",
        );
    }
    if members.len() < 3 {
        add("the cluster does not survive the loss of a node".to_owned(), "Run at least three nodes");
    }
    found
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
    format!("the disk of {id} will be full in {} at the present rate", roughly(left))
}

fn etcd_outlook(reports: &Reports) -> Option<&Outlook> {
    reports.values().filter_map(|report| report.etcd.as_ref()).min_by_key(|etcd| etcd.rank())
}

fn of_absent(members: &[Member]) -> Option<Finding> {
    let down = Vec::from_iter(members.iter().filter(|it| it.presence == Presence::Gone).map(|it| &*it.id.0));
    let (command, otherwise) = match down.len() == 1 && members.len() > 2 {
        true => ("remove", ", or `hulse node abandon` if that cannot move its ledgers"),
        false => ("abandon", ""),
    };
    let nodes = down.join(" ");
    let remedy =
        format!("Start what is down. If its data is lost for good, run `hulse node {command} {nodes}`{otherwise}");
    (!down.is_empty()).then(|| (format!("down: {}", down.join(", ")), remedy))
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
        assert_eq!(Vec::from_iter(findings(&members, &reports).into_iter().map(|found| found.0)), expected);
    }

    fn roles(list: &str) -> BTreeMap<String, String> {
        shared_settings(vec![("superUserRoles", list.to_owned())])
    }

    #[test]
    fn each_problem_has_one_finding() {
        check(|_, report| report.settings = roles("y, x"), &[]);
        check(|_, report| report.settings = roles("x"), &["superUserRoles differs: `x` on c; `x,y` on a, b"]);
        check(|_, report| report.release = "2".into(), &["the releases differ: `1` on a, b; `2` on c"]);
        check(|_, report| report.clock_ms = 60_000, &["the clock of c is 60 s ahead of that of a"]);
        check(|_, report| report.disk_used_percent = Some(93), &["the disk of c is 93 % full"]);
        let days = |count: u64| Some(count * 86_400);
        check(|_, report| report.disk_seconds_left = days(8), &[]);
        check(
            |_, report| report.disk_seconds_left = days(6),
            &["the disk of c will be full in 6 days at the present rate"],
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
