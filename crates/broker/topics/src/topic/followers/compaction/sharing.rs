//! Delivers the [trimmed backlog](super::trimmed) of a Shared subscription, as Kafka's share groups need it. Unlike a
//! subscription that reads compacted, it takes everything else from the log.

use managed_ledger::{Entry, Position};

use super::{CompactedLedgerState, Compaction, Source};
use crate::background_tasks::BackgroundTask;
use crate::background_tasks::compacted::ReadCompacted;
use crate::subscription::{ReadKind, ReadRequest, Subscription};
use crate::topic::dispatch::deliver_entry;
use crate::topic::traced::TopicTraces;
use crate::topic::{ShardContext, TopicLog};

impl Compaction {
    /// Starts a read of the compacted ledger if the subscription's next entries exist only there.
    pub(in crate::topic) fn shared_source(
        &self,
        subscription: &mut Subscription,
        request: &ReadRequest,
        ctx: &mut ShardContext<'_>,
    ) -> Source {
        let Some(backlog) = &subscription.trimmed else { return Source::Log };
        let Some(unread) = backlog.shared_from else { return Source::Log };
        let (from, max_entries) = match request.kind {
            ReadKind::Next => (backlog.next(unread), request.entries),
            ReadKind::Replay => (backlog.next(request.from).filter(|from| *from == request.from), 1),
        };
        match (from, &self.latest) {
            (None, _) | (_, CompactedLedgerState::None) => return Source::Log,
            (Some(_), CompactedLedgerState::Opening(_) | CompactedLedgerState::Unreadable { .. }) => {}
            (Some(from), CompactedLedgerState::Open(compacted)) => {
                let (compacted, reader) = (compacted.clone(), subscription.reader);
                let max_bytes = ctx.env.config.dispatcher_max_read_bytes;
                let read = ReadCompacted { compacted, reader, from, at: None, max_entries, max_bytes };
                ctx.background_tasks.push(BackgroundTask::Read(read));
                subscription.reading = Some((from, request.kind));
            }
        }
        Source::Later
    }
}

/// Dispatches the first entries that the compacted ledger has from `from` on.
pub(super) fn deliver(
    subscription: &mut Subscription,
    (mut from, kind): (Position, ReadKind),
    entries: Vec<Entry>,
    log: &mut TopicLog,
    traces: &mut TopicTraces,
    ctx: &mut ShardContext<'_>,
) {
    let Some(mut backlog) = subscription.trimmed.take() else { return };
    let in_log = subscription.read_position();
    // What compaction has removed never returns, so it needs no acknowledgement.
    let mut has_changed = entries.is_empty() && backlog.acknowledge(&(from..Position::LATEST));
    subscription.begin_batch();
    for entry in entries {
        let position = entry.position;
        has_changed |= backlog.acknowledge(&(from..position));
        let is_wanted = backlog.next(position) == Some(position) && subscription.wants(kind, position);
        subscription.skip_range(ReadKind::Next, from, position);
        let goes_on = !is_wanted || deliver_entry(subscription, log, traces, kind, entry, ctx);
        // The read position tells whether the entry at which dispatch stops was sent.
        from = if goes_on { position.next_entry() } else { subscription.read_position() };
        if !goes_on {
            break;
        }
    }
    subscription.skip_range(ReadKind::Next, from, in_log);
    if kind == ReadKind::Next {
        backlog.shared_from = Some(from);
    }
    if has_changed {
        backlog.store(subscription.cursor, None, log, ctx);
    }
    subscription.trimmed = Some(backlog);
}
