//! Commands that inspect and control auto-recovery: under-replicated ledgers, the auditor and the recovery delay.

use auto_recovery::UnderReplication;

use super::Call;
use crate::Failure;

/// `listunderreplicated`: lists the ledgers that have an under-replication marker.
pub(super) async fn list(call: &mut Call<'_, '_>, nodes: &UnderReplication) -> Result<(), Failure> {
    let with = call.given.value("missingreplica");
    let without = call.given.value("excludingmissingreplica");
    let mut found = nodes.list().await?;
    found.retain(|(_, mark)| {
        let misses = |bookie: &str| mark.missing.iter().any(|missing| missing == bookie);
        with.is_none_or(misses) && !without.is_some_and(misses)
    });
    if !call.given.has("onlydisplayledgercount") {
        for (ledger, mark) in &found {
            call.console.say(call.formats.ledger.show(*ledger))?;
            if let Some(ms) = mark.noticed_ms {
                call.console.say(format!("\tCtime : {ms}"))?;
            }
            if call.given.has("printmissingreplica") {
                for bookie in &mark.missing {
                    call.console.say(format!("\tMissingReplica : {bookie}"))?;
                }
            }
            if call.given.has("printreplicationworkerid")
                && let Some(worker) = nodes.worker_of(*ledger).await?
            {
                call.console.say(format!("\tReplicationWorkerId : {worker}"))?;
            }
        }
    }
    call.console.say(format!("Under replicated ledger count: {}", found.len()))
}

/// `queryautorecoverystatus`: lists the ledgers that a replication worker is currently repairing.
pub(super) async fn status(call: &mut Call<'_, '_>, nodes: &UnderReplication) -> Result<(), Failure> {
    call.console.say("CurrentRecoverLedgerInfo:")?;
    let mut is_idle = true;
    for (ledger, _) in nodes.list().await? {
        if let Some(worker) = nodes.worker_of(ledger).await? {
            is_idle = false;
            call.console.say(format!("\tLedgerId:{ledger}\tBookieId:{worker}"))?;
        }
    }
    if is_idle { call.console.say("\t No Ledger is being recovered.") } else { Ok(()) }
}

/// `autorecovery`: enables or disables auto-recovery for the whole cluster, or prints its state if no option is given.
pub(super) async fn switch(call: &mut Call<'_, '_>, nodes: &UnderReplication) -> Result<(), Failure> {
    let is_disabled = !nodes.is_enabled().await?;
    match (call.given.has("enable"), call.given.has("disable")) {
        (true, true) => Err(Failure::Usage("only one of -enable and -disable can be given".to_owned())),
        (false, false) => {
            call.console.say(format!("Autorecovery is {}", if is_disabled { "disabled." } else { "enabled." }))
        }
        (true, false) if !is_disabled => call.console.say("Autorecovery already enabled. Doing nothing"),
        (true, false) => {
            call.console.say("Enabling autorecovery")?;
            Ok(nodes.set_enabled(true).await?)
        }
        (false, true) if is_disabled => call.console.say("Autorecovery already disabled. Doing nothing"),
        (false, true) => {
            call.console.say("Disabling autorecovery")?;
            Ok(nodes.set_enabled(false).await?)
        }
    }
}

/// `lostbookierecoverydelay`: gets or sets how many seconds a bookie may be down before its ledgers are re-replicated.
pub(super) async fn delay(call: &mut Call<'_, '_>, nodes: &UnderReplication) -> Result<(), Failure> {
    match (call.given.has("get"), call.given.number::<u32>("set")?) {
        (true, None) => match nodes.lost_bookie_recovery_delay().await? {
            Some(seconds) => call.console.say(format!("LostBookieRecoveryDelay value in ZK: {seconds}")),
            None => {
                let path = nodes.paths().lost_bookie_recovery_delay();
                Err(Failure::Refused(format!(
                    "`{path}` does not exist: no auditor has run, and the delay has never been set"
                )))
            }
        },
        (false, Some(seconds)) => {
            nodes.set_lost_bookie_recovery_delay(seconds).await?;
            call.console.say(format!("Successfully set LostBookieRecoveryDelay value in ZK: {seconds}"))
        }
        _ => Err(Failure::Usage("One and only one of -get and -set must be specified".to_owned())),
    }
}

/// `whoisauditor`: prints the elected auditor.
pub(super) async fn who_is_auditor(call: &mut Call<'_, '_>, nodes: &UnderReplication) -> Result<(), Failure> {
    match nodes.auditor().await? {
        Some(bookie) => call.console.say(format!("Auditor: {bookie}")),
        None => Err(Failure::Refused("No auditor elected".to_owned())),
    }
}

/// `triggeraudit`: makes the auditor check for lost bookies immediately.
pub(super) async fn trigger_audit(call: &mut Call<'_, '_>, nodes: &UnderReplication) -> Result<(), Failure> {
    nodes.trigger_audit().await?;
    match nodes.auditor().await? {
        Some(bookie) => call.console.say(format!("The auditor {bookie} is now checking for lost bookies")),
        None => call.console.say("No auditor is elected: the next one will check for lost bookies when it starts"),
    }
}
