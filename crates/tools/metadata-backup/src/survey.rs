//! Finds out which ledgers the bookies hold, whose they are, and where they end.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::label::{Label, LedgerKind};
use bookkeeper_proto::ledger_path::parse_ledger_path;
use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{
    BookieError, BookieId, DigestType, Digester, EntryHeader, EntryId, EntryView, LedgerId, LedgerMetadata,
    LedgerState, LedgersRoot, MasterKey, Segment,
};
use broker_types::COMPACTION_CURSOR;
use bytes::Bytes;
use ledger::remote::RemoteBookie;
use ledger::{BookieAccess, Quorums};
use managed_ledger::remainder::{self, is_remainder};
use pulsar_proto::TopicName;
use tokio::time::timeout;

use crate::backup::below;
use crate::ensembles::{self, Replicas};
use crate::{Backup, Error, Objects, Progress, for_each};

/// This many ledgers before the first new one may belong to topics that were being created. Their labels tell.
const IDS_IN_FLIGHT: i64 = 4096;

const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// The component in the metadata of a ledger whose owner is unknown.
const UNTRACED: &str = "hulse-untraced";

/// A bookie that can say what it holds.
#[async_trait]
pub trait Inventory: BookieAccess {
    async fn ledgers(&self) -> Result<BTreeSet<LedgerId>, BookieError>;

    async fn entries(&self, ledger: LedgerId) -> Result<Availability, BookieError>;

    /// Whether it was started with a metadata store, and so may serve a cluster. One that cannot say counts as not.
    async fn has_metadata(&self) -> io::Result<bool> {
        Ok(false)
    }
}

/// How the bookies are found and read.
pub struct SurveyOptions<'a> {
    /// Returns `None` if the bookie's address is unknown.
    pub connect: &'a dyn Fn(&BookieId) -> Option<Arc<dyn Inventory>>,
    /// The bookies to ask besides those that have a cookie or are named in a label.
    pub added: BTreeSet<BookieId>,
    /// The bookies not to ask. They are taken to hold what the backup says.
    pub left_out: BTreeSet<BookieId>,
    /// The brokers' digest type and password.
    pub digest: DigestType,
    pub password: Bytes,
}

/// What the bookies hold.
#[derive(Default)]
pub struct Survey {
    /// The bookies that were asked, with their ledgers.
    pub(crate) bookies: BTreeMap<BookieId, (Arc<dyn Inventory>, BTreeSet<LedgerId>)>,
    pub(crate) left_out: BTreeSet<BookieId>,
    /// Those of them whose address is known.
    unasked: Vec<(BookieId, Arc<dyn Inventory>)>,
    /// Every ledger that has entries, may have some on a bookie that was not asked, or was closed empty.
    pub(crate) ledgers: BTreeMap<i64, Found>,
    /// The replicas that a broker might still add to, each with its last entry.
    open: Vec<(BookieId, LedgerId, MasterKey, EntryId)>,
}

/// A ledger on bookies.
pub(crate) struct Found {
    pub metadata: LedgerMetadata,
    pub label: Option<Label>,
    /// The number of entries before its end that no bookie has.
    pub missing: u64,
    /// The payload of its last entry, if it belongs to a schema or to the cursor of compaction.
    pub last_payload: Option<Bytes>,
}

/// What the first look at a ledger shows.
struct Inspected {
    ledger: LedgerId,
    replicas: Replicas,
    digest: DigestType,
    password: Bytes,
    label: Option<Label>,
}

#[async_trait]
impl Inventory for RemoteBookie {
    async fn ledgers(&self) -> Result<BTreeSet<LedgerId>, BookieError> {
        let (mut ledgers, mut next) = (BTreeSet::new(), 0);
        loop {
            ledgers.extend(self.list_entries(LedgerId(next).listing()).await?.iter().map(|id| LedgerId(id.0)));
            match ledgers.last().filter(|last| last.0 >= next) {
                Some(last) => next = last.0 + 1,
                None => return Ok(ledgers),
            }
        }
    }

    async fn entries(&self, ledger: LedgerId) -> Result<Availability, BookieError> {
        self.list_entries(ledger).await
    }

