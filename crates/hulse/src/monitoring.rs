//! Starts the [`Monitor`] of a process, and has the checks of what this crate assembles: certificates, authentication, the
//! metadata store, [`storage`], [`stalls`] and the way to the [`peers`]. Those of a broker are in the crate `broker-checks`, and
//! those of etcd in `capacity::etcd`.

mod peers;
pub(crate) mod stalls;
pub(crate) mod storage;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use authentication::Authenticator;
use conditions::{Check, Findings, Monitor, Recent, list};
use ledger::Ledgers;
use metadata::{MetadataStore, SessionState};
use runtime::{JobReport, clock};
use telemetry::Sample;
use tls::Validity;
use tokio::time::timeout;

pub(crate) use self::peers::check_peers;

/// The periods of the checks that only read memory, and of the others.
pub(crate) const SHORT_PERIOD: Duration = Duration::from_secs(10);
pub(crate) const LONG_PERIOD: Duration = Duration::from_secs(60);

const BOOKIES_TIMEOUT: Duration = Duration::from_secs(2);

/// A certificate expires soon only in this last part of its lifetime. Tools renew it with a third or half left.
const LAST_PART_OF_LIFETIME: u32 = 5;

/// See [`start_for_process`].
static OF_PROCESS: OnceLock<Arc<Monitor>> = OnceLock::new();

struct ReachesBookies {
    broker: String,
    ledgers: Arc<Ledgers>,
}

/// Returns a monitor that checks what the whole process shares: certificates, background jobs, file descriptors and the
/// latency of metadata calls.
pub(crate) fn start(server: &str) -> Arc<Monitor> {
    let (monitor, server) = (Monitor::new(server), server.to_owned());
    monitor.add("the process", SHORT_PERIOD, move |found: &mut Findings| {
        judge_certificates(found, &server);
        judge_jobs(found, &server);
    });
    stalls::check_descriptors(&monitor);
    let server = monitor.server().to_owned();
    let calls = Recent::default();
    monitor.add("the metadata calls", LONG_PERIOD, move |found: &mut Findings| {
        found.judge(&list::METADATA_P99, calls.p99_seconds("hulse_metadata_latency_seconds"), &[("server", &server)]);
    });
    monitor
}

/// Starts the monitor of a process that has neither a broker nor a bookie. Its findings are in [`process_samples`].
pub(crate) fn start_for_process(server: &str) -> &'static Monitor {
    OF_PROCESS.get_or_init(|| start(server))
}

/// Returns the metrics of the certificates and the background jobs, and those of [`start_for_process`].
pub(crate) fn process_samples() -> Vec<Sample> {
    let expiry = |Validity { file, not_after, .. }| Sample {
        labels: vec![("file", file.display().to_string())],
        ..Sample::gauge("hulse_certificate_expiry_timestamp_seconds", not_after.as_secs())
    };
    // Prometheus keeps the label `job` for itself.
    let last_success = |job: JobReport| {
        Some(Sample {
            labels: vec![("task", job.name.to_owned())],
            ..Sample::gauge("hulse_job_last_success_timestamp_seconds", job.last_success?)
        })
    };
    let jobs = runtime::job_reports().into_iter().filter_map(last_success);
    let open = OF_PROCESS.get().map(|monitor| monitor.latest().samples()).unwrap_or_default();
    tls::certificates_in_use().into_iter().map(expiry).chain(jobs).chain(open).collect()
}

fn judge_jobs(found: &mut Findings, server: &str) {
    for job in runtime::job_reports() {
        let labels = [("server", server), ("task", job.name)];
        if let Some((time, reason)) = job.failure
            && let Some(case) = found.judge(&list::JOB_FAILING, time.as_secs_f64(), &labels)
        {
            case.cause.extend([": ", &reason]);
        }
    }
}

pub(crate) fn judge_certificates(found: &mut Findings, server: &str) {
    for certificate in tls::certificates_in_use() {
        judge_certificate(found, server, &certificate, clock::unix());
    }
}

fn judge_certificate(
    found: &mut Findings,
    server: &str,
    Validity { file, not_after, not_before }: &Validity,
    now: Duration,
) {
    let labels = [("server", server), ("file", &file.display().to_string())];
    let left = not_after.saturating_sub(now);
    if left.is_zero() {
        found.judge(&list::CERTIFICATE_EXPIRED, 1.0, &labels);
    } else if left < not_after.saturating_sub(*not_before) / LAST_PART_OF_LIFETIME {
        found.judge_time_left(&list::CERTIFICATE_EXPIRING, left, &labels);
    }
}

/// The session has heartbeats of its own, so this sends no request.
pub(crate) fn check_store(monitor: &Monitor, store: &dyn MetadataStore) {
    let (session, server) = (store.session(), monitor.server().to_owned());
    monitor.add("the metadata store", SHORT_PERIOD, move |found: &mut Findings| {
        let is_away = session.current().state != SessionState::Alive;
        found.judge(&list::STORE_UNREACHABLE, is_away.into(), &[("server", &server)]);
    });
}

pub(crate) fn check_authentication(monitor: &Monitor, authenticator: Authenticator) {
    let mut failures = BTreeMap::<&str, Recent<u64>>::new();
    monitor.add("the authentication", SHORT_PERIOD, move |found: &mut Findings| {
        for one in authenticator.provider_stats() {
            let rate = failures.entry(one.provider).or_default().per_second(one.refused);
            found.judge(&list::AUTHENTICATION, rate, &[("authMethod", one.method)]);
        }
    });
}

/// Checks that a broker reaches an ack quorum of the bookies that are registered as writable.
pub(crate) fn check_way_to_bookies(monitor: &Monitor, broker: &str, ledgers: &Arc<Ledgers>) {
    monitor.add("the bookies", SHORT_PERIOD, ReachesBookies { broker: broker.to_owned(), ledgers: ledgers.clone() });
}

impl Check for ReachesBookies {
    async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
        let is_silent = timeout(BOOKIES_TIMEOUT, self.ledgers.until_bookies_answer()).await.is_err();
        found.judge(&list::BOOKIES_UNREACHABLE, is_silent.into(), &[("broker", &self.broker)]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_counts_in_the_last_fifth_of_its_lifetime() {
        let hours = |count: u64| Duration::from_secs(count * 3600);
        for (lifetime, age, expected) in [
            (24, 16, None),
            (24, 20, Some("CertificateExpiring critical f s")),
            (24, 25, Some("CertificateExpired critical f s")),
            (90 * 24, 62 * 24, None),
            (90 * 24, 73 * 24, Some("CertificateExpiring warning f s")),
            (365 * 24, 334 * 24, None),
            (365 * 24, 336 * 24, Some("CertificateExpiring warning f s")),
        ] {
            let certificate = Validity { file: "f".into(), not_before: hours(1000), not_after: hours(1000 + lifetime) };
            let mut found = Findings::default();
            judge_certificate(&mut found, "s", &certificate, hours(1000 + age));
            assert_eq!(found.lines(), Vec::from_iter(expected), "{age} of {lifetime} hours");
        }
    }
}
