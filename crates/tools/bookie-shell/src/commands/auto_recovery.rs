//! Commands that inspect and control auto-recovery: under-replicated ledgers, the auditor (the elected process that
//! detects lost bookies) and the recovery delay.

use auto_recovery::UnderReplication;

use super::CommandContext;
use crate::Failure;

/// `listunderreplicated`: lists the ledgers that have an under-replication marker.
pub(super) async fn list(
    call: &mut CommandContext<'_, '_>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    let with = call.args.value("missingreplica");
    let without = call.args.value("excludingmissingreplica");
    let mut found = under_replication.list().await?;
    found.retain(|(_, marker)| {
        let misses = |bookie: &str| marker.missing.iter().any(|missing| missing == bookie);
        with.is_none_or(misses) && !without.is_some_and(misses)
    });
    if !call.args.has("onlydisplayledgercount") {
        for (ledger, marker) in &found {
            call.console.print_line(call.formats.ledger.show(*ledger))?;
            if let Some(ms) = marker.noticed_ms {
                call.console.print_line(format!("\tCtime : {ms}"))?;
            }
            if call.args.has("printmissingreplica") {
                for bookie in &marker.missing {
                    call.console.print_line(format!("\tMissingReplica : {bookie}"))?;
                }
            }
            if call.args.has("printreplicationworkerid")
                && let Some(worker) = under_replication.worker_of(*ledger).await?
            {
                call.console.print_line(format!("\tReplicationWorkerId : {worker}"))?;
            }
        }
    }
    call.console.print_line(format!("Under replicated ledger count: {}", found.len()))
}

/// `queryautorecoverystatus`: lists the ledgers that a replication worker is currently repairing.
pub(super) async fn status(
    call: &mut CommandContext<'_, '_>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    call.console.print_line("CurrentRecoverLedgerInfo:")?;
    let mut is_idle = true;
    for (ledger, _) in under_replication.list().await? {
        if let Some(worker) = under_replication.worker_of(ledger).await? {
            is_idle = false;
            call.console.print_line(format!("\tLedgerId:{ledger}\tBookieId:{worker}"))?;
        }
    }
    if is_idle { call.console.print_line("\t No Ledger is being recovered.") } else { Ok(()) }
}

/// `autorecovery`: enables or disables auto-recovery for the whole cluster, or prints its state if no option is given.
pub(super) async fn switch(
    call: &mut CommandContext<'_, '_>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    let is_disabled = !under_replication.is_enabled().await?;
    match (call.args.has("enable"), call.args.has("disable")) {
        (true, true) => Err(Failure::Usage("only one of -enable and -disable can be given".to_owned())),
        (false, false) => {
            call.console.print_line(format!("Autorecovery is {}", if is_disabled { "disabled." } else { "enabled." }))
        }
        (true, false) if !is_disabled => call.console.print_line("Autorecovery already enabled. Doing nothing"),
        (true, false) => {
            call.console.print_line("Enabling autorecovery")?;
            Ok(under_replication.set_enabled(true).await?)
        }
        (false, true) if is_disabled => call.console.print_line("Autorecovery already disabled. Doing nothing"),
        (false, true) => {
            call.console.print_line("Disabling autorecovery")?;
            Ok(under_replication.set_enabled(false).await?)
        }
    }
}

/// `lostbookierecoverydelay`: gets or sets how many seconds a bookie may be down before its ledgers are re-replicated.
pub(super) async fn delay(
    call: &mut CommandContext<'_, '_>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    match (call.args.has("get"), call.args.number::<u32>("set")?) {
        (true, None) => match under_replication.lost_bookie_recovery_delay().await? {
            Some(seconds) => call.console.print_line(format!("LostBookieRecoveryDelay value in ZK: {seconds}")),
            None => {
                let path = under_replication.paths().lost_bookie_recovery_delay();
                Err(Failure::Refused(format!(
                    "`{path}` does not exist: no auditor has run, and the delay has never been set"
                )))
            }
        },
        (false, Some(seconds)) => {
            under_replication.set_lost_bookie_recovery_delay(seconds).await?;
            call.console.print_line(format!("Successfully set LostBookieRecoveryDelay value in ZK: {seconds}"))
        }
        _ => Err(Failure::Usage("One and only one of -get and -set must be specified".to_owned())),
    }
}

/// `whoisauditor`: prints the elected auditor.
pub(super) async fn who_is_auditor(
    call: &mut CommandContext<'_, '_>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    match under_replication.auditor().await? {
        Some(bookie) => call.console.print_line(format!("Auditor: {bookie}")),
        None => Err(Failure::Refused("No auditor elected".to_owned())),
    }
}

/// `triggeraudit`: makes the auditor check for lost bookies immediately.
pub(super) async fn trigger_audit(
    call: &mut CommandContext<'_, '_>,
    under_replication: &UnderReplication,
) -> Result<(), Failure> {
    under_replication.trigger_audit().await?;
    match under_replication.auditor().await? {
        Some(bookie) => call.console.print_line(format!("The auditor {bookie} is now checking for lost bookies")),
        None => {
            call.console.print_line("No auditor is elected: the next one will check for lost bookies when it starts")
        }
    }
}
