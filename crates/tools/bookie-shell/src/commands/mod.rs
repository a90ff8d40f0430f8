//! The command implementations. Their output matches BookKeeper's shell, so that existing scripts keep working.

mod auto_recovery;
mod bookies;
mod checks;
mod cluster;
mod cookies;
mod decommission;
mod disk;
mod entries;
mod help;
mod ledgers;

use ::auto_recovery::UnderReplication;
use bookkeeper_proto::LedgersRoot;
use bookkeeper_proto::layout::LEDGERS_ROOT;

use crate::command_line::CommandArgs;
use crate::formats::Formats;
use crate::table::Action;
use crate::{Console, Failure, Invocation, Settings};

/// The context that every command receives: arguments, formats, settings and console.
struct CommandContext<'a, 'c> {
    args: &'a CommandArgs,
    formats: Formats,
    settings: &'a Settings,
    console: &'a mut Console<'c>,
}

/// Runs the command and prints its output. Requires a tokio runtime with I/O and timers enabled.
///
/// # Errors
/// See [`Failure`]. Some output may already have been printed.
pub async fn run(invocation: &Invocation, settings: &Settings, console: &mut Console<'_>) -> Result<(), Failure> {
    let mut call = CommandContext { args: &invocation.args, formats: invocation.formats, settings, console };
    let call = &mut call;
    match invocation.command.action {
        Action::Help => help::help(call),
        Action::Unsupported(why) => Err(Failure::Refused(format!("{}: {why}", invocation.command.name))),
        Action::ReadLog => disk::read_log(call),
        Action::ReadLogMetadata => disk::read_log_metadata(call),
        Action::LastMark => disk::last_mark(call),
        Action::ListFiles => disk::list_files(call),
        Action::LedgerIndex => disk::ledger_index(call),
        Action::LocalConsistencyCheck => disk::check(call),
        act => with_metadata(act, call).await,
    }
}

/// Runs a command that needs the metadata store, after connecting to it.
async fn with_metadata(act: Action, call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    let uri = call.settings.metadata.as_ref().ok_or_else(no_metadata)?;
    if uri.ledgers_root != LEDGERS_ROOT {
        let root = &uri.ledgers_root;
        return Err(Failure::Refused(format!(
            "ledgers root `{root}` is not supported here: expected `{LEDGERS_ROOT}`"
        )));
    }
    let (uri, store) = (uri.to_string(), metadata_remote::connect(&uri.store, &call.settings.connect_options).await?);
    let (uri, store) = (uri.as_str(), &store);
    cluster_version::stored(&**store).await.map_err(|error| Failure::Refused(error.to_string()))?;
    let under_replication = &UnderReplication::new(store.clone(), &LedgersRoot::default());
    if act.needs_hierarchical_layout() {
        cluster::check_layout(&**store).await?;
    }
    match act {
        Action::ListLedgers => ledgers::list(call, store).await,
        Action::LedgerMetadata => ledgers::metadata(call, store).await,
        Action::DeleteLedger => ledgers::delete(call, store).await,
        Action::ReadLedger => entries::read(call, store).await,
        Action::SimpleTest => checks::simple(call, store).await,
        Action::BookieSanity => checks::sanity(call, store).await,
        Action::BookieInfo => checks::disk_space(call, store).await,
        Action::ListBookies => bookies::list(call, &**store).await,
        Action::EndpointInfo => bookies::endpoints(call, &**store).await,
        Action::ClusterInfo => bookies::cluster_info(call, &**store, under_replication).await,
        Action::HttpToken => cluster::http_token(call, &**store).await,
        Action::WhatIsInstanceId => cluster::instance_id(call, &**store, uri).await,
        Action::InitNewCluster => cluster::init(call, &**store, uri).await,
        Action::MetaFormat => cluster::format(call, &**store).await,
        Action::NukeExistingCluster => cluster::nuke(call, &**store, uri).await,
        Action::CookieCreate => cookies::create(call, &**store).await,
        Action::CookieUpdate => cookies::update(call, &**store).await,
        Action::CookieGet => cookies::get(call, &**store).await,
        Action::CookieDelete => cookies::delete(call, &**store).await,
        Action::CookieGenerate => cookies::generate(call, &**store).await,
        Action::ListUnderReplicated => auto_recovery::list(call, under_replication).await,
        Action::AutoRecoveryStatus => auto_recovery::status(call, under_replication).await,
        Action::AutoRecovery => auto_recovery::switch(call, under_replication).await,
        Action::LostBookieRecoveryDelay => auto_recovery::delay(call, under_replication).await,
        Action::WhoIsAuditor => auto_recovery::who_is_auditor(call, under_replication).await,
        Action::Recover => decommission::recover(call, store, under_replication).await,
        Action::DecommissionBookie => decommission::decommission(call, store, under_replication).await,
        Action::TriggerAudit => auto_recovery::trigger_audit(call, under_replication).await,
        Action::ActiveLedgers => disk::active_ledgers(call, &**store).await,
        Action::Help
        | Action::Unsupported(_)
        | Action::ReadLog
        | Action::ReadLogMetadata
        | Action::LastMark
        | Action::ListFiles
        | Action::LedgerIndex
        | Action::LocalConsistencyCheck => unreachable!("needs no metadata store"),
    }
}

fn no_metadata() -> Failure {
    let text = "no metadata service is configured: name a bookie's configuration file (`hulse shell -conf FILE ...`) or \
                give `--set metadataServiceUri=zk+hierarchical://HOST:2181/ledgers`";
    Failure::Usage(text.to_owned())
}
