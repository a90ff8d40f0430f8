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
    pub(crate) action: Action,
}

/// A command-line option.
#[derive(Debug)]
pub(crate) struct Opt {
    /// The short name, or `""` if there is only a long name.
    pub(crate) short: &'static str,
    pub(crate) long: &'static str,
    pub(crate) takes: Takes,
    pub(crate) about: &'static str,
}

/// Whether an option takes a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Takes {
    Nothing,
    Value,
}

/// Identifies the function in `commands` that implements a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Action {
    Help,
    ListLedgers,
    LedgerMetadata,
    DeleteLedger,
    ListBookies,
    EndpointInfo,
    ClusterInfo,
    WhatIsInstanceId,
    HttpToken,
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
    Unsupported(&'static str),
}

impl Action {
    /// Returns whether the command computes ledger paths and therefore requires the hierarchical layout.
    pub(crate) fn needs_hierarchical_layout(self) -> bool {
        matches!(
            self,
            Action::ListLedgers
                | Action::LedgerMetadata
                | Action::DeleteLedger
                | Action::ReadLedger
                | Action::SimpleTest
                | Action::BookieSanity
                | Action::ActiveLedgers
                | Action::Recover
                | Action::DecommissionBookie
        )
    }
}

const fn flag(short: &'static str, long: &'static str, about: &'static str) -> Opt {
    Opt { short, long, takes: Takes::Nothing, about }
}

const fn value(short: &'static str, long: &'static str, about: &'static str) -> Opt {
    Opt { short, long, takes: Takes::Value, about }
}

const fn command(name: &'static str, about: &'static str, options: &'static [Opt], action: Action) -> Command {
    Command { name, about, options, arguments: "", action }
}

const fn for_bookie(name: &'static str, about: &'static str, options: &'static [Opt], action: Action) -> Command {
    Command { name, about, options, arguments: "<bookie-id>", action }
}

