//! InitProducerId: ids for idempotent producers that no broker of the cluster ever gives out again.
//!
//! A broker takes a block of ids from one metadata node. What is left of the block when the broker stops is never used.

use std::ops::Range;

use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse};
use metadata::MetadataStore;
use rand::RngExt as _;
use runtime::random;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::transactional;
use crate::{Code, Cx, Refusal, stored};

const PATH: &str = "/kafka/producer-ids";
const BLOCK: i64 = 1000;

/// A cluster starts at a random id, so that the producers of replicated clusters and of Kafka-on-Pulsar, which counted
/// from 0, are not taken for its own. The ids stay exact in JSON, and far below those that readers see of transactions.
const FIRST_IDS: Range<i64> = 1 << 32..1 << 52;

/// The unused ids of this broker's block.
#[derive(Default)]
pub(crate) struct ProducerIds(Mutex<Range<i64>>);

/// The stored counter.
#[derive(Serialize, Deserialize)]
struct Counter {
    next: i64,
    /// A random number. A store that has lost the answer to a write compares values to learn whether the write took
    /// effect, so two brokers must never write the same value.
    writer: u32,
}

impl ProducerIds {
    /// Returns an id that has never been returned in this cluster.
    pub(crate) async fn next(&self, store: &dyn MetadataStore) -> Result<i64, Refusal> {
        let mut unused = self.0.lock().await;
        if unused.is_empty() {
            let mut first = 0;
            let take_block = |counter: Option<Counter>| {
                first = counter.map_or_else(|| random::Source.random_range(FIRST_IDS), |counter| counter.next);
                Ok(Some(Counter { next: first + BLOCK, writer: random::value() }))
            };
            stored::update(store, PATH, take_block).await?;
            *unused = first..first + BLOCK;
        }
        Ok(unused.next().expect("the block is not empty"))
    }
}

pub(super) async fn init_producer_id(cx: Cx, request: InitProducerIdRequest) -> InitProducerIdResponse {
    if request.transactional_id.is_some() {
        return transactional::init_producer_id(cx, request).await;
    }
    // As in Kafka, a producer that names its old id gets a new one.
    let response = InitProducerIdResponse::default();
    match cx.shared.areas.records.producer_ids.next(&*cx.shared.store).await {
        Ok(id) => response.with_producer_id(id.into()).with_producer_epoch(0),
        Err(refusal) => {
            response.with_error_code(refusal.retried_as(Code::CoordinatorLoadInProgress).code()).with_producer_epoch(-1)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use metadata::{Expected, MemoryStore};

    use super::*;

    #[tokio::test]
    async fn brokers_never_give_out_an_id_twice() {
        let store = MemoryStore::new();
        let golden = r#"{"version":1,"next":5000,"writer":7}"#;
        store.put(PATH, golden.into(), Expected::Absent).await.unwrap();
        let mut ids = BTreeSet::new();
        for _restart in 0..2 {
            let brokers = [ProducerIds::default(), ProducerIds::default()];
            for broker in brokers.iter().cycle().take(3000) {
                assert!(ids.insert(broker.next(&store).await.unwrap()));
            }
        }
        assert_eq!(ids.first(), Some(&5000));
    }
}
