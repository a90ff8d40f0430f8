//! The statistics of a scalable topic and of a segment, made from those of persistent topics.

use std::collections::BTreeMap;

use axum::extract::State;
use broker::BrokerErrorKind;
use broker::api::{SubscribeOptions, TopicName, iso_time};
use broker::scalable::{Layout, NAMESPACE_POLICY, Segment, SegmentId, TOPIC_POLICY};
use broker::stats::{StatsDetail, TopicStats};
use broker::streams::{Group, GroupKind, Presence};
use runtime::clock::unix_ms;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::path::{PathParams, Topic};
use crate::reply::{self, Answer, Refusal};
use crate::request::{QueryParams, flag};

/// The members that persistent topics and segments name differently, in that order.
const NAMES: [[&str; 2]; 3] =
    [["msgThroughputIn", "byteRateIn"], ["msgThroughputOut", "byteRateOut"], ["publishers", "producers"]];

const TOPIC_SUMS: &[&str] = &["msgRateIn", "byteRateIn", "msgRateOut", "byteRateOut", "storageSize", "backlogSize"];
const SUBSCRIPTION_SUMS: &[&str] = &[
    "msgBacklog",
    "backlogSize",
    "unackedMessages",
    "msgRateOut",
    "byteRateOut",
    "msgRateRedeliver",
    "messageAckRate",
];
const PRODUCER_SUMS: &[&str] = &["msgRateIn", "byteRateIn"];
const CONSUMER_SUMS: &[&str] = &["msgRateOut", "byteRateOut", "unackedMessages", "availablePermits"];

const DETAIL: StatsDetail = StatsDetail { publishers: true, consumers: true, backlog_size: true, earliest_time: false };

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StatsQuery {
    /// Hulse extension: another broker asks for what only the controller knows.
    #[serde(default, deserialize_with = "flag")]
    controller_only: Option<bool>,
}

pub(super) async fn of_segment(State(admin): State<Admin>, params: PathParams) -> Answer {
    let topic = params.topic()?;
    let layout = admin.broker.scalable().existing_layout(&topic).await?;
    let segment = layout.segment(super::segment_id(&params, "segment")?)?;
    let mut stats = with_segment_names(&admin.broker.topic_stats_with(&segment.topic(&topic), DETAIL).await?);
    stats["terminated"] = (!segment.is_active()).into();
    round_rates(&mut stats);
    reply::json(stats)
}

pub(super) async fn of_topic(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    QueryParams(query): QueryParams<StatsQuery>,
) -> Answer {
    let scalable = admin.broker.scalable();
    if query.controller_only == Some(true) {
        return reply::json(scalable.own_controller_status(&topic));
    }
    let (layout, controller) = (scalable.existing_layout(&topic).await?, admin.broker.controller_of(&topic).await?);
    let status = scalable.controller_status(&topic).await;
    let auto_scale = auto_scale(&admin, &topic, &layout, &status).await?;
    let url = Some(controller.web_service_url).filter(|url| !url.is_empty()).or(controller.web_service_url_tls);
    let mut all = json!({
        "controllerBroker": url.as_deref().and_then(|url| url.rsplit("://").next()),
        "autoScale": auto_scale,
        "layout": { "epoch": layout.epoch },
        "producers": [],
        "subscriptions": {},
    });
    if let Some(last) = status["layout"].get("lastOperation") {
        all["layout"]["lastOperation"] = last.clone();
    }
    for segment in layout.segments.values() {
        let stats = match admin.broker.topic_stats_with(&segment.topic(&topic), DETAIL).await {
            // The segment is being removed.
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound && !segment.is_active() => TopicStats::default(),
            stats => stats?,
        };
        all["layout"]["segments"][segment.id.to_string()] = describe(&admin, &topic, segment, &stats).await?;
        add_segment(&mut all, segment.id, &with_segment_names(&stats));
    }
    let (types, groups) = (scalable.subscription_types(&topic).await?, scalable.groups(&topic, &layout).await?);
    complete_subscriptions(&mut all["subscriptions"], &layout, &types, groups);
    list(&mut all["producers"]).iter_mut().for_each(set_average_size);
    set_average_size(&mut all);
    round_rates(&mut all);
    reply::json(all)
}

