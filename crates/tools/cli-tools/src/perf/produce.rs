//! `hulse perf produce`: measures the throughput and publish latency of producers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, ValueEnum};
use client::{Batching, CompressionType, OutgoingMessage, Producer, ProducerOptions, Receipt, Routing};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep_until};

use super::report::Kind;
use super::run::{self, Thread};
use super::{Common, share};
use crate::failure::Failure;
use crate::rate_schedule::RateSchedule;
use crate::runtime::wall_clock_ms;
use crate::terminal::print_error;

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Latency is measured from the time when a message was due until its receipt, so it includes the delay when a server falls behind.

Examples:
  hulse perf produce my-topic -r 10000 -time 30              ten thousand messages per second, for 30 s
  hulse perf produce my-topic -r 0 -s 1024 -threads 2        as fast as possible, from two cores
  hulse perf produce load -t 16 -n 2 -r 50000 -z lz4         16 topics with two producers each, compressed")]
pub struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Messages per second across all threads; 0: as fast as possible
    #[arg(short, long, value_name = "RATE", default_value_t = 100.0)]
    rate: f64,
    /// Message size in bytes
    #[arg(short, long, value_name = "BYTES", default_value_t = 1024)]
    size: usize,
    /// Number of producers per topic and thread
    #[arg(short, long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    num_producers: u32,
    /// Number of threads, each with its own producers and connections [short: -threads]
    #[arg(long, visible_alias = "num-threads", value_name = "COUNT", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1024))]
    num_test_threads: u32,
    /// Maximum number of unconfirmed messages per producer and partition; 0: limited only by --memory-limit
    #[arg(short = 'o', long, value_name = "COUNT", default_value_t = 0)]
    max_outstanding: usize,
    /// Maximum unconfirmed payload bytes per thread, shared equally by its producers; accepts K, M or G [short: -ml]
    #[arg(long, value_name = "SIZE", default_value = "64M", value_parser = bytes)]
    memory_limit: usize,
    /// Total number of messages; 0: unlimited
    #[arg(short = 'm', long, value_name = "COUNT", default_value_t = 0)]
    num_messages: u64,
    /// Duration of the test in seconds; 0: unlimited [short: -time]
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    test_duration: u64,
    /// Warm-up time in seconds, during which latencies are not recorded
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0)]
    warmup_time: f64,
    /// Maximum time that a message waits for its batch to fill, in milliseconds
    #[arg(short, long, value_name = "MS", default_value_t = 1.0)]
    batch_time_window: f64,
    /// Maximum number of messages per batch [short: -bm]
    #[arg(long, value_name = "COUNT", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    batch_max_messages: u32,
    /// Maximum size of a batch in bytes [short: -bb]
    #[arg(long, value_name = "BYTES", default_value_t = 131_072, value_parser = clap::value_parser!(u32).range(1..))]
    batch_max_bytes: u32,
    /// Disable batching and send every message as its own entry [short: -db]
    #[arg(long)]
    disable_batching: bool,
    /// Compression codec
    #[arg(short = 'z', long, value_enum, ignore_case = true, default_value_t)]
    compression: Compression,
    /// Choose each payload at random from the lines of this file
    #[arg(short = 'f', long, value_name = "FILE")]
    payload_file: Option<String>,
    /// Delimiter between payloads in --payload-file; \n is a line feed
    #[arg(short = 'e', long, value_name = "TEXT", default_value = "\\n")]
    payload_delimiter: String,
    /// Generate a key for each message
    #[arg(long, value_enum, ignore_case = true)]
    message_key_generation_mode: Option<Keys>,
    /// Set the event time of each message [short: -set]
    #[arg(long)]
    set_event_time: bool,
    /// Delivery delay in seconds, for shared and key_shared subscriptions
    #[arg(short, long, value_name = "SECONDS", default_value_t = 0)]
    delay: u64,
    /// Prefix of the producer names, which is followed by a number [short: -pn]
    #[arg(long, value_name = "NAME")]
    producer_name: Option<String>,
    /// Separator between the producer name and its number
    #[arg(long, value_name = "TEXT", default_value = "-")]
    separator: String,
    /// Send timeout in seconds; 0: no timeout
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    send_timeout: u64,
    /// Exit when a message fails [short: -ef]
    #[arg(long)]
    exit_on_failure: bool,
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
enum Compression {
    #[default]
    None,
    Lz4,
    Zlib,
    Zstd,
    Snappy,
}

