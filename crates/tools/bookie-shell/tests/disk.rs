//! Tests of the commands that inspect the files of a stopped bookie.

#![expect(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::io::Cursor;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bookie::{Bookie, BookieConfig};
use bookie_shell::{Console, Invocation, Settings};
use bookkeeper_proto::{
    AddDone, AddOp, AddSink, Digester, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, MasterKey,
};
use bytes::Bytes;
use disk::RealDisk;
use metadata::{ConnectOptions, Expected, ServiceUri};
use tempfile::TempDir;

const KEY: MasterKey = MasterKey([5; 20]);
const URI: &str = "metadata-store:memory:shell-disk";

struct CompletionSink(mpsc::Sender<Vec<AddDone>>);

impl AddSink for CompletionSink {
    fn added(&self, done: Vec<AddDone>) {
        self.0.send(done).unwrap();
    }
}

/// Creates a bookie directory with three entries of ledger 7 and one entry of the deleted ledger 8.
fn folder() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(folder.path().join("hulse")).unwrap());
    let config = BookieConfig { segment_bytes: 64 << 10, reserve_bytes: 0, ..BookieConfig::default() };
    let (bookie, _) = Bookie::open(config, disk).unwrap();
    let (sender, completions) = mpsc::channel();
    let sink: Arc<dyn AddSink> = Arc::new(CompletionSink(sender));
    for (ledger, entry) in [(7, 0), (7, 1), (8, 0), (7, 2)] {
        let (ledger, entry) = (LedgerId(ledger), EntryId(entry));
        let header = EntryHeader { ledger, entry, last_add_confirmed: entry.previous(), length: 7 };
        let payload = Bytes::from(format!("entry-{entry}"));
        let crc = crc32c::crc32c(&payload);
        let bytes = EntryBuf::new(&header, &Digester::Crc32c, b"", payload, crc);
        bookie.add(AddOp { ledger, entry, key: KEY, recovery: false, bytes, owner: 0, slot: EnsembleSlotId(0) }, &sink);
        // Wait for each add, so that every entry has its own commit and the layout is deterministic.
        let done = completions.recv_timeout(Duration::from_secs(20)).unwrap();
        done.into_iter().for_each(|done| drop(done.result.unwrap()));
    }
    bookie.fence(LedgerId(7), KEY).unwrap();
    bookie.delete(LedgerId(8)).unwrap();
    bookie.close();
    folder
}

fn run(folder: &Path, line: &str) -> String {
    let settings = Settings::parse(|key| match key {
        "journalDirectories" => Some(folder.display().to_string()),
        "ledgerDirectories" => Some(folder.join("ledgers").display().to_string()),
        "metadataServiceUri" => Some(URI.to_owned()),
        _ => None,
    });
    let (settings, mut out) = (settings.unwrap(), Vec::new());
    let mut console = Console { out: &mut out, input: &mut Cursor::new("") };
    let invocation = Invocation::parse(line.split_whitespace().map(str::to_owned)).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let result = runtime.block_on(bookie_shell::run(&invocation, &settings, &mut console));
    let mut text = String::from_utf8(out).unwrap();
    if let Err(error) = result {
        text += &format!("! {error}\n");
    }
    // Hide the temporary directory's path, which differs between runs.
    text.replace(&folder.display().to_string(), "DIR")
}

