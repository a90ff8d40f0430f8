//! The conditions of any process.

use super::*;

conditions! {
    // The recording rules that the query uses are in `documents.rs`. A target that has vanished may have been removed on
    // purpose. Where nobody lists the expected servers, it counts if it was the last one, or while replicas are missing.
    SERVER_DOWN = Condition {
        name: "HulseServerDown",
        summary: "{broker}{bookie} is down, or does not answer",
        description: "A broker or bookie is down, does not answer, or has vanished from the targets of Prometheus.",
        critical: after(5 * MINUTE),
        effect: "Its other alerts are silent. In a cluster, the others take over its topics, and new entries may have \
            fewer replicas.",
        cure: "If `hulse health` says that it has stalled, follow that cure. Otherwise start it, or read the last lines \
            of its log. If it runs, check the network, and the error on the targets page of Prometheus. If it is missing \
            from that page, find out why its pod or machine is gone.",
        details: Some("operating/troubleshooting.md#a-node-is-down"),
        query: Some(
            r#"hulse:server_up == 0
            or (hulse:server_vanished and on (job, instance) hulse:server_expected == 1)
            or (hulse:server_vanished unless on (job) last_over_time(hulse:server_expected[2d]) unless on (cluster, job)
            (hulse:server_up unless on (job) hulse_condition{condition="HulseLedgersUnderReplicated"}))"#,
        ),
        query_summary: Some("Prometheus cannot scrape the broker or bookie {instance}"),
        ..ON_REQUEST
    };

    PEER_UNREACHABLE = Condition {
        name: "HulsePeerUnreachable",
        summary: "{broker} cannot connect to the broker {peer}",
        description: "A broker cannot connect to another broker.",
        warning: after(MINUTE),
        effect: "Both are registered, but requests for the other's topics, groups and sessions fail. A broker tries \
            nine others a minute.",
        cure: "Restore the network between the two. Check that the other's name has its present address, and with \
            TLS that its certificate is trusted.",
        ..SERVER
    };

    PORT_OPEN = Condition {
        name: "HulsePortOpen",
        summary: "{server} serves {kind} to other machines without authentication",
        description: "A server that advertises an address beyond loopback serves a port without authentication.",
        warning: after(HOUR),
        effect: "Whoever reaches that port can use it. A bookie port or a page of metrics that a key has opened does not \
            count.",
        cure: "Set `securityDirectory` or `authenticationEnabled=true`. If the server has that already, finalize the \
            upgrade.",
        details: Some("security/ports.md"),
        ..SERVER
    };

    CHECK_FAILED = Condition {
        name: "HulseCheckFailed",
        summary: "{server} cannot check {check}",
        description: "A server cannot complete one of its health checks.",
        warning: after(10 * MINUTE),
        effect: "The conditions of that check are unknown, so their absence proves nothing.",
        cure: "Cure the other open conditions first. If this one stays, `hulse health` gives its reason.",
        ..SERVER
    };

    CLOCK_CONTRADICTED = Condition {
        name: "HulseClockContradicted",
        summary: "the clock of {server} may be wrong by {value}",
        description: "The clock of a server has jumped, or differs from those of the other brokers, by more than {limit}.",
        unit: Unit::Seconds,
        warning: above(runtime::clock::TOLERANCE_MS as f64 / 1000.0, 0),
        effect: "The server goes by the majority of the clocks. Without one, nothing expires and no delayed message is \
            released before both the old and the new time say so.",
        cure: "Correct the clock, for example with NTP. If it is right, run `hulse admin brokers update-dynamic-config \
            --config confirmedUnixTime --value $(date +%s)`.",
        details: Some("decisions/discarding.md#discarding-needs-an-agreed-time"),
        ..SERVER
    };

    JOB_FAILING = Condition {
        name: "HulseJobFailing",
        summary: "{server} has been unable to {task} for {value}",
        description: "A background job of a server has been failing for more than {limit}.",
        unit: Unit::Seconds,
        warning: above(runtime::BackgroundJob::PATIENCE.as_secs_f64(), MINUTE),
        effect: "That background job is not done, and the server goes on with what it has read before.",
        cure: "Cure the other open conditions first. If this one stays, remove the cause that `hulse health` and the \
            log give. The job is repeated without a restart.",
        details: Some("operating/operations.md#background-jobs"),
        ..SERVER
    };

    CERTIFICATE_EXPIRING = Condition {
        name: "HulseCertificateExpiring",
        summary: "the certificate {file} of {server} expires in {value}",
        description: "A certificate of a server expires in less than {limit}.",
        unit: Unit::SecondsLeft,
        warning: within(30 * DAY, 5 * MINUTE),
        critical: within(3 * DAY, 5 * MINUTE),
        effect: "New connections that need it will then fail. A certificate counts only in the last fifth of its \
            lifetime, so one that is renewed automatically raises no alert.",
        cure: "Replace the file and its key. The server reloads them within seconds, and logs why if \
            it cannot.",
        details: Some("security/tls.md"),
        warns_in_log: true,
        ..SERVER
    };

    CERTIFICATE_EXPIRED = Condition {
        name: "HulseCertificateExpired",
        summary: "the certificate {file} of {server} has expired",
        description: "A certificate of a server has expired.",
        critical: after(MINUTE),
        effect: "New connections that need it fail. If it is that of a bookie, brokers cannot store messages there.",
        cure: "Replace the file and its key. The server reloads them within seconds.",
        details: Some("security/tls.md"),
        warns_in_log: true,
        ..SERVER
    };

    AUTHENTICATION = Condition {
        name: "HulseAuthenticationFailures",
        summary: "{value} authentications a second fail with the method {authMethod}",
        description: "The failed authentications with one method exceed {limit} a second.",
        warning: above(1.0, 5 * MINUTE),
        effect: "A client retries with wrong or expired credentials, or somebody guesses them.",
        cure: "The log lines `authentication failed` name the peer and the reason. Renew the credentials, or block the \
            peer.",
        details: Some("operating/troubleshooting.md#authentication-and-authorization-failures"),
        query: Some("sum by (cluster, auth_method) (rate(pulsar_authentication_failures_total[5m])) > LIMIT"),
        ..SERVER
    };

    UNPROMOTED_COPY = Condition {
        name: "HulseCopyNotPromoted",
        summary: "this server or cluster is a copy",
        description: "A server or cluster is a restored copy, or another one has taken over its offload store.",
        warning: after(5 * MINUTE),
        effect: "It serves its clients, but offloads nothing, deletes no offloaded ledger, replicates nothing, and runs \
            no function or connector.",
        cure: "`hulse admin copy status` says why. If it replaces the original, stop that and run `hulse admin copy \
            promote`. In a drill, silence this alert.",
        details: Some("operating/copies.md"),
        ..SERVER
    };

    NOT_FINALIZED = Condition {
        name: "HulseUpgradeNotFinalized",
        summary: "the upgrade is not finalized",
        description: "The servers have been upgraded, but the upgrade is not finalized.",
        warning: after(6 * HOUR),
        effect: "The new release's formats and defaults are off, so you can still go back.",
        cure: "When you no longer need that, run `hulse admin cluster-version finalize`. Until then, silence this \
            alert.",
        details: Some("operating/upgrading.md#finalize"),
        query: Some("max by (cluster, cluster_version) (hulse_upgrade_not_finalized) > 0"),
        query_summary: Some("the servers are upgraded, but the cluster version is still {cluster_version}"),
        ..SERVER
    };
}