    async fn has_metadata(&self) -> io::Result<bool> {
        Ok(timeout(GREETING_TIMEOUT, self.check_identity()).await??.is_some_and(|generation| generation > 0))
    }
}

impl Survey {
    /// Asks the bookies. A ledger that was closed before the backup and still is on all its bookies is not read.
    pub async fn take(
        backup: &Backup,
        objects: &Objects,
        options: &SurveyOptions<'_>,
        progress: Progress<'_>,
    ) -> Result<Survey, Error> {
        let mut known = BTreeMap::new();
        for (path, value) in &backup.nodes {
            if let Some(ledger) = parse_ledger_path(path) {
                known.insert(ledger, LedgerMetadata::decode(value).map_err(|_| Error::Node(path.clone()))?);
            }
        }
        let unasked = options.left_out.iter().filter_map(|id| Some((id.clone(), (options.connect)(id)?))).collect();
        let mut survey = Survey { left_out: options.left_out.clone(), unasked, ..Survey::default() };
        let mut inspected = survey.inspect_all(backup, &known, options, progress).await?;
        // A writer may have closed a ledger before entries that it never confirmed. The next ledger says where.
        let labels = inspected.iter().map(|one| &one.label).chain(objects.new.values().map(|copy| &copy.label));
        let labels = labels.flatten().filter(|label| label.kind() == LedgerKind::Messages);
        let successors: BTreeMap<_, _> =
            labels.filter_map(|label| Some((label.after?.ledger, label.clone()))).collect();
        for one in &inspected {
            survey.note_open(one, known.get(&one.ledger));
        }
        for unheld in inspected.extract_if(.., |one| one.replicas.is_empty()) {
            let was_asked = |bookie| survey.bookies.contains_key(bookie);
            if known.get(&unheld.ledger).is_some_and(|metadata| members(metadata).all(was_asked)) {
                known.remove(&unheld.ledger);
            }
        }
        let close = async |one: Inspected| {
            let ledger = one.ledger;
            Ok((ledger.0, survey.close(one, known.get(&ledger), successors.get(&ledger.0)).await?))
        };
        let closed = for_each((progress, "finding the ends of ledgers"), inspected, close).await?;
        let unchanged = |metadata| Found { label: label_of(&metadata), metadata, missing: 0, last_payload: None };
        survey.ledgers.extend(known.into_iter().map(|(ledger, metadata)| (ledger.0, unchanged(metadata))));
        survey.ledgers.extend(closed);
        Ok(survey)
    }

    /// Fails if a bookie still serves its cluster, also one that was left out.
    pub(crate) async fn check_out_of_service(&self, progress: Progress<'_>) -> Result<(), Error> {
        let asked = self.bookies.iter().map(|(bookie, (access, _))| (bookie, access));
        let all = Vec::from_iter(asked.chain(self.unasked.iter().map(|(bookie, access)| (bookie, access))));
        let check = async |(bookie, access): (&BookieId, &Arc<dyn Inventory>)| match access.has_metadata().await {
            Ok(true) => Err(Error::InService(bookie.clone())),
            Err(source) if !self.left_out.contains(bookie) => Err(Error::Greeting { bookie: bookie.clone(), source }),
            Ok(false) | Err(_) => Ok(()),
        };
        for_each((progress, "checking that no bookie serves a cluster"), all, check).await.map(drop)
    }

    /// Fences the ledgers that were not closed, and fails if anything was written since the survey.
    pub(crate) async fn fence(&self, progress: Progress<'_>) -> Result<(), Error> {
        let unchanged =
            |bookie: &BookieId, is_so| if is_so { Ok(()) } else { Err(Error::StillWritten(bookie.clone())) };
        for (bookie, (access, before)) in &self.bookies {
            unchanged(bookie, access.ledgers().await.map_err(failed(bookie))? == *before)?;
        }
        let fence = async |(bookie, ledger, key, last): &(BookieId, LedgerId, MasterKey, EntryId)| {
            let found = match self.bookies[bookie].0.fence(*ledger, *key).await {
                // The ledger is deleted or another application's, or the fence is durable and the last entry corrupt.
                Err(error) if is_unreadable(&error) || matches!(error, BookieError::Unauthorized { .. }) => None,
                fenced => fenced.map_err(failed(bookie))?.last_entry,
            };
            unchanged(
                bookie,
                found.and_then(|entry| EntryHeader::decode(&entry).ok()).is_none_or(|at| at.entry <= *last),
            )
        };
        for_each((progress, "fencing ledgers"), &self.open, fence).await.map(drop)
    }

