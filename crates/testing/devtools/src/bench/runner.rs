//! Runs the cases of the comparison benchmark on each server and reports the results.
//!
//! Each round runs every case on every server in turn, so that machine noise affects them equally. Hulse and the
//! baseline server are restarted for every run. A Java server takes too long to warm up for that, so it is started once
//! and paused with SIGSTOP while others run.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rustix::process::Signal;

use super::case::{Case, Disturbance, PublishMode, ReadingClient, Workload};
use super::figures::{self, Figures, Row};
use super::load::Plan;
use super::server::Server;
use super::suites::Subject;
use super::target::{Kind, Target};
use super::volume::CloudVolume;
use super::{
    Args, backlog, cluster, disk_rate, failover, flow, footprint, java_servers, kafka, now, placement, plot, pulsar,
    read_floor, refill, settling, with_timeout,
};
use crate::run::{self, Failed, block_on, failed};

/// A server to benchmark, with its label in the result tables.
pub(crate) struct ServerUnderTest {
    pub(crate) label: String,
    pub(crate) source: ServerSource,
    /// Whether Hulse confirms a message from a quorum's memory.
    pub(crate) from_memory: bool,
}

/// How a server is started, or where it is already running.
#[derive(Clone)]
pub(crate) enum ServerSource {
    Hulse {
        binary: String,
    },
    Nodes {
        binary: String,
        /// [`Kind::Hulse`] or [`Kind::HulseKafka`].
        kind: Kind,
    },
    /// Hulse, with the clients of Kafka.
    HulseKafka {
        binary: String,
    },
    /// The baseline server, which only receives, fsyncs and sends.
    Floor,
    Java(Kind),
    Running(Target),
}

/// The runs of one case on one server.
struct CaseRun<'a> {
    /// The index of the [`Subject`], the result table to which the runs belong.
    subject: usize,
    case: &'a Case,
    source: &'a ServerSource,
    from_memory: bool,
    row: Row,
    failures: Vec<String>,
}

/// What `fio` measures for comparison with a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DiskTest {
    Read { megabytes: u64 },
    DurableWrite,
}

/// A Java server, which is paused between its runs.
struct JavaServer {
    kind: Kind,
    server: Result<Server, Failed>,
    was_restarted: bool,
}

/// The kinds that each Java server stands for. Whether Kafka calls fsync is a setting of the topic.
const JAVA_SERVERS: [&[Kind]; 3] = [&[Kind::Pulsar], &[Kind::PulsarNoJournal], &[Kind::Kafka, Kind::KafkaNoSync]];

/// The warm-up cases for a Java server. They reach every node with many small entries, so that the per-entry code is
/// JIT-compiled, and with large ones.
const JAVA_WARMUP: [&str; 4] =
    ["full+unbatched+size-100+partitions-3", "full+partitions-16", "single+partitions-3", "rate-20000+partitions-3"];
/// Warms up the code that reads from the disk, once before the rounds of [`JAVA_WARMUP`].
const JAVA_READ_WARMUP: &str = "drain-20+unbatched+size-1024+partitions-16";
/// A cold JVM must confirm this many unbatched messages before they time out.
const WARMUP_IN_FLIGHT: u64 = 2000;

/// A Java server is warm when the cost of the last warm-up case is within this percentage of the round before, and the
/// JIT compilers take at most this percentage of it.
const STEADY_PERCENT: f64 = 10.0;
const MAX_WARMUP_ROUNDS: u32 = 8;
/// A case that has failed this often on a server is left out of further rounds.
const MAX_FAILURES: usize = 2;

