//! The queues from topics to connections, and the limit on the memory they hold.

mod ack_receipt;
mod budget;
mod outbox;
mod slots;
#[cfg(test)]
mod tests;

pub use self::ack_receipt::AckReceipt;
pub use self::budget::OutboundBudget;
pub(crate) use self::outbox::Admission;
pub use self::outbox::{ClientId, Outbox, Outgoing, OutgoingMessage, unpinned};
pub(crate) use self::slots::{OutSlot, Outboxes};
