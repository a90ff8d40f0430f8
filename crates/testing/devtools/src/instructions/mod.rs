//! A regression check for the hot path: counts the instructions that the release binary executes to publish, dispatch
//! and acknowledge one message.
//!
//! One shard, one connection and one message in flight rule out batching. Subtracting two runs of equal duration
//! removes startup, shutdown and timers. [`profile`] excludes timing-dependent work and the C library. The expected
//! counts are in `instructions.json`.

mod profile;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use pulsar_proto::frame::encode_payload_command;
use pulsar_proto::proto::command_subscribe::SubType;
use pulsar_proto::proto::{
    CommandAck, CommandFlow, CommandScalableTopicLookup, CommandSend, CommandSubscribe, IntRange, KeySharedMeta,
    KeySharedMode, MessageMetadata,
};
use pulsar_proto::{Command, PayloadBlock};
use serde::{Deserialize, Serialize};

use self::profile::Profile;
use crate::bench::raw_connection::RawConnection;
use crate::bench::server::{ScratchDir, Server};
use crate::bench::{cluster, incompressible, now, wall_clock_ms, with_timeout};
use crate::run::{self, Failed, block_on, failed};

#[derive(clap::Parser)]
pub(crate) struct Args {
    /// Server binary [default: a release build]
    #[arg(long, value_name = "PATH")]
    hulse: Option<String>,
    /// Store the measured counts as the new expected counts
    #[arg(long)]
    write: bool,
    /// Also list the functions, the most expensive first; builds the binary with symbols
    #[arg(long)]
    functions: bool,
    /// Instead compare a segment of a scalable topic, as the V5 client uses it, with a classic topic
    #[arg(long)]
    scalable: bool,
}

/// The contents of `instructions.json`.
#[derive(Serialize, Deserialize)]
struct Expected {
    /// The compiler version. The counts do not apply to another version, which generates different code.
    compiler: String,
    /// How far a count may differ from the expected one, in percent.
    tolerated_percent: u64,
    /// The instructions per message, by case name.
    instructions: BTreeMap<String, u64>,
}

#[derive(Clone, Copy)]
struct Case {
    name: &'static str,
    subscription: SubType,
    /// Whether a broker writes to three bookies. The count is then that of the broker and one bookie.
    is_replicated: bool,
    is_scalable: bool,
}

/// The parameters of one server run under callgrind.
#[derive(Clone, Copy)]
struct Run {
    case: Case,
    messages: u64,
    /// The minimum duration of the run, which is reached by pausing.
    at_least: Duration,
}

/// How a measured count compares with the expected one, allowing for the tolerance.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Fewer,
    Same,
    More,
}

const EXPECTED: &str = "crates/testing/devtools/instructions.json";
const CASES: [Case; 3] = [
    Case { name: "exclusive", subscription: SubType::Exclusive, is_replicated: false, is_scalable: false },
    Case { name: "key_shared", subscription: SubType::KeyShared, is_replicated: false, is_scalable: false },
    Case { name: "replicated", subscription: SubType::Exclusive, is_replicated: true, is_scalable: false },
];
const SHORT_MESSAGES: u64 = 200;
const LONG_MESSAGES: u64 = 2200;
/// The maximum duration of a valid run. In a slower run the server goes idle between messages, which also costs
/// instructions.
const SLOWEST: Duration = Duration::from_secs(25);