/// Runs all cases and prints the tables, whose rows it returns. A failed run affects only its own row, and is added
/// to `failures`.
pub(crate) fn run(
    args: &Args,
    subjects: &[Subject],
    servers_under_test: &[ServerUnderTest],
    failures: &mut Vec<String>,
) -> Result<Vec<Row>, Failed> {
    let mut case_runs = plan_case_runs(subjects, servers_under_test);
    if case_runs.is_empty() {
        return Err(Failed("none of these servers can run any of these cases".to_owned()));
    }
    let mut java_servers = JAVA_SERVERS.map(|kinds| {
        case_runs.iter().any(|case_run| kinds.contains(&case_run.source.kind())).then(|| JavaServer {
            kind: kinds[0],
            server: start_java(args, kinds[0]),
            was_restarted: false,
        })
    });
    for round in 1..=args.rounds() {
        let mut disk_rates = BTreeMap::new();
        for case_run in &mut case_runs {
            if case_run.failures.len() >= MAX_FAILURES || (round > 1 && case_run.case.is_long()) {
                continue;
            }
            let index = JAVA_SERVERS.iter().position(|kinds| kinds.contains(&case_run.source.kind()));
            let java = match index {
                Some(index) => java_servers[index].as_mut(),
                None => None,
            };
            let started = now();
            let outcome = run_once(args, case_run, java).map(|figures| {
                add_fio(case_run.case, figures, |test| *disk_rates.entry(test).or_insert_with(|| run_fio(test)))
            });
            let line = outcome.as_ref().map_or_else(|Failed(why)| format!("FAILED: {why}"), Figures::line);
            eprintln!("{} round {round} {} ({:.0?}): {line}", case_run.case, case_run.row.server, now() - started);
            match outcome {
                Ok(figures) => case_run.row.runs.push(figures),
                Err(Failed(why)) => case_run.failures.push(why),
            }
        }
        if round < args.rounds() {
            eprintln!("\nAfter round {round}:\n{}", tables(subjects, &case_runs));
        }
    }
    report(args, subjects, &case_runs)?;
    for CaseRun { row, failures: reasons, .. } in &case_runs {
        failures.extend(reasons.iter().map(|why| format!("{} against {}: {why}", row.case, row.server)));
    }
    Ok(case_runs.into_iter().map(|case_run| case_run.row).collect())
}

impl ServerSource {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            ServerSource::Hulse { .. } => Kind::Hulse,
            ServerSource::HulseKafka { .. } => Kind::HulseKafka,
            ServerSource::Floor => Kind::Floor,
            ServerSource::Java(kind) | ServerSource::Nodes { kind, .. } => *kind,
            ServerSource::Running(target) => target.kind,
        }
    }
}

impl JavaServer {
    /// Resumes the server for one run. The first time that a process has ended, all are started and warmed up again.
    fn run(&mut self, args: &Args, kind: Kind, case: &Case) -> Result<Figures, Failed> {
        let figures = self.try_run(args, kind, case);
        let Ok(Err(Failed(why))) = self.server.as_mut().map(Server::check_running) else { return figures };
        eprintln!("{:?} has failed: {why}", self.kind);
        // This ends the remaining processes, before new ones need their memory.
        self.server = Err(Failed(why.clone()));
        if std::mem::replace(&mut self.was_restarted, true) {
            return Err(Failed(why));
        }
        println!("{:?} was started and warmed up a second time, because {why}.", self.kind);
        self.server = start_java(args, self.kind);
        self.run(args, kind, case)
    }

    fn try_run(&self, args: &Args, kind: Kind, case: &Case) -> Result<Figures, Failed> {
        let server = self.server.as_ref().map_err(|Failed(why)| Failed(why.clone()))?;
        // To its clients, Pulsar is the same with and without a journal.
        let target = if kind.is_kafka() { Target { kind, ..server.target() } } else { server.target() };
        let plan = args.plan(case, target);
        server.signal(Signal::CONT)?;
        // Overdue timers fire now, among them the bookies' garbage collection of the previous run.
        let figures = settling::wait_until_idle(&plan.target).and_then(|()| measure_and_remove(case, &plan));
        pause(server).and(figures)
    }
}

