//! Commands that test bookies by writing and reading a ledger, and that report their disk space.

use std::sync::Arc;

use bookkeeper_proto::{BookieId, DigestType, EntryId, LedgerId};
use bytes::Bytes;
use ledger::{Ledgers, Quorums};
use metadata::MetadataStore;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::CommandContext;
use crate::{Failure, bookies, client};

/// The maximum number of entry bytes held in memory at once.
const READ_BYTES: usize = 4 << 20;

/// `simpletest`: writes a ledger across several bookies, reads it back and deletes it.
pub(super) async fn simple(call: &mut CommandContext<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let ensemble = call.args.number("ensemble")?.unwrap_or(3);
    let write_quorum = call.args.number("writeQuorum")?.unwrap_or(2);
    let ack_quorum = call.args.number("ackQuorum")?.unwrap_or(2);
    let count: usize = call.args.number("numEntries")?.unwrap_or(1000);
    let quorums = Quorums::new(ensemble, write_quorum, ack_quorum).ok_or_else(|| {
        let given = format!("ensemble {ensemble}, write quorum {write_quorum}, ack quorum {ack_quorum}");
        Failure::Usage(format!("{given}: expected 64 >= ensemble >= write quorum >= ack quorum >= 1"))
    })?;
    let writable = bookies::writable(&**store).await?;
    if writable.len() < quorums.ensemble() {
        let (found, wanted) = (writable.len(), quorums.ensemble());
        return Err(Failure::Refused(format!("{found} bookies are writable, but {wanted} are needed")));
    }
    let config = client::new_ledger(quorums, DigestType::Crc32c);
    let ledgers = client::for_bookies(store, call.settings, &writable, config).await?;
    let letters: Vec<u8> = {
        let mut random = StdRng::seed_from_u64(0);
        (0..100).map(|_| random.random_range(b'A'..=b'Z')).collect()
    };
    let payload = Bytes::from(letters);
    let custom_metadata = vec![("Bookie".to_owned(), Bytes::from_static(b"simpletest"))];
    let writer = ledgers.write(custom_metadata).await?;
    let ledger = writer.ledger();
    call.console.print_line(format!("Ledger ID: {ledger}"))?;
    let result = async {
        let console = &mut *call.console;
        let progress = |confirmed| console.print_line(format!("{confirmed} entries written"));
        let last = client::write(writer, count, |_| payload.clone(), progress).await?;
        call.console.print_line(format!("{count} entries written to ledger {ledger}. Last entry Id {last}"))?;
        read_back(&ledgers, ledger, count, |_| payload.clone()).await
    };
    let result = result.await;
    // Delete the test ledger even after a failure.
    let deleted = ledgers.delete(ledger).await;
    result?;
    Ok(deleted?)
}

/// `bookiesanity`: writes a ledger on the configured bookie only, reads it back and deletes it.
pub(super) async fn sanity(call: &mut CommandContext<'_, '_>, store: &Arc<dyn MetadataStore>) -> Result<(), Failure> {
    let count: usize = call.args.number("entries")?.unwrap_or(10);
    let seconds: u64 = call.args.number("timeout")?.unwrap_or(1);
    let id = call.settings.bookie_id.as_deref().ok_or_else(|| {
        Failure::Usage(
            "the bookie id is unknown: set bookieId or advertisedAddress in the bookie's configuration".to_owned(),
        )
    })?;
    let bookie = BookieId::parse(id).map_err(|error| Failure::Usage(error.to_string()))?;
    let mut settings = call.settings.clone();
    settings.add_timeout = std::time::Duration::from_secs(seconds.max(1));
    settings.read_timeout = settings.add_timeout;
    let quorums = Quorums::new(1, 1, 1).expect("1/1/1 is valid");
    let config = client::new_ledger(quorums, DigestType::Hmac);
    // If the bookie is not registered, its id is used as its address.
    let ledgers = client::for_bookies(store, &settings, &[bookie], config).await?;
    let writer = ledgers.write(Vec::new()).await?;
    let ledger = writer.ledger();
    let payload_of = |i: usize| Bytes::from(format!("entry-{i}"));
    let result = async {
        client::write(writer, count, payload_of, |_| Ok(())).await?;
        read_back(&ledgers, ledger, count, payload_of).await
    };
    let result = result.await;
    let deleted = ledgers.delete(ledger).await;
    result?;
    deleted?;
    call.console.print_line(format!("Read {count} entries from ledger {ledger}"))?;
    call.console.print_line("Bookie sanity test succeeded")
}

