//! Runs the cases of the comparison benchmark on each server and reports the results.
//!
//! Hulse and the baseline server are restarted for every run and alternate within a case, so that machine noise affects
//! them equally. A Java server takes too long to start and warm up for that, so each one runs all its cases afterwards,
//! with the machine to itself.

use std::time::Duration;

use super::case::{Case, Disturbance, Workload};
use super::figures::{self, Figures, Row};
use super::load::Plan;
use super::server::Server;
use super::suites::Subject;
use super::target::{Kind, Target};
use super::{Args, backlog, cluster, flow, footprint, java_servers, now, plot};
use crate::run::{self, Failed, block_on, failed};

/// A server to benchmark, with its label in the result tables.
pub(crate) struct ServerUnderTest {
    pub(crate) label: String,
    pub(crate) source: ServerSource,
}

/// How a server is started, or where it is already running.
pub(crate) enum ServerSource {
    Hulse {
        binary: String,
    },
    Nodes {
        binary: String,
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
    row: Row,
    failure: Option<String>,
}

/// The warm-up cases for a Java server: many small entries, so that the per-entry code is JIT-compiled, and then large
/// ones.
const JAVA_WARMUP: [&str; 4] = ["single", "full+size-100+partitions-16", "single", "rate-20000"];

/// A Java server is warm when the last warm-up case costs at least this share of what it cost in the round before.
const STEADY_COST: f64 = 0.9;
const MAX_WARMUP_ROUNDS: u32 = 8;

/// Runs all cases and prints the tables, whose rows it returns. A failed run affects only its own row.
pub(crate) fn run(
    args: &Args,
    subjects: &[Subject],
    servers_under_test: &[ServerUnderTest],
) -> Result<Vec<Row>, Failed> {
    let mut case_runs = plan_case_runs(subjects, servers_under_test);
    if case_runs.is_empty() {
        return Err(Failed("none of these servers can run any of these cases".to_owned()));
    }
    run_interleaved(
        args,
        case_runs.iter_mut().filter(|case_run| !matches!(case_run.source, ServerSource::Java(_))).collect(),
        None,
    );
    for kinds in [&[Kind::Pulsar][..], &[Kind::Kafka, Kind::KafkaNoSync]] {
        let own: Vec<_> = case_runs.iter_mut().filter(|case_run| kinds.contains(&case_run.source.kind())).collect();
        if !own.is_empty() {
            let started = match (kinds[0].is_kafka(), args.replicated) {
                (true, true) => cluster::kafka(),
                (true, false) => java_servers::kafka(),
                (false, true) => cluster::pulsar(),
                (false, false) => java_servers::pulsar(),
            };
            match started.and_then(|server| warm_up(args, server)) {
                Ok(server) => run_interleaved(args, own, Some(&server)),
                Err(Failed(why)) => own.into_iter().for_each(|case_run| case_run.failure = Some(why.clone())),
            }
        }
    }
    report(args, subjects, &case_runs)?;
    Ok(case_runs.into_iter().map(|case_run| case_run.row).collect())
}

impl ServerSource {
    fn kind(&self) -> Kind {
        match self {
            ServerSource::Hulse { .. } | ServerSource::Nodes { .. } => Kind::Hulse,
            ServerSource::HulseKafka { .. } => Kind::HulseKafka,
            ServerSource::Floor => Kind::Floor,
            ServerSource::Java(kind) => *kind,
            ServerSource::Running(target) => target.kind,
        }
    }
}

fn plan_case_runs<'a>(subjects: &'a [Subject], servers_under_test: &'a [ServerUnderTest]) -> Vec<CaseRun<'a>> {
    let mut case_runs = Vec::new();
    for (subject, Subject { servers, cases, .. }) in subjects.iter().enumerate() {
        let is_included =
            |one: &&ServerUnderTest| one.source.kind() == Kind::Running || servers.contains(&one.source.kind());
        for case in cases {
            for ServerUnderTest { label, source } in servers_under_test.iter().filter(is_included) {
                let row = Row { case: case.to_string(), server: label.clone(), runs: Vec::new() };
                match can_run(source.kind(), case) {
                    true => case_runs.push(CaseRun { subject, case, source, row, failure: None }),
                    false => eprintln!("skipping {case}: {label} cannot run it"),
                }
            }
        }
    }
    case_runs
}

fn can_run(kind: Kind, case: &Case) -> bool {
    match (kind, case.workload, case.disturbance) {
        (Kind::Hulse | Kind::Nodes, _, _) | (Kind::Floor, Workload::Flow(_), None) => true,
        (Kind::Floor, _, _)
        | (Kind::HulseKafka, Workload::Tools { .. }, _)
        | (_, Workload::Idle | Workload::Create { .. }, _)
        | (_, _, Some(Disturbance::Rollover { .. })) => false,
        (_, Workload::Tools { .. }, _) => kind.is_kafka(),
        (Kind::Pulsar, _, _) | (Kind::Running, _, None | Some(Disturbance::CatchUp { .. })) => true,
        (Kind::HulseKafka | Kind::Kafka | Kind::KafkaNoSync, _, None | Some(Disturbance::CatchUp { .. })) => {
            case.topology.shared.is_none()
        }
        (_, _, Some(_)) => false,
    }
}

fn warm_up(args: &Args, mut server: Server) -> Result<Server, Failed> {
    server.wait_until_healthy()?;
    let measured = Duration::from_secs(args.java_warmup) / JAVA_WARMUP.len() as u32;
    let mut previous_cost = f64::INFINITY;
    for round in 1..=MAX_WARMUP_ROUNDS {
        let mut cost = 0.0;
        for case in JAVA_WARMUP {
            let case = case.parse().map_err(Failed)?;
            let plan = args.plan(&case, server.target());
            let figures = measure_and_remove(&case, &Plan { warmup: Duration::ZERO, measured, ..plan })?;
            cost = figures.value("CPU µs/msg").unwrap_or(0.0);
        }
        eprintln!("warm-up round {round}: {cost:.1} CPU µs/msg");
        if cost > STEADY_COST * std::mem::replace(&mut previous_cost, cost) {
            break;
        }
    }
    Ok(server)
}

fn run_interleaved(args: &Args, mut case_runs: Vec<&mut CaseRun>, java: Option<&Server>) {
    for same_case in case_runs.chunk_by_mut(|one, next| one.case == next.case) {
        for round in 1..=if same_case[0].case.is_long() { 1 } else { args.rounds } {
            for case_run in same_case.iter_mut().filter(|heat| heat.failure.is_none()) {
                let (started, outcome) = (now(), run_once(args, case_run, java));
                let line = outcome.as_ref().map_or_else(|Failed(why)| format!("FAILED: {why}"), Figures::line);
                eprintln!("{} round {round} {} ({:.0?}): {line}", case_run.case, case_run.row.server, now() - started);
                match outcome {
                    Ok(figures) => case_run.row.runs.push(figures),
                    Err(Failed(why)) => case_run.failure = Some(why),
                }
            }
        }
    }
}

fn run_once(args: &Args, &CaseRun { case, source, .. }: &CaseRun, java: Option<&Server>) -> Result<Figures, Failed> {
    // Flush the previous run's writes, so that they do not slow down this run.
    run::command("sync", &[], &[])?;
    match source {
        ServerSource::Hulse { binary } | ServerSource::HulseKafka { binary } | ServerSource::Nodes { binary } => {
            let mut settings = args.settings.clone();
            if let Some(Disturbance::Rollover { entries }) = case.disturbance {
                settings.push(format!("managedLedgerMaxEntriesPerLedger={entries}"));
                settings.push("managedLedgerMinLedgerRolloverTimeMinutes=0".to_owned());
            }
            let mut server = match args.replicated {
                true if matches!(source, ServerSource::Nodes { .. }) => cluster::nodes(binary, &settings)?,
                true => cluster::hulse(source.kind(), binary, &settings)?,
                false => Server::hulse_as(source.kind(), std::process::Command::new(binary), &settings)?,
            };
            let (healthy_after, plan) = (server.wait_until_healthy()?, args.plan(case, server.target()));
            match case.workload {
                Workload::Idle => footprint::idle(&plan, healthy_after),
                Workload::Create { topics } => footprint::create(&plan, topics, &mut server),
                Workload::Tools { megabytes } => backlog::hulse_tools(&plan, megabytes, binary),
                Workload::Flow(_) | Workload::Drain { .. } => measure(case, &plan),
            }
        }
        ServerSource::Floor => {
            let mut server = Server::baseline()?;
            server.wait_until_healthy()?;
            measure(case, &args.plan(case, server.target()))
        }
        ServerSource::Java(kind) => {
            let target = java.expect("the runs of a Java server are given that server").target();
            measure_and_remove(case, &args.plan(case, Target { kind: *kind, ..target }))
        }
        ServerSource::Running(target) => measure_and_remove(case, &args.plan(case, target.clone())),
    }
}

fn measure_and_remove(case: &Case, plan: &Plan) -> Result<Figures, Failed> {
    let figures = measure(case, plan);
    if let Err(Failed(why)) = block_on(plan.remove()) {
        eprintln!("cannot delete the messages of {case}, which remain on disk: {why}");
    }
    figures
}

fn measure(case: &Case, plan: &Plan) -> Result<Figures, Failed> {
    match case.workload {
        Workload::Flow(mode) => flow::run(plan, mode, case.disturbance),
        Workload::Drain { megabytes } => backlog::drain(plan, megabytes),
        Workload::Tools { megabytes } => backlog::kafka_tools(plan, megabytes),
        Workload::Idle | Workload::Create { .. } => Err(Failed("only for Hulse".to_owned())),
    }
}

fn report(args: &Args, subjects: &[Subject], case_runs: &[CaseRun]) -> Result<(), Failed> {
    for same_subject in case_runs.chunk_by(|one, next| one.subject == next.subject) {
        let (subject, rows) =
            (&subjects[same_subject[0].subject], same_subject.iter().map(|case_run| &case_run.row).collect::<Vec<_>>());
        println!("\n## {}\n\n{}", subject.title, figures::table(&rows, subject.versus));
    }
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
    let failure = |case_run: &CaseRun| {
        Some(format!("{} against {}: {}", case_run.case, case_run.row.server, case_run.failure.as_ref()?))
    };
    let failures: Vec<String> = case_runs.iter().filter_map(failure).collect();
    if failures.is_empty() { Ok(()) } else { Err(Failed(failures.join("\n"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_run_only_the_cases_they_support() {
        let check = |case: &str, expected: &str| {
            let kinds =
                [Kind::Hulse, Kind::Floor, Kind::Pulsar, Kind::Kafka, Kind::Running].into_iter().zip("HFPKR".chars());
            let able = kinds.filter(|(kind, _)| can_run(*kind, &case.parse().unwrap()));
            assert_eq!(able.map(|(_, letter)| letter).collect::<String>(), expected, "{case}");
        };
        check("full", "HFPKR");
        check("full+shared-2", "HFPR");
        check("drain-1", "HPKR");
        check("tools-1", "HK");
        check("rate-1+catch-up-1", "HPKR");
        check("rate-1+unload", "HP");
        check("rate-1+rollover-1", "H");
        check("create-1", "H");
    }
}
