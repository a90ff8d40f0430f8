//! Generates the same load over the Kafka protocol: one partitioned topic, and for each subscription one consumer of
//! all partitions.
//!
//! Consumer groups, offset commits, idempotence and fetch sessions are deliberately not used.

mod wire;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::load::{Batch, Load, Plan, Schedule};
use super::raw_connection::connect;
use super::target::Kind;
use super::{incompressible, wall_clock_ms};
use crate::run::{Failed, failed};

/// The maximum number of requests in flight, as in the Java producer. Batches that become due in the meantime share the
/// next request and its fsync.
const MAX_REQUESTS_IN_FLIGHT: usize = 5;
const REQUEST_BYTES: u64 = 900_000;

/// Creates the topic and waits until every partition is served.
pub(crate) async fn create(plan: &Plan) -> Result<(), Failed> {
    let sync_after = if plan.target.kind == Kind::Kafka { 1 } else { i64::MAX }.to_string();
    // Hulse replicates by its quorums.
    let is_assigned = plan.target.is_replicated && plan.target.kind != Kind::HulseKafka;
    let replicas = if is_assigned { super::cluster::REPLICAS as i32 } else { 1 };
    wire::check_topic_response(
        &request(plan, |out| {
            wire::create(&plan.name, plan.topology.topics, replicas, ("flush.messages", &sync_after), out)
        })
        .await?,
    )?;
    let mut offsets = vec![0; plan.topology.topics as usize];
    while wire::fetched(&request(plan, |out| wire::fetch(&plan.name, &offsets, 0, out)).await?, &mut offsets).is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

pub(crate) async fn remove(plan: &Plan) -> Result<(), Failed> {
    wire::check_topic_response(&request(plan, |out| wire::delete(&plan.name, out)).await?)
}

pub(crate) async fn produce(load: &Load, mut schedule: Schedule<'_>) -> Result<(), Failed> {
    let plan = &load.plan;
    let (mut reader, mut writer) = connect(&plan.target.address).await?.into_split();
    let (due, mut waiting) = mpsc::channel(plan.max_in_flight as usize);
    // The capacity is one less than the limit, because `receive` holds one more request.
    let (sent, mut in_flight) = mpsc::channel::<Vec<Batch>>(MAX_REQUESTS_IN_FLIGHT - 1);
    let enqueue = async {
        while due.send(schedule.next().await).await.is_ok() {}
        Ok(())
    };
    let send = async {
        let (payload, mut request) = (incompressible(plan.size as usize), Vec::new());
        while let (Ok(permit), Some(first)) = (sent.reserve().await, waiting.recv().await) {
            let (mut batches, mut messages) = (vec![first], first.messages);
            while messages * plan.size < REQUEST_BYTES
                && let Ok(batch) = waiting.try_recv()
            {
                messages += batch.messages;
                batches.push(batch);
            }
            wire::produce(&plan.name, &batches, &payload, wall_clock_ms(), &mut request);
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
    tokio::try_join!(enqueue, send, receive).map(drop)
}

pub(crate) async fn consume(load: &Load) -> Result<(), Failed> {
    load.is_subscribed.store(true, Relaxed);
    try_join_all((0..load.plan.topology.subscriptions).map(|_| consume_subscription(load))).await.map(drop)
}

async fn consume_subscription(load: &Load) -> Result<(), Failed> {
    let mut socket = connect(&load.plan.target.address).await?;
    let mut offsets = vec![0; load.plan.topology.topics as usize];
    let (mut request, mut buffer) = (Vec::new(), Vec::new());
    loop {
        wire::fetch(&load.plan.name, &offsets, 500, &mut request);
        socket.write_all(&request).await.map_err(failed)?;
        for batch in wire::fetched(read_response(&mut socket, &mut buffer).await?, &mut offsets)? {
            load.on_consumed(batch).await;
        }
    }
}

async fn request(plan: &Plan, write: impl FnOnce(&mut Vec<u8>)) -> Result<Vec<u8>, Failed> {
    let (mut socket, mut buffer) = (connect(&plan.target.address).await?, Vec::new());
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
