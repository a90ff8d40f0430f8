//! Where a bookie stands in the cluster's lists: its two ephemeral nodes, below `available` and `available/readonly`.
//!
//! What is decided is in [`core`]; this is the task around it: it performs one operation at a time on the metadata store and
//! listens to session and nodes. A lost session stops nothing: clients keep their connections, and the bookie registers again.

mod core;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use bytes::Bytes;
use metadata::{CreateMode, Event, Expected, MetadataError, MetadataStore};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{info, warn};

pub use self::core::{Creation, Effect, Mode, Operation, Registration, RegistrationEvent, Status};

/// Why a bookie could not be registered at its start.
#[derive(Debug, thiserror::Error)]
pub enum RegisterError {
    #[error(
        "bookie {bookie} is registered already, by another process: `{path}` is still there after {waited:?}. Each bookie needs an id of its \
         own; if it is this bookie's former process, end it"
    )]
    Occupied { bookie: BookieId, path: String, waited: Duration },
    #[error("the registration was given up because the metadata store was closed")]
    Closed,
}

/// What is registered, and for how long an older registration is waited for.
#[derive(Clone, Debug)]
pub struct Entry {
    pub root: LedgersRoot,
    pub bookie: BookieId,
    pub info: ServiceInfo,
    /// `zkTimeout`: the node of this bookie's former process goes away with its session.
    pub patience: Duration,
}

/// A registered bookie. Dropping it leaves the nodes to the end of the session.
#[derive(Debug)]
pub struct Registrar {
    wanted: watch::Sender<Wanted>,
    status: watch::Receiver<Status>,
    task: JoinHandle<()>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wanted {
    Listed(Mode),
    Gone,
}

impl Registrar {
    /// Registers, and goes on looking after the registration. Returns when the bookie is in the cluster's lists.
    pub async fn register(store: Arc<dyn MetadataStore>, entry: Entry, mode: Mode) -> Result<Registrar, RegisterError> {
        let (wanted, wanted_rx) = watch::channel(Wanted::Listed(mode));
        let (status_tx, mut status) = watch::channel(Status::Unregistered);
        let (bookie, root, waited) = (entry.bookie.clone(), entry.root.clone(), entry.patience);
        let keeper = Keeper { store, entry, wanted: wanted_rx, status: status_tx };
        let task = tokio::spawn(keeper.run());
        let mut reached =
            async || status.wait_for(|status| *status != Status::Unregistered).await.map(|status| *status);
        let reached = match tokio::time::timeout(TELL_AFTER, reached()).await {
            Ok(reached) => reached,
            Err(_) => {
                info!(%bookie, "a former run of this bookie is still listed: waiting for its session to end, up to {waited:?}");
                reached().await
            }
        };
        match reached {
            Ok(Status::Refused) => {
                let path = path(&root, &bookie, mode);
                Err(RegisterError::Occupied { path, bookie, waited })
            }
            Ok(_) => Ok(Registrar { wanted, status, task }),
            Err(_) => Err(RegisterError::Closed),
        }
    }

    /// In which list the bookie should be from now on.
    pub fn want(&self, mode: Mode) {
        // A task that has ended has said why.
        let _ = self.wanted.send(Wanted::Listed(mode));
    }

    pub fn status(&self) -> Status {
        *self.status.borrow()
    }

