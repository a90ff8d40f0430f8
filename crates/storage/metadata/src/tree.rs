//! The rules of the metadata tree: what each operation checks and changes, and which watch events it produces. The
//! in-memory store and the embedded store both run this implementation, each over its own [`NodeStorage`].
//!
//! A session is identified by its generation number, and owns the ephemeral nodes that it created.

use std::sync::Arc;

use bytes::Bytes;
use runtime::HashMap;

use crate::path::{self, parent_of};
use crate::{CreateMode, Created, Event, Expected, Incarnation, MAX_VALUE_BYTES, MetadataError, Node, Revision, Stat};

/// One write.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    Put {
        path: String,
        value: Bytes,
        expected: Expected,
    },
    Create {
        path: String,
        value: Bytes,
        mode: CreateMode,
        session: u64,
    },
    Delete {
        path: String,
        expected: Expected,
    },
    DeleteRecursive {
        path: String,
    },
    /// Sets the creation time of a node to now.
    ResetCreationTime {
        path: String,
    },
    /// Deletes the ephemeral nodes of a session that has ended.
    EndSession {
        session: u64,
    },
}

impl Op {
    pub(crate) fn put(path: &str, value: Bytes, expected: Expected) -> Result<Op, MetadataError> {
        path::check_writable(path)?;
        path::check_size(path, &value, MAX_VALUE_BYTES)?;
        Ok(Op::Put { path: path.into(), value, expected })
    }

    pub(crate) fn create(path: &str, value: Bytes, mode: CreateMode, session: u64) -> Result<Op, MetadataError> {
        path::check_created(path, mode)?;
        path::check_size(path, &value, MAX_VALUE_BYTES)?;
        Ok(Op::Create { path: path.into(), value, mode, session })
    }

    pub(crate) fn delete(path: &str, expected: Expected) -> Result<Op, MetadataError> {
        path::check_writable(path)?;
        Ok(Op::Delete { path: path.into(), expected })
    }

    pub(crate) fn delete_recursive(path: &str) -> Result<Op, MetadataError> {
        path::check_writable(path)?;
        Ok(Op::DeleteRecursive { path: path.into() })
    }

    /// Returns the approximate memory that the operation occupies while it is queued.
    pub(crate) fn bytes(&self) -> usize {
        const OVERHEAD: usize = 256;
        OVERHEAD
            + match self {
                Op::Put { path, value, .. } | Op::Create { path, value, .. } => path.len() + value.len(),
                Op::Delete { path, .. } | Op::DeleteRecursive { path } | Op::ResetCreationTime { path } => path.len(),
                Op::EndSession { .. } => 0,
            }
    }

    /// Returns whether the operation can permanently increase the size of the store.
    pub(crate) fn grows(&self) -> bool {
        matches!(self, Op::Put { .. } | Op::Create { .. })
    }
}

/// The result of a successful operation.
#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Stat(Stat),
    Created(Created),
    Done,
}

impl Reply {
    pub(crate) fn into_stat(self) -> Stat {
        match self {
            Reply::Stat(stat) => stat,
            other => unreachable!("put answered {other:?}"),
        }
    }

    pub(crate) fn into_created(self) -> Created {
        match self {
            Reply::Created(created) => created,
            other => unreachable!("create answered {other:?}"),
        }
    }
}

/// A node as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) version: i64,
    pub(crate) created_ms: u64,
    pub(crate) modified_ms: u64,
    /// Session that an ephemeral node belongs to.
    pub(crate) owner: Option<u64>,
    pub(crate) value: Bytes,
}

impl Record {
    /// The creation time serves as the incarnation; see [`RecentDeletions`].
    fn revision(&self) -> Revision {
        Revision { incarnation: Incarnation(self.created_ms), version: self.version }
    }

    pub(crate) fn stat(&self, session: u64) -> Stat {
        Stat {
            incarnation: self.revision().incarnation,
            version: self.version,
            created_ms: self.created_ms,
            modified_ms: self.modified_ms,
            ephemeral: self.owner.is_some(),
            mine: self.owner == Some(session),
        }
    }

    pub(crate) fn into_node(self, session: u64) -> Node {
        Node { stat: self.stat(session), value: self.value }
    }
}

/// Returns the root node, which always exists although it is not stored.
pub(crate) fn root() -> Record {
    Record { version: 0, created_ms: 0, modified_ms: 0, owner: None, value: Bytes::new() }
}

