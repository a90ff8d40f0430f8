//! Turns `--offset` and `--last` of `hulse tail` into the offsets that are printed of one partition.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};

use client::{Client, ReceiveError, ScanOptions};
use pulsar_proto::TopicName;

use super::offsets::{self, Offsets, Place};
use super::rest::Rest;
use super::stored::{self, Anchor};
use crate::failure::Failure;

/// The limit of `--last`. The offset of each of these messages is kept in memory.
pub(super) const MAX_LAST: u64 = 1_000_000;

/// The offsets to print, and where to begin reading. Without an anchor, that is the start of the partition.
pub(super) struct Selection {
    pub(super) offsets: Range<u64>,
    pub(super) anchor: Option<Anchor>,
    /// How many fewer messages there are than `--last` has asked for.
    pub(super) missing: u64,
}

/// Selects everything from an offset on.
pub(super) async fn from_offset(rest: &mut Rest, partition: &TopicName, offset: u64) -> Result<Selection, Failure> {
    let stored = offsets::stored_range(rest, partition).await?;
    if offset > stored.end {
        return Err(Failure::Usage(format!("{partition} has no offset {offset}: its next one is {}", stored.end)));
    }
    Ok(Selection { offsets: offset..u64::MAX, anchor: anchor(rest, partition, &stored, offset).await?, missing: 0 })
}

/// Selects the last `count` messages that a consumer gets.
///
/// Transaction markers, aborted messages and compacted ones have offsets too. So the messages are counted, in a range
/// that grows until it has enough.
pub(super) async fn last(
    client: &Client,
    rest: &mut Rest,
    partition: &TopicName,
    options: &ScanOptions,
    count: u64,
) -> Result<Selection, Failure> {
    let stored = offsets::stored_range(rest, partition).await?;
    // A compacted ledger is always read from its start.
    let mut length = if options.read_compacted { u64::MAX } else { count };
    loop {
        let anchor = anchor(rest, partition, &stored, stored.end.saturating_sub(length)).await?;
        let mut offsets = Offsets::new(!options.read_compacted);
        let mut found = VecDeque::new();
        stored::read(client, partition, options, anchor, async |messages, error| {
            for place in offsets.of_entry(rest, messages).await {
                if let Place::At(offset) = place {
                    found.push_back(offset);
                }
                if found.len() as u64 > count {
                    found.pop_front();
                }
            }
            match error {
                // It is reported when the messages are printed.
                Some(ReceiveError::Unreadable { .. }) => offsets.forget_counts(),
                Some(error) => return Err(error.into()),
                None => {}
            }
            Ok(if rest.is_available() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
        .await?;
        if !rest.is_available() {
            return Err(offsets::unknown(partition.as_str(), "the REST API has failed"));
        }
        if found.len() as u64 == count || anchor.is_none() {
            let first = found.front().copied().unwrap_or(stored.start);
            let end = found.back().map_or(first, |last| last + 1);
            let anchor = self::anchor(rest, partition, &stored, first).await?;
            return Ok(Selection { offsets: first..end, anchor, missing: count - found.len() as u64 });
        }
        length = length.saturating_mul(4);
    }
}

async fn anchor(
    rest: &mut Rest,
    partition: &TopicName,
    stored: &Range<u64>,
    offset: u64,
) -> Result<Option<Anchor>, Failure> {
    if offset <= stored.start {
        return Ok(None);
    }
    offsets::anchor(rest, partition, offset.min(stored.end.saturating_sub(1))).await
}