    /// Follows the status.
    pub fn watch(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Takes the bookie out of the lists, so that clients need not find out by themselves.
    pub async fn unregister(self) {
        let _ = self.wanted.send(Wanted::Gone);
        if let Err(error) = self.task.await {
            warn!(%error, "the registration ended early");
        }
    }
}

fn path(root: &LedgersRoot, bookie: &BookieId, mode: Mode) -> String {
    match mode {
        Mode::Writable => root.writable_bookie(bookie),
        Mode::ReadOnly => root.read_only_bookie(bookie),
    }
}

/// Whoever starts a bookie is told after so long what it waits for.
const TELL_AFTER: Duration = Duration::from_secs(1);

struct Keeper {
    store: Arc<dyn MetadataStore>,
    entry: Entry,
    wanted: watch::Receiver<Wanted>,
    status: watch::Sender<Status>,
}

type Running = Pin<Box<dyn Future<Output = RegistrationEvent> + Send>>;

impl Keeper {
    async fn run(mut self) {
        let Wanted::Listed(mode) = *self.wanted.borrow_and_update() else { return };
        let mut session = self.store.session();
        let mut nodes = self.store.watch(&self.entry.root.available());
        let began = Instant::now();
        let now = || u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let patience_ms = u64::try_from(self.entry.patience.as_millis()).unwrap_or(u64::MAX);
        let mut core = Registration::new(mode, session.current(), patience_ms);
        let mut event = Some(RegistrationEvent::Tick);
        let mut running: Option<Running> = None;
        let mut wake_at: Option<u64> = None;
        loop {
            let mut effects = Vec::new();
            if let Some(event) = event.take() {
                core.on_event(now(), event, &mut effects);
            }
            for effect in effects {
                match effect {
                    Effect::Start(operation) => running = Some(self.perform(operation, session.current().generation)),
                    Effect::WakeAt(ms) => wake_at = Some(ms),
                    Effect::Status(status) => self.announce(status),
                }
            }
            if self.status.borrow().is_end() {
                return;
            }
            let alarm = async {
                match wake_at {
                    Some(ms) => tokio::time::sleep_until(began + Duration::from_millis(ms)).await,
                    None => std::future::pending().await,
                }
            };
            let finished = async {
                match running.as_mut() {
                    Some(running) => running.await,
                    None => std::future::pending().await,
                }
            };
            // Any order is right: every branch is either kept (`running`, the alarm's time) or loses nothing when it is dropped.
            event = tokio::select! {
                done = finished => {
                    running = None;
                    Some(done)
                }
                changed = self.wanted.changed() => {
                    let wanted = *self.wanted.borrow_and_update();
                    match (changed, wanted) {
                        (Ok(()), Wanted::Listed(mode)) => Some(RegistrationEvent::Wanted(mode)),
                        (Ok(()), Wanted::Gone) => return self.leave(running).await,
                        // Nobody is there any more to want something.
                        (Err(_), _) => return,
                    }
                }
                session = session.changed() => Some(RegistrationEvent::Session(session)),
                node = nodes.next() => match node {
                    Some(node) => self.understand(&node),
                    None => return,
                },
                () = alarm => {
                    wake_at = None;
                    Some(RegistrationEvent::Tick)
                }
            };
        }
    }

    fn announce(&self, status: Status) {
        let bookie = &self.entry.bookie;
        match status {
            Status::Registered(mode) => info!(%bookie, ?mode, "registered"),
            Status::Unregistered => warn!(
                %bookie,
                "no longer registered: the metadata session is lost; requests are still served, and the bookie registers again as soon as \
                 the metadata store answers"
            ),
            Status::Refused => {}
        }
        let _ = self.status.send(status);
    }

    /// What somebody did to one of our nodes.
    fn understand(&self, event: &Event) -> Option<RegistrationEvent> {
        match event {
            Event::Deleted { path: deleted } => [Mode::Writable, Mode::ReadOnly]
                .into_iter()
                .find(|mode| path(&self.entry.root, &self.entry.bookie, *mode) == **deleted)
                .map(RegistrationEvent::Vanished),
            Event::Resync => Some(RegistrationEvent::Suspect),
            Event::Created { .. } | Event::Modified { .. } | Event::ChildrenChanged { .. } => None,
        }
    }

    fn perform(&self, operation: Operation, generation: u64) -> Running {
        let store = Arc::clone(&self.store);
        let mode = operation.mode();
        let path = path(&self.entry.root, &self.entry.bookie, mode);
        let value = Bytes::from(self.entry.info.encode());
        Box::pin(async move {
            match operation {
                Operation::Create(_) => {
                    let creation = match create(&*store, &path, value).await {
                        Ok(creation) => creation,
                        Err(error) => {
                            warn!(path, %error, "cannot register; trying again");
                            Creation::Failed
                        }
                    };
                    RegistrationEvent::Created { mode, generation, creation }
                }
                Operation::Delete(_) => {
                    let done = match store.delete(&path, Expected::Any).await {
                        Ok(()) => true,
                        Err(error) if error.is_not_found() => true,
                        Err(error) => {
                            warn!(path, %error, "cannot leave the other list of bookies; trying again");
                            false
                        }
                    };
                    RegistrationEvent::Deleted { mode, generation, done }
                }
            }
        })
    }