/// Storage for the nodes of a tree. `Error` is a failure of the storage itself.
pub(crate) trait NodeStorage {
    type Error;
    fn get(&self, path: &str) -> Result<Option<Record>, Self::Error>;
    fn exists(&self, path: &str) -> Result<bool, Self::Error>;
    fn has_children(&self, path: &str) -> Result<bool, Self::Error>;
    /// Returns all descendants of `path`, nearest first, without `path` itself.
    fn descendants(&self, path: &str) -> Result<Vec<String>, Self::Error>;
    /// Returns the paths of the ephemeral nodes of a session.
    fn ephemerals(&self, session: u64) -> Result<Vec<String>, Self::Error>;
    fn put(&mut self, path: &str, record: &Record) -> Result<(), Self::Error>;
    fn remove(&mut self, path: &str) -> Result<(), Self::Error>;
    /// Takes the next sequence number of `parent`. No number is returned twice, whatever is deleted in between.
    fn next_number(&mut self, parent: &str) -> Result<u64, Self::Error>;
}

/// Why an operation did not happen.
#[derive(Debug)]
pub(crate) enum ApplyError<E> {
    /// The operation violates a rule of the tree. Nothing was changed.
    Refused(MetadataError),
    /// The storage failed and may be partially changed, so the caller must discard the whole transaction.
    Storage(E),
}

impl<E> From<E> for ApplyError<E> {
    fn from(error: E) -> ApplyError<E> {
        ApplyError::Storage(error)
    }
}

/// The creation times of deleted nodes that the clock has not passed yet. A node that is created again within one
/// millisecond gets a later time, and so another incarnation.
#[derive(Debug, Default)]
pub(crate) struct RecentDeletions {
    created_ms: HashMap<String, u64>,
    /// The time of the last operation.
    unix_ms: u64,
}

impl RecentDeletions {
    fn advance(&mut self, unix_ms: u64) {
        if std::mem::replace(&mut self.unix_ms, unix_ms) != unix_ms {
            self.created_ms.retain(|_, created_ms| *created_ms >= unix_ms);
        }
    }

    fn note(&mut self, path: &str, created_ms: u64) {
        if created_ms >= self.unix_ms {
            self.created_ms.insert(path.to_owned(), created_ms);
        }
    }

    /// Returns the creation time for a new node, which is never that of [`Incarnation::NOT_STORED`].
    fn creation_time(&mut self, path: &str) -> u64 {
        self.unix_ms.max(self.created_ms.remove(path).unwrap_or(0) + 1)
    }
}

/// The time and the session in which operations are applied.
#[derive(Debug)]
pub(crate) struct ApplyContext<'a> {
    /// The current time in Unix milliseconds.
    pub(crate) unix_ms: u64,
    /// The caller's current session. Any other session has ended or, in a shared tree, belongs to another client.
    pub(crate) session: u64,
    pub(crate) deletions: &'a mut RecentDeletions,
}

/// Checks and performs one operation, and appends its watch events to `events`.
pub(crate) fn apply<S: NodeStorage>(
    storage: &mut S,
    op: &Op,
    context: &mut ApplyContext<'_>,
    events: &mut Vec<Event>,
) -> Result<Reply, ApplyError<S::Error>> {
    context.deletions.advance(context.unix_ms);
    match op {
        Op::Put { path, value, expected } => put(storage, path, value, *expected, context, events).map(Reply::Stat),
        Op::Create { session, .. } if *session != context.session => {
            Err(ApplyError::Refused(MetadataError::SessionLost))
        }
        Op::Create { path, value, mode, .. } => {
            create(storage, path, value, *mode, context, events).map(Reply::Created)
        }
        Op::Delete { path, expected } => delete(storage, path, *expected, context, events).map(|()| Reply::Done),
        Op::DeleteRecursive { path } => {
            let mut to_delete = storage.descendants(path)?;
            if storage.exists(path)? {
                to_delete.insert(0, path.clone());
            }
            for path in to_delete.iter().rev() {
                remove(storage, path, context, events)?;
            }
            Ok(Reply::Done)
        }
        Op::ResetCreationTime { path } => {
            let Some(found) = storage.get(path)? else {
                return Err(ApplyError::Refused(MetadataError::NotFound { path: path.clone() }));
            };
            storage.put(path, &Record { created_ms: context.unix_ms, modified_ms: context.unix_ms, ..found })?;
            events.push(Event::Modified { path: path.as_str().into() });
            Ok(Reply::Done)
        }
        Op::EndSession { session } => {
            for path in storage.ephemerals(*session)? {
                remove(storage, &path, context, events)?;
            }
            Ok(Reply::Done)
        }
    }
}

