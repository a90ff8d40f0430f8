//! Deletes the ledgers that this broker has [abandoned](ledger::Ledgers::abandon), as one that loses a topic does with
//! the next ledgers that it has prepared.
//!
//! The creator knows which write may still name such a ledger, so it waits for that one to lose, and fences nobody.

use bookkeeper_proto::LedgerId;
use broker_types::BrokerError;
use managed_ledger::Context;
use managed_ledger::remainder::is_remainder;
use metadata::Expected;
use runtime::Backoff;
use tracing::{debug, info};

use super::{Guard, LedgerOwner, OrphanLedger, References, failed, kept};

/// The delay before a round. It leaves the metadata store to the next owners first.
const DELAY: Backoff = Backoff::from_millis(2000, 15_000);

pub(crate) async fn delete_abandoned_ledgers(storage: Context) {
    let mut delay = DELAY;
    loop {
        let (abandoned, mut is_done) = (storage.ledgers.take_abandoned().await, true);
        delay.wait().await;
        for (ledger, naming) in abandoned {
            if let Err(error) = settle(&storage, ledger, naming).await {
                debug!(%ledger, %error, "cannot delete an abandoned ledger, will try again");
                storage.ledgers.abandon(ledger, naming);
                is_done = false;
            }
        }
        if is_done {
            delay.reset();
        }
    }
}

/// Deletes the ledger unless it is named.
#[expect(clippy::disallowed_methods, reason = "no node names the ledger, and the write that would has lost")]
async fn settle(storage: &Context, ledger: LedgerId, naming: Option<Expected>) -> Result<(), BrokerError> {
    let Some(metadata) = storage.ledgers.metadata(ledger).await.map_err(failed)? else { return Ok(()) };
    let is_of_log = metadata.custom_text("component") == Some("managed-ledger") || is_remainder(&metadata);
    let Some(name) = metadata.custom_text("pulsar/managed-ledger").filter(|_| is_of_log) else { return Ok(()) };
    let owner = LedgerOwner::ManagedLedger(name.to_owned());
    let references = References::of(storage, &owner).await?;
    if references.ledgers().contains(&ledger.0) {
        return Ok(());
    }
    let orphan = OrphanLedger::new(ledger, owner, &metadata);
    if naming.is_some_and(|naming| may_succeed(naming, &references.guard(&orphan))) {
        return Err(kept("a write that names it may still take effect"));
    }
    storage.ledgers.delete(ledger).await.map_err(failed)?;
    info!(%ledger, owner = orphan.owner.path(), "deleted an abandoned ledger");
    Ok(())
}

/// Whether a write with this condition can still succeed on the node that `guard` was chosen for.
fn may_succeed(naming: Expected, guard: &Guard) -> bool {
    match (naming, guard) {
        (Expected::Any, _) | (Expected::Absent, Guard::FenceAndWait) => true,
        (Expected::Version(expected), Guard::Rewrite { version, .. }) => *version <= expected,
        (Expected::Revision(expected), Guard::Rewrite { version, .. }) => *version <= expected.version,
        (Expected::Absent, Guard::Rewrite { .. } | Guard::Superseded)
        | (Expected::Version(_) | Expected::Revision(_), Guard::FenceAndWait | Guard::Superseded) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_stays_until_the_write_that_names_it_has_lost() {
        let at = |version| Guard::Rewrite { path: String::new(), version };
        // No node; a stale read; the expected version; a later version; a later ledger.
        let guards = [Guard::FenceAndWait, at(4), at(5), at(6), Guard::Superseded];
        for (naming, expected) in [
            (Expected::Any, [true; 5]),
            (Expected::Absent, [true, false, false, false, false]),
            (Expected::Version(5), [false, true, true, false, false]),
        ] {
            assert_eq!(guards.each_ref().map(|guard| may_succeed(naming, guard)), expected, "{naming:?}");
        }
    }
}
