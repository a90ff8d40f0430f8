//! The conditions of what clients experience, whatever the cause and the protocol.

use super::*;

/// A failover takes less time than this.
pub const SYMPTOM_PATIENCE: Duration = Duration::from_secs(30);

/// A symptom can outlast its cause by 75 seconds, which must not raise an alert.
const LASTING: Option<Threshold> = above(SYMPTOM_PATIENCE.as_secs_f64(), 2 * MINUTE);

const SEE_HEALTH: &str = "`hulse health` names the subject, the last error and its cure.";

const SYMPTOM: Condition =
    Condition { unit: Unit::Seconds, cure: SEE_HEALTH, details: Some("reference/operations.md#symptoms"), ..SERVER };

/// The conditions whose cases have an [`Origin`](crate::Origin), so that a cause can explain them.
pub const SYMPTOMS: [&Condition; 3] = [&OPENINGS_FAILING, &PUBLISHES_FAILING, &DELIVERY_STALLED];

/// The causes that can stop the clients of any topic. A symptom is shown under the first one that is open.
pub const CLUSTER_CAUSES: [&Condition; 8] = [
    &SERVER_STALLED,
    &STORE_UNREACHABLE,
    &DISK_FULL,
    &STANDALONE_READ_ONLY,
    &SERVER_DOWN,
    &TOO_FEW_WRITABLE,
    &BOOKIES_UNREACHABLE,
    &PEER_UNREACHABLE,
];

/// The causes that refuse the clients of one topic or tenant.
pub const LIMIT_CAUSES: [&Condition; 3] = [&SIZE_QUOTA, &TIME_QUOTA, &TENANT_LIMIT];

conditions! {
    OPENINGS_FAILING = Condition {
        name: "HulseOpeningsFailing",
        summary: "clients of {broker} have been unable to look up or open topics for {value}",
        description: "The lookups or openings of a topic or namespace have failed or waited for more than {limit}.",
        critical: LASTING,
        effect: "Clients cannot begin to use these topics, or the groups and sessions that are stored in them.",
        ..SYMPTOM
    };

    PUBLISHES_FAILING = Condition {
        name: "HulsePublishesFailing",
        summary: "publishes in {namespace} have failed or waited on {broker} for {value}",
        description: "The producers of a topic or namespace have failed or waited for more than {limit}.",
        critical: LASTING,
        effect: "Their messages are not confirmed.",
        ..SYMPTOM
    };

    // A long transaction of a live client looks the same for a while, so this begins as a warning.
    DELIVERY_STALLED = Condition {
        name: "HulseDeliveryStalled",
        summary: "{topic} has delivered nothing to waiting consumers for {value}",
        description: "A topic has had both messages and a ready consumer for more than {limit}, and has delivered nothing.",
        warning: LASTING,
        critical: above(10.0 * MINUTE as f64, 2 * MINUTE),
        effect: "The consumer stands still, and its backlog grows.",
        ..SYMPTOM
    };

    SERVER_STALLED = Condition {
        name: "HulseServerStalled",
        summary: "{server} has been unable to {task} for {value}",
        description: "A server cannot open connections, or a write to its disk hangs.",
        critical: after(MINUTE),
        effect: "Its process has not crashed, but its clients fail or wait, and others may take it for down.",
        cure: "If it has run out of file descriptors, raise its limit of open files. If a write hangs, repair or \
            replace the volume. A node exits when a write has hung for `bookkeeperClientTimeoutInSeconds`, so start it \
            again afterwards.",
        ..SYMPTOM
    };
}