fn put<S: NodeStorage>(
    storage: &mut S,
    path: &str,
    value: &Bytes,
    expected: Expected,
    context: &mut ApplyContext<'_>,
    events: &mut Vec<Event>,
) -> Result<Stat, ApplyError<S::Error>> {
    let found = storage.get(path)?;
    check_version(path, expected, found.as_ref())?;
    match found {
        Some(found) => {
            let version = found.version + 1;
            let modified_ms = context.unix_ms.max(found.created_ms);
            let record = Record { version, modified_ms, value: value.clone(), ..found };
            storage.put(path, &record)?;
            events.push(Event::Modified { path: path.into() });
            Ok(record.stat(context.session))
        }
        None => add(storage, path, value, None, context, events),
    }
}

fn create<S: NodeStorage>(
    storage: &mut S,
    path: &str,
    value: &Bytes,
    mode: CreateMode,
    context: &mut ApplyContext<'_>,
    events: &mut Vec<Event>,
) -> Result<Created, ApplyError<S::Error>> {
    let path = if mode.is_sequential() {
        // Check the parents first, so that a rejected creation does not consume a sequence number.
        let parent = parent_of(path).expect("a sequential path starts with `/` and is checked");
        check_parents(storage, path)?;
        loop {
            let numbered = format!("{path}{:010}", storage.next_number(parent)?);
            if !storage.exists(&numbered)? {
                break numbered;
            }
        }
    } else {
        check_version(path, Expected::Absent, storage.get(path)?.as_ref())?;
        path.to_owned()
    };
    let owner = mode.is_ephemeral().then_some(context.session);
    let stat = add(storage, &path, value, owner, context, events)?;
    Ok(Created { path, stat })
}

fn delete<S: NodeStorage>(
    storage: &mut S,
    path: &str,
    expected: Expected,
    context: &mut ApplyContext<'_>,
    events: &mut Vec<Event>,
) -> Result<(), ApplyError<S::Error>> {
    let Some(found) = storage.get(path)? else {
        return Err(ApplyError::Refused(MetadataError::NotFound { path: path.into() }));
    };
    check_version(path, expected, Some(&found))?;
    if storage.has_children(path)? {
        return Err(ApplyError::Refused(MetadataError::NotEmpty { path: path.into() }));
    }
    Ok(remove(storage, path, context, events)?)
}

fn check_version<E>(path: &str, expected: Expected, found: Option<&Record>) -> Result<(), ApplyError<E>> {
    expected.check(path, found.map(Record::revision)).map_err(ApplyError::Refused)
}

/// Checks that no ancestor of `path` is ephemeral, and returns the missing ancestors, nearest first.
fn check_parents<S: NodeStorage>(storage: &S, path: &str) -> Result<Vec<String>, ApplyError<S::Error>> {
    let mut missing = Vec::new();
    let mut at = path;
    while let Some(parent) = parent_of(at).filter(|parent| *parent != "/") {
        match storage.get(parent)? {
            Some(found) if found.owner.is_some() => {
                return Err(ApplyError::Refused(MetadataError::EphemeralParent { path: parent.into() }));
            }
            Some(_) => break,
            None => missing.push(parent.to_owned()),
        }
        at = parent;
    }
    Ok(missing)
}

/// Adds a node that is known to be absent, after adding its missing parents.
fn add<S: NodeStorage>(
    storage: &mut S,
    path: &str,
    value: &Bytes,
    owner: Option<u64>,
    context: &mut ApplyContext<'_>,
    events: &mut Vec<Event>,
) -> Result<Stat, ApplyError<S::Error>> {
    let mut fresh = |path: &str, value: Bytes, owner| {
        let created_ms = context.deletions.creation_time(path);
        Record { version: 0, created_ms, modified_ms: created_ms, owner, value }
    };
    for parent in check_parents(storage, path)?.iter().rev() {
        storage.put(parent, &fresh(parent, Bytes::new(), None))?;
        announce_creation(parent, events);
    }
    let record = fresh(path, value.clone(), owner);
    storage.put(path, &record)?;
    announce_creation(path, events);
    Ok(record.stat(context.session))
}

fn announce_creation(path: &str, events: &mut Vec<Event>) {
    events.push(Event::Created { path: path.into() });
    announce_parent(path, events);
}

fn remove<S: NodeStorage>(
    storage: &mut S,
    path: &str,
    context: &mut ApplyContext<'_>,
    events: &mut Vec<Event>,
) -> Result<(), S::Error> {
    if let Some(record) = storage.get(path)? {
        context.deletions.note(path, record.created_ms);
    }
    storage.remove(path)?;
    events.push(Event::Deleted { path: path.into() });
    announce_parent(path, events);
    Ok(())
}

fn announce_parent(path: &str, events: &mut Vec<Event>) {
    if let Some(parent) = parent_of(path) {
        events.push(Event::ChildrenChanged { path: Arc::from(parent) });
    }
}