/// Reads a closed ledger and checks that it holds exactly `count` entries with the expected payloads.
async fn read_back(
    ledgers: &Ledgers,
    ledger: LedgerId,
    count: usize,
    payload_of: impl Fn(usize) -> Bytes,
) -> Result<(), Failure> {
    let last = ledgers.open_recover(ledger).await?.last_confirmed;
    let expected = EntryId(count as i64 - 1);
    if last != expected {
        return Err(Failure::Refused(format!(
            "Invalid last entry found on ledger. expecting: {expected} -- found: {last}"
        )));
    }
    let mut next = EntryId(0);
    while next <= last {
        for entry in ledgers.read(ledger, next, last, READ_BYTES).await? {
            next = entry.header.entry;
            if entry.payload() != payload_of(next.0 as usize) {
                return Err(Failure::Refused(format!("entry {next} of ledger {ledger} differs from what was written")));
            }
            next = next.next();
        }
    }
    Ok(())
}

/// `bookieinfo`: prints the free and total disk space of every bookie that responds.
pub(super) async fn disk_space(
    call: &mut CommandContext<'_, '_>,
    store: &Arc<dyn MetadataStore>,
) -> Result<(), Failure> {
    let mut ids = bookies::writable(&**store).await?;
    ids.extend(bookies::read_only(&**store).await?);
    let mut lines = Vec::new();
    let (mut free, mut total) = (0i64, 0i64);
    for id in &ids {
        let info = match client::bookie(&**store, call.settings, id).await {
            Ok(access) => access.info().await.map_err(|source| Failure::Bookie { bookie: id.clone(), source }),
            Err(error) => Err(error),
        };
        match info {
            Ok(info) => {
                let sizes = [info.free_disk_bytes, info.total_disk_bytes].map(|bytes| bytes.unwrap_or(0));
                free = free.saturating_add(sizes[0]);
                total = total.saturating_add(sizes[1]);
                let [free, total] = sizes.map(|bytes| format!("{bytes}{}", readable(bytes)));
                let shown = bookies::describe(&**store, id).await?;
                lines.push(format!("{shown}: \tFree: {free}\tTotal: {total}"));
            }
            Err(error) => lines.push(format!("{id}: \t{error}")),
        }
    }
    if total == 0 {
        let text = "Failed to retrieve bookie information from any of the bookies";
        return Err(Failure::Refused(text.to_owned()));
    }
    call.console.print_line("Free disk space info:")?;
    for line in lines {
        call.console.print_line(line)?;
    }
    call.console.print_line(format!("Total free disk space in the cluster:\t{free}{}", readable(free)))?;
    call.console.print_line(format!("Total disk capacity in the cluster:\t{total}{}", readable(total)))
}

/// Formats a size in units of 1000, rounded down to at most three decimals. Returns an empty string below 1000 bytes.
fn readable(bytes: i64) -> String {
    const UNITS: [&str; 5] = ["", "KB", "MB", "GB", "TB"];
    let bytes = bytes.max(0);
    let unit = (0..UNITS.len()).rfind(|unit| bytes >= 1000i64.pow(*unit as u32)).unwrap_or(0);
    if unit == 0 {
        return String::new();
    }
    let thousandths = bytes / 1000i64.pow(unit as u32 - 1);
    let decimals = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    format!("({}{})", decimals.trim_end_matches('0').trim_end_matches('.'), UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::readable;

    #[test]
    fn bytes_in_units() {
        for (bytes, text) in [
            (0, ""),
            (999, ""),
            (1000, "(1KB)"),
            (1999, "(1.999KB)"),
            (270_553_059_328, "(270.553GB)"),
            (1_500_000, "(1.5MB)"),
            (5_000_000_000_000_000, "(5000TB)"),
        ] {
            assert_eq!(readable(bytes), text, "{bytes}");
        }
    }
}