    /// Starts again whenever a label names a bookie that has joined after the backup.
    async fn inspect_all(
        &mut self,
        backup: &Backup,
        known: &BTreeMap<LedgerId, LedgerMetadata>,
        options: &SurveyOptions<'_>,
        progress: Progress<'_>,
    ) -> Result<Vec<Inspected>, Error> {
        let cookies = below(&backup.nodes, &LedgersRoot::default().cookies()).map(|(id, _)| BookieId::from(id));
        let mut wanted: BTreeSet<BookieId> = cookies.chain(options.added.clone()).collect();
        loop {
            for bookie in wanted.difference(&options.left_out) {
                let access = (options.connect)(bookie).ok_or_else(|| Error::NoAddress(bookie.clone()))?;
                let ledgers = access.ledgers().await.map_err(failed(bookie))?;
                self.bookies.insert(bookie.clone(), (access, ledgers));
            }
            let held = self.bookies.values().flat_map(|(_, ledgers)| ledgers);
            let mut ledgers: BTreeSet<LedgerId> = held.chain(known.keys()).copied().collect();
            ledgers.retain(|ledger| !known.get(ledger).is_some_and(|known| self.is_unchanged(backup, *ledger, known)));
            let inspect = async |ledger| self.inspect(backup, ledger, known.get(&ledger), options).await;
            let inspected = for_each((progress, "reading ledgers"), ledgers, inspect).await?;
            let labels =
                inspected.iter().filter(|one| backup.is_new(one.ledger.0)).filter_map(|one| one.label.as_ref());
            wanted = labels.flat_map(|label| label.bookies.clone()).map(BookieId).collect();
            wanted.retain(|bookie| !self.bookies.contains_key(bookie) && !options.left_out.contains(bookie));
            if wanted.is_empty() {
                return Ok(inspected);
            }
        }
    }

    fn is_unchanged(&self, backup: &Backup, ledger: LedgerId, known: &LedgerMetadata) -> bool {
        let LedgerState::Closed { last_entry, .. } = known.state else { return false };
        let holds = |bookie| self.bookies.get(bookie).is_some_and(|(_, ledgers)| ledgers.contains(&ledger));
        let margin = if label_of(known).is_some() { IDS_IN_FLIGHT } else { 0 };
        // A remainder is closed before its topic's node names it, and only its label says which ledger it replaces.
        let is_read = backup.is_new(ledger.0.saturating_add(margin))
            || is_remainder(known)
            || known.custom_text("pulsar/cursor") == Some(COMPACTION_CURSOR);
        last_entry.is_none() || (!is_read && members(known).all(holds))
    }

    async fn inspect(
        &self,
        backup: &Backup,
        ledger: LedgerId,
        known: Option<&LedgerMetadata>,
        options: &SurveyOptions<'_>,
    ) -> Result<Inspected, Error> {
        let mut replicas = Replicas::new();
        for (bookie, (access, ledgers)) in &self.bookies {
            // A bookie that has lost a disk does not list the ledger, but does not deny it either.
            if ledgers.contains(&ledger) || known.into_iter().flat_map(members).any(|member| member == bookie) {
                match access.entries(ledger).await {
                    Err(error) if error.proves_absence() => {}
                    entries => replicas.extend([(bookie.clone(), entries.map_err(failed(bookie))?)]),
                }
            }
        }
        replicas.retain(|_, entries| entries.count() > 0);
        let password = known.and_then(|known| known.password.clone()).unwrap_or_else(|| options.password.clone());
        let digest = known.and_then(|known| known.digest).unwrap_or(options.digest);
        let mut found = Inspected { ledger, replicas, digest, password, label: None };
        let lowest = found.replicas.values().filter_map(|entries| entries.iter().next()).min();
        let Some(first) = self.read(&found, lowest.unwrap_or(EntryId(0))).await? else { return Ok(found) };
        let verified =
            [DigestType::Crc32c, DigestType::Crc32, DigestType::Hmac, digest].into_iter().find_map(|digest| {
                let view = EntryView::parse(first.clone(), digest).ok()?;
                view.check_digest(&Digester::new(digest, &found.password)).is_ok().then_some((digest, view))
            });
        if let Some((digest, view)) = verified {
            found.digest = digest;
            found.label = backup.label_key().and_then(|key| key.find(ledger, &view.payload()));
        }
        Ok(found)
    }

