//! DescribeClientQuotas and AlterClientQuotas. Quotas apply across tenants, so they belong to the superusers.

use std::collections::BTreeMap;

use authorization::Permission;
use broker::api::Resource;
use kafka_protocol::messages::alter_client_quotas_request::{EntryData, OpData};
use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest, DescribeClientQuotasResponse,
    alter_client_quotas_response as altered, describe_client_quotas_response as described,
};

use super::{Direction, Entity, MAX_NAME_BYTES, Name, PATH, Record, load};
use crate::admin::{invalid_request, outcome};
use crate::{Code, Cx, Refusal, stored, text};

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";

const KEYS: [(Direction, &str); 2] =
    [(Direction::Produce, "producer_byte_rate"), (Direction::Fetch, "consumer_byte_rate")];

// Kafka's numbers for the ways in which a filter matches a name.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;
const ANY: i8 = 2;

/// Half of what a node of the metadata store holds.
const MAX_BYTES: usize = 512 << 10;

/// A new rate in bytes per second, or its removal.
type RateChange = (Direction, Option<u64>);

impl Entity {
    /// Returns the types and names as Kafka has them, where the default has no name.
    fn parts(&self) -> impl Iterator<Item = (&'static str, Option<&str>)> {
        [(USER, &self.user), (CLIENT_ID, &self.client_id)].into_iter().filter_map(|(kind, name)| match name {
            Name::Absent => None,
            Name::Default => Some((kind, None)),
            Name::Exact(name) => Some((kind, Some(name.as_str()))),
        })
    }
}

pub(super) async fn describe(cx: Cx, request: DescribeClientQuotasRequest) -> DescribeClientQuotasResponse {
    let mut response = DescribeClientQuotasResponse::default().with_entries(None);
    let found = matching(&cx, &request).await.map(|entries| response.entries = Some(entries));
    (response.error_code, response.error_message) = outcome(found);
    response
}

/// Other roles than superusers see only the quotas that name them.
async fn matching(cx: &Cx, request: &DescribeClientQuotasRequest) -> Result<Vec<described::EntryData>, Refusal> {
    let mut filters = BTreeMap::new();
    for one in &request.components {
        let (kind, name) = (one.entity_type.as_str(), one._match.as_deref());
        let is_valid = matches!(
            (kind, one.match_type, name),
            (USER | CLIENT_ID | IP, EXACT, Some(_)) | (USER | CLIENT_ID | IP, DEFAULT | ANY, None)
        );
        if !is_valid || filters.insert(kind, (one.match_type != ANY).then_some(name)).is_some() {
            return Err(invalid_request(
                "a filter has `user`, `client-id` or `ip` at most once, and a name only if it is exact",
            ));
        }
    }
    let sees_all = cx.may(Permission::SuperUser, Resource::Cluster).await?;
    let mut quotas = load(&cx.shared).await?.quotas;
    quotas.retain(|(entity, _)| {
        let passes = |(kind, name): &(&str, Option<&str>)| {
            filters.get(kind).is_some_and(|wanted| wanted.is_none_or(|wanted| wanted == *name))
        };
        entity.parts().filter(passes).count() == filters.len()
            && (!request.strict || entity.parts().count() == filters.len())
            && (sees_all || entity.parts().any(|part| part == (USER, cx.client.caller.role())))
    });
    let entries = quotas.iter().map(|(entity, rates)| {
        let parts = entity.parts().map(|(kind, name)| {
            described::EntityData::default().with_entity_type(kind.into()).with_entity_name(name.map(text))
        });
        let values = KEYS.into_iter().filter_map(|(direction, key)| {
            Some(described::ValueData::default().with_key(key.into()).with_value(*rates.get(&direction)? as f64))
        });
        described::EntryData::default().with_entity(parts.collect()).with_values(values.collect())
    });
    Ok(entries.collect())
}