impl From<Compression> for CompressionType {
    fn from(given: Compression) -> Self {
        match given {
            Compression::None => CompressionType::None,
            Compression::Lz4 => CompressionType::Lz4,
            Compression::Zlib => CompressionType::Zlib,
            Compression::Zstd => CompressionType::Zstd,
            Compression::Snappy => CompressionType::Snappy,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Keys {
    #[value(name = "autoIncrement")]
    AutoIncrement,
    Random,
}

pub(super) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let plan = Arc::new(Plan {
        topics: arguments.common.topics()?,
        payloads: payloads(arguments)?,
        limit: Some(Duration::from_secs(arguments.test_duration)).filter(|limit| !limit.is_zero()),
        arguments: arguments.clone(),
        failed: AtomicBool::new(false),
    });
    let shared = plan.clone();
    let work = move |thread| produce(shared.clone(), thread);
    run::run(Kind::Produce, &arguments.common, arguments.num_test_threads, plan.limit, work)?;
    match arguments.exit_on_failure && plan.failed.load(Ordering::Relaxed) {
        true => Err(Failure::Run("a message has failed".to_owned())),
        false => Ok(()),
    }
}

/// The parameters of the run, shared by all worker threads.
struct Plan {
    arguments: Arguments,
    topics: Vec<String>,
    /// The payloads from which each message takes one at random.
    payloads: Vec<Bytes>,
    /// The duration of the run, if it has one.
    limit: Option<Duration>,
    /// Whether any message has failed.
    failed: AtomicBool,
}

/// The number of messages that share one clock reading when there is no rate limit.
const MESSAGES_PER_CLOCK_READ: u64 = 16;

async fn produce(plan: Arc<Plan>, mut thread: Thread) -> Result<(), Failure> {
    let Arguments { rate, num_messages, num_test_threads, .. } = plan.arguments;
    let client = thread.cluster.client();
    // A message's tag is its due time in microseconds after this instant.
    let epoch = Instant::now();
    let warmup_end_us = Arc::new(std::sync::atomic::AtomicU64::new(u64::MAX));
    let mut producers: Vec<Producer> = Vec::new();
    for topic in &plan.topics {
        for number in 0..plan.arguments.num_producers {
            let number = thread.index * plan.arguments.num_producers + number;
            let options = options(&plan, &thread, number, epoch, warmup_end_us.clone());
            producers.push(client.producer(topic, options).await?);
        }
    }
    let start = thread.control.begin().await;
    let micros = |at: Instant| u64::try_from(at.saturating_duration_since(epoch).as_micros()).unwrap_or(u64::MAX);
    let warmup_end = start + Duration::from_secs_f64(plan.arguments.warmup_time.max(0.0));
    warmup_end_us.store(micros(warmup_end), Ordering::Relaxed);
    let messages = if num_messages == 0 { u64::MAX } else { share(num_messages, num_test_threads, thread.index) };
    let schedule = RateSchedule::new(start, rate / f64::from(num_test_threads));
    let mut random = SmallRng::seed_from_u64(u64::from(thread.index));
    let mut due = start;
    let mut index = 0;
    while index < messages && !thread.control.is_over() {
        match schedule {
            Some(schedule) => {
                due = schedule.due(index);
                if index >= schedule.due_by(Instant::now()) {
                    sleep_until(due).await;
                    continue;
                }
                // After a pause, this thread may run before the one that ends the run.
                if plan.limit.is_some_and(|limit| due - start >= limit) {
                    break;
                }
            }
            None if index % MESSAGES_PER_CLOCK_READ == 0 => due = Instant::now(),
            None => {}
        }
        let message = plan.message(index, micros(due), &mut random);
        let producer = &producers[(index % producers.len() as u64) as usize];
        producer.queue(message).await?;
        index += 1;
    }
    for producer in producers {
        producer.close().await;
    }
    client.close().await;
    Ok(())
}

fn options(
    plan: &Arc<Plan>,
    thread: &Thread,
    number: u32,
    epoch: Instant,
    warmup_end_us: Arc<std::sync::atomic::AtomicU64>,
) -> ProducerOptions {
    let arguments = &plan.arguments;
    let batching = Batching {
        max_messages: arguments.batch_max_messages,
        max_bytes: arguments.batch_max_bytes as usize,
        max_delay: Duration::from_secs_f64(arguments.batch_time_window.max(0.0) / 1e3),
    };
    let topics = plan.topics.len();
    let (plan, meter, control) = (plan.clone(), thread.meter.clone(), thread.control.clone());
    let on_receipt = move |receipt: &Receipt| {
        let messages = u64::from(receipt.messages);
        if let Err(error) = &receipt.outcome {
            meter.count(|counts| counts.failed += messages);
            if !plan.failed.swap(true, Ordering::Relaxed) {
                print_error(&format!("hulse perf: a message has failed: {error}"));
            }
            if plan.arguments.exit_on_failure {
                control.end();
            }
            return;
        }
        let now = epoch.elapsed().as_micros() as u64;
        let is_warm = now >= warmup_end_us.load(Ordering::Relaxed);
        meter.count(|counts| {
            counts.messages += messages;
            counts.bytes += receipt.bytes as u64;
            for (due, messages) in receipt.tags.iter().filter(|_| is_warm) {
                counts.record(now.saturating_sub(*due), u64::from(*messages));
            }
        });
    };
    ProducerOptions {
        name: arguments.producer_name.as_ref().map(|name| format!("{name}{}{number}", arguments.separator)),
        batching: (!arguments.disable_batching).then_some(batching),
        compression: arguments.compression.into(),
        routing: Routing::RoundRobin,
        max_pending_messages: if arguments.max_outstanding > 0 { arguments.max_outstanding } else { usize::MAX },
        max_pending_bytes: arguments.memory_limit / (topics * arguments.num_producers as usize),
        send_timeout: (arguments.send_timeout > 0).then(|| Duration::from_secs(arguments.send_timeout)),
        on_receipt: Some(Arc::new(on_receipt)),
        ..Default::default()
    }
}

impl Plan {
    fn message(&self, index: u64, due_us: u64, random: &mut SmallRng) -> OutgoingMessage {
        let payload = match &self.payloads[..] {
            [only] => only.clone(),
            all => all[random.random_range(0..all.len())].clone(),
        };
        let arguments = &self.arguments;
        OutgoingMessage {
            payload,
            key: arguments.message_key_generation_mode.map(|keys| match keys {
                Keys::AutoIncrement => index.to_string(),
                Keys::Random => random.random::<i32>().to_string(),
            }),
            event_time_ms: arguments.set_event_time.then(wall_clock_ms),
            deliver_at_ms: (arguments.delay > 0).then(|| wall_clock_ms() + arguments.delay * 1000),
            tag: Some(due_us),
            ..Default::default()
        }
    }
}

fn payloads(arguments: &Arguments) -> Result<Vec<Bytes>, Failure> {
    let Some(path) = &arguments.payload_file else {
        let mut random = SmallRng::seed_from_u64(0);
        let payload: Vec<u8> = (0..arguments.size).map(|_| random.random_range(b'A'..=b'Z')).collect();
        return Ok(vec![payload.into()]);
    };
    let text = std::fs::read_to_string(path);
    let text = text.map_err(|source| Failure::File { doing: "read", path: path.clone(), source })?;
    let delimiter = if arguments.payload_delimiter == "\\n" { "\n" } else { &arguments.payload_delimiter };
    let mut payloads: Vec<Bytes> = text.split(delimiter).map(|line| Bytes::from(line.to_owned())).collect();
    if payloads.len() > 1 && payloads.last().is_some_and(Bytes::is_empty) {
        payloads.pop();
    }
    if text.is_empty() {
        return Err(Failure::Usage(format!("{path} is empty: it must hold at least one payload")));
    }
    Ok(payloads)
}

/// Parses a number of bytes with an optional suffix K, M or G.
fn bytes(text: &str) -> Result<usize, String> {
    let unit = text.chars().last().map_or(' ', |unit| unit.to_ascii_uppercase());
    let shift = match unit {
        'K' => 10,
        'M' => 20,
        'G' => 30,
        _ => 0,
    };
    let number = text[..text.len() - usize::from(shift > 0)].parse::<usize>().ok();
    let bytes = number.and_then(|number| number.checked_mul(1 << shift)).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| format!("cannot parse size `{text}`: expected for example 1048576, 64M or 1G"))
}

#[cfg(test)]
mod tests {
    use super::bytes;

    #[test]
    fn sizes() {
        for (text, expected) in [("1", 1), ("64M", 64 << 20), ("2k", 2048), ("1G", 1 << 30)] {
            assert_eq!(bytes(text), Ok(expected));
        }
        for bad in ["", "M", "0", "-1", "1T", "1.5M"] {
            bytes(bad).unwrap_err();
        }
    }
}
