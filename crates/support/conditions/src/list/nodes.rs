//! The conditions that only a comparison of the nodes shows.

use super::*;

const NODE_STATUS: Condition = Condition { evaluation: Evaluation::NodeStatus, warning: after(0), ..SERVER };

conditions! {
    NODE_SILENT = Condition {
        name: "HulseNodeSilent",
        summary: "{bookie} does not answer checks",
        description: "A node does not answer the checks of `hulse node status`.",
        effect: "It is registered, but it may have ended, or be frozen or overloaded.",
        cure: "Look at its process and its log.",
        ..NODE_STATUS
    };

    NODE_UNREACHABLE = Condition {
        name: "HulseNodeUnreachable",
        summary: "{bookie} cannot reach {peer} at {addresses}",
        description: "A node cannot reach another node at its registered addresses.",
        effect: "Replicas or lookups between these two nodes fail.",
        cure: "Check that the node runs, that its name has its present address, and the firewall.",
        ..NODE_STATUS
    };

    LOOPBACK_ADDRESS = Condition {
        name: "HulseLoopbackAddress",
        summary: "{bookie} has a loopback address, which leads every machine to itself",
        description: "A node advertises a loopback address, which leads every machine to itself.",
        effect: "The nodes on other machines cannot reach it.",
        cure: "Restart it with an advertisedAddress that all machines reach.",
        ..NODE_STATUS
    };

    RELEASES_DIFFER = Condition {
        name: "HulseReleasesDiffer",
        summary: "the releases differ",
        description: "The nodes run different releases.",
        effect: "An upgrade is under way, and cannot be finalized yet.",
        cure: "Finish the upgrade, one node at a time.",
        details: Some("operating/upgrading.md"),
        ..NODE_STATUS
    };

    SETTING_DIFFERS = Condition {
        name: "HulseSettingDiffers",
        summary: "{key} differs",
        description: "A setting that all nodes should share differs between them.",
        effect: "What happens to a topic depends on the node that owns it.",
        cure: "Give all nodes the same value, and restart those that change.",
        ..NODE_STATUS
    };

    // The limit is more than the time that a node may take to see a question.
    CLOCKS_DIFFER = Condition {
        name: "HulseClocksDiffer",
        summary: "the clock of {bookie} is {value} ahead of that of {peer}",
        description: "The clocks of two nodes differ by more than {limit}.",
        unit: Unit::Seconds,
        warning: above(10.0, 0),
        effect: "Each node checks tokens and certificates by its own clock.",
        cure: "Synchronize them, for example with NTP.",
        ..NODE_STATUS
    };

    TOO_FEW_NODES = Condition {
        name: "HulseTooFewNodes",
        summary: "the cluster does not survive the loss of a node",
        description: "The cluster does not survive the loss of a node.",
        effect: "With fewer than three nodes, the loss of one stops publishing or loses messages.",
        cure: "Run at least three nodes.",
        ..NODE_STATUS
    };

    RECOVERY_OFF = Condition {
        name: "HulseAutoRecoveryOff",
        summary: "no replicas are being restored",
        description: "No replicas are being restored.",
        effect: "Auto-recovery is switched off, so the replicas of a lost node stay missing.",
        cure: "Run `hulse shell autorecovery -e`.",
        ..NODE_STATUS
    };
}
