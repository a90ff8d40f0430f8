//! Adds entries at a fixed rate from one task, as a broker does, and records their latency.

use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{AddDone, AddSink, LedgerId};
use bytes::Bytes;
use ledger::{EnsembleChangeOutcome, EnsembleSlots, LedgerWriter, Ledgers, NewAdd, NewLedger, WriterEffect};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep_until};

use super::outcome::{NotPassed, Outcome};
use crate::bench::incompressible;
use crate::bench::latencies::Latencies;

// The test program that uses BookKeeper's Java client has the same interval and entry size.
const ADD_INTERVAL: Duration = Duration::from_millis(1);
pub(super) const BYTES: usize = 1024;

/// A load generator that writes a new ledger on three or more bookies.
pub(super) struct Load {
    ledgers: Arc<Ledgers>,
    writer: LedgerWriter,
    slots: EnsembleSlots,
    sink: Arc<dyn AddSink>,
    sender: UnboundedSender<LoadEvent>,
    events: UnboundedReceiver<LoadEvent>,
    effects: Vec<WriterEffect>,
    payload: Bytes,
    began: Instant,
    stats: AddStats,
}

impl Load {
    pub(super) async fn begin(ledgers: Arc<Ledgers>) -> Outcome<Load> {
        let NewLedger { writer, slots } = ledgers.create(Vec::new()).await?;
        let (sender, events) = unbounded_channel();
        Ok(Load {
            ledgers,
            writer,
            slots,
            sink: Arc::new(CompletionSink(sender.clone())),
            sender,
            events,
            effects: Vec::new(),
            payload: incompressible(BYTES),
            began: Instant::now(),
            stats: AddStats::default(),
        })
    }

    pub(super) fn ledger(&self) -> LedgerId {
        self.writer.ledger()
    }

    /// Adds entries at the fixed rate until `work` is done, and then waits until all are confirmed. Returns the latency
    /// statistics of that period and the result of `work`.
    pub(super) async fn run_during<T>(&mut self, work: impl Future<Output = T>) -> Outcome<(AddStats, T)> {
        let (started, mut sent, mut work) = (Instant::now(), 0, pin!(work));
        let mut done = None;
        loop {
            if self.writer.pending() == 0
                && let Some(done) = done
            {
                return Ok((take(&mut self.stats), done));
            }
            // Any branch order is correct: received events stay queued, a due add stays due, and finished work is not
            // polled again.
            tokio::select! {
                result = &mut work, if done.is_none() => done = Some(result),
                Some(event) = self.events.recv() => self.on_event(event),
                () = sleep_until(started + ADD_INTERVAL * sent), if done.is_none() => {
                    let (payload, payload_crc) = (self.payload.clone(), crc32c::crc32c(&self.payload));
                    let owner = self.began.elapsed().as_micros() as u64;
                    self.writer.add(NewAdd { prefix: b"", payload, payload_crc, owner }, &mut self.effects)?;
                    sent += 1;
                }
            }
            self.perform()?;
        }
    }

    fn on_event(&mut self, event: LoadEvent) {
        match event {
            LoadEvent::Added(done) => {
                done.into_iter().for_each(|done| self.writer.on_event(done.into(), &mut self.effects));
            }
            LoadEvent::EnsembleChanged(outcome) => {
                self.writer.on_event(self.slots.apply_change(outcome), &mut self.effects);
            }
        }
    }

    fn perform(&mut self) -> Outcome {
        for effect in self.effects.drain(..) {
            match effect {
                WriterEffect::Send(op) => self.slots.at(op.slot).add(op, &self.sink),
                WriterEffect::Confirmed { owner, .. } => self.stats.confirmed(Duration::from_micros(owner), self.began),
                WriterEffect::Failed { error, .. } => return Err(error.into()),
                WriterEffect::ChangeEnsemble(change) => {
                    let (ledgers, failed_slots) = (self.ledgers.clone(), self.slots.failed_slots(&change));
                    let sender = self.sender.clone();
                    tokio::spawn(async move {
                        let _ = sender.send(LoadEvent::EnsembleChanged(ledgers.replace_bookies(&failed_slots).await));
                    });
                }
                WriterEffect::SendLac(_) => unreachable!("the load never requests an explicit LAC"),
                WriterEffect::Seal { .. } => return Err(NotPassed::Failed("the ledger has ended".to_owned())),
            }
        }
        Ok(())
    }
}

/// A result that arrives asynchronously and is passed to the ledger writer.
enum LoadEvent {
    Added(Vec<AddDone>),
    EnsembleChanged(EnsembleChangeOutcome),
}

/// Forwards the bookies' add responses to the load's task.
struct CompletionSink(UnboundedSender<LoadEvent>);

impl AddSink for CompletionSink {
    fn added(&self, done: Vec<AddDone>) {
        // An error means that the load has ended and needs no result.
        let _ = self.0.send(LoadEvent::Added(done));
    }
}

/// The add latencies and the longest pause that a ledger's writer has observed.
#[derive(Default)]
pub(super) struct AddStats {
    latencies: Latencies,
    last_confirmed: Option<Instant>,
    longest_pause: Duration,
}

impl AddStats {
    fn confirmed(&mut self, sent: Duration, began: Instant) {
        let now = Instant::now();
        let took = (now - began).saturating_sub(sent);
        self.latencies.record(took.as_micros() as u64, 1);
        let pause = self.last_confirmed.replace(now).map_or(Duration::ZERO, |before| now - before);
        self.longest_pause = self.longest_pause.max(pause);
    }
}

impl std::fmt::Display for AddStats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(|share| ms(self.latencies.quantile(share)));
        let (longest, pause) = (ms(self.latencies.max()), ms(self.longest_pause));
        write!(f, "p50 {p50:.1} ms, p99 {p99:.1} ms, p99.9 {p999:.1} ms, longest {longest:.0} ms, ")?;
        write!(f, "longest pause between two confirmations {pause:.0} ms")
    }
}