pub(super) async fn alter(cx: Cx, request: AlterClientQuotasRequest) -> AlterClientQuotasResponse {
    let mut response = AlterClientQuotasResponse::default();
    for entry in request.entries {
        let (mut result, mut path) = (altered::EntryData::default(), "quotas".to_owned());
        for part in &entry.entity {
            path.extend(["/", part.entity_type.as_str(), "/", part.entity_name.as_deref().unwrap_or("<default>")]);
            let named = altered::EntityData::default().with_entity_name(part.entity_name.clone());
            result.entity.push(named.with_entity_type(part.entity_type.clone()));
        }
        let change = crate::audit::list(entry.ops.iter().map(|operation| match operation.remove {
            true => format!("{:.256}=<default>", operation.key.as_str()),
            false => format!("{:.256}={}", operation.key.as_str(), operation.value),
        }));
        let audit = cx.audit("AlterClientQuotas", path).with_change(change).unless(request.validate_only);
        (result.error_code, result.error_message) =
            outcome(audit.end(alter_one(&cx, &entry, request.validate_only).await));
        response.entries.push(result);
    }
    response
}

async fn alter_one(cx: &Cx, entry: &EntryData, validates_only: bool) -> Result<(), Refusal> {
    cx.authorize(Permission::SuperUser, Resource::Cluster, Code::ClusterAuthorizationFailed).await?;
    let (entity, changes) = parse_change(entry)?;
    if validates_only {
        return Ok(());
    }
    let change = |record: Option<Record>| {
        let mut quotas: BTreeMap<_, _> = record.unwrap_or_default().quotas.into_iter().collect();
        let rates = quotas.entry(entity.clone()).or_default();
        for (direction, rate) in &changes {
            rates.remove(direction);
            rates.extend(rate.map(|rate| (*direction, rate)));
        }
        let record = Record { quotas: quotas.into_iter().filter(|(_, rates)| !rates.is_empty()).collect() };
        if stored::encode(&record).len() > MAX_BYTES {
            return Err(invalid_request(format!("the quotas would exceed {MAX_BYTES} bytes: use defaults instead")));
        }
        Ok(Some(record).filter(|record| !record.quotas.is_empty()))
    };
    stored::update(&*cx.shared.store, PATH, change).await?;
    load(&cx.shared).await.map(drop)
}

/// Makes the checks of a change that depend neither on its client nor on the stored quotas.
pub(crate) fn check_change(entry: &EntryData) -> Result<(), Refusal> {
    parse_change(entry).map(drop)
}

fn parse_change(entry: &EntryData) -> Result<(Entity, Vec<RateChange>), Refusal> {
    let entity = entity_of(entry).ok_or_else(|| {
        invalid_request(format!("a quota names a `user`, a `client-id` or both, with 1 to {MAX_NAME_BYTES} bytes each"))
    })?;
    let changes = entry.ops.iter().filter_map(|op| change_of(op).transpose()).collect::<Result<Vec<_>, _>>()?;
    Ok((entity, changes))
}

fn entity_of(entry: &EntryData) -> Option<Entity> {
    let mut entity = Entity::default();
    for part in &entry.entity {
        let name = match part.entity_name.as_deref() {
            Some(name) if !(1..=MAX_NAME_BYTES).contains(&name.len()) => return None,
            Some(name) => Name::Exact(name.to_owned()),
            None => Name::Default,
        };
        match part.entity_type.as_str() {
            USER if entity.user == Name::Absent => entity.user = name,
            CLIENT_ID if entity.client_id == Name::Absent => entity.client_id = name,
            _ => return None,
        }
    }
    (!entry.entity.is_empty()).then_some(entity)
}

/// Removing a quota that cannot exist changes nothing.
fn change_of(op: &OpData) -> Result<Option<RateChange>, Refusal> {
    let key = op.key.as_str();
    match KEYS.into_iter().find(|(_, known)| *known == key).map(|(direction, _)| direction) {
        direction if op.remove => Ok(direction.map(|direction| (direction, None))),
        Some(direction) if op.value >= 1.0 && op.value.fract() == 0.0 => {
            Ok(Some((direction, Some(op.value as i64 as u64))))
        }
        Some(_) => Err(invalid_request(format!("`{key}` must be a whole number above 0"))),
        None => Err(invalid_request(format!(
            "the quota `{key:.100}` is not supported: use `producer_byte_rate` or `consumer_byte_rate`"
        ))),
    }
}