fn plan_case_runs<'a>(subjects: &'a [Subject], servers_under_test: &'a [ServerUnderTest]) -> Vec<CaseRun<'a>> {
    let mut case_runs = Vec::new();
    for (subject, Subject { servers, cases, .. }) in subjects.iter().enumerate() {
        let is_included =
            |one: &&ServerUnderTest| one.source.kind() == Kind::Running || servers.contains(&one.source.kind());
        for case in cases {
            for ServerUnderTest { label, source, from_memory } in servers_under_test.iter().filter(is_included) {
                let row = Row { case: case.to_string(), server: label.clone(), runs: Vec::new() };
                let lacks_nodes = matches!(case.workload, Workload::Failover(_) | Workload::Refill { .. })
                    && !matches!(source, ServerSource::Nodes { .. });
                let from_memory = *from_memory;
                match can_run(source.kind(), case) && !lacks_nodes {
                    true => case_runs.push(CaseRun { subject, case, source, from_memory, row, failures: Vec::new() }),
                    false => eprintln!("skipping {case}: {label} cannot run it"),
                }
            }
        }
    }
    case_runs
}

fn can_run(kind: Kind, case: &Case) -> bool {
    match (kind, case.workload, case.disturbance) {
        _ if case.reading_client != ReadingClient::Generator && !kind.is_kafka() => false,
        (Kind::Floor, Workload::Drain { .. }, _) => case.is_plain_drain() && !case.is_on_cloud_volume,
        (_, Workload::Search { .. }, _) => kind.is_kafka(),
        (_, Workload::Transactional { .. }, _) => kind == Kind::HulseKafka,
        (_, Workload::Refill { .. }, _) => kind == Kind::Hulse,
        (Kind::Floor | Kind::Running, _, _) if case.waits_for_all_replicas => false,
        (Kind::Hulse | Kind::Nodes, _, _) | (Kind::Floor, Workload::Flow(_), None) => true,
        (Kind::Floor, _, _)
        | (Kind::HulseKafka, Workload::Tools { .. }, _)
        | (_, Workload::Idle | Workload::Create { .. } | Workload::Failover(_), _)
        | (_, _, Some(Disturbance::Rollover { .. })) => false,
        (_, Workload::Tools { .. }, _) => kind.is_kafka(),
        (Kind::Pulsar | Kind::PulsarNoJournal, _, _) | (Kind::Running, _, None | Some(Disturbance::CatchUp { .. })) => {
            true
        }
        (Kind::HulseKafka | Kind::Kafka | Kind::KafkaNoSync, _, None | Some(Disturbance::CatchUp { .. })) => {
            case.topology.shared.is_none()
        }
        (_, _, Some(_)) => false,
    }
}

/// Starts and warms up a Java server, and returns it paused.
fn start_java(args: &Args, kind: Kind) -> Result<Server, Failed> {
    let mut server = match (kind.is_kafka(), args.replicated) {
        (true, true) => cluster::kafka(),
        (true, false) => java_servers::kafka(),
        (false, true) => cluster::pulsar(kind),
        (false, false) => java_servers::pulsar(kind),
    }?;
    server.wait_until_healthy()?;
    if args.java_warmup > 0
        && let Err(Failed(why)) = warm_up(args, &server.target())
    {
        // A cold JVM can be too slow for the clients' timeouts.
        eprintln!("the warm-up of {kind:?} has failed, and is repeated once: {why}");
        server.check_running()?;
        warm_up(args, &server.target())?;
    }
    pause(&server)?;
    Ok(server)
}

