//! Parsed copies of nodes, and the rules that keep a read from undoing a change.
//!
//! | A copy that | Is a | Its rule |
//! |---|---|---|
//! | has all nodes of its kind, and reads each change | [`Mirror`] | One reading runs at a time, and reads all that was noted before it began. |
//! | has what was asked for, and drops what has changed | [`Cache`] | A read enters only if nothing newer is known of its key. |
//!
//! Neither knows whether the watches have reported everything. A final answer first waits for a proof of that, and then for
//! the mirror. [`RecordMirror`] is a complete mirror for the children of one node.

mod cache;
mod readings;
mod records;

use std::future::poll_fn;
use std::task::{Context, Poll};

use parking_lot::Mutex;

pub use self::cache::{Cache, Fill};
use self::readings::Readings;
pub use self::readings::Unread;
pub use self::records::{Copied, Mirrored, RecordMirror, Update};
use crate::{Event, Watch};

/// Knows what a parsed copy has to read again. `K` names one part of the copy. The owner keeps the copy itself, and changes
/// it only during a [`Reading`] or a [turn](Self::turn), so an older value never replaces a newer one.
pub struct Mirror<K> {
    state: Mutex<State<K>>,
    turn: tokio::sync::Mutex<()>,
}

/// The right to change a copy. If it is dropped before [`Self::finish`], the next reading gets what is left in `unread`.
pub struct Reading<'a, K: Ord> {
    pub unread: Unread<K>,
    mirror: &'a Mirror<K>,
    _turn: tokio::sync::MutexGuard<'a, ()>,
}

type KeyOf<K> = Box<dyn Fn(&Event) -> Option<K> + Send>;

struct State<K> {
    watches: Vec<(Watch, KeyOf<K>)>,
    readings: Readings<K>,
}

impl<K> Default for Mirror<K> {
    fn default() -> Self {
        let state = State { watches: Vec::new(), readings: Readings::default() };
        Mirror { state: Mutex::new(state), turn: tokio::sync::Mutex::default() }
    }
}

impl<K: Ord> Mirror<K> {
    /// Adds a source of changes, and makes the next reading read everything. `key_of` returns `None` for an event that does not
    /// concern the copy.
    pub fn watch(&self, watch: Watch, key_of: impl Fn(&Event) -> Option<K> + Send + 'static) {
        let mut state = self.state.lock();
        state.watches.push((watch, Box::new(key_of)));
        state.readings.note_everything();
    }

    /// Records a change that the watches may not have reported yet, such as this process's own.
    pub fn note(&self, key: K) {
        self.state.lock().readings.note(key);
    }

    pub fn note_everything(&self) {
        self.state.lock().readings.note_everything();
    }

    /// Returns a number that grows with each reading that is finished.
    pub fn version(&self) -> u64 {
        self.state.lock().readings.finished()
    }

    /// Whether the copy has all changes that were noted or reported.
    pub fn is_current(&self) -> bool {
        let mut state = self.state.lock();
        state.take_events();
        state.readings.is_current()
    }

    /// Returns `None` as soon as the copy has all changes that were noted or reported before this call, or else the reading that
    /// gets it there. Any number of callers share one reading. This is cancel-safe.
    pub async fn begin_reading(&self) -> Option<Reading<'_, K>> {
        let awaited = {
            let mut state = self.state.lock();
            state.take_events();
            state.readings.awaited()?
        };
        let turn = self.turn.lock().await;
        let mut state = self.state.lock();
        state.take_events();
        let unread = state.readings.begin_unless_finished(awaited)?;
        Some(Reading { unread, mirror: self, _turn: turn })
    }

    /// Keeps readings away while the caller reads a part of the copy by itself. Nobody who finds the copy current waits for it.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// Returns true when the copy lacks a change, and false when a store is closed. Only one task may call this. It is cancel-safe.
    pub async fn until_outdated(&self) -> bool {
        poll_fn(|cx| self.state.lock().poll_outdated(cx)).await
    }
}

impl<K: Ord> Reading<'_, K> {
    /// Records that the copy has all that was unread.
    pub fn finish(mut self) {
        self.unread = Unread::default();
        self.mirror.state.lock().readings.finish();
    }
}

impl<K: Ord> Drop for Reading<'_, K> {
    fn drop(&mut self) {
        self.mirror.state.lock().readings.give_back(std::mem::take(&mut self.unread));
    }
}

impl<K: Ord> State<K> {
    fn take_events(&mut self) {
        for (watch, key_of) in &mut self.watches {
            while let Some(event) = watch.try_next() {
                note_event(&mut self.readings, key_of, &event);
            }
        }
    }

    /// Polling a watch lets the writers of its [announcements](Watch::with_announcements) go on, so the copy must be current then.
    fn poll_outdated(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        for (watch, key_of) in &mut self.watches {
            while self.readings.is_current() {
                match watch.poll_next(cx) {
                    Poll::Ready(Some(event)) => note_event(&mut self.readings, key_of, &event),
                    Poll::Ready(None) => return Poll::Ready(false),
                    Poll::Pending => break,
                }
            }
        }
        if self.readings.is_current() { Poll::Pending } else { Poll::Ready(true) }
    }
}

fn note_event<K: Ord>(readings: &mut Readings<K>, key_of: &KeyOf<K>, event: &Event) {
    if *event == Event::Resync {
        readings.note_everything();
    } else if let Some(key) = key_of(event) {
        readings.note(key);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::watch::Watchers;

    #[test]
    fn an_announcement_is_answered_only_when_the_reading_of_another_caller_has_finished() {
        let watchers = Watchers::default();
        let mirror = Mirror::default();
        mirror.watch(watchers.watch("/a").with_announcements(), |event| event.path().map(str::to_owned));
        let begin = || mirror.begin_reading().now_or_never().unwrap();
        begin().unwrap().finish();
        assert!(begin().is_none());

        let mut answer = watchers.announce("/a/1").remove(0);
        let reading = begin().unwrap();
        assert_eq!(Vec::from_iter(&reading.unread.keys), ["/a/1"]);
        assert_eq!(mirror.until_outdated().now_or_never(), Some(true));
        assert!((&mut answer).now_or_never().is_none());
        reading.finish();
        assert_eq!(mirror.until_outdated().now_or_never(), None);
        assert!(answer.now_or_never().is_some());

        watchers.close();
        assert_eq!(mirror.until_outdated().now_or_never(), Some(false));
    }
}
