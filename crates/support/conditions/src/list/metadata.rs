//! The conditions of ZooKeeper and etcd.

use super::*;

const FULL: &str = "A full etcd refuses writes, and no server can start.";
const MAKE_ROOM: &str = "If the log says that Hulse does not compact its history, run etcd with \
    `--auto-compaction-retention=15m`, or set `etcdCompactionEnabled=true`. Otherwise raise its \
    `--quota-backend-bytes`.";

conditions! {
    STORE_UNREACHABLE = Condition {
        name: "HulseMetadataStoreUnreachable",
        summary: "{server} has no contact with the metadata store",
        description: "A server has no contact with the metadata store.",
        critical: after(MINUTE),
        effect: "Open topics are served for a while. No other topic opens or moves, no ledger is created, and no \
            server can start.",
        cure: "Start a majority of the members of etcd or ZooKeeper. If they run, check the network, their \
            certificates and the credentials. Hulse reconnects by itself.",
        details: Some("clusters/metadata-outages.md"),
        ..SERVER
    };

    ETCD_MEMBER_DOWN = Condition {
        name: "HulseEtcdMemberDown",
        summary: "the etcd member {member} does not serve",
        description: "A member of etcd does not serve requests.",
        warning: after(5 * MINUTE),
        effect: "The others still do, but the loss of another may stop the store. Hulse knows only the members in its \
            `metadataStoreUrl`.",
        cure: "Start the member. If its data is lost, replace it with `etcdctl member remove` and `etcdctl member \
            add`. If it is meant to be gone, take it out of `metadataStoreUrl`.",
        query: Some(r#"max by (cluster, member) (hulse_condition{condition="HulseEtcdMemberDown"}) > 0"#),
        warns_in_log: true,
        ..SERVER
    };

    ETCD_OUTDATED = Condition {
        name: "HulseEtcdOutdated",
        summary: "the etcd member {member} runs a release with known defects",
        description: "One of several members of etcd runs a release before 3.4.38, 3.5.23 or 3.6.5.",
        warning: after(HOUR),
        effect: "It can corrupt its data if it gets a snapshot while it is defragmented, and can renew a lease that was \
            revoked. Hulse defragments a full etcd, and its sessions are leases.",
        cure: "Upgrade the members one at a time, to at least 3.4.38, 3.5.23 or 3.6.5.",
        query: Some(r#"max by (cluster, member) (hulse_condition{condition="HulseEtcdOutdated"}) > 0"#),
        ..SERVER
    };

    STORE_OPEN = Condition {
        name: "HulseMetadataStoreOpen",
        summary: "the metadata store of {server} admits clients without credentials",
        description: "A server requires authentication, but its metadata store does not.",
        warning: after(HOUR),
        effect: "Whoever reaches the store can read the key of the bookie ports, and can gain all rights by writing to it.",
        cure: "Name credentials in `metadataStoreConfigPath` on all servers, and then make the store demand them.",
        details: Some("security/tls.md#metadata-stores"),
        ..SERVER
    };

    COMPACTION_REFUSED = Condition {
        name: "HulseEtcdCompactionRefused",
        summary: "etcd does not let {server} compact its history",
        description: "A server is not allowed to compact the history of etcd.",
        warning: after(5 * MINUTE),
        effect: "A recent etcd lets only the role `root` compact. Unless etcd does it by itself, the history grows until \
            the store is full.",
        cure: "Run etcd with `--auto-compaction-retention=15m` and set `etcdCompactionEnabled=false`, or run `etcdctl \
            user grant-role USER root`.",
        details: Some("clusters/metadata-space.md"),
        warns_in_log: true,
        ..SERVER
    };

    STORE_FILLING = Condition {
        name: "HulseMetadataStoreFilling",
        summary: "etcd has used {value} of its quota",
        description: "The data of etcd takes more than {limit} of its quota.",
        unit: Unit::Percent,
        warning: above(75.0, HOUR),
        critical: above(90.0, 5 * MINUTE),
        effect: FULL,
        cure: MAKE_ROOM,
        details: Some("clusters/metadata-space.md"),
        query: Some(
            "max by (cluster) (100 * hulse_metadata_store_used_bytes / hulse_metadata_store_quota_bytes) > LIMIT",
        ),
        ..SERVER
    };

    STORE_FULL_SOON = Condition {
        name: "HulseMetadataStoreFullSoon",
        summary: "etcd will be full in {value} at the present rate",
        description: "At the present rate, etcd will be full in less than {limit}.",
        unit: Unit::SecondsLeft,
        warning: within(30 * DAY, 2 * HOUR),
        critical: within(3 * DAY, 15 * MINUTE),
        effect: FULL,
        cure: MAKE_ROOM,
        details: Some("clusters/metadata-space.md"),
        query: Some("min by (cluster) (hulse_metadata_store_seconds_until_full) < LIMIT"),
        ..SERVER
    };
}
