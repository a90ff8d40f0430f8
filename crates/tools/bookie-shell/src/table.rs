//! The table of all commands of BookKeeper's shell, with their options and their implementation or the reason why they
//! are unsupported.

/// The definition of one shell command.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) options: &'static [Opt],
    /// The positional arguments as shown in the help: `""` for none, `<x>` for required, `[x]` for optional.
    pub(crate) arguments: &'static str,
    pub(crate) act: Act,
}

#[derive(Debug)]
pub(crate) struct Opt {
    /// The short name, or `""` if there is only a long name.
    pub(crate) short: &'static str,
    pub(crate) long: &'static str,
    pub(crate) takes: Takes,
    pub(crate) about: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Takes {
    Nothing,
    Value,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Act {
    Help,
    ListLedgers,
    LedgerMetadata,
    DeleteLedger,
    ListBookies,
    EndpointInfo,
    ClusterInfo,
    WhatIsInstanceId,
    InitNewCluster,
    MetaFormat,
    NukeExistingCluster,
    CookieCreate,
    CookieUpdate,
    CookieGet,
    CookieDelete,
    CookieGenerate,
    ListUnderReplicated,
    AutoRecoveryStatus,
    AutoRecovery,
    LostBookieRecoveryDelay,
    WhoIsAuditor,
    TriggerAudit,
    Recover,
    DecommissionBookie,
    ReadLedger,
    SimpleTest,
    BookieSanity,
    BookieInfo,
    ReadLog,
    ReadLogMetadata,
    ActiveLedgers,
    LastMark,
    ListFiles,
    LedgerIndex,
    LocalConsistencyCheck,
    /// The command is not supported, for the given reason.
    Refused(&'static str),
}

impl Act {
    /// Returns whether the command computes ledger paths and therefore requires the hierarchical layout.
    pub(crate) fn knows_paths_of_ledgers(self) -> bool {
        matches!(
            self,
            Act::ListLedgers
                | Act::LedgerMetadata
                | Act::DeleteLedger
                | Act::ReadLedger
                | Act::SimpleTest
                | Act::BookieSanity
                | Act::ActiveLedgers
                | Act::Recover
                | Act::DecommissionBookie
        )
    }
}

const fn flag(short: &'static str, long: &'static str, about: &'static str) -> Opt {
    Opt { short, long, takes: Takes::Nothing, about }
}

const fn value(short: &'static str, long: &'static str, about: &'static str) -> Opt {
    Opt { short, long, takes: Takes::Value, about }
}

const fn command(name: &'static str, about: &'static str, options: &'static [Opt], act: Act) -> Command {
    Command { name, about, options, arguments: "", act }
}

const fn for_bookie(name: &'static str, about: &'static str, options: &'static [Opt], act: Act) -> Command {
    Command { name, about, options, arguments: "<bookie-id>", act }
}

/// Defines an unsupported command that works on the files of a Java bookie, which a Hulse bookie does not have.
const fn other_disk(name: &'static str, about: &'static str) -> Command {
    let why = "this command reads or converts the files of a Java bookie; use BookKeeper's own shell for those";
    Command { name, about, options: &[], arguments: "[...]", act: Act::Refused(why) }
}

const COOKIE_FILE: Opt = value("cf", "cookie-file", "File with the cookie");
const LEDGER: Opt = value("l", "ledgerid", "Ledger id");

pub(crate) const COMMANDS: &[Command] = &[
    command(
        "listledgers",
        "List all ledgers of the cluster (this may take a long time)",
        &[
            flag("m", "meta", "Print metadata"),
            value("", "bookieid", "Only ledgers with entries on this bookie"),
            value("l", "ledgerIdFormatter", "long, hex or uuid; overrides -ledgeridformat"),
        ],
        Act::ListLedgers,
    ),
    command(
        "ledgermetadata",
        "Print a ledger's metadata, or copy it to or from a file",
        &[
            LEDGER,
            value("", "dumptofile", "Write the metadata's bytes to this file"),
            value("", "restorefromfile", "Create the ledger's metadata from this file"),
            flag("", "update", "With -restorefromfile: replace existing metadata"),
        ],
        Act::LedgerMetadata,
    ),
    command(
        "deleteledger",
        "Delete a ledger",
        &[LEDGER, flag("f", "force", "Do not ask for confirmation")],
        Act::DeleteLedger,
    ),
    command(
        "readledger",
        "Print entries of a ledger",
        &[
            LEDGER,
            value("fe", "firstentryid", "First entry (default 0)"),
            value("le", "lastentryid", "Last entry (default: the last add confirmed)"),
            value("b", "bookie", "Read from this bookie only, including unconfirmed entries"),
            flag("m", "msg", "Print the entries' payloads"),
            flag("r", "force-recovery", "Recover and close the ledger first, which fences its writer"),
        ],
        Act::ReadLedger,
    ),
    command(
        "simpletest",
        "Write a ledger, read it back and delete it; a bookie that fails is not replaced",
        &[
            value("e", "ensemble", "Ensemble size (default 3)"),
            value("w", "writeQuorum", "Write quorum size (default 2)"),
            value("a", "ackQuorum", "Ack quorum size (default 2)"),
            value("n", "numEntries", "Number of 100-byte entries (default 1000)"),
        ],
        Act::SimpleTest,
    ),
    command(
        "bookiesanity",
        "Write a ledger on the configured bookie, read it back and delete it",
        &[
            value("e", "entries", "Number of entries (default 10)"),
            value("t", "timeout", "Timeout of each request in seconds (default 1)"),
        ],
        Act::BookieSanity,
    ),
    command("bookieinfo", "Print free and total disk space of all bookies", &[], Act::BookieInfo),
    command(
        "listbookies",
        "List the writable bookies, the read-only bookies, and all bookies that have a cookie",
        &[
            flag("rw", "readwrite", "List writable bookies"),
            flag("ro", "readonly", "List read-only bookies"),
            flag("a", "all", "List all bookies with a cookie, running or not"),
            flag("h", "hostnames", "Ignored; host names are always printed"),
        ],
        Act::ListBookies,
    ),
    command(
        "endpointinfo",
        "Print the addresses that a bookie has published",
        &[value("b", "bookieid", "Bookie id")],
        Act::EndpointInfo,
    ),
    command(
        "clusterinfo",
        "Count the cluster's bookies and report whether ledgers are under-replicated",
        &[],
        Act::ClusterInfo,
    ),
    command("whatisinstanceid", "Print the instance id of the cluster", &[], Act::WhatIsInstanceId),
    command("initnewcluster", "Write the metadata of a new cluster", &[], Act::InitNewCluster),
    command(
        "metaformat",
        "Delete the metadata of all ledgers and bookies, and initialize a new cluster",
        &[
            flag("n", "nonInteractive", "Do not ask for confirmation"),
            flag("f", "force", "With -n: delete existing metadata"),
        ],
        Act::MetaFormat,
    ),
    command(
        "nukeexistingcluster",
        "Delete all metadata of a cluster that has no running bookies",
        &[
            value("p", "zkledgersrootpath", "Ledgers root, to confirm that this is the intended cluster"),
            value("i", "instanceid", "Instance id, to confirm that this is the intended cluster"),
            flag("f", "force", "Skip the instance id check (instead of -i)"),
        ],
        Act::NukeExistingCluster,
    ),
    for_bookie("cookie_create", "Store a bookie's cookie", &[COOKIE_FILE], Act::CookieCreate),
    for_bookie("cookie_update", "Replace a bookie's cookie", &[COOKIE_FILE], Act::CookieUpdate),
    for_bookie("cookie_get", "Print a bookie's cookie", &[], Act::CookieGet),
    for_bookie("cookie_delete", "Delete a bookie's cookie", &[], Act::CookieDelete),
    for_bookie(
        "cookie_generate",
        "Generate a bookie's cookie and write it to a file",
        &[
            value("j", "journal-dirs", "Journal directories, separated by commas"),
            value("l", "ledger-dirs", "Ledger directories, separated by commas"),
            value("ix", "index-dirs", "Index directories, if they differ from the ledger directories"),
            value("i", "instance-id", "Instance id of the cluster (default: read from the metadata store)"),
            value("o", "output-file", "The file to write"),
        ],
        Act::CookieGenerate,
    ),
    command(
        "listunderreplicated",
        "List under-replicated ledgers",
        &[
            value("mr", "missingreplica", "Only ledgers with a missing replica on this bookie"),
            value("emr", "excludingmissingreplica", "Exclude ledgers with a missing replica on this bookie"),
            flag("pmr", "printmissingreplica", "Print the bookies on which replicas are missing"),
            flag("prw", "printreplicationworkerid", "Print the replication worker that is repairing the ledger"),
            flag("c", "onlydisplayledgercount", "Print only the number of ledgers"),
        ],
        Act::ListUnderReplicated,
    ),
    command("queryautorecoverystatus", "List ledgers that are being re-replicated", &[], Act::AutoRecoveryStatus),
    command(
        "autorecovery",
        "Enable or disable auto-recovery in the cluster, or print its state",
        &[flag("e", "enable", "Enable auto-recovery"), flag("d", "disable", "Disable auto-recovery")],
        Act::AutoRecovery,
    ),
    command(
        "lostbookierecoverydelay",
        "Print or set how many seconds a bookie may be down before its ledgers are re-replicated",
        &[flag("g", "get", "Print the delay"), value("s", "set", "Set the delay, in seconds")],
        Act::LostBookieRecoveryDelay,
    ),
    command("whoisauditor", "Print which process is the auditor", &[], Act::WhoIsAuditor),
    Command {
        name: "readlog",
        about: "Print the entries in a segment of a stopped bookie",
        options: &[
            flag("m", "msg", "Print the entries' payloads"),
            value("l", "ledgerid", "Only entries of this ledger"),
            value("e", "entryid", "Only entries with this id"),
            value("sp", "startpos", "Only entries that end after this offset"),
            value("ep", "endpos", "Only entries that start at or before this offset"),
        ],
        arguments: "<number or file name of the segment>",
        act: Act::ReadLog,
    },
    Command {
        name: "readlogmetadata",
        about: "Print how many bytes of a segment belong to each ledger; the bookie must be stopped",
        options: &[],
        arguments: "<number or file name of the segment>",
        act: Act::ReadLogMetadata,
    },
    command(
        "activeledgers",
        "Print the ledgers in a segment that still exist; the bookie must be stopped",
        &[value("l", "logId", "Number of the segment")],
        Act::ActiveLedgers,
    ),
    command("lastmark", "Print the end position of a stopped bookie's log", &[], Act::LastMark),
    command(
        "listfilesondisc",
        "List the segments of a stopped bookie",
        &[
            flag("txn", "journal", "Journal files: the log's segments"),
            flag("log", "entrylog", "Entry logs: the sorted segments that compaction has written"),
            flag("idx", "index", "Index files: there are none, each segment holds its own"),
        ],
        Act::ListFiles,
    ),
    Command {
        name: "ledger",
        about: "Print the location of each entry of a ledger; the bookie must be stopped",
        options: &[flag("m", "meta", "Print the ledger's entry count and state instead")],
        arguments: "<ledger-id>",
        act: Act::LedgerIndex,
    },
    command(
        "localconsistencycheck",
        "Verify the checksum of every record of a stopped bookie",
        &[],
        Act::LocalConsistencyCheck,
    ),
    Command {
        name: "recover",
        about: "Re-replicate the entries of lost bookies to other bookies, from this process",
        options: &[
            flag("q", "query", "Only list the ledgers"),
            flag("dr", "dryrun", "Only list the ledgers"),
            flag("f", "force", "Do not ask for confirmation"),
            value("l", "ledger", "Only this ledger"),
            flag(
                "sk",
                "skipOpenLedgers",
                "Skip ledgers that are not closed; by default they are closed, which fences their writers",
            ),
            flag("sku", "skipUnrecoverableLedgers", "Continue with the next ledger if one cannot be recovered"),
            flag("d", "deleteCookie", "Delete the bookies' cookies afterwards"),
            value("rate", "replicationRate", "Rate limit in bytes per second"),
        ],
        arguments: "<bookie-id[,bookie-id...]>",
        act: Act::Recover,
    },
    command(
        "decommissionbookie",
        "Wait until no ledger needs a stopped bookie, then delete its cookie; auto-recovery does the copying",
        &[value("", "bookieid", "Bookie to decommission (default: the configured bookie)")],
        Act::DecommissionBookie,
    ),
    command("triggeraudit", "Make the auditor check for lost bookies now", &[], Act::TriggerAudit),
    Command {
        name: "forceauditchecks",
        about: "Force the auditor's periodic checks to run",
        options: &[],
        arguments: "[...]",
        act: Act::Refused(
            "this command affects only BookKeeper's Java auditor, when that starts; use `triggeraudit` to check for lost bookies",
        ),
    },
    other_disk("readjournal", "Print a journal file"),
    other_disk("initbookie", "Check that a new bookie's directories are empty"),
    other_disk("bookieformat", "Delete a bookie's data"),
    other_disk("updatecookie", "Change the host name or the directories in cookies"),
    other_disk("convert-to-db-storage", "Convert an index"),
    other_disk("convert-to-interleaved-storage", "Convert an index"),
    other_disk("rebuild-db-ledger-locations-index", "Rebuild an index"),
    other_disk("rebuild-db-ledgers-index", "Rebuild an index"),
    other_disk("check-db-ledgers-index", "Check an index"),
    other_disk("regenerate-interleaved-storage-index-file", "Rebuild an index"),
    Command {
        name: "updateledgers",
        about: "Replace this bookie's id in all ledgers",
        options: &[],
        arguments: "[...]",
        act: Act::Refused(RENAME),
    },
    Command {
        name: "updateBookieInLedger",
        about: "Replace a bookie's id in all ledgers",
        options: &[],
        arguments: "[...]",
        act: Act::Refused(RENAME),
    },
    Command {
        name: "help",
        about: "Print this list, or the options of a command",
        options: &[],
        arguments: "[COMMAND]",
        act: Act::Help,
    },
];

const RENAME: &str = "this version cannot rewrite bookie ids in ledger metadata; use BookKeeper's own shell";
