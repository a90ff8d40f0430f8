//! Rewrites Pulsar's program names and its single-dash options with several letters (such as `-st`), which clap cannot
//! parse.

use std::ffi::OsString;
use std::path::Path;

/// Pairs of Pulsar's short option and the equivalent long option.
type Names = &'static [(&'static str, &'static str)];

/// The options by tool and subcommand. The subcommand is empty for a tool that has none.
const OPTIONS: [(&str, &str, Names); 9] = [
    (
        "standalone",
        "",
        &[("-nfw", "--no-functions-worker"), ("-nss", "--no-stream-storage"), ("-fwc", "--functions-worker-conf")],
    ),
    (
        "initialize-cluster-metadata",
        "",
        &[
            ("-md", "--metadata-store"),
            ("-zk", "--zookeeper"),
            ("-mscp", "--metadata-store-config-path"),
            ("-cmscp", "--configuration-metadata-store-config-path"),
            ("-cms", "--configuration-metadata-store"),
            ("-cs", "--configuration-store"),
            ("-gzk", "--global-zookeeper"),
            ("-uw", "--web-service-url"),
            ("-tw", "--web-service-url-tls"),
            ("-ub", "--broker-service-url"),
            ("-tb", "--broker-service-url-tls"),
            ("-te", "--tls-enable"),
            ("-pu", "--proxy-url"),
            ("-pp", "--proxy-protocol"),
            ("-bn", "--default-namespace-bundle-number"),
        ],
    ),
    (
        "client",
        "produce",
        &[("-db", "--disable-batching"), ("-ekn", "--encryption-key-name"), ("-ekv", "--encryption-key-value")],
    ),
    ("client", "consume", &[("-ekv", "--encryption-key-value")]),
    (
        "perf",
        "produce",
        &[
            ("-cf", "--conf-file"),
            ("-threads", "--num-test-threads"),
            ("-pn", "--producer-name"),
            ("-db", "--disable-batching"),
            ("-bm", "--batch-max-messages"),
            ("-bb", "--batch-max-bytes"),
            ("-time", "--test-duration"),
            ("-set", "--set-event-time"),
            ("-ef", "--exit-on-failure"),
            ("-mk", "--message-key-generation-mode"),
            ("-ml", "--memory-limit"),
        ],
    ),
    (
        "perf",
        "consume",
        &[
            ("-cf", "--conf-file"),
            ("-ns", "--num-subscriptions"),
            ("-ss", "--subscriptions"),
            ("-st", "--subscription-type"),
            ("-sp", "--subscription-position"),
            ("-time", "--test-duration"),
            ("-ioThreads", "--num-io-threads"),
        ],
    ),
    ("tokens", "create", &[("-sk", "--secret-key"), ("-pk", "--private-key"), ("-hs", "--headers")]),
    ("tokens", "validate", &[("-sk", "--secret-key"), ("-pk", "--public-key")]),
    ("perf", "read", &[("-cf", "--conf-file"), ("-time", "--test-duration"), ("-ioThreads", "--num-io-threads")]),
];

/// Pulsar's program names and the equivalent subcommands, so that a symlink to this binary can replace each program.
/// `pulsar` and `bookkeeper` need no entry, because this binary has their subcommands.
const PROGRAMS: [(&str, &str); 3] = [("pulsar-admin", "admin"), ("pulsar-client", "client"), ("pulsar-perf", "perf")];

/// Inserts the subcommand that corresponds to the program name, if the binary was invoked under the name of a Pulsar
/// tool.
pub fn expand_program_name(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    let name = arguments.first().and_then(|path| Path::new(path).file_name());
    if let Some((_, command)) = PROGRAMS.iter().find(|(program, _)| name.is_some_and(|name| name == *program)) {
        arguments.insert(1, (*command).into());
    }
    arguments
}

/// Replaces Pulsar's multi-letter short options with their long forms and leaves all other arguments unchanged. Both
/// `-st Shared` and `-st=Shared` work.
pub fn long_options(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    let is = |argument: Option<&OsString>, name: &str| argument.is_some_and(|argument| argument == name);
    let known = OPTIONS.iter().find(|(tool, subcommand, _)| {
        let is_subcommand = |argument| subcommand.is_empty() || argument == subcommand;
        is(arguments.get(1), tool) && arguments.iter().skip(2).any(is_subcommand)
    });
    let Some((_, _, options)) = known else { return arguments };
    for argument in &mut arguments {
        if argument == "--" {
            break;
        }
        let text = argument.to_string_lossy().into_owned();
        let (name, value) = text.split_once('=').map_or((&text[..], None), |(name, value)| (name, Some(value)));
        if let Some((_, long)) = options.iter().find(|(short, _)| *short == name) {
            *argument = value.map_or_else(|| (*long).to_owned(), |value| format!("{long}={value}")).into();
        }
    }
    arguments
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::{expand_program_name, long_options};

    #[test]
    fn pulsar_program_names_select_a_subcommand() {
        let check = |given: &str, expected: &str| {
            let got = expand_program_name(given.split(' ').map(OsString::from));
            let expected: Vec<OsString> = expected.split(' ').map(OsString::from).collect();
            assert_eq!(got, expected);
        };
        check("/usr/bin/pulsar-admin topics list t/n", "/usr/bin/pulsar-admin admin topics list t/n");
        check("pulsar-perf produce t", "pulsar-perf perf produce t");
        check("pulsar standalone", "pulsar standalone");
        check("hulse admin", "hulse admin");
    }

    #[test]
    fn short_names_of_several_letters() {
        let check = |given: &str, expected: &str| {
            let got = long_options(given.split(' ').map(OsString::from));
            let expected: Vec<OsString> = expected.split(' ').map(OsString::from).collect();
            assert_eq!(got, expected);
        };
        check("hulse perf produce -time 5 -r 10 t", "hulse perf produce --test-duration 5 -r 10 t");
        check("hulse perf consume -st=Shared -s x t", "hulse perf consume --subscription-type=Shared -s x t");
        check("hulse perf produce -ef -- -time", "hulse perf produce --exit-on-failure -- -time");
        check(
            "hulse initialize-cluster-metadata -c x -uw u",
            "hulse initialize-cluster-metadata -c x --web-service-url u",
        );
        // Options of another subcommand or tool are left unchanged.
        check("hulse perf read -st x", "hulse perf read -st x");
        check("hulse standalone -time", "hulse standalone -time");
        check("hulse standalone -nfw -nss", "hulse standalone --no-functions-worker --no-stream-storage");
        check("hulse client --url u produce -db", "hulse client --url u produce --disable-batching");
    }
}