    /// The nodes would go with the session anyway; without them clients know at once.
    async fn leave(&self, running: Option<Running>) {
        if let Some(running) = running {
            running.await;
        }
        for mode in [Mode::Writable, Mode::ReadOnly] {
            let path = path(&self.entry.root, &self.entry.bookie, mode);
            let is_ours = matches!(self.store.get(&path).await, Ok(Some(node)) if node.stat.mine);
            if is_ours && let Err(error) = self.store.delete(&path, Expected::Any).await {
                warn!(path, %error, "cannot unregister; the registration ends with the metadata session");
            }
        }
    }
}

async fn create(store: &dyn MetadataStore, path: &str, value: Bytes) -> Result<Creation, MetadataError> {
    match store.create(path, value, CreateMode::Ephemeral).await {
        Ok(_) => Ok(Creation::Ours),
        // There already, or perhaps: a look tells whose it is.
        Err(error) if error.is_bad_version() || error.is_outcome_unknown() => match store.get(path).await? {
            Some(node) if node.stat.mine => Ok(Creation::Ours),
            Some(_) => Ok(Creation::Occupied),
            None => Ok(Creation::Failed),
        },
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    fn entry() -> Entry {
        Entry {
            root: LedgersRoot::default(),
            bookie: "b:1".into(),
            info: ServiceInfo { properties: [("a".to_owned(), "b".to_owned())].into(), ..ServiceInfo::default() },
            patience: Duration::from_secs(10),
        }
    }

    async fn lists(store: &dyn MetadataStore) -> (Vec<String>, Vec<String>) {
        let mut writable = store.children("/ledgers/available").await.unwrap();
        writable.retain(|name| name != "readonly");
        (writable, store.children("/ledgers/available/readonly").await.unwrap())
    }

    fn one() -> Vec<String> {
        vec!["b:1".to_owned()]
    }

    #[tokio::test(start_paused = true)]
    async fn from_one_list_to_the_other_and_back() {
        let (store, other) = (Arc::new(MemoryStore::new()), Vec::new());
        let registrar = Registrar::register(store.clone(), entry(), Mode::Writable).await.unwrap();
        assert_eq!(lists(&*store).await, (one(), other.clone()));
        let node = store.get("/ledgers/available/b:1").await.unwrap().unwrap();
        assert!(node.stat.ephemeral && node.value == entry().info.encode());

        let mut status = registrar.watch();
        registrar.want(Mode::ReadOnly);
        status.wait_for(|status| *status == Status::Registered(Mode::ReadOnly)).await.unwrap();
        assert_eq!(lists(&*store).await, (other.clone(), one()));
        registrar.want(Mode::Writable);
        status.wait_for(|status| *status == Status::Registered(Mode::Writable)).await.unwrap();
        assert_eq!(lists(&*store).await, (one(), other.clone()));
        registrar.unregister().await;
        assert_eq!(lists(&*store).await, (other.clone(), other));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_session_is_made_up_for() {
        let store = Arc::new(MemoryStore::new());
        let watcher = store.connect();
        let registrar = Registrar::register(store.clone(), entry(), Mode::Writable).await.unwrap();
        let mut status = registrar.watch();
        for _ in 0..3 {
            store.lose_session();
            status.wait_for(|status| *status == Status::Unregistered).await.unwrap();
            assert_eq!(lists(&watcher).await.0, Vec::<String>::new());
            store.regain_session();
            status.wait_for(|status| *status == Status::Registered(Mode::Writable)).await.unwrap();
            assert_eq!(lists(&watcher).await.0, one());
        }
        // Somebody cleans up by hand.
        watcher.delete("/ledgers/available/b:1", Expected::Any).await.unwrap();
        let mut nodes = watcher.watch("/ledgers/available/b:1");
        while !watcher.exists("/ledgers/available/b:1").await.unwrap() {
            nodes.next().await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_former_process_is_waited_for_but_not_for_ever() {
        let store = Arc::new(MemoryStore::new());
        let former = store.connect();
        let _former = Registrar::register(Arc::new(former.connect()), entry(), Mode::Writable).await.unwrap();
        let error = Registrar::register(store.clone(), entry(), Mode::Writable).await.unwrap_err();
        assert!(matches!(&error, RegisterError::Occupied { waited, .. } if waited.as_secs() == 10), "{error}");

        let late = Arc::new(former);
        let old =
            Registrar::register(late.clone(), Entry { bookie: "b:2".into(), ..entry() }, Mode::Writable).await.unwrap();
        let new = Registrar::register(store.clone(), Entry { bookie: "b:2".into(), ..entry() }, Mode::Writable);
        let ends = async {
            tokio::time::sleep(Duration::from_secs(9)).await;
            late.lose_session();
        };
        let (new, ()) = tokio::join!(new, ends);
        assert_eq!(new.unwrap().status(), Status::Registered(Mode::Writable));
        drop(old);
    }
}
