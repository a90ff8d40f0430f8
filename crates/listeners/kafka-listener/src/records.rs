//! The APIs that write and read messages: Produce, Fetch, and the questions about offsets.
//!
//! A connection keeps a producer or a log handle for each partition that it uses, so a request for known partitions
//! costs no lookup and no task. `kafka-records` converts the messages.
//!
//! | To change | start in |
//! |---|---|
//! | the versions and fields of Produce and Fetch | `requests`, `produce_response`, `fetch_response` |
//! | the order and the answers of Produce | `produce` |
//! | what is checked before a batch is stored | `appending` |
//! | when Fetch answers, and how much | `fetch` |
//! | which partitions a Fetch and its answer may leave out | `fetch_session` |
//! | what a consumer sees of a log | `reading` |
//! | which converted batches are kept | `cache` |
//! | when partitions without clients are loaded | `idle` |
//! | ListOffsets, DeleteRecords and the like | `queries`, `time_search` |

mod appending;
mod cache;
mod changes;
mod failed_batches;
mod fetch;
mod fetch_response;
mod fetch_session;
mod idle;
mod memory;
mod offsets_topic;
mod oversized;
mod partition;
mod prefixes;
mod produce;
mod produce_response;
mod producer_ids;
mod queries;
mod readers;
mod reading;
mod requests;
mod sizes;
mod time_search;
mod transactional;

use std::sync::Arc;
use std::task::Context;

use broker::api::Pool;
use kafka_protocol::messages::ApiKey;
use kafka_records::{Codec, EntryFormat};

use self::partition::Partitions;
use self::producer_ids::ProducerIds;
use crate::{Api, Area, ConnectionState, Sample, Settings, Shared, api};

pub(crate) use network::in_background;

pub(crate) use self::oversized::OversizedRequest;
pub(crate) use self::prefixes::Prefixes;
pub(crate) use self::produce::permitted_topic;
pub(crate) use self::queries::first_offset_from;
pub(crate) use self::readers::{count_readers, list_readers};
pub(crate) use self::reading::{joined_batch, read_options};
pub(crate) use self::requests::{FetchRequest, ProduceRequest};

/// The state of this area that all connections share.
pub(crate) struct Records {
    pub(crate) producer_ids: ProducerIds,
    partitions: Partitions,
    /// Limits the reads for time indexes that are in memory at once.
    indexing: Arc<Pool>,
    /// `None` leaves the choice to the broker.
    entry_format: Option<EntryFormat>,
    /// The codec of all batches that consumers get. `None` keeps the codec of each entry.
    fetch_codec: Option<Codec>,
}

/// The state of this area for one connection. Each part is created by its first request.
#[derive(Default)]
pub(crate) struct RecordsConnection {
    producing: Option<Box<produce::Producing>>,
    fetching: Option<Box<fetch::Fetching>>,
    /// The next Produce request is what an [`OversizedRequest`] has left.
    pub(crate) is_oversized: bool,
}

impl Area for Records {
    type Connection = RecordsConnection;

    const APIS: &'static [Api] = &[
        // Versions 0 to 2 are refused, but old versions of librdkafka do not compress unless they are offered.
        Api::raw(ApiKey::Produce, 0..=13, produce::serve).pipelined(),
        Api::raw(ApiKey::Fetch, 4..=18, fetch::serve),
        api!(ListOffsets, 1..=10, queries::list_offsets),
        api!(DeleteRecords, 0..=2, queries::delete_records),
        api!(InitProducerId, 0..=5, producer_ids::init_producer_id),
        api!(OffsetForLeaderEpoch, 2..=4, queries::offset_for_leader_epoch),
        api!(DescribeProducers, 0..=0, queries::describe_producers),
    ];

    fn new(settings: &Settings) -> Records {
        let codec = settings.records.compression.parse().expect("the configuration has checked the codec");
        let format = Some(&settings.records.entry_format).filter(|name| *name != "auto");
        Records {
            producer_ids: ProducerIds::default(),
            partitions: Partitions::default(),
            indexing: Arc::new(Pool::new(3)),
            entry_format: format.map(|name| name.parse().expect("the configuration has checked the format")),
            fetch_codec: Some(codec).filter(|codec| *codec != Codec::None),
        }
    }

    fn start(shared: &Arc<Shared>) {
        network::allow_conversions(shared.concurrent_conversions());
        idle::start(shared);
        partition::clear_caches_when_reclaimed(shared);
    }

    fn poll_connection(state: &mut ConnectionState, cx: &mut Context<'_>) {
        produce::extend_throttle(state);
        if let Some(fetching) = &mut state.areas.records.fetching {
            fetching.poll_leftovers(&state.outbox, cx);
        }
    }

    fn samples(&self, out: &mut Vec<Sample>) {
        self.partitions.samples(out);
    }
}

impl Drop for RecordsConnection {
    fn drop(&mut self) {
        if self.producing.take().is_some() | self.fetching.take().is_some() {
            kafka_records::release_buffers();
        }
    }
}
