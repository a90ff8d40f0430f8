//! Traces of single messages, after Google's Dapper: which entries are traced, what is kept of them, and how that is
//! shown and exported.
//!
//! A shard or a bookie notes what happens to a traced entry as a [`Record`], which is plain numbers and shared names.
//! Records live in a bounded ring of the process's [`Tracer`], and become [`Span`]s only when somebody asks for them or
//! when they are exported. Ids are computed from the entry's ledger and entry id, so nodes agree on them without
//! exchanging anything. The shards feed the tracer in `crates/broker/topics/src/topic/traced.rs`. The crate must not
//! depend on the broker or the bookie.
//!
//! Read `sampling`, `record` and `tree` first. Unit tests are beside the code; `tests/e2e/console/test_tracing.py`
//! tests the binary.
//!
//! # Invariants
//!
//! - An entry that is not traced takes no lock, no allocation and no reading of a clock.
//! - Nothing here can fail or delay a message. What does not fit is dropped and counted.
//! - A tracer that has recorded nothing has no ring memory, and the exporter has no timer while its queue is empty.
//! - A span holds no payload, key or property of a message.
//!
//! # Where to start
//!
//! | To change | Start in |
//! |---|---|
//! | which entries are traced | `sampling`; on a bookie, `commits` |
//! | the names and attributes of spans | `span` |
//! | which step counts as the slowest | `tree` |
//! | the reading of `traceparent` | `context` |
//! | OTLP: the messages, the sending, the `OTEL_*` variables | `otlp`, `export`, `environment` |

mod commits;
mod context;
mod environment;
mod export;
#[doc(hidden)]
pub mod fuzz;
mod ids;
mod otlp;
mod record;
mod recorder;
mod ring;
mod sampling;
mod span;
mod tracer;
mod tree;

pub use self::commits::Commit;
pub use self::context::{Context, EntryDetails};
pub use self::environment::ExportSettings;
pub use self::export::Exporter;
pub use self::ids::{EntryKey, SpanId, TraceId};
pub use self::otlp::to_otlp_json;
pub use self::record::{Acknowledgement, Delivery, Failure, Record, Step, Subject, UNTIL_FLUSH};
pub use self::recorder::Recorder;
pub use self::sampling::{Class, Sampling, Threshold};
pub use self::span::Span;
pub use self::tracer::{Counts, Node, Query, Settings, Tracer};
pub use self::tree::Tree;