fn warm_up(args: &Args, target: &Target) -> Result<(), Failed> {
    let measured = Duration::from_secs(args.java_warmup) / JAVA_WARMUP.len() as u32;
    let run = |case: &str| {
        let case = case.parse().map_err(Failed)?;
        let plan = args.plan(&case, target.clone());
        measure_and_remove(&case, &Plan { warmup: Duration::ZERO, measured, max_in_flight: WARMUP_IN_FLIGHT, ..plan })
    };
    run(JAVA_READ_WARMUP)?;
    let mut previous_cost = f64::INFINITY;
    for round in 1..=MAX_WARMUP_ROUNDS {
        let last = JAVA_WARMUP.into_iter().try_fold(Figures::default(), |_, case| run(case))?;
        let [cost, jit] = ["CPU µs/msg", "JIT %"].map(|title| last.value(title).unwrap_or(0.0));
        eprintln!("{:?} warm-up round {round}: {cost:.1} CPU µs/msg, {jit:.0} % of it JIT", target.kind);
        if is_steady([previous_cost, cost], jit) {
            return Ok(());
        }
        previous_cost = cost;
    }
    println!(
        "The cost of {:?} was not steady after the warm-up: see the column `JIT %`, or raise --java-warmup.",
        target.kind
    );
    Ok(())
}

/// Equal costs alone prove nothing, because compilers that are busy all the time cost the same in every round.
fn is_steady([previous_cost, cost]: [f64; 2], jit_percent: f64) -> bool {
    100.0 * (cost / previous_cost - 1.0).abs() <= STEADY_PERCENT && jit_percent <= STEADY_PERCENT
}

fn pause(server: &Server) -> Result<(), Failed> {
    let settled = settling::wait_until_idle(&server.target());
    server.signal(Signal::STOP).and(settled)
}

/// Adds the disk's own rate, if it is known, to the figures of a backlog or a full load.
fn add_fio(case: &Case, mut figures: Figures, disk_rate: impl FnOnce(DiskTest) -> Option<f64>) -> Figures {
    let (test, column) = match case.workload {
        Workload::Drain { megabytes } => (DiskTest::Read { megabytes }, "MB/s out"),
        Workload::Flow(PublishMode::Full) => (DiskTest::DurableWrite, "MB/s in"),
        _ => return figures,
    };
    if !case.is_on_cloud_volume
        && case.read_topics.is_none()
        && let Some(rate) = figures.value(column)
        && let Some(disk) = disk_rate(test)
    {
        figures.show("fio MB/s", disk);
        figures.show("this ÷ fio", rate / disk);
    }
    figures
}

/// Measures the disk's rate. The servers have ended or are paused, so fio has the disk alone.
fn run_fio(test: DiskTest) -> Option<f64> {
    let rate = run::command("sync", &[], &[]).and_then(|()| match test {
        DiskTest::Read { megabytes } => disk_rate::sequential_read(megabytes),
        DiskTest::DurableWrite => disk_rate::durable_write(),
    });
    rate.inspect_err(|Failed(why)| eprintln!("skipping the disk comparison: {why}")).ok().flatten()
}

fn run_once(
    args: &Args,
    &CaseRun { case, source, from_memory, .. }: &CaseRun,
    java: Option<&mut JavaServer>,
) -> Result<Figures, Failed> {
    // Flush the previous run's writes, so that they do not slow down this run.
    run::command("sync", &[], &[])?;
    match source {
        ServerSource::Hulse { binary } | ServerSource::HulseKafka { binary } | ServerSource::Nodes { binary, .. } => {
            let mut settings = args.settings.clone();
            if let Some(Disturbance::Rollover { entries }) = case.disturbance {
                settings.push(format!("managedLedgerMaxEntriesPerLedger={entries}"));
                settings.push("managedLedgerMinLedgerRolloverTimeMinutes=0".to_owned());
            }
            if matches!(case.workload, Workload::Transactional { .. }) {
                settings.push("transactionCoordinatorEnabled=true".to_owned());
            }
            let options = match case.workload {
                Workload::Failover(case) => failover::node_options(case),
                _ => String::new(),
            };
            let mut server = match args.replicated {
                true if matches!(source, ServerSource::Nodes { .. }) => {
                    cluster::nodes(source.kind(), binary, &options, &settings)?
                }
                true => cluster::hulse(source.kind(), binary, &settings)?,
                false => Server::hulse_as(source.kind(), std::process::Command::new(binary), &settings)?,
            };
            let (healthy_after, plan) = (server.wait_until_healthy()?, args.plan(case, server.target()));
            if from_memory {
                block_on(pulsar::confirm_from_memory(server.resources().ports[1]))?;
            }
            match case.workload {
                Workload::Failover(case) => failover::run(&plan, case, &mut server),
                Workload::Idle => footprint::idle(&plan, healthy_after),
                Workload::Create { topics } => footprint::create(&plan, topics, &mut server),
                Workload::Tools { megabytes } => backlog::hulse_tools(&plan, megabytes, binary),
                Workload::Refill { megabytes } => {
                    refill::run(plan, megabytes, case.is_on_cloud_volume, &mut server, binary, &settings)
                }
                Workload::Transactional { megabytes } => {
                    without_panic(|| kafka::requests::fetch_after_restart(&plan, megabytes, &mut server))
                }
                Workload::Flow(_) | Workload::Drain { .. } | Workload::Search { .. } => measure(case, &plan),
            }
        }
        ServerSource::Floor => {
            if let Workload::Drain { megabytes } = case.workload {
                return read_floor::drain(megabytes);
            }
            let mut server = cluster::baseline(if args.replicated { cluster::REPLICAS - 1 } else { 0 })?;
            server.wait_until_healthy()?;
            measure(case, &args.plan(case, server.target()))
        }
        ServerSource::Java(kind) => {
            java.expect("the runs of a Java server are given that server").run(args, *kind, case)
        }
        ServerSource::Running(target) => measure_and_remove(case, &args.plan(case, target.clone())),
    }
}

