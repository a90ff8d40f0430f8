//! `hulse admin cluster-version finalize`: says what raising the cluster version changes, and then raises it.

use cli_tools::escape_value;
use serde_json::Value;

use crate::failure::Failure;
use crate::print::line;
use crate::server::{Server, is_missing};
use crate::special::VerbContext;

const PATH: &str = "/hulse/cluster-version";

pub(crate) async fn finalize<S: Server>(context: &mut VerbContext<'_, S>) -> Result<(), Failure> {
    let before = status(context).await?;
    let mut lines = plan(&before);
    let mut after = before.clone();
    if context.invocation.flag("yes") {
        after = context.send("POST", context.invocation.path(PATH), None).await?;
    }
    if after["version"] != before["version"] {
        lines.push(format!("Finalized: the cluster version is now {}. Take a new backup.", text(&after["version"])));
    } else if outdated(&after).next().is_some() {
        lines.push("Nothing was changed. Upgrade and start these servers, or remove them from the cluster.".to_owned());
    } else if after["version"] != after["newest"] {
        lines.push("Nothing was changed. Add --yes to finalize.".to_owned());
    }
    context.show(&after, |out| lines.iter().for_each(|text| line(out, text)));
    Ok(())
}

async fn status<S: Server>(context: &mut VerbContext<'_, S>) -> Result<Value, Failure> {
    match context.get(PATH).await {
        Err(failure) if is_missing(&failure) => {
            Err(Failure::Failed("this server has no cluster version: upgrade it to Hulse 0.7.0 or later".to_owned()))
        }
        answer => answer,
    }
}

fn plan(upgrade: &Value) -> Vec<String> {
    let version = text(&upgrade["version"]);
    let newest = text(&upgrade["newest"]);
    let mut lines = Vec::new();
    if version == newest {
        lines.push(format!("The cluster version is {version}, which is the newest that this server supports."));
    } else {
        lines.push(format!("Finalizing raises the cluster version from {version} to {newest}. From then on:"));
        lines.extend(items(&upgrade["changes"]).map(|change| format!("  - {}", text(change))));
        lines.push(format!("  - No server can go back to a release before {newest}.0."));
    }
    lines.extend(outdated(upgrade).map(|server| {
        let state = if server["running"] == false { " (stopped)" } else { "" };
        format!("Too old for {newest}: {} {}{state}", text(&server["role"]), text(&server["id"]))
    }));
    lines
}

fn outdated(upgrade: &Value) -> impl Iterator<Item = &Value> {
    items(&upgrade["servers"]).filter(|server| server["upgraded"] == false)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    escape_value(value.as_str().unwrap_or_default()).to_string()
}