    fn note_open(&mut self, one: &Inspected, known: Option<&LedgerMetadata>) {
        if known.is_some_and(|known| matches!(known.state, LedgerState::Closed { .. })) {
            return;
        }
        let bookies: BTreeSet<_> = known.into_iter().flat_map(members).chain(one.replicas.keys()).collect();
        for bookie in bookies.into_iter().filter(|bookie| self.bookies.contains_key(bookie)) {
            let last = one.replicas.get(bookie).map_or(EntryId::NONE, highest);
            self.open.push((bookie.clone(), one.ledger, MasterKey::from_password(&one.password), last));
        }
    }

    /// Builds the metadata of a ledger that has entries.
    async fn close(
        &self,
        one: Inspected,
        known: Option<&LedgerMetadata>,
        successor: Option<&Label>,
    ) -> Result<Found, Error> {
        let is_held = |entry: &i64| one.replicas.values().any(|entries| entries.contains(EntryId(*entry)));
        let view = async |entry| {
            Ok::<_, Error>(self.read(&one, entry).await?.and_then(|bytes| EntryView::parse(bytes, one.digest).ok()))
        };
        let top = one.replicas.values().map(highest).max().unwrap_or(EntryId::NONE);
        let top_view = view(top).await?;
        let (last_entry, length) = match (known.map(|known| known.state), successor.and_then(|next| next.after)) {
            (Some(LedgerState::Closed { last_entry, length }), _) => (last_entry, Some(length)),
            (_, Some(end)) => (EntryId(end.entry), None),
            // As in recovery, the first absent entry after the LAC was never confirmed, and so none after it.
            _ if self.left_out.is_empty() => {
                let confirmed =
                    top_view.as_ref().map_or(top, |top| top.header.last_add_confirmed).clamp(EntryId::NONE, top);
                ((confirmed.0 + 1..).take_while(is_held).last().map_or(confirmed, EntryId), None)
            }
            _ => (top, None),
        };
        let last = if last_entry == top { top_view } else { view(last_entry).await? };
        let length = length.or(last.as_ref().map(|last| last.header.length)).unwrap_or(0);
        let inherited = successor.map(|next| Label { after: None, bookies: Vec::new(), ..next.clone() });
        let state = LedgerState::Closed { last_entry, length };
        let by_metadata = || label_of(&LedgerMetadata { state, ..known?.clone() });
        let label = one.label.clone().or_else(by_metadata).or(inherited);
        let mut metadata = known.cloned().unwrap_or_else(|| new_metadata(&one, label.as_ref()));
        metadata.state = state;
        if let Some(quorums) = Quorums::of(&metadata) {
            metadata.segments = ensembles::rebuild(quorums, &metadata.segments, &one.replicas, last_entry);
        }
        let is_needed =
            label.as_ref().is_some_and(|of| of.kind() == LedgerKind::Schema || of.cursor == COMPACTION_CURSOR);
        let missing = (0..=last_entry.0).filter(|entry| !is_held(entry)).count() as u64;
        Ok(Found { metadata, label, missing, last_payload: last.filter(|_| is_needed).map(|last| last.payload()) })
    }