#[test]
fn segments_and_what_is_in_them() {
    let folder = folder();
    let run = |line: &str| run(folder.path(), line);
    let files = "--------- Printing the list of Journal Files ---------\nDIR/hulse/log/1.seg\n\n";
    assert_eq!(run("listfilesondisc -txn"), files);
    assert!(run("listfilesondisc").starts_with(files));
    // Sorted segments may be in a ledger directory. This file is not a valid segment, which the commands must report.
    let sorted = folder.path().join("ledgers/hulse/sorted");
    std::fs::create_dir_all(&sorted).unwrap();
    std::fs::write(sorted.join("9.sorted"), [0; 8192]).unwrap();
    let logs = "--------- Printing the list of EntryLog/Ledger Files ---------\nDIR/ledgers/hulse/sorted/9.sorted\n\n";
    assert_eq!(run("listfilesondisc -log"), logs);
    assert!(run("readlog 9.sorted").contains("cannot read DIR/ledgers/hulse/sorted/9.sorted"));
    assert!(
        run("localconsistencycheck").contains("9.sorted: its header is corrupt or has an unsupported format version")
    );
    std::fs::remove_file(sorted.join("9.sorted")).unwrap();
    assert!(run("lastmark").starts_with("LastLogMark : Journal Id - 1(1.seg), Pos - "));
    assert_eq!(run("localconsistencycheck"), "=== Performing local consistency check ===\n=== Check passed ===\n");

    let size = (32 + 4 + 7).to_string();
    let log = run("readlog 1 -l 7 -m");
    let lines: Vec<&str> = log.lines().collect();
    assert_eq!(lines[0], "Scan entry log 1 (DIR/hulse/log/1.seg)");
    assert!(lines[1].starts_with("--------- Lid=7, Eid=0, ByteOffset="), "{log}");
    assert!(lines[1].ends_with(&format!(", EntrySize={size} ---------")), "{log}");
    let entry = ["Type:           DATA", "LastConfirmed:  -1", "Data:", "", "entry-0", ""];
    assert_eq!(lines[2..8], entry);
    let state = ["--------- Lid=7 ---------", "Type:           META", "Fenced", ""];
    assert_eq!(lines[lines.len() - 4..], state);
    let one = run("readlog 1.seg -ledgerid 7 -entryid 2");
    assert_eq!(one.lines().filter(|line| line.starts_with("--------- Lid=")).count(), 1, "{one}");
    assert_eq!(run("readlog 1 -l 9").lines().nth(1), Some("Entry log 1 has no such entry"));
    assert_eq!(run("readlog 5"), "! there is no segment 5, only: 1\n");
    let wrong = "! invalid entry log `x.log`: expected the number or the name of a segment (`7.seg`)\n";
    assert_eq!(run("readlog x.log"), wrong);

    let sizes = "Print entryLogMetadata of entrylog 1 (DIR/hulse/log/1.seg)\nentryLogId: 1, total size: 172\n\
                 --------- Lid=7, TotalSizeOfEntriesOfLedger=129  ---------\n\
                 --------- Lid=8, TotalSizeOfEntriesOfLedger=43  ---------\n";
    assert_eq!(run("readlogmetadata 1"), sizes);
}

#[test]
fn ledger_index_and_active_ledgers() {
    let folder = folder();
    let run = |line: &str| run(folder.path(), line);
    let index = run("ledger 7");
    let lines: Vec<&str> = index.lines().collect();
    assert_eq!((lines.len(), lines[0]), (4, "===== LEDGER: 7 ====="));
    assert!(lines[3].starts_with("entry 2\t:\t(log: 1, pos: "), "{index}");
    let meta = "===== LEDGER: 7 =====\nentries      : 3\nisFenced     : true\nisDeleted    : false\n";
    assert_eq!(run("ledger -m 7"), meta);
    assert!(run("ledger -m 8").ends_with("isDeleted    : true\n"));
    assert_eq!(run("ledger 9"), "! no ledger 9 on this bookie's disks\n");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let address = URI.parse::<ServiceUri>().unwrap().store;
        let store = metadata_remote::connect(&address, &ConnectOptions::default()).await.unwrap();
        store.put("/ledgers/00/0000/L0007", Bytes::new(), Expected::Any).await.unwrap();
    });
    let active = "Print active ledgers of entrylog 1 (DIR/hulse/log/1.seg)\n\
                  entryLogId: 1, remaining size: 129, total size: 172, usage: 0.75\n\
                  --------- Lid=7, TotalSizeOfEntriesOfLedger=129  ---------\n";
    assert_eq!(run("activeledgers -l 1"), active);
}

#[test]
fn corruption_and_running_bookies() {
    let folder = folder();
    let path = folder.path().join("hulse/log/1.seg");
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(7).position(|window| window == b"entry-1").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let check = run(folder.path(), "localconsistencycheck");
    assert!(check.contains("are corrupt"), "{check}");
    assert!(check.contains("! found 1 corrupt regions"), "{check}");
    let log = run(folder.path(), "readlog 1");
    assert!(log.contains("N/A. Corrupted: "), "{log}");

    let held = RealDisk::open(folder.path().join("hulse")).unwrap();
    let refused = run(folder.path(), "lastmark");
    assert!(refused.contains("is in use by another process"), "{refused}");
    drop(held);
    let empty = tempfile::tempdir().unwrap();
    let nothing = "! no Hulse bookie log in DIR: set journalDirectories to the bookie's directories\n";
    assert_eq!(run(empty.path(), "lastmark"), nothing);
}
