//! `hulse node abandon`: goes on without nodes whose disks are lost, when too few are left for `hulse node remove`.
//!
//! Each ledger changes in one step, and the cookies are deleted last, so the command can be repeated.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use auto_recovery::catalog::Registered;
use auto_recovery::fragments::Presence;
use auto_recovery::worker::{Loss, SalvageError};
use auto_recovery::{Catalog, Repairer};
use bookie_server::cluster::{self, LayoutMode};
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata};
use broker::api::HOLDING_CURSOR;
use cli_tools::{escape_value, print_error, print_line};
use futures_util::TryStreamExt as _;
use hulse_config::Bookie as BookieKeys;
use metadata::MetadataStore;
use thiserror::Error;
use tokio::time::{Instant, sleep, timeout_at};

use super::{checks, removal};
use crate::metadata_command::throttled;
use crate::process::AnyError;

#[derive(Debug, Error)]
enum AbandonError {
    #[error("the cluster has no node {0}: `hulse node status` lists them")]
    Unknown(BookieId),
    #[error("{0} is running: stop it, or keep its data with `hulse node remove`")]
    Running(BookieId),
    #[error("{0} is down and may have the last replicas: start it, or name it too if its disk is lost")]
    OtherIsDown(BookieId),
    #[error("no node would be left")]
    NoSurvivor,
    #[error("cannot go on with ledger {ledger}; the command can be repeated")]
    Ledger { ledger: LedgerId, source: Box<SalvageError> },
}

pub(super) async fn abandon(
    store: &Arc<dyn MetadataStore>,
    keys: &BookieKeys,
    lost: &[BookieId],
    is_confirmed: bool,
) -> Result<(), AnyError> {
    let (catalog, bookies) = (super::catalog(store), super::bookies(store, keys)?);
    let cluster = cluster::join(&**store, &catalog.root, LayoutMode::NotMaintained).await?;
    removal::hold(&**store, removal::LOCK).await?;
    for node in lost {
        // It may be cut off from the metadata store only.
        if checks::disk_of(&bookies, node).await.is_ok() {
            return Err(AbandonError::Running(node.clone()).into());
        }
    }
    let (repairer, mut locks) = super::repair_tools(store, keys, &lost[0], Arc::default())?;
    let mut repairer = repairer.without(lost.to_vec());
    let held = print_plan(&catalog, &repairer, lost, &survivors(&catalog, lost).await?).await?;
    if !is_confirmed {
        print_line("nothing was changed: add --yes to carry it out");
        return Ok(());
    }
    let progress = throttled(print_error);
    for (done, namespace) in held.iter().enumerate() {
        progress("holding namespaces", done, held.len());
        metadata_backup::hold_namespace(&**store, namespace).await?;
    }
    loop {
        let (registered, mut index) = (survivors(&catalog, lost).await?, catalog.index().await?);
        let ledgers = BTreeSet::from_iter(lost.iter().filter_map(|node| index.remove(node)).flatten());
        if ledgers.is_empty() {
            break;
        }
        for (done, &ledger) in ledgers.iter().enumerate() {
            // Auto-recovery may keep the lock for long. No deletion of a surplus copy begins while the ledger names a
            // node that is down, so only a deletion that began earlier is awaited.
            while !locks.claim(ledger).await? && locks.may_be_collecting(ledger).await? {
                progress("waiting for the lock of a ledger", done, ledgers.len());
                sleep(Duration::from_millis(500)).await;
            }
            repairer.salvage(ledger, &registered).await.map_err(at(ledger))?;
            // After a failure, the nodes add these replicas when the next one joins.
            let _ = repairer.resize(ledger).await;
            locks.release(ledger).await?;
            progress("changing ledgers", done + 1, ledgers.len());
        }
    }
    for node in lost {
        removal::forget(&**store, &cluster, node).await?;
    }
    print_line("done: start new nodes with empty directories, and run `hulse node status --wait`");
    Ok(())
}