/// Defines an unsupported command that works on the files of a Java bookie, which a Hulse bookie does not have.
const fn java_storage_command(name: &'static str, about: &'static str) -> Command {
    let why = "this command reads or converts the files of a Java bookie; use BookKeeper's own shell for those";
    Command { name, about, options: &[], arguments: "[...]", action: Action::Unsupported(why) }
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
        Action::ListLedgers,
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
        Action::LedgerMetadata,
    ),
    command(
        "deleteledger",
        "Delete a ledger",
        &[LEDGER, flag("f", "force", "Do not ask for confirmation")],
        Action::DeleteLedger,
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
        Action::ReadLedger,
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
        Action::SimpleTest,
    ),
    command(
        "bookiesanity",
        "Write a ledger on the configured bookie, read it back and delete it",
        &[
            value("e", "entries", "Number of entries (default 10)"),
            value("t", "timeout", "Timeout of each request in seconds (default 1)"),
        ],
        Action::BookieSanity,
    ),
    command("bookieinfo", "Print free and total disk space of all bookies", &[], Action::BookieInfo),
    command(
        "listbookies",
        "List the writable bookies, the read-only bookies, and all bookies that have a cookie",
        &[
            flag("rw", "readwrite", "List writable bookies"),
            flag("ro", "readonly", "List read-only bookies"),
            flag("a", "all", "List all bookies with a cookie, running or not"),
            flag("h", "hostnames", "Ignored; host names are always printed"),
        ],
        Action::ListBookies,
    ),
    command(
        "endpointinfo",
        "Print the addresses that a bookie has published",
        &[value("b", "bookieid", "Bookie id")],
        Action::EndpointInfo,
    ),
    command(
        "clusterinfo",
        "Count the cluster's bookies and report whether ledgers are under-replicated",
        &[],
        Action::ClusterInfo,
    ),
    command("whatisinstanceid", "Print the instance id of the cluster", &[], Action::WhatIsInstanceId),
    command(
        "httptoken",
        "Print the bearer token for the HTTP ports of the bookies (Hulse only)",
        &[flag("m", "metrics", "A token that only reads /metrics")],
        Action::HttpToken,
    ),
    command("initnewcluster", "Write the metadata of a new cluster", &[], Action::InitNewCluster),
    command(
        "metaformat",
        "Delete the metadata of all ledgers and bookies, and initialize a new cluster",
        &[
            flag("n", "nonInteractive", "Do not ask for confirmation"),
            flag("f", "force", "With -n: delete existing metadata"),
        ],
        Action::MetaFormat,
    ),
    command(
        "nukeexistingcluster",
        "Delete all metadata of a cluster that has no running bookies",
        &[
            value("p", "zkledgersrootpath", "Ledgers root, to confirm that this is the intended cluster"),
            value("i", "instanceid", "Instance id, to confirm that this is the intended cluster"),
            flag("f", "force", "Skip the instance id check (instead of -i)"),
        ],
        Action::NukeExistingCluster,
    ),
    for_bookie("cookie_create", "Store a bookie's cookie", &[COOKIE_FILE], Action::CookieCreate),
    for_bookie("cookie_update", "Replace a bookie's cookie", &[COOKIE_FILE], Action::CookieUpdate),
    for_bookie("cookie_get", "Print a bookie's cookie", &[], Action::CookieGet),
    for_bookie("cookie_delete", "Delete a bookie's cookie", &[], Action::CookieDelete),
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
        Action::CookieGenerate,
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
        Action::ListUnderReplicated,
    ),
    command("queryautorecoverystatus", "List ledgers that are being re-replicated", &[], Action::AutoRecoveryStatus),
    command(
        "autorecovery",
        "Enable or disable auto-recovery in the cluster, or print its state",
        &[flag("e", "enable", "Enable auto-recovery"), flag("d", "disable", "Disable auto-recovery")],
        Action::AutoRecovery,
    ),
    command(
        "lostbookierecoverydelay",
        "Print or set how many seconds a bookie may be down before its ledgers are re-replicated",
        &[flag("g", "get", "Print the delay"), value("s", "set", "Set the delay, in seconds")],
        Action::LostBookieRecoveryDelay,
    ),
    command("whoisauditor", "Print which process is the auditor", &[], Action::WhoIsAuditor),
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
        action: Action::ReadLog,
    },
    Command {
        name: "readlogmetadata",
        about: "Print how many bytes of a segment belong to each ledger; the bookie must be stopped",
        options: &[],
        arguments: "<number or file name of the segment>",
        action: Action::ReadLogMetadata,
    },
    command(
        "activeledgers",
        "Print the ledgers in a segment that still exist; the bookie must be stopped",
        &[value("l", "logId", "Number of the segment")],
        Action::ActiveLedgers,
    ),
    command("lastmark", "Print the end position of a stopped bookie's log", &[], Action::LastMark),
    command(
        "listfilesondisc",
        "List the segments of a stopped bookie",
        &[
            flag("txn", "journal", "Journal files: the log's segments"),
            flag("log", "entrylog", "Entry logs: the sorted segments that compaction has written"),
            flag("idx", "index", "Index files: there are none, each segment holds its own"),
        ],
        Action::ListFiles,
    ),
    Command {
        name: "ledger",
        about: "Print the location of each entry of a ledger; the bookie must be stopped",
        options: &[flag("m", "meta", "Print the ledger's entry count and state instead")],
        arguments: "<ledger-id>",
        action: Action::LedgerIndex,
    },
    command(
        "localconsistencycheck",
        "Verify the checksum of every record of a stopped bookie",
        &[],
        Action::LocalConsistencyCheck,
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
        action: Action::Recover,
    },
    command(
        "decommissionbookie",
        "Wait until no ledger needs a stopped bookie, then delete its cookie; auto-recovery does the copying",
        &[value("", "bookieid", "Bookie to decommission (default: the configured bookie)")],
        Action::DecommissionBookie,
    ),
    command("triggeraudit", "Make the auditor check for lost bookies now", &[], Action::TriggerAudit),
    Command {
        name: "forceauditchecks",
        about: "Force the auditor's periodic checks to run",
        options: &[],
        arguments: "[...]",
        action: Action::Unsupported(
            "this command affects only BookKeeper's Java auditor, when that starts; use `triggeraudit` to check for lost bookies",
        ),
    },
    java_storage_command("readjournal", "Print a journal file"),
    java_storage_command("initbookie", "Check that a new bookie's directories are empty"),
    java_storage_command("bookieformat", "Delete a bookie's data"),
    java_storage_command("updatecookie", "Change the host name or the directories in cookies"),
    java_storage_command("convert-to-db-storage", "Convert an index"),
    java_storage_command("convert-to-interleaved-storage", "Convert an index"),
    java_storage_command("rebuild-db-ledger-locations-index", "Rebuild an index"),
    java_storage_command("rebuild-db-ledgers-index", "Rebuild an index"),
    java_storage_command("check-db-ledgers-index", "Check an index"),
    java_storage_command("regenerate-interleaved-storage-index-file", "Rebuild an index"),
    Command {
        name: "updateledgers",
        about: "Replace this bookie's id in all ledgers",
        options: &[],
        arguments: "[...]",
        action: Action::Unsupported(RENAME),
    },
    Command {
        name: "updateBookieInLedger",
        about: "Replace a bookie's id in all ledgers",
        options: &[],
        arguments: "[...]",
        action: Action::Unsupported(RENAME),
    },
    Command {
        name: "help",
        about: "Print this list, or the options of a command",
        options: &[],
        arguments: "[COMMAND]",
        action: Action::Help,
    },
];

const RENAME: &str = "this version cannot rewrite bookie ids in ledger metadata; use BookKeeper's own shell";
