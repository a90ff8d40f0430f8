//! The connection from a replicator to a remote topic, and what can go wrong on it.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use pulsar_proto::{Command, FrameDecoder, PayloadBlock};
use rand::RngExt;
use rand::rngs::SmallRng;
use replication::Event;

use super::topic::Topic;
use super::{InjectedBug, World};
use crate::invariant::{InvariantError, ensure_invariant};

const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// One direction between two clusters. A remote topic has at most one producer of a name, so a new one ends the old.
#[derive(Default)]
pub(super) struct Link {
    state: State,
    /// Whether the replicator has given the producer up. Its entries may still arrive.
    is_abandoned: bool,
    wants_producer: bool,
    /// The entries on their way, with their sequence ids.
    entries: VecDeque<(u64, PayloadBlock)>,
    answers: VecDeque<Event>,
    /// The answers that have reached the replicator's broker.
    pub(super) arrived: Vec<Event>,
    /// Nothing moves before this time.
    delayed_until_ms: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// Whatever is sent is lost.
    #[default]
    Closed,
    Open,
    /// An entry was refused, and so are all later ones.
    Refusing,
}

impl Link {
    pub(super) fn connect(&mut self) {
        self.wants_producer = true;
    }

    pub(super) fn abandon(&mut self, world: &World) {
        (self.is_abandoned, self.wants_producer) = (true, false);
        self.arrived.clear();
        if !world.has(InjectedBug::KeepsOldReceipts) {
            self.answers.clear();
        }
    }

    pub(super) fn close_remotely(&mut self) {
        self.entries.clear();
        self.state = State::Closed;
        self.answer(Event::Failed { reason: "closed".to_owned() });
    }

    pub(super) fn send(&mut self, frames: Bytes, world: &World) -> Result<(), InvariantError> {
        let mut frames = BytesMut::from(frames);
        while let Ok(Some(frame)) = FrameDecoder::new(MAX_MESSAGE_BYTES).decode(&mut frames) {
            let (Command::Send(send), Some(block)) = (frame.command, frame.payload) else { break };
            ensure_invariant!(block.verify().is_ok(), "a copy has a wrong checksum");
            if world.has(InjectedBug::ConfirmsOnSend) {
                self.arrived.push(Event::Stored { first: send.sequence_id, count: 1 });
            }
            if self.state != State::Closed {
                self.entries.push_back((send.sequence_id, block));
            }
        }
        ensure_invariant!(frames.is_empty(), "a replicator has sent something other than SEND frames");
        Ok(())
    }

    /// Moves some entries and answers, or all of them without `faults`.
    pub(super) fn carry(
        &mut self,
        remote: &mut Topic,
        world: &mut World,
        mut faults: Option<&mut SmallRng>,
    ) -> Result<(), InvariantError> {
        let mut happens = |chance: f64| faults.as_mut().is_some_and(|random| random.random_bool(chance));
        if happens(0.004) {
            self.delayed_until_ms = world.now_ms + 3000;
        }
        if world.now_ms < self.delayed_until_ms {
            return Ok(());
        }
        if happens(0.006) {
            world.count("link lost");
            self.answers.clear();
            self.close_remotely();
            if happens(0.1) {
                // Nobody is told.
                self.answers.clear();
            }
        } else if happens(0.004) && !self.is_abandoned {
            // Only the replicator's end notices, and what it has sent is still on its way.
            self.arrived.push(Event::Failed { reason: "timeout".to_owned() });
            return Ok(());
        }
        while !happens(0.5)
            && let Some((sequence_id, block)) = self.entries.pop_front()
        {
            if self.state == State::Refusing || happens(0.01) {
                world.count("entry refused");
                if !world.has(InjectedBug::StoresAfterRefusal) {
                    self.state = State::Refusing;
                }
                self.answer(Event::Failed { reason: "refused".to_owned() });
                continue;
            }
            if self.is_abandoned {
                world.count("late entry");
            }
            remote.store_copy(block, world)?;
            self.answer(Event::Stored { first: sequence_id, count: 1 });
        }
        if self.wants_producer && !happens(0.5) {
            self.entries.clear();
            (self.wants_producer, self.is_abandoned, self.state) = (false, false, State::Open);
            self.answers.push_front(Event::Connected { producer_id: 1, max_message_bytes: MAX_MESSAGE_BYTES });
        }
        while !self.is_abandoned
            && !happens(0.5)
            && let Some(answer) = self.answers.pop_front()
        {
            if matches!(answer, Event::Stored { .. }) && happens(0.1) {
                // The receipt comes after later ones, and sometimes twice.
                self.answers.push_back(answer.clone());
                if happens(0.5) {
                    continue;
                }
                world.count("receipt repeated");
            }
            self.arrived.push(answer);
        }
        Ok(())
    }

    fn answer(&mut self, event: Event) {
        if !self.is_abandoned {
            self.answers.push_back(event);
        }
    }
}
