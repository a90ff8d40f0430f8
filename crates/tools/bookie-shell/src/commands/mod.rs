//! The command implementations. Their output matches BookKeeper's shell, so that existing scripts keep working.

mod auto_recovery;
mod bookies;
mod checks;
mod cluster;
mod cookies;
mod disk;
mod entries;
mod help;
mod leaving;
mod ledgers;

use ::auto_recovery::UnderReplication;
use bookkeeper_proto::LedgersRoot;
use bookkeeper_proto::layout::LEDGERS_ROOT;

use crate::command_line::Given;
use crate::formats::Formats;
use crate::table::Act;
use crate::{Console, Failure, Invocation, Settings};

/// The context that every command receives: arguments, formats, settings and console.
struct Call<'a, 'c> {
    given: &'a Given,
    formats: Formats,
    settings: &'a Settings,
    console: &'a mut Console<'c>,
}

/// Runs the command and prints its output. Requires a tokio runtime with I/O and timers enabled.
///
/// # Errors
/// See [`Failure`]. Some output may already have been printed.
pub async fn run(invocation: &Invocation, settings: &Settings, console: &mut Console<'_>) -> Result<(), Failure> {
    let mut call = Call { given: &invocation.given, formats: invocation.formats, settings, console };
    let call = &mut call;
    match invocation.command.act {
        Act::Help => help::help(call),
        Act::Refused(why) => Err(Failure::Refused(format!("{}: {why}", invocation.command.name))),
        Act::ReadLog => disk::read_log(call),
        Act::ReadLogMetadata => disk::read_log_metadata(call),
        Act::LastMark => disk::last_mark(call),
        Act::ListFiles => disk::list_files(call),
        Act::LedgerIndex => disk::ledger_index(call),
        Act::LocalConsistencyCheck => disk::check(call),
        act => with_metadata(act, call).await,
    }
}

async fn with_metadata(act: Act, call: &mut Call<'_, '_>) -> Result<(), Failure> {
    let uri = call.settings.metadata.as_ref().ok_or_else(no_metadata)?;
    if uri.ledgers_root != LEDGERS_ROOT {
        let root = &uri.ledgers_root;
        return Err(Failure::Refused(format!(
            "ledgers root `{root}` is not supported here: expected `{LEDGERS_ROOT}`"
        )));
    }
    let (uri, store) = (uri.to_string(), metadata::connect(&uri.store, &call.settings.connecting).await?);
    let (uri, store) = (uri.as_str(), &store);
    let nodes = &UnderReplication::new(store.clone(), &LedgersRoot::default());
    if act.knows_paths_of_ledgers() {
        cluster::check_layout(&**store).await?;
    }
    match act {
        Act::ListLedgers => ledgers::list(call, store).await,
        Act::LedgerMetadata => ledgers::metadata(call, store).await,
        Act::DeleteLedger => ledgers::delete(call, store).await,
        Act::ReadLedger => entries::read(call, store).await,
        Act::SimpleTest => checks::simple(call, store).await,
        Act::BookieSanity => checks::sanity(call, store).await,
        Act::BookieInfo => checks::disk_space(call, store).await,
        Act::ListBookies => bookies::list(call, &**store).await,
        Act::EndpointInfo => bookies::endpoints(call, &**store).await,
        Act::ClusterInfo => bookies::cluster_info(call, &**store, nodes).await,
        Act::WhatIsInstanceId => cluster::instance_id(call, &**store, uri).await,
        Act::InitNewCluster => cluster::init(call, &**store, uri).await,
        Act::MetaFormat => cluster::format(call, &**store).await,
        Act::NukeExistingCluster => cluster::nuke(call, &**store, uri).await,
        Act::CookieCreate => cookies::create(call, &**store).await,
        Act::CookieUpdate => cookies::update(call, &**store).await,
        Act::CookieGet => cookies::get(call, &**store).await,
        Act::CookieDelete => cookies::delete(call, &**store).await,
        Act::CookieGenerate => cookies::generate(call, &**store).await,
        Act::ListUnderReplicated => auto_recovery::list(call, nodes).await,
        Act::AutoRecoveryStatus => auto_recovery::status(call, nodes).await,
        Act::AutoRecovery => auto_recovery::switch(call, nodes).await,
        Act::LostBookieRecoveryDelay => auto_recovery::delay(call, nodes).await,
        Act::WhoIsAuditor => auto_recovery::who_is_auditor(call, nodes).await,
        Act::Recover => leaving::recover(call, store, nodes).await,
        Act::DecommissionBookie => leaving::decommission(call, store, nodes).await,
        Act::TriggerAudit => auto_recovery::trigger_audit(call, nodes).await,
        Act::ActiveLedgers => disk::active_ledgers(call, &**store).await,
        Act::Help
        | Act::Refused(_)
        | Act::ReadLog
        | Act::ReadLogMetadata
        | Act::LastMark
        | Act::ListFiles
        | Act::LedgerIndex
        | Act::LocalConsistencyCheck => unreachable!("needs no metadata store"),
    }
}

fn no_metadata() -> Failure {
    let text = "no metadata service is configured: name a bookie's configuration file (`hulse shell -conf FILE ...`) or \
                give `--set metadataServiceUri=zk+hierarchical://HOST:2181/ledgers`";
    Failure::Usage(text.to_owned())
}
