//! Maps new fields by their schema. Left alone, the server goes by the first value: text that looks like a date makes
//! a field of dates, a decimal that is written as text makes one of text, and a double makes one of 32 bits.

use std::borrow::Cow;
use std::hash::{BuildHasher as _, Hash};

use connector::changes::Action;
use connector::values::{Shape, Type, change};
use connector::{Error, Record, Value, json};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, StatusCode};
use tracing::warn;

use super::{Elasticsearch, IndexName, MAX_KNOWN_INDEXES};
use crate::transport::{self, Reply};

/// The members of a mapping with which the index's owner decides about new fields.
const OWN_RULES: [&str; 7] =
    ["dynamic", "dynamic_templates", "dynamic_date_formats", "numeric_detection", "enabled", "runtime", "subobjects"];

#[derive(Clone, Copy)]
struct Rules {
    /// A dated index must agree with the earlier ones, in which the server may have found dates in text.
    maps_text: bool,
    json_is_text: bool,
}

impl Elasticsearch {
    /// Maps the fields that a record declares and its index lacks, once for each schema and index.
    pub(super) async fn declare(&mut self, record: &Record) -> Result<(), Error> {
        let table = record.source_table().filter(|_| self.changes.is_enabled());
        if table.is_none() && record.value.shape().is_none() || record.value.is_tombstone() {
            return Ok(());
        }
        let index = self.index.of(record.message.topic(), record.time_ms());
        let pair = self.declared.hasher().hash_one((&index, schema_of(record)));
        if self.declared.contains(&pair) {
            return Ok(());
        }
        let shape = match (table, self.changes.action(record)) {
            (Some(table), Ok(Action::Upsert { .. })) => Some(Cow::Owned(Shape::of_columns(&table.columns))),
            (_, Ok(Action::Delete { .. })) => return Ok(()),
            _ => record.value.shape().map(|shape| Cow::Borrowed(&**shape)),
        };
        let rules = Rules { maps_text: !matches!(self.index, IndexName::Dated(_)), json_is_text: table.is_some() };
        if let Some(shape) = shape.filter(|shape| matches!(**shape, Shape::Record(_)))
            && rules.missing(&shape, &Value::Null).is_some()
        {
            let reply = self.extend_mapping(&index, &shape, rules).await?;
            if reply.status.is_client_error() && reply.status != StatusCode::TOO_MANY_REQUESTS {
                warn!(%index, status = %reply.status, "cannot map the fields of a schema, so their first values decide");
            } else {
                reply.successful()?;
            }
        }
        if self.declared.len() == MAX_KNOWN_INDEXES {
            self.declared.clear();
        }
        self.declared.insert(pair);
        Ok(())
    }

    /// Returns the server's last answer.
    async fn extend_mapping(&self, index: &str, shape: &Shape, rules: Rules) -> Result<Reply, Error> {
        let send = |method, path: &[&str], body: Value| {
            let request = self.request(method, path, &[]).header(CONTENT_TYPE, "application/json");
            transport::send(request.body(body.to_string()))
        };
        let read = || transport::send(self.request(Method::GET, &[index], &[]));
        let mut reply = read().await?;
        if reply.status == StatusCode::NOT_FOUND {
            // This stores nothing, but creates the index if the first document would.
            send(Method::POST, &[index, "_update", "none"], json!({"doc": {}})).await?;
            reply = read().await?;
        }
        if reply.status != StatusCode::OK {
            return Ok(reply);
        }
        let Some((name, found)) = reply.json::<std::collections::BTreeMap<String, Value>>()?.pop_last() else {
            return Ok(reply);
        };
        // A pipeline may change the types.
        let has_pipeline =
            ["default_pipeline", "final_pipeline"].iter().any(|key| found["settings"]["index"][key].is_string());
        match rules.missing(shape, &found["mappings"]).filter(|_| !has_pipeline) {
            Some(mapping) => send(Method::PUT, &[&name, "_mapping"], mapping).await,
            None => Ok(reply),
        }
    }
}

fn schema_of(record: &Record) -> impl Hash {
    (record.message.topic(), record.message.schema_version, record.property(change::TYPES))
}

impl Rules {
    /// Returns what must be added to the `existing` mapping of a field, which is null if there is none.
    fn missing(self, shape: &Shape, existing: &Value) -> Option<Value> {
        let text = || json!({"type": "text", "fields": {"keyword": {"type": "keyword", "ignore_above": 256}}});
        match shape {
            Shape::List(items) => self.missing(items, existing),
            Shape::Record(fields)
                if existing["type"].is_null() && OWN_RULES.iter().all(|key| existing[key].is_null()) =>
            {
                // The server has its own meaning for names such as `_id`, `@timestamp` and `a.b`.
                let plain = fields.iter().filter(|(name, _)| !name.starts_with(['_', '@']) && !name.contains('.'));
                let new = plain
                    .filter_map(|(name, of)| Some((name.clone(), self.missing(of, &existing["properties"][name])?)));
                let new: serde_json::Map<_, _> = new.collect();
                (!new.is_empty()).then(|| json!({"properties": new}))
            }
            Shape::Scalar(of) if existing.is_null() => match of {
                Type::Text | Type::Set if self.maps_text => Some(text()),
                Type::Json if self.maps_text && self.json_is_text => Some(text()),
                Type::Float => Some(json!({"type": "float"})),
                Type::Double | Type::Decimal(None | Some((_, 1..))) => Some(json!({"type": "double"})),
                Type::Decimal(Some((..=18, 0))) => Some(json!({"type": "long"})),
                Type::Unsigned => Some(json!({"type": "unsigned_long"})),
                _ => None,
            },
            Shape::Record(_) | Shape::Scalar(_) | Shape::Map(_) => None,
        }
    }
}
