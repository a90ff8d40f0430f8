//! Arranges the spans of one entry, gathered from several nodes, as a tree, and finds its slowest step.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::ids::{SpanId, TraceId};
use crate::span::{self, Span};

/// The trace of one entry.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Tree {
    pub trace_id: TraceId,
    /// Each span is followed by its descendants. Siblings are in the order of their start.
    pub spans: Vec<Branch>,
    pub slowest: Slowest,
}

/// A span with its place in the tree.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Branch {
    #[serde(flatten)]
    pub span: Span,
    pub depth: usize,
    /// The part of the duration that no child covers.
    pub own_us: u64,
    /// The bookie, subscription or cluster that tells the span from others of its name.
    pub about: Option<String>,
}

/// The span with the most time of its own.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Slowest {
    pub span_id: SpanId,
    pub own_us: u64,
    /// What the time was spent on, as the words that follow "spent".
    pub cause: String,
}

impl Tree {
    /// Returns `None` if there are no spans. A span whose parent is missing becomes a root.
    pub fn of(mut spans: Vec<Span>) -> Option<Tree> {
        let mut seen = BTreeSet::new();
        spans.sort_by_key(|span| span.start_us);
        spans.retain(|span| seen.insert(span.span_id));
        // A bookie does not know the trace id of the producer.
        let known = spans.iter().find(|span| span.name == span::RECEIVE);
        let trace_id = known.or_else(|| spans.iter().find(|span| span.topic.is_some())).or(spans.first())?.trace_id;
        let roots = spans.extract_if(.., |span| span.parent_span_id.is_none_or(|parent| !seen.contains(&parent)));
        let mut branches = Vec::new();
        for root in roots.collect::<Vec<_>>() {
            descend(root, 0, &mut spans, &mut branches);
        }
        branches.iter_mut().for_each(|branch| branch.span.trace_id = trace_id);
        let Branch { span, own_us, .. } = branches.iter().max_by_key(|branch| branch.own_us)?;
        let is_late = |other: &Branch| {
            other.span.bookie() == span.bookie() && other.span.attributes.get(span::AFTER_QUORUM) == Some(&true.into())
        };
        let remark = if branches.iter().any(is_late) { ", after the quorum: it did not delay the receipt" } else { "" };
        let slowest = Slowest { span_id: span.span_id, own_us: *own_us, cause: cause(span) + remark };
        Some(Tree { trace_id, spans: branches, slowest })
    }
}

/// Moves `parent` and its descendants from `rest`, which is sorted by start, to `out`.
fn descend(parent: Span, depth: usize, rest: &mut Vec<Span>, out: &mut Vec<Branch>) {
    // No real trace is this deep. The spans come from other processes, and must not be able to exhaust the stack.
    const MAX_DEPTH: usize = 16;
    let is_child = |span: &mut Span| depth < MAX_DEPTH && span.parent_span_id == Some(parent.span_id);
    let mut children: Vec<Span> = rest.extract_if(.., is_child).collect();
    let (mut covered_us, mut until_us) = (0, parent.start_us);
    for child in &mut children {
        if child.name == span::BOOKIE_WRITE {
            correct_clock(&parent, child, rest);
        }
        let end_us = child.end_us().min(parent.end_us());
        covered_us += end_us.saturating_sub(child.start_us.max(until_us));
        until_us = until_us.max(end_us);
    }
    let about = [span::BOOKIE, span::SUBSCRIPTION, span::CLUSTER].iter().find_map(|name| parent.text(name));
    let (about, own_us) = (about.map(str::to_owned), parent.duration_us.saturating_sub(covered_us));
    out.push(Branch { span: parent, depth, own_us, about });
    children.into_iter().for_each(|child| descend(child, depth + 1, rest, out));
}

/// A bookie works between the request and the answer. If its clock says otherwise, its spans are moved to the middle.
fn correct_clock(request: &Span, work: &mut Span, rest: &mut [Span]) {
    if work.start_us >= request.start_us && work.end_us() <= request.end_us() {
        return;
    }
    let start_us = request.start_us.saturating_add(request.duration_us.saturating_sub(work.duration_us) / 2);
    let (shift_us, id) = (start_us.wrapping_sub(work.start_us), work.span_id);
    work.attributes.insert(span::CLOCK_SHIFT.to_owned(), shift_us.cast_signed().into());
    for span in rest.iter_mut().filter(|span| span.parent_span_id == Some(id)).chain([work]) {
        span.start_us = span.start_us.wrapping_add(shift_us);
    }
}