/// Returns the other members, once the sessions of the lost ones have expired. All of them must be up.
async fn survivors(catalog: &Catalog, lost: &[BookieId]) -> Result<Registered, AnyError> {
    let members = Vec::from_iter(catalog.store.children(&catalog.root.cookies()).await?.into_iter().map(BookieId));
    if let Some(stranger) = lost.iter().find(|node| !members.contains(node)) {
        return Err(AbandonError::Unknown(stranger.clone()).into());
    }
    let (deadline, mut registered) = (Instant::now() + removal::PATIENCE, catalog.registered().await?);
    while let Some(node) = lost.iter().find(|node| registered.presence(node) != Presence::Gone) {
        print_error(&format!("waiting until the session of {node} has expired"));
        let expiry = timeout_at(deadline, removal::until_registered_as(catalog, node, Presence::Gone)).await;
        expiry.map_err(|_| AbandonError::Running(node.clone()))??;
        registered = catalog.registered().await?;
    }
    match members.into_iter().find(|node| !lost.contains(node) && registered.presence(node) == Presence::Gone) {
        Some(node) => Err(AbandonError::OtherIsDown(node).into()),
        None if registered.all().is_empty() => Err(AbandonError::NoSurvivor.into()),
        None => Ok(registered),
    }
}

/// Returns the namespaces that must be held before anything is given up.
async fn print_plan(
    catalog: &Catalog,
    repairer: &Repairer,
    lost: &[BookieId],
    registered: &Registered,
) -> Result<BTreeSet<String>, AnyError> {
    let mut held = BTreeSet::<String>::new();
    let (mut ledgers, mut complete, mut harmed) = (pin!(catalog.all().await?), 0, 0);
    while let Some((ledger, metadata)) = ledgers.try_next().await? {
        if !metadata.segments.iter().flat_map(|segment| &segment.bookies).any(|bookie| lost.contains(bookie)) {
            continue;
        }
        let Loss { last_entry, missing, is_end_unknown } =
            repairer.loss(ledger, &metadata, registered).await.map_err(at(ledger))?;
        let (owner, entries) = (owner_of(&metadata), last_entry.0 + 1);
        if let Some(first) = missing.iter().next() {
            print_line(&format!("LOST     {owner}: {} of {entries} entries, from {ledger}:{first}", missing.count()));
        }
        if is_end_unknown {
            print_line(&format!("UNKNOWN  {owner}: whatever followed the {entries} entries of ledger {ledger}"));
        }
        if is_end_unknown || missing.count() > 0 {
            harmed += 1;
            held.extend(metadata_backup::namespace_to_hold(&metadata));
        } else {
            complete += 1;
        }
    }
    for namespace in &held {
        print_line(&format!(
            "HOLD     namespace {namespace} may lose topic policies or compacted entries, so nothing expires in it. \
             Afterwards, run `hulse admin namespaces unload {namespace}`, check the policies of its topics, compact \
             the compacted ones, and accept with `hulse admin namespaces unsubscribe -s {HOLDING_CURSOR} {namespace}`"
        ));
    }
    print_line(&format!("{complete} ledgers are complete on the other nodes, and {harmed} may lack confirmed entries"));
    if harmed > 0 {
        print_line(
            "Readers will skip lost messages, and subscriptions whose acknowledgements are lost get messages again.",
        );
    }
    if registered.all().len() == 1 {
        print_line("Nothing is replicated until a second node joins.");
    }
    Ok(held)
}

/// Describes what a ledger belongs to, from the custom metadata that Pulsar and Hulse write.
fn owner_of(metadata: &LedgerMetadata) -> String {
    let kinds = [
        ("pulsar/cursor", "subscription"),
        ("pulsar/managed-ledger", "topic"),
        ("pulsar/compactedTopic", "compacted topic"),
        ("pulsar/schemaId", "schema"),
    ];
    let parts = kinds.into_iter().filter_map(|(wanted, kind)| {
        let (_, name) = metadata.custom.iter().find(|(key, _)| key == wanted)?;
        Some(format!("{kind} {}", escape_value(&String::from_utf8_lossy(name))))
    });
    parts.reduce(|inner, outer| format!("{inner} of {outer}")).unwrap_or_else(|| "other data".to_owned())
}

fn at(ledger: LedgerId) -> impl FnOnce(SalvageError) -> AbandonError {
    move |source| AbandonError::Ledger { ledger, source: Box::new(source) }
}
