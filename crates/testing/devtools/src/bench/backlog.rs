//! Backlog benchmarks: draining a backlog with the built-in load generator, or writing and reading one with a server's
//! own tools.

use std::time::Duration;

use http_client::Method;

use super::case::{ReadingClient, Topology};
use super::figures::Figures;
use super::load::Plan;
use super::process::{Meter, jit_cpu, read_bytes};
use super::pulsar::TOPICS_PATH;
use super::{java_servers, kafka, now, settling, volume, with_timeout};
use crate::run::{self, Failed, block_on};

/// The place of the messages a second in the last line of Kafka's tools.
const PRODUCER_RATE_FIELD: usize = 1;
const CONSUMER_RATE_FIELD: usize = 9;

/// Writes a backlog of `megabytes`, then measures how fast and at what CPU cost its first `topics` topics are
/// consumed from the disk.
pub(crate) fn drain(plan: &Plan, megabytes: u64, topics: u64) -> Result<Figures, Failed> {
    let messages = plan.messages_of(megabytes);
    block_on(with_timeout("filling", plan.fill(messages)))?;
    settling::settle_backlog(plan)?;
    std::thread::sleep(plan.warmup);
    let messages = plan.messages_in_first(topics, messages);
    let plan = Plan { topology: Topology { topics, ..plan.topology }, ..plan.clone() };
    match plan.reading_client {
        ReadingClient::Generator | ReadingClient::GeneratorWithTls => {
            block_on(measure_reading(&plan, messages, plan.drain(messages)))
        }
        ReadingClient::Java => drain_with_java(&plan, messages),
    }
}

/// The common columns include the start of the JVM and joining the group. The tool's own rate does not.
fn drain_with_java(plan: &Plan, messages: u64) -> Result<Figures, Failed> {
    java_servers::fetch_kafka()?;
    let mut per_second = 0.0;
    let reading = async {
        per_second = kafka_tool_rate(plan, &consumer_arguments(plan, messages), CONSUMER_RATE_FIELD)?;
        Ok(())
    };
    let mut figures = block_on(measure_reading(plan, messages, reading))?;
    figures.compare("MB/s while fetching", per_second * plan.size as f64 / 1e6);
    Ok(figures)
}

/// Returns the figures of delivering this many bytes.
pub(super) fn rate_and_cost(bytes: f64, took: Duration, cpu: Duration) -> Figures {
    let mut figures = Figures::default();
    figures.compare("MB/s out", bytes / 1e6 / took.as_secs_f64());
    figures.compare("CPU s/GB", cpu.as_secs_f64() * 1e9 / bytes);
    figures
}

/// Measures `reading`, which ends when each subscription has received `messages` messages.
pub(super) async fn measure_reading(
    plan: &Plan,
    messages: u64,
    reading: impl Future<Output = Result<(), Failed>>,
) -> Result<Figures, Failed> {
    let (pids, own_pid) = (&plan.target.pids, [std::process::id()]);
    let (reads, generator) = (volume::disk_reads(&plan.target), Meter::start(&own_pid)?);
    let (read_before, jit_before, meter) = (read_bytes(pids)?, jit_cpu(pids), Meter::start(pids)?);
    with_timeout("draining", reading).await?;
    let ((took, usage), (_, generator)) = (meter.read()?, generator.read()?);
    let delivered = (messages * plan.topology.subscriptions) as f64;
    let mut figures = rate_and_cost(delivered * plan.size as f64, took, usage.cpu);
    figures.show_reads(reads, volume::disk_reads(&plan.target), (messages * plan.size) as f64 / 1e6);
    figures.show("read/payload", (read_bytes(pids)? - read_before) as f64 / (messages * plan.size) as f64);
    figures.compare("CPU µs/msg", usage.cpu.as_secs_f64() * 1e6 / delivered);
    figures.show_jit(jit_cpu(pids).saturating_sub(jit_before), usage.cpu);
    figures.show("generator µs/msg", generator.cpu.as_secs_f64() * 1e6 / delivered);
    Ok(figures)
}

/// Runs `hulse perf` and computes the rates from its total run time.
pub(crate) fn hulse_tools(plan: &Plan, megabytes: u64, binary: &str) -> Result<Figures, Failed> {
    let (Plan { name, size, target, .. }, messages) = (plan, plan.messages_of(megabytes));
    block_on(async {
        target.send(Method::PUT, &format!("{TOPICS_PATH}/{name}/partitions"), plan.topology.topics.to_string()).await?;
        target.request(Method::PUT, &format!("{TOPICS_PATH}/{name}/subscription/bench")).await
    })?;
    let mut figures = Figures::default();
    let produce = format!("produce -s {size} -r 100000000 -o {} --warmup-time 0", plan.max_in_flight);
    let consume = format!("consume -ss bench -q {}", plan.receiver_queue);
    for (title, what) in [("msg/s in", produce), ("msg/s out", consume)] {
        let (line, started) = (format!("perf {what} -u {} -m {messages} {name}", target.address), now());
        run::output(binary, &line.split(' ').collect::<Vec<_>>())?;
        figures.compare(title, messages as f64 / (now() - started).as_secs_f64());
    }
    Ok(figures)
}

/// Runs Kafka's tools and uses the rates that they print, which exclude JVM startup and joining the consumer group.
pub(crate) fn kafka_tools(plan: &Plan, megabytes: u64) -> Result<Figures, Failed> {
    let (Plan { size, .. }, address, messages) = (plan, &plan.target.address, plan.messages_of(megabytes));
    block_on(with_timeout("creating the topic", kafka::create(plan)))?;
    let produce = format!(
        "ProducerPerformance --num-records {messages} --record-size {size} --throughput -1 \
         --producer-props bootstrap.servers={address} acks=all linger.ms=1 batch.size=131072"
    );
    let mut figures = Figures::default();
    figures.compare("msg/s in", kafka_tool_rate(plan, &produce, PRODUCER_RATE_FIELD)?);
    figures.compare("msg/s out", kafka_tool_rate(plan, &consumer_arguments(plan, messages), CONSUMER_RATE_FIELD)?);
    Ok(figures)
}

fn consumer_arguments(plan: &Plan, messages: u64) -> String {
    format!("ConsumerPerformance --messages {messages} --bootstrap-server {}", plan.target.address)
}

/// Runs one of Kafka's tools on the plan's topic, and returns the rate in a field of its last line.
fn kafka_tool_rate(plan: &Plan, arguments: &str, field: usize) -> Result<f64, Failed> {
    let output = java_servers::kafka_tool(&format!("org.apache.kafka.tools.{arguments} --topic {}", plan.name))?;
    rate(&output, field).ok_or_else(|| Failed(format!("cannot find a rate in: {output}")))
}

/// Parses the number at the start of field `field` of the last line.
fn rate(output: &str, field: usize) -> Option<f64> {
    output.lines().last()?.split(", ").nth(field)?.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::rate;

    #[test]
    fn the_last_line_has_the_overall_rate() {
        assert_eq!(rate("5 sent, 1.0 a second\n9 sent, 2.5 a second, 3 ms\n", 1), Some(2.5));
        assert_eq!(rate("no such topic", 1), None);
    }
}