fn cause(span: &Span) -> String {
    let text = |attribute| span.text(attribute).unwrap_or_default();
    let (bookie, node) = (text(span::BOOKIE), &span.node);
    match &*span.name {
        span::RECEIVE => format!("in broker {node}, which was busy or waited for a new ledger"),
        span::APPEND => "waiting for the bookies, for an earlier entry, or for a new ledger or bookie".to_owned(),
        span::BOOKIE_ADD => format!("waiting for bookie {bookie}"),
        span::BOOKIE_WRITE => format!("in the queue of bookie {bookie}"),
        span::COMMIT => format!("in the write and fsync of bookie {bookie}"),
        span::DISPATCH if text(span::READ_FROM) == "storage" => "reading the entry from storage".to_owned(),
        span::DISPATCH => format!("in broker {node}, handing the entry to a consumer"),
        span::ACK => format!("storing the acknowledgement of subscription {}", text(span::SUBSCRIPTION)),
        span::REPLICATE => format!("waiting for cluster {}", text(span::CLUSTER)),
        other => format!("in {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Record, Step};
    use crate::span::spans_of;
    use crate::tracer::Tracer;

    /// A publish to the bookies `b1` and `b2` that begins at 1 s and is confirmed after `quorum_ms`. `b2` answers after
    /// 1 ms, and `b1` after 302 ms, of which its fsync takes `sync_ms`. The clock of `b1` is 5 s ahead.
    fn tree(quorum_ms: u64, sync_ms: u32) -> Tree {
        let record = |start_us: u64, took_ms: u64, step| Record {
            start_us,
            end_us: start_us + took_ms * 1000,
            step,
            ..Record::example(1)
        };
        let add = |bookie: &str, took_ms| {
            let step =
                Step::BookieAdd { bookie: bookie.into(), rank: 0, is_after_quorum: took_ms > quorum_ms, failure: None };
            record(1_000_000, took_ms, step)
        };
        let mut publish = Record::example(1).step;
        if let Step::Publish { append_us, .. } = &mut publish {
            *append_us = Some(quorum_ms as u32 * 1000);
        }
        let write = Step::BookieWrite { write_us: 0, sync_us: sync_ms * 1000, entries: 1, bytes: 1, is_durable: true };
        let records = [
            record(6_000_000, sync_ms.into(), write),
            add("b2", 1),
            add("b1", 302),
            record(1_000_000, quorum_ms, publish),
        ];
        Tree::of(records.iter().flat_map(|record| spans_of(record, &Tracer::example(Some("broker")))).collect())
            .unwrap()
    }

    #[test]
    fn spans_are_nested_and_a_wrong_clock_is_corrected() {
        let lines = tree(302, 300).spans.into_iter().map(|Branch { span, depth, own_us, about }| {
            format!("{depth} {} {} {} {own_us}", span.name, about.unwrap_or_default(), span.start_us)
        });
        let expected = [
            "0 broker.receive  1000000 0",
            "1 ledger.append  1000000 0",
            "2 bookie.add b2 1000000 1000",
            "2 bookie.add b1 1000000 2000",
            "3 bookie.write b1 1001000 0",
            "4 journal.commit b1 1001000 300000",
        ];
        assert_eq!(lines.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_step_with_the_most_time_of_its_own_is_the_cause() {
        assert_eq!(tree(302, 300).slowest.cause, "in the write and fsync of bookie b1");
        assert_eq!(tree(302, 1).slowest.cause, "waiting for bookie b1");
        assert_eq!(tree(1, 1).slowest.cause, "waiting for bookie b1, after the quorum: it did not delay the receipt");
        assert!(tree(1000, 1).slowest.cause.contains("for an earlier entry"));
        assert!(Tree::of(Vec::new()).is_none());
    }
}
