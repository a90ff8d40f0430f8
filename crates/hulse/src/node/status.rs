//! `hulse node status`: the nodes of a cluster, the replicas of its ledgers, and what is wrong with them.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use auto_recovery::fragments::Presence;
use auto_recovery::{Catalog, GapSearch, Gaps, UnderReplication, is_narrow};
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState};
use conditions::{Findings, list, roughly};
use futures_util::TryStreamExt as _;
use ledger::directory::RemoteBookies;
use runtime::clock;

use super::checks::{self, Expects, Member, Target};
use super::diagnosis::{self, Reports};
use super::leveling;
use crate::process::AnyError;
use crate::release;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// After this long without progress, `--wait` shows the findings.
const STALLED: Duration = Duration::from_secs(20);

const CONCURRENT_LEDGERS: usize = 64;

#[derive(Default)]
struct Status {
    /// Each member with the number of its ledgers.
    nodes: BTreeMap<BookieId, (Presence, usize)>,
    ledgers: usize,
    lacking: usize,
    /// The size of the missing replicas.
    lacking_bytes: u64,
    /// Open ledgers that survive the loss of a node, and gain their last replicas when they are closed.
    deferred: usize,
    deferred_bytes: u64,
    /// The running nodes that have not listed their entries.
    unchecked: BTreeSet<BookieId>,
}

pub(super) async fn print(catalog: &Catalog, bookies: &RemoteBookies) -> Result<(), AnyError> {
    Status::read(catalog, bookies).await?.print(catalog).await
}

/// Returns the conditions that [`print`] shows, for nodes without TLS.
#[cfg(test)]
pub(crate) async fn findings(store: &std::sync::Arc<dyn metadata::MetadataStore>) -> Result<Findings, AnyError> {
    let catalog = super::catalog(store);
    let runtime = tokio::runtime::Handle::current();
    let bookies = RemoteBookies::new(store.clone(), catalog.root.clone(), Default::default(), runtime);
    Ok(Status::read(&catalog, &bookies).await?.diagnose(&catalog, &Member::all(&catalog).await?).await?.1)
}

