//! Messages that a policy or an unavailable topic blocks give way to a smaller tenant that waits for the publish buffer.
//!
//! Only the owner of a topic knows its rate limits. So a link whose clients retry and the owner tell each other this:
//!
//! | Event | Who sends | What | The other |
//! |---|---|---|---|
//! | The link opens. | link | [`RESENDS`] in the producer's metadata | |
//! | A publish is [blocked](broker::api::Debt). | owner | the send error [`HELD`] | counts the topic as blocked |
//! | None is any more. | owner | the send error [`RELEASED`] | |
//! | The link's broker needs its buffer. | link | a close with [`NO_REQUEST`](pulsar_proto::NO_REQUEST) | does as in the next row |
//! | The owner needs its buffer. | owner | a close after the last receipt; it drops what it holds | opens with [`WITHOUT_DEBT`] |
//!
//! An owner that does not know [`RESENDS`] sends none of this.

/// The key in the metadata of a producer that sends again what its owner has dropped.
pub const RESENDS: &str = "hulse.resends";

/// The value of [`RESENDS`] for a producer that is to be refused while its first publish would be blocked.
pub const WITHOUT_DEBT: &str = "without-debt";

/// The texts of the send errors that answer no publish. Their sequence id is [`NO_PUBLISH`].
pub const HELD: &str = "held";
pub const RELEASED: &str = "released";
pub const NO_PUBLISH: u64 = u64::MAX;