fn measure_and_remove(case: &Case, plan: &Plan) -> Result<Figures, Failed> {
    let figures = measure(case, plan);
    if let Err(Failed(why)) = block_on(with_timeout("deleting", plan.remove())) {
        eprintln!("cannot delete the messages of {case}, which remain on disk: {why}");
    }
    figures
}

fn measure(case: &Case, plan: &Plan) -> Result<Figures, Failed> {
    let mut plan = plan.clone();
    if !plan.target.nodes.is_empty() && !plan.target.kind.is_kafka() {
        plan.topic_numbers = block_on(placement::spread(&plan, &plan.target.nodes))?;
    }
    let _volume = case.is_on_cloud_volume.then(|| CloudVolume::limit(&plan.target)).transpose()?;
    // Kafka always waits for all replicas that are in sync, and a Kafka topic of Hulse gets a config for that.
    let raises_quorum = plan.waits_for_all_replicas && !plan.target.kind.is_kafka();
    if raises_quorum {
        block_on(pulsar::set_ack_quorum(&plan, true))?;
    }
    let figures = without_panic(|| run_workload(case, plan.clone()));
    if raises_quorum {
        block_on(pulsar::set_ack_quorum(&plan, false))?;
    }
    let figures = figures?;
    if let Err(Failed(why)) = without_panic(|| block_on(with_timeout("the lookups", placement::print(&plan)))) {
        eprintln!("cannot count the partitions per node: {why}");
    }
    Ok(figures)
}

/// Turns a panic, which a malformed response causes, into the failure of one run.
fn without_panic<T>(work: impl FnOnce() -> Result<T, Failed>) -> Result<T, Failed> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(Failed("the load generator panicked".to_owned())))
}

fn run_workload(case: &Case, mut plan: Plan) -> Result<Figures, Failed> {
    match case.workload {
        Workload::Flow(mode) => flow::run(&plan, mode, case.disturbance),
        Workload::Drain { megabytes } => match case.live_rate {
            None => backlog::drain(&plan, megabytes, case.read_topics.unwrap_or(u64::MAX).min(plan.topology.topics)),
            Some(messages_per_second) => {
                plan.backlog_messages = plan.messages_of(megabytes);
                flow::run(&plan, PublishMode::Rate { messages_per_second }, None)
            }
        },
        Workload::Tools { megabytes } => backlog::kafka_tools(&plan, megabytes),
        Workload::Search { megabytes } => kafka::requests::search(plan, megabytes),
        Workload::Idle
        | Workload::Create { .. }
        | Workload::Failover(_)
        | Workload::Refill { .. }
        | Workload::Transactional { .. } => Err(Failed("only for Hulse".to_owned())),
    }
}