pub(super) async fn wait(catalog: &Catalog, bookies: &RemoteBookies) -> Result<(), AnyError> {
    let (mut shown, mut shown_at, mut most) = (String::new(), None, (0, clock::now()));
    loop {
        let began = clock::now();
        let status = Status::read(catalog, bookies).await?;
        if status.lacking == 0 {
            return status.print(catalog).await;
        }
        most = most.max((status.lacking_bytes, began));
        if shown != status.summary() {
            (shown, shown_at) = (status.summary(), Some(began));
            cli_tools::print_error(&shown);
            if let Some(line) = status.progress((most.0 - status.lacking_bytes) as f64 / (began - most.1).as_secs_f64())
            {
                cli_tools::print_error(&line);
            }
        } else if shown_at.take_if(|at| began - *at > STALLED).is_some() {
            print_findings(status.diagnose(catalog, &Member::all(catalog).await?).await?.1, cli_tools::print_error);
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
        let (nodes, search, registered) = (&nodes, &GapSearch::new(bookies), &registered);
        let look = |(ledger, metadata): (LedgerId, LedgerMetadata)| async move {
            let (mut gaps, mut unchecked) = (Gaps::new(), Vec::new());
            for node in nodes {
                match search.gaps(ledger, &metadata, node).await {
                    Some(found) => gaps.extend(found),
                    None => unchecked.push(node.clone()),
                }
            }
            let mut named = metadata.segments.iter().flat_map(|segment| &segment.bookies);
            let lacks_a_bookie =
                named.any(|bookie| registered.presence(bookie) == Presence::Gone) || is_narrow(&metadata);
            let bytes = match lacks_a_bookie {
                false if gaps.is_empty() => 0,
                false => search.bytes(ledger, &metadata, Some(&gaps)).await,
                true => search.bytes(ledger, &metadata, None).await,
            };
            Ok((ledger, metadata, !gaps.is_empty(), bytes, unchecked))
        };
        let writers_roll_over = auto_recovery::writers_roll_over(catalog).await?;
        // A node that is down is expected back, but a full one takes no new ledger.
        let usable_nodes = status.nodes.values().filter(|(presence, _)| *presence != Presence::ReadOnly).count();
        let mut ledgers = pin!(catalog.all().await?.map_ok(look).try_buffer_unordered(CONCURRENT_LEDGERS));
        while let Some((ledger, metadata, has_gaps, bytes, unchecked)) = ledgers.try_next().await? {
            status.unchecked.extend(unchecked);
            let mut lacks = has_gaps || marked.contains_key(&ledger);
            for bookie in BTreeSet::from_iter(metadata.segments.iter().flat_map(|segment| &segment.bookies)) {
                lacks |= registered.presence(bookie) == Presence::Gone;
                status.nodes.entry(bookie.clone()).and_modify(|(_, count)| *count += 1);
            }
            lacks |= writers_roll_over && is_narrow(&metadata) && usable_nodes > metadata.write_quorum as usize;
            status.ledgers += 1;
            match metadata.state {
                _ if !lacks && !is_narrow(&metadata) => {}
                LedgerState::Open | LedgerState::InRecovery if !lacks && metadata.write_quorum > 1 => {
                    status.deferred += 1;
                    status.deferred_bytes += bytes;
                }
                LedgerState::Closed { .. } | LedgerState::Open | LedgerState::InRecovery => {
                    status.lacking += 1;
                    status.lacking_bytes += bytes;
                }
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

    /// Says how long the copying will take at this rate, if there is any.
    fn progress(&self, bytes_per_second: f64) -> Option<String> {
        let left = Duration::try_from_secs_f64(self.lacking_bytes as f64 / bytes_per_second).ok();
        let (left, rate) = (left.filter(|left| !left.is_zero())?, bytes_per_second / f64::from(1 << 20));
        Some(format!("copying {rate:.1} MB/s; about {} left", roughly(left)))
    }

    async fn diagnose(&self, catalog: &Catalog, members: &[Member]) -> Result<(Reports, Findings), AnyError> {
        let (reports, mut found) = match checks::ask(&*catalog.store, members, &targets(catalog, members).await?).await
        {
            Ok(reports) => {
                let found = diagnosis::findings(members, &reports);
                (reports, found)
            }
            Err(error) => {
                let (mut found, labels) = (Findings::default(), [("server", "this command"), ("check", "the nodes")]);
                if let Some(case) = found.open(&list::CHECK_FAILED, &labels, &error.to_string()) {
                    "Check that the metadata store has space, and lets this user write.".clone_into(&mut case.cure);
                }
                (Reports::new(), found)
            }
        };
        let is_recovering = UnderReplication::new(catalog.store.clone(), &catalog.root).is_enabled().await?;
        found.judge(&list::RECOVERY_OFF, (!is_recovering).into(), &[]);
        found.judge(&list::UNDER_REPLICATED, self.lacking as f64, &[]);
        // The status has a line of its own for that.
        found.remove(&list::NOT_FINALIZED);
        Ok((reports, found))
    }

    async fn print(&self, catalog: &Catalog) -> Result<(), AnyError> {
        let members = Member::all(catalog).await?;
        let (reports, found) = self.diagnose(catalog, &members).await?;
        let width = self.nodes.keys().map(|id| id.0.len()).fold(4, usize::max);
        let address_width = members.iter().filter_map(|it| Some(it.address.as_ref()?.len())).fold(7, usize::max);
        cli_tools::print_line(&format!(
            "{:width$}  STATE      LEDGERS  DISK  RELEASE  {:address_width$}  COMMIT",
            "NODE", "ADDRESS"
        ));
        for (id, (presence, ledgers)) in &self.nodes {
            let state = match presence {
                Presence::Writable => "up",
                Presence::ReadOnly => "read-only",
                Presence::Gone => "down",
            };
            let (report, member) = (reports.get(id), members.iter().find(|member| member.id == *id));
            let disk = report.and_then(|it| it.disk_used_percent).map_or("-".to_owned(), |used| format!("{used}%"));
            let (release, commit) = release::split(report.map_or("-", |report| &report.release));
            let commit = commit.unwrap_or("-");
            let address = member.and_then(|member| member.address.as_deref()).unwrap_or("-");
            let row = format!(
                "{:width$}  {state:9}  {ledgers:<7}  {disk:4}  {release:7}  {address:address_width$}  {commit}",
                id.0
            );
            cli_tools::print_line(&cli_tools::escape_value(&row));
        }
        cli_tools::print_line(&self.summary());
        if let Some(line) =
            self.progress(reports.values().filter_map(|it| it.copied_bytes_per_second).sum::<u64>() as f64)
        {
            cli_tools::print_line(&line);
        }
        for line in leveling::describe(reports.values().filter_map(|report| report.leveling.as_ref())) {
            cli_tools::print_line(&cli_tools::escape_value(&line));
        }
        if auto_recovery::is_leveling_paused(catalog).await? {
            cli_tools::print_line("no ledger moves to an emptier node until `hulse node resume-leveling`");
        }
        for node in &self.unchecked {
            cli_tools::print_line(&format!(
                "{node} does not list its entries from here, so those that it lacks are not counted"
            ));
        }
        if let count @ 1.. = self.deferred {
            cli_tools::print_line(&format!(
                "{count} open ledgers have at least two replicas, and gain the rest when they are closed ({} MB)",
                self.deferred_bytes.div_ceil(1 << 20)
            ));
        }
        if reports.len() > 1 && reports.values().all(|report| report.failures.is_empty()) {
            cli_tools::print_line(&format!("{} nodes have answered, and each reaches all that are up", reports.len()));
        }
        for line in diagnosis::forecasts(&reports) {
            cli_tools::print_line(&cli_tools::escape_value(&line));
        }
        if let Some(line) = release::reminder(cluster_version::stored(&*catalog.store).await?) {
            cli_tools::print_line(&line);
        }
        print_findings(found, cli_tools::print_line);
        Ok(())
    }
}

/// Returns the ports of the running members that the others need.
async fn targets(catalog: &Catalog, members: &[Member]) -> Result<Vec<Target>, AnyError> {
    let mut all = Vec::new();
    for member in members.iter().filter(|member| member.presence != Presence::Gone) {
        let target =
            |address: &str, expects| Target { node: member.id.0.clone(), address: address.to_owned(), expects };
        all.extend(member.address.as_ref().map(|address| target(address, Expects::Bookie)));
        let Some(broker) = &member.broker else { continue };
        let Some(node) = catalog.store.get(&format!("/loadbalance/brokers/{broker}")).await? else { continue };
        let report: serde_json::Value = serde_json::from_slice(&node.value).unwrap_or_default();
        let urls = ["pulsarServiceUrl", "pulsarServiceUrlTls", "webServiceUrl", "webServiceUrlTls"];
        let addresses = urls.iter().filter_map(|url| Some(report[url].as_str()?.split_once("://")?.1));
        all.extend(addresses.map(|address| target(address.trim_end_matches('/'), Expects::Nothing)));
    }
    all.dedup();
    Ok(all)
}

fn print_findings<R>(found: Findings, print: fn(&str) -> R) {
    for (_, case) in found.cases() {
        print(&format!(
            "PROBLEM  {}\n         {}",
            cli_tools::escape_value(&case.cause),
            cli_tools::escape_value(&case.cure)
        ));
    }
}