pub(crate) fn run(args: &Args) -> Result<(), Failed> {
    let mut expected: Expected = serde_json::from_slice(&fs::read(EXPECTED).map_err(failed)?).map_err(failed)?;
    if let Some(why) = unsupported_reason() {
        return skip(args, why);
    }
    let compiler = String::from_utf8_lossy(&run::output("rustc", &["--version"])?).trim().to_owned();
    let binary = args
        .hulse
        .clone()
        .map_or_else(if args.functions { run::release_binary_with_symbols } else { run::release_binary }, Ok)?;
    if args.scalable {
        return compare_scalable(args, &binary);
    }
    let mut verdicts = Vec::new();
    for case @ Case { name, .. } in CASES {
        if case.is_replicated && run::output("etcd", &["--version"]).is_err() {
            eprintln!("SKIPPED: the case {name} needs etcd");
            continue;
        }
        let Some(functions) = count(&binary, case)? else { return skip(args, "the machine is too busy") };
        let counted = functions.values().sum();
        let before = expected.instructions.insert(name.to_owned(), counted).unwrap_or(0);
        println!(
            "{name}: {counted} instructions per message; expected {before}, with a tolerance of {} %",
            expected.tolerated_percent
        );
        verdicts.push(verdict(counted as f64 / before as f64, expected.tolerated_percent));
        if args.functions {
            let mut functions = Vec::from_iter(functions);
            functions.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
            functions.iter().for_each(|(function, count)| println!("{count:8} {function}"));
        }
    }
    let advice = "`cargo xtask bench instructions --write` stores the new counts";
    if args.write {
        let text = serde_json::to_string_pretty(&Expected { compiler, ..expected }).map_err(failed)?;
        fs::write(EXPECTED, text + "\n").map_err(failed)?;
    } else if compiler != expected.compiler {
        eprintln!("SKIPPED: the expected counts are those of {}; {advice}", expected.compiler);
    } else if verdicts.contains(&Verdict::More) {
        return Err(Failed(format!(
            "the instruction count per message has grown: `--functions` shows where; if this is intended, {advice}"
        )));
    } else if verdicts.contains(&Verdict::Fewer) {
        eprintln!("the instruction count per message has dropped: {advice}");
    }
    Ok(())
}

/// A stream consumer subscribes as Exclusive while it has a segment alone, and otherwise by entry bucket.
fn compare_scalable(args: &Args, binary: &str) -> Result<(), Failed> {
    for case in CASES.into_iter().filter(|case| !case.is_replicated) {
        let counts = count(binary, case)?.zip(count(binary, Case { is_scalable: true, ..case })?);
        let Some((classic, scalable)) = counts else { return skip(args, "the machine is too busy") };
        let [classic, scalable] = [classic, scalable].map(|functions| functions.values().sum::<u64>());
        let more = 100.0 * (scalable as f64 / classic as f64 - 1.0);
        println!(
            "{}: {classic} instructions per message on a classic topic, {scalable} on a segment ({more:+.1} %)",
            case.name
        );
    }
    Ok(())
}

fn skip(args: &Args, why: &str) -> Result<(), Failed> {
    eprintln!("SKIPPED: instructions are not counted, because {why}");
    if args.write { Err(Failed(format!("{EXPECTED} was not updated"))) } else { Ok(()) }
}

fn unsupported_reason() -> Option<&'static str> {
    let has_crc = fs::read_to_string("/proc/cpuinfo").is_ok_and(|text| text.contains(" sse4_2"));
    if !cfg!(all(target_arch = "x86_64", target_env = "gnu")) || !has_crc {
        return Some("this is not Linux with glibc on x86-64 with SSE 4.2");
    }
    run::output("valgrind", &["--version"]).is_err().then_some("valgrind is not installed")
}

fn verdict(ratio: f64, tolerated_percent: u64) -> Verdict {
    match 100.0 * (ratio - 1.0) {
        drift if drift > tolerated_percent as f64 => Verdict::More,
        drift if -drift > tolerated_percent as f64 => Verdict::Fewer,
        _ => Verdict::Same,
    }
}

/// Returns the instructions per message by function, or `None` if the run was too slow to be valid.
fn count(binary: &str, case: Case) -> Result<Option<BTreeMap<String, u64>>, Failed> {
    let (long, took) = record(binary, Run { case, messages: LONG_MESSAGES, at_least: Duration::ZERO })?;
    if took > SLOWEST {
        return Ok(None);
    }
    let (short, took) = record(binary, Run { case, messages: SHORT_MESSAGES, at_least: took })?;
    if took > SLOWEST {
        return Ok(None);
    }
    let mut functions = BTreeMap::new();
    for (long, short) in long.iter().zip(&short) {
        for (function, count) in
            Profile::parse(long).per_message(&Profile::parse(short), LONG_MESSAGES - SHORT_MESSAGES)
        {
            *functions.entry(function).or_default() += count;
        }
    }
    if functions.is_empty() {
        Err(Failed("cannot parse the output of callgrind".to_owned()))
    } else {
        Ok(Some(functions))
    }
}

