//! The conditions of functions, sources and sinks.

use super::*;

conditions! {
    FUNCTION_FAILING = Condition {
        name: "HulseFunctionFailing",
        summary: "{value} instances of the {kind} {fqfn} do not work",
        description: "Some instances of a function, source or sink do not work.",
        warning: after(5 * MINUTE),
        effect: "They cannot start, keep ending, or cannot reach their target, so their input waits.",
        cure: "`hulse admin functions status`, `sources status` or `sinks status` gives the error. Remove its cause; \
            the instances try again by themselves.",
        details: Some("processing/functions.md"),
        ..SERVER
    };

    FUNCTION_STOPPED = Condition {
        name: "HulseFunctionStopped",
        summary: "{value} instances of the {kind} {fqfn} have been stopped",
        description: "Some instances of a function, source or sink have been stopped.",
        warning: after(HOUR),
        effect: "Their input waits. A subscription keeps its backlog, and a source's database may keep its log.",
        cure: "Run `hulse admin functions start`, `sources start` or `sinks start`, or delete it if nobody needs it.",
        details: Some("processing/functions.md"),
        ..SERVER
    };

    FUNCTION_USER_DELETED = Condition {
        name: "HulseFunctionUserDeleted",
        summary: "the {kind} {fqfn} has stopped, because its user has been deleted",
        description: "A function, source or sink has stopped, because the user who last changed it has been deleted.",
        warning: after(MINUTE),
        effect: "Its input waits. A subscription keeps its backlog, and a source's database may keep its log.",
        cure: "Check what it does with `hulse admin functions get`, `sources get` or `sinks get`. Then delete it, or run \
            `update --update-auth-data` as the role that is to take it over.",
        details: Some("security/teams.md"),
        ..SERVER
    };

    FUNCTION_ERRORS = Condition {
        name: "HulseFunctionErrors",
        summary: "the {kind} {fqfn} fails {value} times a second",
        description: "A function, source or sink fails more than {limit} times a second.",
        query_summary: Some("the function {fqfn} fails {value} times a second"),
        warning: above(10.0, MINUTE),
        effect: "Its input is not processed.",
        cure: "Read the latest exceptions with `hulse admin functions status`, then fix the function or its input.",
        query: Some(
            "sum by (cluster, fqfn)
            (rate(pulsar_function_user_exceptions_total[5m]) + rate(pulsar_function_system_exceptions_total[5m])) > LIMIT",
        ),
        ..SERVER
    };
}
