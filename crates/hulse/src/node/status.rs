//! `hulse node status`: the nodes of a cluster and the replicas of its ledgers.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use auto_recovery::fragments::Presence;
use auto_recovery::{Catalog, GapSearch, UnderReplication};
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState};
use futures_util::TryStreamExt as _;
use ledger::directory::RemoteBookies;
use runtime::clock;

use crate::process::AnyError;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const CONCURRENT_LEDGERS: usize = 64;

#[derive(Default)]
struct Status {
    /// Each member with the number of its ledgers.
    nodes: BTreeMap<BookieId, (Presence, usize)>,
    ledgers: usize,
    lacking: usize,
    lacking_bytes: u64,
    /// Open ledgers that survive the loss of a node, and gain their last replicas when they are closed.
    deferred: usize,
    /// The running nodes that have not listed their entries.
    unchecked: BTreeSet<BookieId>,
}

pub(super) async fn print(catalog: &Catalog, bookies: &RemoteBookies) -> Result<(), AnyError> {
    Status::read(catalog, bookies).await?.print();
    Ok(())
}

pub(super) async fn wait(catalog: &Catalog, bookies: &RemoteBookies) -> Result<(), AnyError> {
    let mut shown = String::new();
    loop {
        let began = clock::now();
        let status = Status::read(catalog, bookies).await?;
        if status.lacking == 0 {
            status.print();
            return Ok(());
        }
        if shown != status.summary() {
            shown = status.summary();
            cli_tools::print_error(&shown);
        }
        // A scan of many ledgers must leave the store to the cluster most of the time.
        tokio::time::sleep(POLL_INTERVAL.max((clock::now() - began) * 4)).await;
    }
}

impl Status {
    async fn read(catalog: &Catalog, bookies: &RemoteBookies) -> Result<Status, AnyError> {
        let (registered, mut status) = (catalog.registered().await?, Status::default());
        for member in catalog.store.children(&catalog.root.cookies()).await?.into_iter().map(BookieId) {
            status.nodes.insert(member.clone(), (registered.presence(&member), 0));
        }
        let marked = BTreeMap::from_iter(UnderReplication::new(catalog.store.clone(), &catalog.root).list().await?);
        // A separate bookie does not fill its gaps, so `--wait` must not wait for that.
        let mut nodes = Vec::from_iter(catalog.store.children(broker::NODE_BROKERS).await?.into_iter().map(BookieId));
        nodes.retain(|node| registered.presence(node) != Presence::Gone);
        let (nodes, search) = (&nodes, &GapSearch::new(bookies));
        let look = |(ledger, metadata): (LedgerId, LedgerMetadata)| async move {
            let (mut has_gaps, mut unchecked) = (false, Vec::new());
            for node in nodes {
                match search.gaps(ledger, &metadata, node).await {
                    Some(gaps) => has_gaps |= !gaps.is_empty(),
                    None => unchecked.push(node.clone()),
                }
            }
            Ok((ledger, metadata, has_gaps, unchecked))
        };
        let mut ledgers = pin!(catalog.all().await?.map_ok(look).try_buffer_unordered(CONCURRENT_LEDGERS));
        while let Some((ledger, metadata, has_gaps, unchecked)) = ledgers.try_next().await? {
            status.unchecked.extend(unchecked);
            let mut lacks = has_gaps || marked.contains_key(&ledger);
            for bookie in BTreeSet::from_iter(metadata.segments.iter().flat_map(|segment| &segment.bookies)) {
                lacks |= registered.presence(bookie) == Presence::Gone;
                status.nodes.entry(bookie.clone()).and_modify(|(_, count)| *count += 1);
            }
            let is_narrow = ledger::wanted_replicas(&metadata) > metadata.write_quorum as usize;
            status.ledgers += 1;
            match metadata.state {
                _ if !lacks && !is_narrow => {}
                LedgerState::Closed { length, .. } => {
                    status.lacking += 1;
                    status.lacking_bytes += length;
                }
                _ if lacks || metadata.write_quorum == 1 => status.lacking += 1,
                LedgerState::Open | LedgerState::InRecovery => status.deferred += 1,
            }
        }
        Ok(status)
    }

    fn summary(&self) -> String {
        let Status { lacking, ledgers, .. } = self;
        let up = self.nodes.values().filter(|(presence, _)| *presence != Presence::Gone).count();
        let (nodes, size) = (self.nodes.len(), self.lacking_bytes.div_ceil(1 << 20));
        format!("{up} of {nodes} nodes are up; {lacking} of {ledgers} ledgers lack replicas ({size} MB)")
    }

    fn print(&self) {
        let width = self.nodes.keys().map(|id| id.0.len()).fold(4, usize::max);
        cli_tools::print_line(&format!("{:width$}  STATE      LEDGERS", "NODE"));
        for (id, (presence, ledgers)) in &self.nodes {
            let state = match presence {
                Presence::Writable => "up",
                Presence::ReadOnly => "read-only",
                Presence::Gone => "down",
            };
            cli_tools::print_line(&format!("{:width$}  {state:9}  {ledgers}", id.0));
        }
        cli_tools::print_line(&self.summary());
        for node in &self.unchecked {
            cli_tools::print_line(&format!(
                "{node} does not list its entries from here, so those that it lacks are not counted"
            ));
        }
        if let count @ 1.. = self.deferred {
            cli_tools::print_line(&format!(
                "{count} open ledgers have at least two replicas, and gain the rest when they are closed"
            ));
        }
    }
}
