//! Finds the schedules of tenants, serves those that this broker owns, and deletes those of deleted tenants.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{Broker, BrokerError, Found, TopicName};
use runtime::{BackgroundJob, TaskKind};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::info;

use crate::held::{HoldingTopic, OWNERSHIP_INTERVAL};
use crate::listener::Shared;

/// How often the owner of a schedule checks whether its tenant still exists.
const TENANT_CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// A schedule that this broker owns.
struct Served {
    /// It has one task, which is aborted when this is dropped.
    task: JoinSet<()>,
    next_tenant_check: Instant,
}

pub(super) async fn serve(shared: &Arc<Shared>) -> Infallible {
    let (mut job, mut served) = (BackgroundJob::new("find the delayed messages of RocketMQ"), BTreeMap::new());
    loop {
        job.record(update(shared, &mut served).await);
        let created = shared.held.on_tenant_schedule.notified();
        // No other broker can create one, so an idle standalone needs no timer.
        if shared.broker.config().initializes_cluster && served.is_empty() {
            job.wait_for(created).await;
        } else {
            job.wait_or(OWNERSHIP_INTERVAL, created).await;
        }
    }
}

/// `served` is keyed by tenant.
async fn update(shared: &Arc<Shared>, served: &mut BTreeMap<String, Served>) -> Result<(), BrokerError> {
    let Shared { broker, held, .. } = &**shared;
    let schedules = held.stored_tenant_schedules(broker).await?;
    served.retain(|tenant, _| schedules.contains_key(tenant));
    if !schedules.is_empty() {
        // A topic with a producer cannot be deleted.
        held.close_idle_producers();
    }
    for (tenant, schedule) in &schedules {
        if schedule.check_owner(broker).await.is_err() {
            served.remove(tenant);
        } else if !served.contains_key(tenant) {
            served.insert(tenant.clone(), Served::start(shared, tenant, schedule));
        }
    }
    for (tenant, schedule) in &schedules {
        let Some(one) = served.get_mut(tenant).filter(|one| one.next_tenant_check <= Instant::now()) else { continue };
        one.next_tenant_check = Instant::now() + TENANT_CHECK_INTERVAL;
        if let Some(topic) = find_obsolete(broker, tenant, schedule).await? {
            one.task.shutdown().await;
            served.remove(tenant);
            // If the tenant has been created again and has sent a message, the producer of that prevents the deletion.
            broker.delete_topic(&topic, false).await?;
            info!(tenant, topic = %schedule.name, "deleted the empty RocketMQ schedule of a deleted tenant");
            held.on_tenant_schedule.notify_one();
        }
    }
    Ok(())
}

/// Returns the topic of a schedule if it is empty and its tenant is gone.
async fn find_obsolete(
    broker: &Broker,
    tenant: &str,
    schedule: &HoldingTopic,
) -> Result<Option<Found<TopicName>>, BrokerError> {
    if broker.tenant(tenant).await?.is_some() {
        return Ok(None);
    }
    let topic = broker.find().topic(&schedule.name).await?;
    let stats = broker.topic_stats(&schedule.name).await?;
    let is_empty = stats.subscriptions.values().all(|subscription| subscription.msg_backlog == 0);
    Ok((stats.publishers.is_empty() && is_empty).then_some(topic))
}

impl Served {
    fn start(shared: &Arc<Shared>, tenant: &str, schedule: &Arc<HoldingTopic>) -> Served {
        let (shared, tenant, schedule) = (Arc::clone(shared), tenant.to_owned(), Arc::clone(schedule));
        let mut task = JoinSet::new();
        runtime::spawn_local_in(&mut task, TaskKind::Critical("RocketMQ schedule of a tenant"), async move {
            match super::serve_schedule(&shared, &schedule, &tenant).await {}
        });
        Served { task, next_tenant_check: Instant::now() + TENANT_CHECK_INTERVAL }
    }
}
