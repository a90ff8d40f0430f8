//! Generates the same load over the Kafka protocol: one partitioned topic, and for each subscription one consumer of
//! all partitions. The producer and each consumer have one connection to each leader.
//!
//! Consumer groups, offset commits, idempotence and fetch sessions are deliberately not used.

pub(crate) mod requests;
mod wire;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::case::ReadingClient;
use super::cluster::REPLICAS;
use super::load::{Batch, Load, Plan, Schedule};
use super::raw_connection::connect;
use super::target::{Kind, Target};
use super::{incompressible, wall_clock_ms};
use crate::run::{Failed, failed};

/// The maximum number of requests in flight to a node, as in the Java producer. Batches that become due in the meantime
/// share the next request and its fsync.
const MAX_REQUESTS_IN_FLIGHT: usize = 5;
const REQUEST_BYTES: u64 = 900_000;

/// Creates the topic and waits until every partition is served by the intended leader. Other nodes refuse a fetch.
pub(crate) async fn create(plan: &Plan) -> Result<(), Failed> {
    let (key, value) = match plan.target.kind {
        Kind::Kafka => ("flush.messages", 1),
        Kind::HulseKafka if plan.waits_for_all_replicas => ("min.insync.replicas", REPLICAS as i64),
        _ => ("flush.messages", i64::MAX),
    };
    let replicas = plan.target.nodes.len().max(1) as i32;
    wire::check_topic_response(
        &request(&plan.target.address, |out| {
            wire::create(&plan.name, plan.topology.topics, replicas, (key, &value.to_string()), out)
        })
        .await?,
    )?;
    let mut offsets = vec![0; plan.topology.topics as usize];
    for (address, partitions) in leaders(&plan.target, plan.topology.topics) {
        while wire::fetched(
            &request(address, |out| wire::fetch(&plan.name, &partitions, &offsets, 0, out)).await?,
            &mut offsets,
        )
        .is_err()
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

/// Returns how many of the run's partitions each node leads.
pub(crate) async fn count_led(plan: &Plan) -> Result<Vec<usize>, Failed> {
    wire::count_led(&request(&plan.target.address, |out| wire::metadata(&plan.name, out)).await?)
}

pub(crate) async fn remove(plan: &Plan) -> Result<(), Failed> {
    wire::check_topic_response(&request(&plan.target.address, |out| wire::delete(&plan.name, out)).await?)
}

pub(crate) async fn produce(load: &Load, mut schedule: Schedule<'_>) -> Result<(), Failed> {
    let plan = &load.plan;
    let (mut queues, mut connections) = (Vec::new(), Vec::new());
    for (address, _) in leaders(&plan.target, plan.topology.topics) {
        let (due, waiting) = mpsc::channel(plan.max_in_flight as usize);
        queues.push(due);
        connections.push(produce_to(load, address, waiting));
    }
    let enqueue = async {
        let mut batch = schedule.next().await;
        while queues[batch.topic % queues.len()].send(batch).await.is_ok() {
            batch = schedule.next().await;
        }
        Ok(())
    };
    tokio::try_join!(enqueue, try_join_all(connections)).map(drop)
}

async fn produce_to(load: &Load, address: &str, mut waiting: mpsc::Receiver<Batch>) -> Result<(), Failed> {
    let plan = &load.plan;
    let (mut reader, mut writer) = connect(address).await?.into_split();
    // The capacity is one less than the limit, because `receive` holds one more request.
    let (sent, mut in_flight) = mpsc::channel::<Vec<Batch>>(MAX_REQUESTS_IN_FLIGHT - 1);
    let send = async {
        let (payload, mut request, mut written) = (incompressible(plan.size as usize), Vec::new(), 0_u64);
        // The batches of a partition become one, whose size would decide what a search reads.
        let joins_batches = plan.first_timestamp_ms.is_none();
        let mut left_over = None;
        while let Ok(permit) = sent.reserve().await {
            let next = if left_over.is_some() { left_over.take() } else { waiting.recv().await };
            let Some(first) = next else { break };
            let (mut batches, mut messages) = (vec![first], first.messages);
            while joins_batches
                && messages * plan.size < REQUEST_BYTES
                && let Ok(batch) = waiting.try_recv()
            {
                // The partitions take turns, so the first is also the first to get a second message.
                if plan.keeps_messages_apart && batch.messages == 1 && batch.topic == first.topic {
                    left_over = Some(batch);
                    break;
                }
                messages += batch.messages;
                batches.push(batch);
            }
            let time_ms = plan.first_timestamp_ms.map_or_else(wall_clock_ms, |first_ms| first_ms + written);
            written += messages;
            wire::produce(&plan.name, &batches, &payload, time_ms, None, &mut request);
            permit.send(batches);
            writer.write_all(&request).await.map_err(failed)?;
        }
        Ok(())
    };
    let receive = async {
        let mut buffer = Vec::new();
        while let Some(batches) = in_flight.recv().await {
            wire::produced(read_response(&mut reader, &mut buffer).await?)?;
            batches.into_iter().for_each(|batch| load.on_published(batch));
        }
        Ok(())
    };
    tokio::try_join!(send, receive).map(drop)
}

pub(crate) async fn consume(load: &Load) -> Result<(), Failed> {
    load.is_subscribed.store(true, Relaxed);
    let leaders = leaders(&load.plan.target, load.plan.topology.topics);
    let connections = (0..load.plan.topology.subscriptions).flat_map(|_| &leaders);
    try_join_all(connections.map(|(address, partitions)| consume_from(load, address, partitions))).await.map(drop)
}

async fn consume_from(load: &Load, address: &str, partitions: &[usize]) -> Result<(), Failed> {
    match (load.plan.reading_client, &load.plan.target.tls) {
        (ReadingClient::GeneratorWithTls, Some(tls)) => consume_on(load, tls.connect().await?, partitions).await,
        (ReadingClient::GeneratorWithTls, None) => Err(Failed("only a single server has a port with TLS".to_owned())),
        _ => consume_on(load, connect(address).await?, partitions).await,
    }
}

async fn consume_on(
    load: &Load,
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    partitions: &[usize],
) -> Result<(), Failed> {
    let mut offsets = vec![0; load.plan.topology.topics as usize];
    let (mut request, mut buffer) = (Vec::new(), Vec::new());
    loop {
        wire::fetch(&load.plan.name, partitions, &offsets, 500, &mut request);
        socket.write_all(&request).await.map_err(failed)?;
        socket.flush().await.map_err(failed)?;
        for batch in wire::fetched(read_response(&mut socket, &mut buffer).await?, &mut offsets)? {
            load.on_consumed(batch).await;
        }
    }
}

/// Returns the address of each node that leads partitions, with these partitions.
fn leaders(target: &Target, partitions: u64) -> Vec<(&str, Vec<usize>)> {
    let nodes = if target.nodes.is_empty() { std::slice::from_ref(&target.address) } else { &target.nodes };
    let led = (0..partitions as usize).map(|first| (first..partitions as usize).step_by(nodes.len()).collect());
    nodes.iter().map(String::as_str).zip(led).collect()
}

async fn request(address: &str, write: impl FnOnce(&mut Vec<u8>)) -> Result<Vec<u8>, Failed> {
    let (mut socket, mut buffer) = (connect(address).await?, Vec::new());
    write(&mut buffer);
    socket.write_all(&buffer).await.map_err(failed)?;
    Ok(read_response(&mut socket, &mut buffer).await?.to_vec())
}

/// Reads one response and returns it without its size and correlation id.
async fn read_response<'a>(socket: &mut (impl AsyncRead + Unpin), buffer: &'a mut Vec<u8>) -> Result<&'a [u8], Failed> {
    let bytes = socket.read_u32().await.map_err(failed)? as usize;
    buffer.resize(bytes.max(buffer.len()), 0);
    socket.read_exact(&mut buffer[..bytes]).await.map_err(failed)?;
    Ok(&buffer[4..bytes])
}

#[cfg(test)]
mod tests {
    use super::{Target, leaders};

    #[test]
    fn nodes_lead_the_partitions_in_turn() {
        let mut target = Target { address: "a".to_owned(), ..Default::default() };
        assert_eq!(leaders(&target, 2), [("a", vec![0, 1])]);
        target.nodes = ["a", "b", "c"].map(str::to_owned).into();
        assert_eq!(leaders(&target, 1), [("a", vec![0])]);
        assert_eq!(leaders(&target, 4), [("a", vec![0, 3]), ("b", vec![1]), ("c", vec![2])]);
    }
}
