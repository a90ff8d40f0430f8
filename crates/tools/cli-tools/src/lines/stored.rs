//! Reads the stored entries of a partition, from a publish time or from a known entry.

use std::ops::ControlFlow;

use client::{Client, Message, ReceiveError, ScanError, ScanOptions};
use pulsar_proto::TopicName;

use crate::failure::Failure;

/// A ledger id and an entry id.
pub(super) type Position = (i64, i64);

/// An entry that a scan must not begin after.
#[derive(Debug, Clone, Copy)]
pub(super) struct Anchor {
    pub(super) position: Position,
    pub(super) publish_time_ms: u64,
}

/// How long before an anchor's publish time the attempts begin. The last resort is the start of the partition.
const MARGINS_MS: [u64; 5] = [0, 1000, 60_000, 3_600_000, 86_400_000];

const AFTER_ALL: Position = (i64::MAX, i64::MAX);

/// It is small, because most topics have nothing before their log.
const TRIMMED_BUFFER_BYTES: usize = 256 << 10;

pub(super) fn position(message: &Message) -> Position {
    let id = message.id().id();
    (id.ledger_id, id.entry_id)
}

/// Calls `visit` with the messages of each entry, and with the reason if some could not be read.
///
/// A scan finds its start by publish time, and producers' clocks differ. So it is opened again with an earlier time until
/// its first entry proves that it has not begun after `anchor`.
pub(super) async fn read(
    client: &Client,
    partition: &TopicName,
    options: &ScanOptions,
    anchor: Option<Anchor>,
    mut visit: impl AsyncFnMut(&[Message], Option<ReceiveError>) -> Result<ControlFlow<()>, Failure>,
) -> Result<(), Failure> {
    // A compacted topic is read from its start, so no scan begins after the anchor.
    let anchor = anchor.filter(|_| !options.read_compacted);
    let mut margins_ms = MARGINS_MS.into_iter();
    let mut messages = Vec::new();
    let (mut scan, mut next) = loop {
        let attempt = anchor.zip(margins_ms.next());
        let from_ms = attempt.map(|(anchor, margin_ms)| anchor.publish_time_ms.saturating_sub(margin_ms));
        let options = ScanOptions { published_from_ms: from_ms.or(options.published_from_ms), ..options.clone() };
        let mut scan = client.scan(partition.as_str(), options).await?;
        let first = scan.next_entry(&mut messages).await;
        if attempt.is_none_or(|(anchor, _)| messages.first().is_some_and(|one| position(one) <= anchor.position)) {
            break (scan, first);
        }
    };
    loop {
        let error = match next {
            Ok(true) => None,
            Ok(false) => return Ok(()),
            Err(ScanError::Receive(error)) => Some(error),
            Err(error @ ScanError::Stalled { .. }) => return Err(Failure::Run(error.to_string())),
        };
        if visit(&messages, error).await?.is_break() {
            return Ok(());
        }
        next = scan.next_entry(&mut messages).await;
    }
}

/// Like [`read`], for the messages before the log, which only the compacted ledger has.
pub(super) async fn read_trimmed(
    client: &Client,
    partition: &TopicName,
    name: &str,
    mut visit: impl AsyncFnMut(&[Message], Option<ReceiveError>) -> Result<ControlFlow<()>, Failure>,
) -> Result<(), Failure> {
    let options = |read_compacted, buffer_bytes| ScanOptions {
        name: name.to_owned(),
        published_from_ms: None,
        published_within_ms: None,
        read_compacted,
        buffer_bytes,
    };
    let mut log_start = None;
    read(client, partition, &options(true, TRIMMED_BUFFER_BYTES), None, async |messages, error| {
        // The end of this scan is fixed by now, so it has nothing that is published to an empty log later.
        if log_start.is_none() {
            log_start = Some(AFTER_ALL);
            read(client, partition, &options(false, 1), None, async |messages, error| {
                let Some(first) = position_of_entry(messages, error.as_ref()) else {
                    return error.map_or(Ok(ControlFlow::Continue(())), |error| Err(error.into()));
                };
                log_start = Some(first);
                Ok(ControlFlow::Break(()))
            })
            .await?;
        }
        match position_of_entry(messages, error.as_ref()) >= log_start {
            true => Ok(ControlFlow::Break(())),
            false => visit(messages, error).await,
        }
    })
    .await
}

/// Counts the messages that [`read_trimmed`] finds.
pub(super) async fn count_trimmed(client: &Client, partition: &TopicName, name: &str) -> Result<u64, Failure> {
    let mut count = 0;
    read_trimmed(client, partition, name, async |messages, error| {
        count += messages.len() as u64;
        match error {
            // It is reported when the messages are printed.
            None | Some(ReceiveError::Unreadable { .. }) => Ok(ControlFlow::Continue(())),
            Some(error) => Err(error.into()),
        }
    })
    .await?;
    Ok(count)
}

fn position_of_entry(messages: &[Message], error: Option<&ReceiveError>) -> Option<Position> {
    match error {
        Some(ReceiveError::Unreadable { id, .. }) => Some((id.ledger_id, id.entry_id)),
        _ => messages.first().map(position),
    }
}
