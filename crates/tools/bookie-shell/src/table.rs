//! Every command of the original's shell: its options, and what becomes of it here.

/// One command.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) options: &'static [Opt],
    /// `""`: takes none. `<x>`: needs them. `[x]`: may have them.
    pub(crate) arguments: &'static str,
    pub(crate) act: Act,
}

#[derive(Debug)]
pub(crate) struct Opt {
    /// `""`: there is only the long name.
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
    /// Not done, and why.
    Refused(&'static str),
}

impl Act {
    /// Whether it looks for ledgers where the usual layout has them.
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

/// About the original's files, which a bookie of ours does not have.
const fn other_disk(name: &'static str, about: &'static str) -> Command {
    let why = "this command reads or converts the files of a Java bookie; use the original's own shell for those";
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
            value("l", "ledgerIdFormatter", "long, hex or uuid; counts before -ledgeridformat"),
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
            flag("", "update", "With -restorefromfile: replace metadata that is there"),
        ],
        Act::LedgerMetadata,
    ),
    command("deleteledger", "Delete a ledger", &[LEDGER, flag("f", "force", "Do not ask")], Act::DeleteLedger),
    command(
        "readledger",
        "Print entries of a ledger",
        &[
            LEDGER,
            value("fe", "firstentryid", "First entry (default 0)"),
            value("le", "lastentryid", "Last entry (default: the last that is confirmed)"),
            value("b", "bookie", "Read from this bookie alone, confirmed or not"),
            flag("m", "msg", "Print what the entries hold"),
            flag("r", "force-recovery", "Close the ledger first: whoever writes it cannot go on"),
        ],
        Act::ReadLedger,
    ),
    command(
        "simpletest",
        "Write a ledger, read it back and delete it; a bookie that fails is not replaced",
        &[
            value("e", "ensemble", "Bookies (default 3)"),
            value("w", "writeQuorum", "Bookies that get each entry (default 2)"),
            value("a", "ackQuorum", "Bookies that must have an entry (default 2)"),
            value("n", "numEntries", "Entries of 100 bytes (default 1000)"),
        ],
        Act::SimpleTest,
    ),
    command(
        "bookiesanity",
        "Write a ledger on the bookie of the configuration file, read it back and delete it",
        &[
            value("e", "entries", "Entries (default 10)"),
            value("t", "timeout", "Seconds that each request may take (default 1)"),
        ],
        Act::BookieSanity,
    ),
    command("bookieinfo", "Print free and total disk space of all bookies", &[], Act::BookieInfo),
    command(
        "listbookies",
        "List the bookies that take writes, that only read, and that are known by their cookie",
        &[
            flag("rw", "readwrite", "Bookies that take writes"),
            flag("ro", "readonly", "Bookies that only read"),
            flag("a", "all", "All bookies with a cookie, running or not"),
            flag("h", "hostnames", "Accepted; host names are always printed"),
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
        "Count the cluster's bookies and say whether ledgers are under-replicated",
        &[],
        Act::ClusterInfo,
    ),
    command("whatisinstanceid", "Print the instance id of the cluster", &[], Act::WhatIsInstanceId),
    command("initnewcluster", "Write the metadata of a new cluster", &[], Act::InitNewCluster),
    command(
        "metaformat",
        "Delete the metadata of all ledgers and bookies, and begin a new cluster",
        &[flag("n", "nonInteractive", "Do not ask"), flag("f", "force", "With -n: delete what is there")],
        Act::MetaFormat,
    ),
    command(
        "nukeexistingcluster",
        "Delete all metadata of a cluster without bookies",
        &[
            value("p", "zkledgersrootpath", "Ledgers root, as a check that this is the cluster that is meant"),
            value("i", "instanceid", "Instance id, as a check"),
            flag("f", "force", "Instead of -i: do not check"),
        ],
        Act::NukeExistingCluster,
    ),
    for_bookie("cookie_create", "Store a bookie's cookie", &[COOKIE_FILE], Act::CookieCreate),
    for_bookie("cookie_update", "Replace a bookie's cookie", &[COOKIE_FILE], Act::CookieUpdate),
    for_bookie("cookie_get", "Print a bookie's cookie", &[], Act::CookieGet),
    for_bookie("cookie_delete", "Delete a bookie's cookie", &[], Act::CookieDelete),
    for_bookie(
        "cookie_generate",
        "Write the cookie that a bookie should have into a file",
        &[
            value("j", "journal-dirs", "Journal folders, separated by commas"),
            value("l", "ledger-dirs", "Ledger folders, separated by commas"),
            value("ix", "index-dirs", "Index folders, where they are not the ledger folders"),
            value("i", "instance-id", "Instance id of the cluster; that of the metadata store if not given"),
            value("o", "output-file", "The file to write"),
        ],
        Act::CookieGenerate,
    ),
    command(
        "listunderreplicated",
        "List ledgers that lack replicas",
        &[
            value("mr", "missingreplica", "Only those that lack one on this bookie"),
            value("emr", "excludingmissingreplica", "Not those that lack one on this bookie"),
            flag("pmr", "printmissingreplica", "Print the bookies on which replicas are missing"),
            flag("prw", "printreplicationworkerid", "Print who is copying the ledger"),
            flag("c", "onlydisplayledgercount", "Print only how many there are"),
        ],
        Act::ListUnderReplicated,
    ),
    command("queryautorecoverystatus", "List ledgers that are being copied", &[], Act::AutoRecoveryStatus),
    command(
        "autorecovery",
        "Say whether auto-recovery may work in the cluster, or switch it",
        &[flag("e", "enable", "Let it work"), flag("d", "disable", "Stop it")],
        Act::AutoRecovery,
    ),
    command(
        "lostbookierecoverydelay",
        "Print or set how many seconds a bookie may be gone before its ledgers are copied",
        &[flag("g", "get", "Print it"), value("s", "set", "Set it, in seconds")],
        Act::LostBookieRecoveryDelay,
    ),
    command("whoisauditor", "Print which process is the auditor", &[], Act::WhoIsAuditor),
    Command {
        name: "readlog",
        about: "Print the entries in a segment of a bookie that does not run",
        options: &[
            flag("m", "msg", "Print what the entries hold"),
            value("l", "ledgerid", "Only those of this ledger"),
            value("e", "entryid", "Only those with this id"),
            value("sp", "startpos", "Only those that reach behind this offset"),
            value("ep", "endpos", "Only those that begin up to this offset"),
        ],
        arguments: "<number or file name of the segment>",
        act: Act::ReadLog,
    },
    Command {
        name: "readlogmetadata",
        about: "Print how much of a segment belongs to which ledger; the bookie must not run",
        options: &[],
        arguments: "<number or file name of the segment>",
        act: Act::ReadLogMetadata,
    },
    command(
        "activeledgers",
        "Print the ledgers in a segment that still exist; the bookie must not run",
        &[value("l", "logId", "Number of the segment")],
        Act::ActiveLedgers,
    ),
    command("lastmark", "Print where the log of a bookie ends that does not run", &[], Act::LastMark),
    command(
        "listfilesondisc",
        "List the segments of a bookie that does not run",
        &[
            flag("txn", "journal", "Journal files: the log's segments"),
            flag("log", "entrylog", "Entry logs: the sorted segments that compaction has written"),
            flag("idx", "index", "Index files: there are none, each segment holds its own"),
        ],
        Act::ListFiles,
    ),
    Command {
        name: "ledger",
        about: "Print where the entries of a ledger lie; the bookie must not run",
        options: &[flag("m", "meta", "Print what is known about the ledger instead")],
        arguments: "<ledger-id>",
        act: Act::LedgerIndex,
    },
    command(
        "localconsistencycheck",
        "Check every record of a bookie that does not run against its checksum",
        &[],
        Act::LocalConsistencyCheck,
    ),
    Command {
        name: "recover",
        about: "Copy the entries of lost bookies to others, from here",
        options: &[
            flag("q", "query", "Only list the ledgers"),
            flag("dr", "dryrun", "Only list the ledgers"),
            flag("f", "force", "Do not ask"),
            value("l", "ledger", "Only this ledger"),
            flag(
                "sk",
                "skipOpenLedgers",
                "Leave ledgers alone that are not closed; others are closed, which ends their writers",
            ),
            flag("sku", "skipUnrecoverableLedgers", "Go on with the next ledger behind one that fails"),
            flag("d", "deleteCookie", "Delete the bookies' cookies afterwards"),
            value("rate", "replicationRate", "Bytes a second"),
        ],
        arguments: "<bookie-id[,bookie-id...]>",
        act: Act::Recover,
    },
    command(
        "decommissionbookie",
        "Wait until no ledger needs a stopped bookie, then delete its cookie; auto-recovery does the copying",
        &[value("", "bookieid", "Another bookie than that of the configuration")],
        Act::DecommissionBookie,
    ),
    command("triggeraudit", "Make the auditor look for lost bookies now", &[], Act::TriggerAudit),
    Command {
        name: "forceauditchecks",
        about: "Make the auditor's checks due",
        options: &[],
        arguments: "[...]",
        act: Act::Refused(
            "this command works on an auditor of the original only, when it begins; `triggeraudit` is the one for lost bookies",
        ),
    },
    other_disk("readjournal", "Print a journal file"),
    other_disk("initbookie", "Check that a new bookie's folders are empty"),
    other_disk("bookieformat", "Delete a bookie's data"),
    other_disk("updatecookie", "Change the host name or the folders in cookies"),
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

const RENAME: &str =
    "rewriting bookie ids in ledger metadata is not part of this version; the original's shell can do it";
