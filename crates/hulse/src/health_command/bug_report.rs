//! `hulse bug-report`: writes what one broker can tell about all servers of its cluster into a file.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;

use admin_cli::ReadOnlyClient;
use cli_tools::{chain, escape_value, print_error, print_line};
use regex::Regex;
use serde_json::{Value, json};

use super::ServerArgs;
use crate::process::AnyError;

const HIDDEN: &str = "****";

/// Secrets in any text: the login and the query of a URL, a `data:` URL, and a JWT. The first two groups are kept.
static SECRETS: LazyLock<[Regex; 4]> = LazyLock::new(|| {
    [r"(://)[^/\s]+(@)", r"(://[^\s?]+\?)\S+", r"(\bdata:)\S*,\S+", r"eyJ[\w-]+\.[\w-]+\.[\w-]*"]
        .map(|pattern| Regex::new(pattern).expect("the pattern is valid"))
});

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Any node, broker or standalone server answers for its whole cluster, also while the metadata store is down.
The role must be a super-user. The report has no secrets and no messages, but names topics, roles and hosts.

Examples:
  hulse bug-report --admin-url http://node1:8080
  kubectl exec POD -- hulse bug-report - > report.json")]
pub(crate) struct Args {
    /// The JSON file to create, or - for standard output [default: hulse-report-TIME.json]
    file: Option<PathBuf>,
    #[command(flatten)]
    server: ServerArgs,
}

pub(crate) fn run(args: &Args) -> ExitCode {
    match collect_and_write(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&format!("hulse bug-report: {}", chain(&*error)));
            ExitCode::FAILURE
        }
    }
}

fn collect_and_write(args: &Args) -> Result<(), AnyError> {
    let default = PathBuf::from(format!("hulse-report-{}.json", runtime::clock::unix().as_secs()));
    let path = args.file.as_ref().unwrap_or(&default);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut report = runtime.block_on(collect(args.server.client()?))?;
    hide_secrets(&mut report);
    for (what, reason) in entries(&report["unanswered"]) {
        print_error(&escape_value(&format!("missing: {what}: {}", reason.as_str().unwrap_or_default())));
    }
    let text = format!("{report:#}\n");
    if path.as_os_str() == "-" {
        return Ok(cli_tools::ContentOutput::lock().write_all(text.as_bytes())?);
    }
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|error| format!("cannot create {}: {error}; name another file", path.display()))?;
    print_line(&format!("Wrote {} (servers: {}).", path.display(), entries(&report["servers"]).count()));
    print_line("It names topics, roles and hosts. Read it before you publish it.");
    Ok(())
}

/// Only the reports of the servers are required. Whatever else is missing is listed under `unanswered`.
async fn collect(mut server: ReadOnlyClient) -> Result<Value, AnyError> {
    let answer = match server.get("/admin/v2/server-reports").await {
        Err(error) if error.status().is_some_and(|status| status == 404) => {
            return Err("this server makes no reports; ask one with a later release than Hulse 0.6.0".into());
        }
        answer => answer?,
    };
    let mut unanswered = answer["unanswered"].as_object().cloned().unwrap_or_default();
    let mut report = json!({ "format": 1, "servers": answer["servers"] });
    for (name, path) in [("health", "/admin/v2/alerts"), ("storage", "/admin/v2/bookie-figures")] {
        match server.get(path).await {
            Ok(part) => report[name] = part,
            Err(error) => _ = unanswered.insert(name.to_owned(), chain(&error).into()),
        }
    }
    for (bookie, _) in entries(&report["health"]["bookies"]).filter(|(_, state)| *state == "down") {
        unanswered.insert(bookie.clone(), "it is down; add the end of its log to the report".into());
    }
    report["unanswered"] = unanswered.into();
    Ok(report)
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The servers have hidden the secret keys of their configuration, but not those that were changed since the start.
fn hide_secrets(value: &mut Value) {
    match value {
        Value::String(text) => {
            for pattern in &*SECRETS {
                *text = pattern.replace_all(text, "${1}****${2}").into_owned();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(hide_secrets),
        Value::Object(fields) => {
            let changed = fields.get_mut("dynamicSettings").and_then(Value::as_object_mut).into_iter().flatten();
            changed.filter(|(key, _)| hulse_config::is_secret(key)).for_each(|(_, value)| *value = HIDDEN.into());
            fields.values_mut().for_each(hide_secrets);
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_wherever_they_are() {
        for (mut value, expected) in [
            (json!(["to https://me:p@ss@host/a now"]), json!(["to https://****@host/a now"])),
            (json!("https://host/a?sig=1&b=2 failed"), json!("https://host/a?**** failed")),
            (json!({"a": "data:;base64,YQ=="}), json!({"a": "data:****"})),
            (json!("role=eyJh.eyJz-_.c2ln peer=1"), json!("role=**** peer=1")),
            (json!("metadata: a, persistent://t/n/a@b"), json!("metadata: a, persistent://t/n/a@b")),
            (
                json!({"dynamicSettings": {"aToken": "x", "b": "y"}}),
                json!({"dynamicSettings": {"aToken": "****", "b": "y"}}),
            ),
        ] {
            hide_secrets(&mut value);
            assert_eq!(value, expected);
        }
    }
}
