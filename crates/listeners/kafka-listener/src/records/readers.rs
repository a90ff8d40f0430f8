//! The connections that fetch from each partition, for operators. A consumer without a group is known in no other way.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use network::Question;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::{Cx, Refusal, Shared};

/// The readers of one partition.
#[derive(Default)]
pub(super) struct Readers(Mutex<Vec<Weak<Reader>>>);

/// A connection that is listed until this is dropped.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reader {
    client_id: String,
    address: SocketAddr,
}

impl Readers {
    pub(super) fn add(&self, cx: &Cx) -> Arc<Reader> {
        let reader =
            Arc::new(Reader { client_id: format!("{:.100}", cx.client_id.as_str()), address: cx.client.address });
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|one| one.strong_count() > 0);
        }
        all.push(Arc::downgrade(&reader));
        reader
    }
}

/// Returns the number of connections that read each partition, and of those that read any partition of each
/// partitioned topic. No REST route asks this, so it checks no permission.
pub(crate) fn count_readers(shared: &Shared) -> Value {
    let partitions = shared.areas.records.partitions.with_readers();
    let mut of_topics = BTreeMap::<String, BTreeSet<Arc<Reader>>>::new();
    for partition in partitions.iter().filter(|one| one.name.is_partition()) {
        let readers = of_topics.entry(partition.name.partitioned_topic().to_string()).or_default();
        readers.extend(partition.clients.0.lock().iter().filter_map(Weak::upgrade));
    }
    let of_topics = of_topics.iter().map(|(name, readers)| (name.as_str(), json!(readers.len())));
    partitions.iter().map(|one| (one.name.as_str(), json!(one.readers.load(Relaxed)))).chain(of_topics).collect()
}

/// Returns the connections to this broker that read a topic or partition.
pub(crate) async fn list_readers(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let (topic, mut readers) = (question.topic("topic")?, BTreeMap::<Arc<Reader>, Vec<u32>>::new());
    if Cx::of_operator(shared, question, &topic.namespace()).may_see_clients(topic.as_str()).await? {
        for partition in shared.areas.records.partitions.of_topic(&topic) {
            for reader in partition.clients.0.lock().iter().filter_map(Weak::upgrade) {
                readers.entry(reader).or_default().push(partition.name.partition_index().unwrap_or(0));
            }
        }
    }
    let rows = readers.into_iter().take(question.limit()? + 1).map(|(reader, mut partitions)| {
        partitions.sort_unstable();
        json!({ "clientId": reader.client_id, "address": reader.address, "partitions": partitions })
    });
    Ok(rows.collect())
}