async fn auto_scale(admin: &Admin, topic: &TopicName, layout: &Layout, status: &Value) -> Result<Value, Refusal> {
    let mut json = json!(status["autoScale"].as_object().cloned().unwrap_or_default());
    let own = layout.rest.get(TOPIC_POLICY);
    match admin.broker.scalable().auto_scale_policy(topic, own).await {
        Ok(policy) => json["policy"] = json!(policy),
        Err(error) if error.kind == BrokerErrorKind::PreconditionFailed => {
            let namespace = admin.broker.namespace(&topic.namespace()).await?.unwrap_or_default();
            let overrides = [namespace.rest.get(NAMESPACE_POLICY), own];
            json["policy"] = broker::scalable::merged_policy(&admin.broker.config().scalable.auto_scale, overrides);
            (json["blockedReason"], json["policyError"]) = ("invalid_policy".into(), error.message.into());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(json)
}

async fn describe(admin: &Admin, topic: &TopicName, segment: &Segment, stats: &TopicStats) -> Result<Value, Refusal> {
    let mut json = json!({
        "name": segment.topic(topic).as_str(),
        "state": segment.state,
        "parentIds": segment.parent_ids,
        "childIds": segment.child_ids,
        "createdAt": iso_time(segment.created_at_ms),
        "sealedAt": u64::try_from(segment.sealed_at_ms).ok().map(iso_time),
        "terminated": !segment.is_active(),
        "entryBuckets": segment.buckets(),
        "ownerBroker": stats.owner_broker,
    });
    if let Some((load, stored_ms)) = admin.broker.scalable().stored_load(topic, segment.id).await? {
        let age_ms = if stored_ms == 0 { 0 } else { unix_ms().saturating_sub(stored_ms) };
        json["load"] = json!(load);
        json["load"]["ageSeconds"] = json!(age_ms as f64 / 1000.0);
    }
    Ok(json)
}

/// Adds what the segments do not know: types, groups, and the active segments that lack a subscription.
fn complete_subscriptions(
    all: &mut Value,
    layout: &Layout,
    types: &BTreeMap<String, String>,
    groups: Vec<(String, Group)>,
) {
    for name in types.keys().chain(groups.iter().map(|(name, _)| name)) {
        if all.get(name).is_none() {
            all[name] = with_zeros(json!({ "segments": {}, "consumers": [] }), SUBSCRIPTION_SUMS);
        }
    }
    let mut groups = BTreeMap::from_iter(groups);
    for (name, one) in all.as_object_mut().into_iter().flatten() {
        let group = groups.remove(name);
        let kind = types.get(name).map(String::as_str).or(group.is_some().then_some("STREAM")).or(one["type"].as_str());
        one["type"] = json!(kind.unwrap_or("QUEUE"));
        if group.as_ref().is_none_or(|group| group.kind() == GroupKind::Stream) {
            let active = layout.segments.values().filter(|segment| segment.is_active()).map(|segment| segment.id);
            one["uncoveredSegmentIds"] = active.filter(|id| one["segments"].get(id.to_string()).is_none()).collect();
        }
        if let Some(group) = group {
            add_group(one, layout, group);
        }
    }
}

fn add_group(subscription: &mut Value, layout: &Layout, mut group: Group) {
    for sealed in layout.segments.values().filter(|segment| !segment.is_active()) {
        let is_drained = subscription["segments"][sealed.id.to_string()]["msgBacklog"] == 0;
        group.set_drained(sealed.id, is_drained && group.kind() == GroupKind::Stream);
    }
    for id in group.blocked() {
        let part = &mut subscription["segments"][id.to_string()];
        if part.is_null() {
            *part = with_zeros(json!({ "consumerCount": 0, "drainingBuckets": 0 }), SUBSCRIPTION_SUMS);
        }
        part["blocked"] = true.into();
    }
    let consumers = list(&mut subscription["consumers"]);
    for (name, presence) in group.members() {
        let at = consumers.iter().position(|known| known["consumerName"] == *name).unwrap_or(consumers.len());
        if at == consumers.len() {
            let connected = matches!(presence, Presence::Connected { .. });
            consumers.push(with_zeros(json!({ "consumerName": name, "connected": connected }), CONSUMER_SUMS));
        }
        let ids = list(&mut consumers[at]["segmentIds"]);
        ids.extend(group.shares(name).iter().map(|share| json!(share.segment.id)));
        ids.sort_by_key(Value::as_u64);
        ids.dedup();
    }
}

fn with_zeros(mut object: Value, members: &[&str]) -> Value {
    members.iter().for_each(|member| object[*member] = 0.into());
    object
}

fn set_average_size(of: &mut Value) {
    let [messages, bytes] = ["msgRateIn", "byteRateIn"].map(|name| of[name].as_f64().unwrap_or(0.0));
    of["averageMsgSize"] = json!(if messages > 0.0 { bytes / messages } else { 0.0 });
}

/// Leaves three decimals, except in the policy.
fn round_rates(stats: &mut Value) {
    match stats {
        Value::Array(all) => all.iter_mut().for_each(round_rates),
        Value::Object(all) => {
            all.iter_mut().filter(|(name, _)| *name != "autoScale").for_each(|(_, one)| round_rates(one))
        }
        Value::Number(rate) if rate.is_f64() => {
            *stats = json!(rate.as_f64().map(|rate| (rate * 1000.0).round() / 1000.0))
        }
        _ => {}
    }
}

/// Converts Pulsar's statistics of a segment to those of a persistent topic. Other values stay as they are.
pub(crate) fn with_classic_names(mut stats: Value) -> Value {
    rename(&mut stats, &NAMES.map(|[classic, segment]| [segment, classic]));
    stats
}

fn with_segment_names(stats: &TopicStats) -> Value {
    let mut json = json!(stats);
    rename(&mut json, &NAMES);
    let set_time = |of: &mut Value, name: &str, time_ms: u64| {
        if time_ms > 0 {
            of[name] = json!(iso_time(time_ms));
        }
    };
    set_time(&mut json, "topicCreationTime", stats.topic_creation_time_stamp);
    for (name, subscription) in &stats.subscriptions {
        let own = &mut json["subscriptions"][name];
        own["drainingBuckets"] = subscription.draining_hashes_count.into();
        set_time(own, "lastConsumedTime", subscription.last_consumed_timestamp);
        set_time(own, "lastAckedTime", subscription.last_acked_timestamp);
    }
    json
}

fn rename(stats: &mut Value, names: &[[&str; 2]]) {
    let Some(members) = stats.as_object_mut() else { return };
    for [from, to] in names {
        if let Some(value) = members.remove(*from) {
            members.insert((*to).to_owned(), value);
        }
    }
    for member in members.values_mut() {
        match member {
            Value::Array(clients) => clients.iter_mut().for_each(|client| rename(client, names)),
            Value::Object(by_name) => by_name.values_mut().for_each(|one| rename(one, names)),
            _ => {}
        }
    }
}

fn add_segment(all: &mut Value, id: SegmentId, stats: &Value) {
    add(all, stats, TOPIC_SUMS);
    if stats.get("compactedStorageSize").is_some() {
        add(all, stats, &["compactedStorageSize"]);
    }
    add_clients(&mut all["producers"], id, &stats["producers"], "producerName", PRODUCER_SUMS);
    for (name, own) in stats["subscriptions"].as_object().into_iter().flatten() {
        let sum = &mut all["subscriptions"][name];
        add(sum, own, SUBSCRIPTION_SUMS);
        add_clients(&mut sum["consumers"], id, &own["consumers"], "consumerName", CONSUMER_SUMS);
        let consumers = own["consumers"].as_array().map_or(0, Vec::len);
        if consumers > 0 {
            sum["type"] = json!(if own["type"] == "Shared" { "QUEUE" } else { "STREAM" });
        }
        let part = &mut sum["segments"][id.to_string()];
        add(part, own, SUBSCRIPTION_SUMS);
        part["consumerCount"] = consumers.into();
        (part["drainingBuckets"], part["blocked"]) = (own["drainingBuckets"].clone(), false.into());
    }
}

/// A client of the topic is one producer or consumer on each segment, with the segment's id after its name.
fn add_clients(all: &mut Value, id: SegmentId, clients: &Value, key: &str, sums: &[&str]) {
    let (all, suffix) = (list(all), format!("-seg-{id}"));
    for client in clients.as_array().into_iter().flatten() {
        let name = client[key].as_str().unwrap_or_default();
        let metadata = serde_json::from_value(client["metadata"].clone()).unwrap_or_default();
        let classic_name = SubscribeOptions::from_metadata(&metadata).classic_name;
        let name = name.strip_suffix(&suffix).or(classic_name.as_deref()).unwrap_or(name);
        let at = all.iter().position(|known| known[key] == name).unwrap_or(all.len());
        if at == all.len() {
            all.push(json!({ key: name, "connected": true }));
        }
        for member in ["accessMode", "address", "connectedSince", "clientVersion"] {
            if let Some(value) = client.get(member) {
                all[at][member] = value.clone();
            }
        }
        add(&mut all[at], client, sums);
        list(&mut all[at]["segmentIds"]).push(id.into());
    }
}

fn list(value: &mut Value) -> &mut Vec<Value> {
    if !value.is_array() {
        *value = json!([]);
    }
    value.as_array_mut().expect("it has just been made one")
}

fn add(sum: &mut Value, part: &Value, members: &[&str]) {
    for &member in members {
        sum[member] = match part[member].as_i64() {
            Some(count) => json!(sum[member].as_i64().unwrap_or(0) + count.max(0)),
            None => json!(sum[member].as_f64().unwrap_or(0.0) + part[member].as_f64().unwrap_or(0.0)),
        };
    }
}