/// Runs a server under callgrind from start to stop. Returns callgrind's output for each counted process, and how long
/// the messages took.
fn record(binary: &str, run: Run) -> Result<(Vec<String>, Duration), Failed> {
    let (folder, binary) = (ScratchDir::new()?, std::path::absolute(binary).map_err(failed)?.display().to_string());
    let counts = std::path::absolute(folder.path()).map_err(failed)?;
    let counted = |process: &str| {
        let mut valgrind = std::process::Command::new("valgrind");
        valgrind.args(["--tool=callgrind", "--quiet", "--vgdb=no"]).args(profile::FORMAT);
        valgrind.arg(format!("--callgrind-out-file={}", counts.join(process).display())).arg(&binary);
        valgrind
    };
    let (mut server, processes) = if run.case.is_replicated {
        let program = |bookie| match bookie {
            None => counted("broker"),
            Some(0) => counted("bookie"),
            Some(_) => std::process::Command::new(&binary),
        };
        (cluster::hulse_in_lockstep(&binary, program)?, &["broker", "bookie"][..])
    } else {
        // Without these settings, timing would decide which thread commits.
        let settings = ["numIOThreads=1", "journalCommitOnIoThreads=false"].map(str::to_owned);
        (Server::hulse(counted("standalone"), &settings)?, &["standalone"][..])
    };
    server.wait_until_healthy()?;
    let took = block_on(with_timeout("the messages", exchange(&server.address(), run)))?;
    server.stop()?;
    let outputs = processes.iter().map(|process| fs::read_to_string(counts.join(process)).map_err(failed));
    Ok((outputs.collect::<Result<_, _>>()?, took))
}

async fn exchange(address: &str, Run { case, messages, at_least }: Run) -> Result<Duration, Failed> {
    let mut topic = "persistent://public/default/counted".to_owned();
    if case.is_scalable {
        // The lookup creates the topic with one segment.
        let mut connection = RawConnection::producing(address, topic).await?;
        connection
            .queue(CommandScalableTopicLookup { topic: "topic://public/default/x".to_owned(), ..Default::default() });
        connection.receive().await?;
        topic = "segment://public/default/x/0000-ffff-0".to_owned();
    }
    let buckets = KeySharedMeta {
        key_shared_mode: KeySharedMode::Sticky as i32,
        hash_ranges: (0..4).map(|index| IntRange { start: index * 0x4000, end: index * 0x4000 + 0x3fff }).collect(),
        entry_bucket_dispatch: Some(true),
        ..Default::default()
    };
    let bucket_hash = case.is_scalable.then(|| i32::from(pulsar_proto::hash::murmur3(b"key") as u16));
    let mut connection = RawConnection::producing(address, topic.clone()).await?;
    connection.queue(CommandSubscribe {
        topic,
        subscription: "counted".to_owned(),
        sub_type: case.subscription as i32,
        request_id: 1,
        key_shared_meta: (case.is_scalable && case.subscription == SubType::KeyShared).then_some(buckets),
        ..Default::default()
    });
    connection.receive().await?;
    connection.queue(CommandFlow { consumer_id: 0, message_permits: 1_000_000 });
    let payload = incompressible(1024);
    let started = now();
    for sequence_id in 0..messages {
        // Pause rarely, and each time for less than the periods of the server's timers.
        if now() - started < at_least.mul_f64(sequence_id as f64 / messages as f64) {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        if now() - started > SLOWEST {
            break;
        }
        let metadata = MessageMetadata {
            producer_name: "counted".to_owned(),
            sequence_id,
            publish_time: wall_clock_ms(),
            partition_key: Some("key".to_owned()),
            entry_hash_min: bucket_hash,
            entry_hash_max: bucket_hash,
            ..Default::default()
        };
        let block = PayloadBlock::build(&metadata, &payload).into_bytes();
        encode_payload_command(CommandSend { sequence_id, ..Default::default() }, block.len(), &mut connection.unsent);
        connection.unsent.extend_from_slice(&block);
        match (connection.receive().await?, connection.receive().await?) {
            // The ACK is sent together with the next message, so that the server always gets both in one read.
            (Command::SendReceipt(_), Command::Message(message))
            | (Command::Message(message), Command::SendReceipt(_)) => {
                connection.queue(CommandAck { message_id: vec![message.message_id], ..Default::default() });
            }
            other => return Err(Failed(format!("expected a receipt and a message, got {other:?}"))),
        }
    }
    Ok(now() - started)
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Fewer, More, Same};

    #[test]
    fn drift_is_tolerated_and_a_missing_count_is_not() {
        assert_eq!(
            [0.89, 0.91, 1.09, 1.11, f64::INFINITY].map(|ratio| super::verdict(ratio, 10)),
            [Fewer, Same, Same, More, More]
        );
    }
}
