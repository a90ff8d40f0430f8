//! Checks that the bookies of a ledger hold their fragments by reading the first and last entry of each, as BookKeeper
//! does. A *fragment* is the entries that one bookie should hold for one ensemble of the ledger.

use std::collections::BTreeMap;

use bookkeeper_proto::{BookieError, Digester, EntryError, EntryId, EntryView, LedgerId, LedgerMetadata};
use bytes::Bytes;
use futures_util::{StreamExt, stream};

use crate::bookies::Bookies;
use crate::catalog::Registered;
use crate::fragments::{Assessment, Fragment, Presence, Probe, all_fragments, assess, bookie_at, first_and_last_entry};

/// Number of fragments that are probed concurrently.
const CONCURRENT_PROBES: usize = 16;

/// The largest expected entry in bytes. It is used only to budget reads in flight; larger entries can still be read.
pub(crate) const ENTRY_BYTES: usize = 5 << 20;

/// Verifies the ids and digests of a ledger's entries.
pub(crate) struct Verifier {
    ledger: LedgerId,
    /// `None` for version 1 metadata, which does not name the digest type. Only the ids are checked then.
    digester: Option<Digester>,
}

impl Verifier {
    pub(crate) fn new(ledger: LedgerId, metadata: &LedgerMetadata) -> Self {
        let password = metadata.password.clone().unwrap_or_default();
        Self { ledger, digester: metadata.digest.map(|digest| Digester::new(digest, &password)) }
    }

    pub(crate) fn view(&self, entry: EntryId, bytes: Bytes) -> Result<EntryView, EntryError> {
        let digester = self.digester.as_ref().unwrap_or(&Digester::Dummy);
        let view = EntryView::parse(bytes, digester.digest_type())?;
        view.check_identity(self.ledger, entry)?;
        view.check_digest(digester)?;
        Ok(view)
    }
}

/// Probes the ledger's registered bookies and returns the repairs that it needs.
pub async fn inspect(
    bookies: &dyn Bookies,
    ledger: LedgerId,
    metadata: &LedgerMetadata,
    registered: &Registered,
) -> Assessment {
    let verifier = &Verifier::new(ledger, metadata);
    let to_ask = all_fragments(metadata)
        .filter(|fragment| registered.presence(bookie_at(metadata, *fragment)) != Presence::Gone);
    let probe = |fragment: Fragment| async move { (fragment, probe(bookies, verifier, metadata, fragment).await) };
    let probes: BTreeMap<Fragment, Probe> =
        stream::iter(to_ask).map(probe).buffer_unordered(CONCURRENT_PROBES).collect().await;
    assess(metadata, |bookie| registered.presence(bookie), &probes)
}

async fn probe(bookies: &dyn Bookies, verifier: &Verifier, metadata: &LedgerMetadata, fragment: Fragment) -> Probe {
    let Some((first, last)) = first_and_last_entry(metadata, fragment) else { return Probe::Holds };
    let Some(access) = bookies.reach(bookie_at(metadata, fragment)).await else { return Probe::Unknown };
    for entry in if first == last { vec![first] } else { vec![first, last] } {
        let answer = access.read(verifier.ledger, entry, entry, ENTRY_BYTES).await;
        let probe = classify_read(answer.map(|entries| {
            let bytes = entries.into_iter().next();
            bytes.map(|bytes| verifier.view(entry, bytes).is_ok())
        }));
        if probe != Probe::Holds {
            return probe;
        }
    }
    Probe::Holds
}

/// Classifies a read. `answer` says whether the returned entry, if any, passed verification.
fn classify_read(answer: Result<Option<bool>, BookieError>) -> Probe {
    match answer {
        Ok(Some(true)) => Probe::Holds,
        Ok(Some(false)) => Probe::Corrupt,
        // An empty result breaks the contract of `read`, so it proves nothing.
        Ok(None) => Probe::Unknown,
        Err(error) if error.proves_absence() => Probe::Lacks,
        Err(error) if error.is_loss() => Probe::Corrupt,
        Err(BookieError::UnknownLedgerState { .. }) => Probe::Corrupt,
        Err(_) => Probe::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proof_of_absence_counts_as_lacking() {
        let (ledger, entry) = (LedgerId(1), EntryId(2));
        let text = || "x".into();
        for (answer, expected) in [
            (Ok(Some(true)), Probe::Holds),
            (Ok(Some(false)), Probe::Corrupt),
            (Ok(None), Probe::Unknown),
            (Err(BookieError::NoLedger { ledger }), Probe::Lacks),
            (Err(BookieError::NoEntry { ledger, entry }), Probe::Lacks),
            (Err(BookieError::InDoubt { ledger, entry, file: text(), offset: 0 }), Probe::Corrupt),
            (Err(BookieError::UnknownLedgerState { ledger, detail: text() }), Probe::Corrupt),
            (Err(BookieError::Gone { ledger }), Probe::Unknown),
            (Err(BookieError::TooManyRequests { ledger }), Probe::Unknown),
            (Err(BookieError::ReadFailed { ledger, file: text(), detail: text() }), Probe::Unknown),
        ] {
            assert_eq!(classify_read(answer.clone()), expected, "{answer:?}");
        }
    }
}