    /// Returns a whole entry, or `None` if no bookie has it intact.
    async fn read(&self, one: &Inspected, entry: EntryId) -> Result<Option<Bytes>, Error> {
        for (bookie, _) in one.replicas.iter().filter(|(_, entries)| entries.contains(entry)) {
            match self.bookies[bookie].0.read(one.ledger, entry, entry, 1 << 20).await {
                Err(error) if is_unreadable(&error) => {}
                read => return Ok(read.map_err(failed(bookie))?.pop()),
            }
        }
        Ok(None)
    }
}

/// Without a label, all holders form one write quorum, in which a reader finds every entry.
fn new_metadata(one: &Inspected, label: Option<&Label>) -> LedgerMetadata {
    let (bookies, write_quorum, ack_quorum): (Vec<_>, _, _) = match label.filter(|label| !label.bookies.is_empty()) {
        Some(label) => (label.bookies.iter().cloned().map(BookieId).collect(), label.write_quorum, label.ack_quorum),
        None => (one.replicas.keys().cloned().collect(), one.replicas.len() as u32, 1),
    };
    let Label { owner, cursor, wanted_replicas, .. } = label.cloned().unwrap_or_default();
    let (component, mut custom) = match label.map(Label::kind) {
        Some(LedgerKind::Messages) => ("managed-ledger", vec![("pulsar/managed-ledger", owner)]),
        Some(LedgerKind::Cursor) => {
            ("managed-ledger", vec![("pulsar/managed-ledger", owner), ("pulsar/cursor", cursor)])
        }
        Some(LedgerKind::Compacted) => {
            let topic = TopicName::from_managed_ledger_name(&owner).map_or(owner, |topic| topic.to_string());
            ("compacted-ledger", vec![("pulsar/compactedTopic", topic)])
        }
        Some(LedgerKind::Remainder) => (remainder::COMPONENT, vec![("pulsar/managed-ledger", owner)]),
        Some(LedgerKind::Schema) => ("schema", vec![("pulsar/schemaId", owner)]),
        None => (UNTRACED, Vec::new()),
    };
    custom.extend([("application", "pulsar".to_owned()), ("component", component.to_owned())]);
    let mut metadata = LedgerMetadata {
        ensemble_size: bookies.len() as u32,
        write_quorum,
        ack_quorum,
        state: LedgerState::Open,
        segments: vec![Segment { first_entry: EntryId(0), bookies }],
        digest: Some(one.digest),
        password: Some(one.password.clone()),
        created_ms: None,
        custom: custom.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect(),
        creator_token: None,
    };
    ledger::set_wanted_replicas(&mut metadata, wanted_replicas as usize);
    metadata
}

/// Takes a ledger from its owner, so that brokers leave it alone.
pub(crate) fn mark_untraced(metadata: &mut LedgerMetadata) {
    metadata.custom.retain(|(key, _)| key == "application");
    metadata.custom.push(("component".to_owned(), UNTRACED.into()));
}

/// Traces a topic's ledger that the backup has, but that was created after the topic's node was read.
fn label_of(metadata: &LedgerMetadata) -> Option<Label> {
    let has_entries = matches!(metadata.state, LedgerState::Closed { last_entry, .. } if !last_entry.is_none());
    let is_of_messages = has_entries && metadata.custom_text("pulsar/cursor").is_none() && !is_remainder(metadata);
    Some(Label::new(LedgerKind::Messages, metadata.custom_text("pulsar/managed-ledger").filter(|_| is_of_messages)?))
}

pub(crate) fn members(metadata: &LedgerMetadata) -> impl Iterator<Item = &BookieId> {
    metadata.segments.iter().flat_map(|segment| &segment.bookies)
}

fn highest(entries: &Availability) -> EntryId {
    entries.groups().last().map_or(EntryId::NONE, |runs| EntryId(runs.last + i64::from(runs.len) - 1))
}

fn is_unreadable(error: &BookieError) -> bool {
    error.is_loss() || error.proves_absence() || matches!(error, BookieError::ReadFailed { .. })
}

pub(crate) fn failed(bookie: &BookieId) -> impl FnOnce(BookieError) -> Error {
    move |source| Error::Bookie { bookie: bookie.clone(), source }
}
