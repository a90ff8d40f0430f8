//! Joins messages that were sent in chunks because they were too large for one entry. No I/O.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use pulsar_proto::MessageId as Id;
use rustc_hash::FxHashMap;

use super::acks::Entry;

/// One chunk as its metadata describes it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chunk<'a> {
    /// What the chunks of one message have in common.
    pub(super) uuid: &'a str,
    /// Counts from 0.
    pub(super) index: i32,
    pub(super) count: i32,
    pub(super) id: Id,
}

/// What a chunk led to.
#[derive(Debug, PartialEq)]
pub(super) enum Joined {
    /// It was the last one: the whole payload, as it was before it was cut.
    Whole(Bytes),
    /// Others are to come.
    More,
    /// One before it is missing. It was sent again, or it comes again with the others.
    Stray,
    /// The message would be larger than the limit; nothing of it is kept.
    TooLarge,
}

/// As many as the original's clients join at a time; beyond it the oldest is given up (and comes again).
const MAX_JOINING: usize = 10;

#[derive(Debug)]
pub(super) struct Chunks {
    limit_bytes: usize,
    /// Oldest first.
    joining: VecDeque<Joining>,
    /// The chunks before the last one, by the last one's entry: they are acknowledged together.
    whole: FxHashMap<Entry, Vec<Id>>,
}

#[derive(Debug)]
struct Joining {
    uuid: String,
    payload: BytesMut,
    ids: Vec<Id>,
}

impl Chunks {
    /// `limit_bytes`: of a whole message.
    pub(super) fn new(limit_bytes: usize) -> Self {
        Chunks { limit_bytes, joining: VecDeque::new(), whole: FxHashMap::default() }
    }

    /// `copies`: entries that hold what another entry holds, too, because their producer sent them again.
    pub(super) fn add(&mut self, chunk: Chunk<'_>, payload: &[u8], copies: &mut Vec<Id>) -> Joined {
        if chunk.index == 0 {
            // From the beginning again; delivered again, or sent again.
            if let Some(place) = self.place(chunk.uuid) {
                let ids = self.joining.remove(place).map(|joining| joining.ids).unwrap_or_default();
                if !ids.contains(&chunk.id) {
                    copies.extend(ids);
                }
            }
            if self.joining.len() == MAX_JOINING {
                self.joining.pop_front();
            }
            let uuid = chunk.uuid.to_owned();
            self.joining.push_back(Joining { uuid, payload: BytesMut::new(), ids: Vec::new() });
        }
        let Some(place) = self.place(chunk.uuid) else { return Joined::Stray };
        let joining = &mut self.joining[place];
        if usize::try_from(chunk.index) != Ok(joining.ids.len()) {
            let is_known = usize::try_from(chunk.index).is_ok_and(|index| index < joining.ids.len());
            if is_known && !joining.ids.contains(&chunk.id) {
                copies.push(chunk.id);
            }
            return Joined::Stray;
        }
        if joining.payload.len().saturating_add(payload.len()) > self.limit_bytes {
            self.joining.remove(place);
            return Joined::TooLarge;
        }
        joining.payload.extend_from_slice(payload);
        if chunk.index + 1 < chunk.count {
            joining.ids.push(chunk.id);
            return Joined::More;
        }
        match self.joining.remove(place) {
            None => Joined::Stray,
            Some(Joining { payload, ids, .. }) => {
                self.whole.insert((chunk.id.ledger_id, chunk.id.entry_id), ids);
                Joined::Whole(payload.freeze())
            }
        }
    }

    fn place(&self, uuid: &str) -> Option<usize> {
        self.joining.iter().position(|joining| joining.uuid == uuid)
    }

    /// The chunks that go with the last one of a message, which is done with.
    pub(super) fn take(&mut self, last: Entry) -> Vec<Id> {
        // Almost always there are none at all.
        if self.whole.is_empty() { Vec::new() } else { self.whole.remove(&last).unwrap_or_default() }
    }

    /// Everything up to here is done with.
    pub(super) fn forget_through(&mut self, last: Entry) {
        self.whole.retain(|entry, _| *entry > last);
    }

    /// Everything that is not whole comes again from its beginning.
    pub(super) fn restart(&mut self) {
        self.joining.clear();
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::MessageId as Id;

    use super::{Chunk, Chunks, Joined};

    /// `a0/3`: chunk 0 of 3 of message `a`, each in an entry of its own. Expected: `=` with the joined payload, `.` more to come,
    /// `?` a stray, `!` too large, behind it entries that are copies.
    fn check(chunks: &str, expected: &str) {
        let mut joiner = Chunks::new(8);
        let told: Vec<String> = chunks
            .split(' ')
            .zip(0..)
            .map(|(chunk, entry)| {
                let (name, count) = chunk.split_once('/').unwrap();
                let (uuid, index) = name.split_at(1);
                let chunk = Chunk {
                    uuid,
                    index: index.parse().unwrap(),
                    count: count.parse().unwrap(),
                    id: Id::new(5, entry, -1),
                };
                let mut copies = Vec::new();
                let told = match joiner.add(chunk, name.as_bytes(), &mut copies) {
                    Joined::Whole(payload) => format!("={}", String::from_utf8(payload.to_vec()).unwrap()),
                    Joined::More => ".".to_owned(),
                    Joined::Stray => "?".to_owned(),
                    Joined::TooLarge => "!".to_owned(),
                };
                copies.iter().fold(told, |told, copy| format!("{told}-{}", copy.entry_id))
            })
            .collect();
        assert_eq!(told.join(" "), expected, "{chunks}");
    }

    #[test]
    fn messages_are_joined_whatever_comes_between() {
        check("a0/3 a1/3 a2/3", ". . =a0a1a2");
        check("a0/2 b0/2 b1/2 a1/2", ". . =b0b1 =a0a1");
        check("a0/1", "=a0");
    }

    #[test]
    fn what_is_sent_again_is_not_joined_twice() {
        check("a0/3 a1/3 a1/3 a2/3", ". . ?-2 =a0a1a2");
        check("a0/3 a1/3 a0/3 a1/3 a2/3", ". . .-0-1 . =a0a1a2");
        check("a0/2 a1/2 a1/2", ". =a0a1 ?");
        check("a1/2", "?");
        check("a0/3 a2/3 a1/3 a2/3", ". ? . =a0a1a2");
    }

    #[test]
    fn memory_is_bounded() {
        check("a0/9 a1/9 a2/9 a3/9 a4/9 a5/9", ". . . . ! ?");
        check("a0/2 b0/2 c0/2 d0/2 e0/2 f0/2 g0/2 h0/2 i0/2 j0/2 k0/2 a1/2 k1/2", ". . . . . . . . . . . ? =k0k1");
    }
}
