//! The table of all features that wait for a cluster version.

use crate::ClusterVersion;

/// Declares [`Feature`] from rows of the form `Name: VERSION, "sentence";`.
macro_rules! features {
    ($($name:ident: $since:ident, $sentence:literal;)*) => {
        /// A stored format or a behaviour that would close the way back from an upgrade.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $(#[doc = $sentence] $name,)*
        }

        impl Feature {
            /// In the order of the table, which is the order in which operators read them.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the cluster version that switches it on.
            #[inline]
            pub fn since(self) -> ClusterVersion {
                match self {
                    $(Self::$name => ClusterVersion::$since,)*
                }
            }

            /// Returns what changes, in the words of the changelog and of the preview of `finalize`.
            pub fn sentence(self) -> &'static str {
                match self {
                    $(Self::$name => $sentence,)*
                }
            }
        }
    };
}

// The version of a released feature never changes.
features! {
    PagedCollections: V0_5, "Many Kafka ACLs, and a large index of the schema registry, are stored in pages.";
    AmqpExtendedTypes: V0_5, "AMQP gets streams and consistent hash exchanges.";
    AmqpBindingSets: V0_5, "The bindings of an AMQP queue or exchange move into nodes of their own when they are many.";

    Remainders: V0_6, "The few unacknowledged messages of an old ledger are moved into a remainder.";
    AmqpHostSettings: V0_6, "AMQP's policies, the arguments of a queue and the default queue type can be changed.";

    AmqpTtlHistory: V0_7,
        "An AMQP message keeps the TTL that its queue had when it was published, also if that is later raised or removed.";
    AmqpDatedPolicies: V0_7,
        "An AMQP policy that is set from now on does not apply to a queue whose type lacks one of its keys.";
    AmqpPurgeKeepsDeadLetters: V0_7,
        "A purge of an AMQP queue is refused while the dead letters of its overdue messages cannot be stored.";
    AmqpOperatorPolicies: V0_7, "AMQP gets operator policies.";
    AmqpLookAround: V0_7, "The pattern of an AMQP policy can have look-around.";
    AmqpEscapedVhostNames: V0_7, "An AMQP virtual host can have any name.";
    AmqpVhostDeletion: V0_7, "An AMQP virtual host can be deleted.";
    Reconciliation: V0_7,
        "After --accept-older-store, brokers wait for all bookies, and recover what was written since the snapshot.";
    NarrowLedgerRollover: V0_7,
        "Open ledgers that lack a replica are closed when a node is back, and its readiness probe waits for their copies.";
    MqttOverdueWills: V0_7, "An MQTT client can reconnect while its will cannot be stored, as on a full disk.";
    KafkaBatchesAsProduced: V0_7,
        "Unless entryFormat is set, compressed Kafka batches are stored as produced, which Java brokers do not convert.";
    RocketMqTenantSchedules: V0_7, "Each tenant gets a schedule of its own for the delayed messages of RocketMQ.";
    Users: V0_7, "Superusers and the administrators of tenants can create users with passwords.";
    Revocations: V0_7, "Tokens can be revoked.";
    Homes: V0_7, "A role can have a home namespace.";
    ExchangeRights: V0_7, "Rights can be granted on AMQP exchanges.";
    StoredAuditTrail: V0_7,
        "With authentication, the audit trail is kept in the metadata store, where it takes up to 22 MiB.";
    PostgresFilteredPublications: V0_7,
        "A new PostgreSQL source publishes only the tables that it captures, and not all of the database.";

    KafkaShareGroupNodes: V0_8,
        "Kafka's share groups store their topics, so that admin clients find them after a restart. They can start by_duration, and be reset.";
    AmqpRefusedArguments: V0_8,
        "A new AMQP queue or policy with invalid delayed retries is refused, and so are very large arguments without an effect.";
    StoredAttempts: V0_8,
        "The delivery counts of Kafka's share groups survive moves and restarts, and those of AMQP queues are stored in a new form.";
    AmqpQuorumRetries: V0_8,
        "Quorum queues get delayed retries, and basic.nack and basic.recover no longer count towards their delivery limit.";
    AmqpStrictPriorities: V0_8, "Quorum queues have 32 strict priorities instead of two that take turns.";
    DiskLeveling: V0_8, "Closed ledgers move from the fullest nodes to the emptiest, unless diskLevelingMargin is 0.";
    CountedNarrowing: V0_8, "After a removal, nodes read all ledgers again only if one of them has lost a replica.";
    StallNotes: V0_8, "A node that runs out of file descriptors, or whose disk hangs, stores why it does not answer.";
    UserDeletion: V0_8,
        "Deleting a user also removes the rights, the home and the MQTT sessions of its role, and stops its functions and connectors.";
    PasswordUses: V0_8, "The last use of each password is stored, so that it is known after a restart.";
    TenantAudit: V0_8, "The administrators of a tenant can read its audit records from then on.";
    AmqpUsers: V0_8, "RabbitMQ's management API can set the tags and the permissions of users.";

    ChangeDataRepairs: V0_9,
        "Sources of change data stop at what they cannot publish, repair the rows that DDL changes, and empty the copies of dropped tables.";
    BrokerRoster: V0_9, "A broker confirms AMQP declarations only once a broker that ran before it has heard of it.";
    ClosedPorts: V0_9,
        "With authentication, the ports of all bookies and all pages of metrics require credentials, unless a key opens them.";
    UnconfirmedPasswords: V0_9,
        "A password that is set on a server without authentication does not work until a superuser confirms it.";
    CheckedGrantees: V0_9,
        "A tenant's user cannot be made an administrator of another tenant, and gets rights there only if its name shows whose it is.";
}
