//! The sessions that a partition runs itself. A dormant one gets a task for each notice.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use runtime::random;

use super::{DeletedNamespaces, Partition, SUPERVISION_INTERVAL};
use crate::records::SessionKey;
use crate::session::{Dormant, Handle, Notice};

/// The most dormant sessions that get a task at once, because they are due or to learn of a deletion.
const CONCURRENT_SESSIONS: usize = 1000;

pub(crate) enum Resident {
    Running(Handle),
    Dormant(Box<Dormant>),
}

impl Resident {
    pub(super) fn task(&self) -> Option<&Handle> {
        if let Resident::Running(handle) = self { Some(handle) } else { None }
    }

    /// The caller holds the lock of the sessions, so the task finds the notice before it can become dormant again.
    pub(super) fn send(&mut self, partition: &Arc<Partition>, key: &SessionKey, shard: usize, notice: Option<Notice>) {
        if let Resident::Dormant(dormant) = self {
            *self = Resident::Running(dormant.wake(partition, key.clone(), shard));
        }
        if let Some((handle, notice)) = self.task().zip(notice) {
            handle.send(notice);
        }
    }
}

impl Partition {
    pub(crate) fn tell(self: &Arc<Self>, key: &SessionKey, notice: Notice) {
        if let Some(resident) = self.sessions.lock().get_mut(key) {
            resident.send(self, key, random::value::<u16>().into(), Some(notice));
        }
    }

    /// Keeps what `take` returns in place of a session's task. It is asked while no notice can be sent.
    pub(crate) fn make_dormant(&self, key: &SessionKey, take: impl FnOnce() -> Option<Box<Dormant>>) -> bool {
        let mut sessions = self.sessions.lock();
        sessions.get_mut(key).and_then(|resident| take().map(|dormant| *resident = self.resident(dormant))).is_some()
    }

    pub(crate) fn resident(&self, dormant: Box<Dormant>) -> Resident {
        self.next_expiry_ms.fetch_min(dormant.due_ms, Relaxed);
        Resident::Dormant(dormant)
    }

    pub(super) async fn expire_dormant(self: &Arc<Self>) {
        loop {
            tokio::time::sleep(SUPERVISION_INTERVAL).await;
            let (now_ms, mut sessions) = (runtime::clock::agreed_ms(), self.sessions.lock());
            if self.next_expiry_ms.load(Relaxed) > now_ms {
                continue;
            }
            let (mut next_ms, mut woken) = (u64::MAX, 0);
            for (key, resident) in sessions.iter_mut() {
                let Resident::Dormant(dormant) = resident else { continue };
                match dormant.due_ms {
                    due_ms if due_ms > now_ms || woken == CONCURRENT_SESSIONS => next_ms = next_ms.min(due_ms),
                    _ => {
                        woken += 1;
                        resident.send(self, key, woken, None);
                    }
                }
            }
            self.next_expiry_ms.store(next_ms, Relaxed);
        }
    }

    pub(super) async fn tell_residents(self: &Arc<Self>, deleted: &Arc<DeletedNamespaces>) {
        let mut concerned = Vec::new();
        for (key, resident) in self.sessions.lock().iter() {
            match resident {
                Resident::Running(handle) => handle.send(Notice::Deleted(Arc::clone(deleted))),
                Resident::Dormant(dormant) => concerned.extend(dormant.is_concerned_by(deleted).then(|| key.clone())),
            }
        }
        for keys in concerned.chunks(CONCURRENT_SESSIONS) {
            let (part, mut released) = DeletedNamespaces::new(deleted.namespaces.clone());
            keys.iter().for_each(|key| self.tell(key, Notice::Deleted(Arc::clone(&part))));
            drop(part);
            released.recv().await;
        }
    }
}