fn tables(subjects: &[Subject], case_runs: &[CaseRun]) -> String {
    let mut text = String::new();
    for same_subject in case_runs.chunk_by(|one, next| one.subject == next.subject) {
        let (subject, rows) =
            (&subjects[same_subject[0].subject], same_subject.iter().map(|case_run| &case_run.row).collect::<Vec<_>>());
        text += &format!("\n## {}\n\n{}\n", subject.title, figures::table(&rows, subject.versus));
    }
    text
}

fn report(args: &Args, subjects: &[Subject], case_runs: &[CaseRun]) -> Result<(), Failed> {
    print!("{}", tables(subjects, case_runs));
    for same_case in case_runs.chunk_by(|one, next| one.case == next.case) {
        let lines = same_case
            .iter()
            .filter_map(|CaseRun { row, .. }| Some((&*row.server, row.runs.last()?.timeline.as_ref()?)));
        let (case, lines) = (&same_case[0].row.case, lines.collect::<Vec<_>>());
        if let Some(folder) = args.plots.as_ref().filter(|_| !lines.is_empty()) {
            let file = |suffix: &str| folder.join(format!("{}{suffix}.svg", case.replace('+', "_")));
            std::fs::write(file(""), plot::svg(case, &lines)).map_err(failed)?;
            let rows = same_case.iter().map(|case_run| &case_run.row).filter(|row| !row.runs.is_empty());
            let curves = rows.map(|row| (&*row.server, flow::PERCENTILES.map(|(title, _)| row.median(title))));
            let curves = plot::percentiles(case, &curves.collect::<Vec<_>>());
            std::fs::write(file("_percentiles"), curves).map_err(failed)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_keeps_its_figures_without_fio() {
        let mut figures = Figures::default();
        figures.show("MB/s out", 100.0);
        let line = |disk| add_fio(&"drain-1".parse().unwrap(), figures.clone(), |_| disk).line();
        assert_eq!(line(None), "MB/s out 100");
        assert_eq!(line(Some(200.0)), "MB/s out 100, fio MB/s 200, this ÷ fio 0.500");
    }

    #[test]
    fn a_warm_server_has_a_steady_cost_and_compiles_little() {
        assert!(is_steady([20.0, 19.0], 5.0));
        assert!(!is_steady([20.0, 19.0], 40.0));
        for previous_cost in [f64::INFINITY, 30.0, 10.0] {
            assert!(!is_steady([previous_cost, 19.0], 5.0));
        }
    }

    #[test]
    fn servers_run_only_the_cases_they_support() {
        use Kind::{Floor, Hulse, Kafka, Pulsar, Running};
        let check = |case: &str, expected: &[Kind]| {
            let mut able = vec![Hulse, Floor, Pulsar, Kafka, Running];
            able.retain(|kind| can_run(*kind, &case.parse().unwrap()));
            assert_eq!(able, expected, "{case}");
        };
        check("full", &[Hulse, Floor, Pulsar, Kafka, Running]);
        check("full+shared-2", &[Hulse, Floor, Pulsar, Running]);
        check("drain-1", &[Hulse, Floor, Pulsar, Kafka, Running]);
        check("drain-1+rate-1", &[Hulse, Pulsar, Kafka, Running]);
        check("drain-1+tls", &[Kafka]);
        check("tools-1", &[Hulse, Kafka]);
        check("rate-1+catch-up-1", &[Hulse, Pulsar, Kafka, Running]);
        check("rate-1+unload", &[Hulse, Pulsar]);
        check("rate-1+rollover-1", &[Hulse]);
        check("create-1", &[Hulse]);
        check("refill-1", &[Hulse]);
        check("search-1", &[Kafka]);
        check("full+all-replicas", &[Hulse, Pulsar, Kafka]);
    }
}
