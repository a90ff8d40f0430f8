//! The verbs that go through a topic step by step: searching it, and listing and replaying its dead letters.

use std::io::{IsTerminal as _, Write as _};

use serde_json::{Value, json};

use crate::failure::Failure;
use crate::print::{self, Format};
use crate::request::Request;
use crate::server::Server;
use crate::special::VerbContext;

pub(crate) const SEARCH: &str = "search?key={key}&text={text}&field={field}&since={since}&before={before}";
pub(crate) const DEAD_LETTERS: &str = "deadLetters?subscription={subscription-name}";
const REPLAY: &str = "deadLetters/replay?subscription={subscription-name}&id={messageId}&to={to}";

/// The requests for all partitions of a topic, one after the other. It shows their progress on a terminal.
struct Steps {
    method: &'static str,
    /// The name and the request of each partition that is not finished, the current one last.
    partitions: Vec<(String, String)>,
    /// The parameters with which the current partition continues.
    position: String,
}

/// Prints the messages that [`SEARCH`] or [`DEAD_LETTERS`] returns.
pub(crate) async fn list<S: Server>(context: &mut VerbContext<'_, S>, request: &str) -> Result<(), Failure> {
    let limit = context.invocation.values.get("limit").and_then(Value::as_u64).unwrap_or(u64::MAX) as usize;
    let (mut steps, mut found, mut unreadable) = (Steps::new(context, "GET", request).await?, Vec::new(), 0);
    let mut count = 0;
    while count < limit
        && let Some((topic, step)) = steps.next(context.server, &format!("{count} found")).await?
    {
        unreadable += step["unreadable"].as_u64().unwrap_or(0);
        for message in step["messages"].as_array().into_iter().flatten().take(limit - count) {
            let mut message = message.as_object().cloned().unwrap_or_default();
            message.insert("topic".to_owned(), json!(topic));
            count += 1;
            // Text is printed at once, so that an interrupted search has shown what it found.
            if context.format != Format::Text {
                found.push(message);
            } else if !cli_tools::print_line(&json!(message).to_string()) {
                return Ok(());
            }
        }
    }
    if count == limit {
        cli_tools::print_error(&format!("Stopped at --limit {limit}. There may be more."));
    }
    if unreadable > 0 {
        cli_tools::print_error(&format!(
            "The values of {unreadable} encrypted, corrupt or oversized entries were not searched."
        ));
    }
    if context.format != Format::Text {
        context.out.push_str(&print::formatted(&json!(found).to_string(), context.format));
    }
    Ok(())
}

/// Fails if a letter that was asked for has not been replayed.
pub(crate) async fn replay<S: Server>(context: &mut VerbContext<'_, S>) -> Result<(), Failure> {
    let (mut steps, mut replayed, mut left, mut problem) = (Steps::new(context, "POST", REPLAY).await?, 0, 0, None);
    while let Some((_, step)) = steps.next(context.server, &format!("{replayed} replayed")).await? {
        replayed += step["replayed"].as_u64().unwrap_or(0);
        left += step["left"].as_u64().unwrap_or(0);
        problem = problem.or(step["problem"].as_str().map(str::to_owned));
    }
    print::sentence(context.out, &format!("Replayed: {replayed}"), context.format);
    match (problem, context.invocation.text("messageId")) {
        (Some(problem), _) => Err(Failure::Failed(format!("not replayed: {left}; the first is {problem}"))),
        (None, id) if replayed == 0 && !id.is_empty() => {
            Err(Failure::Failed(format!("no dead letter {id} is waiting")))
        }
        (None, _) => Ok(()),
    }
}

impl Steps {
    async fn new<S: Server>(
        context: &mut VerbContext<'_, S>,
        method: &'static str,
        request: &str,
    ) -> Result<Steps, Failure> {
        let (invocation, topic) = (context.invocation, context.invocation.topic()?);
        let metadata =
            context.server.request(Request::get(invocation.path("/{persistent}/partitions"))).await?.json()?;
        let suffixes = match metadata["partitions"].as_u64().unwrap_or(0) {
            0 => vec![String::new()],
            count => (0..count).rev().map(|index| format!("-partition-{index}")).collect(),
        };
        let partition = |suffix: String| {
            (format!("{topic}{suffix}"), invocation.path(&format!("/{{persistent}}{suffix}/{request}")))
        };
        Ok(Steps { method, partitions: suffixes.into_iter().map(partition).collect(), position: String::new() })
    }

    /// Returns the next step with the name of its partition.
    async fn next(&mut self, server: &mut impl Server, so_far: &str) -> Result<Option<(String, Value)>, Failure> {
        let Some((name, path)) = self.partitions.last().cloned() else { return Ok(None) };
        let path = format!("{path}{}{}", if path.contains('?') { '&' } else { '?' }, self.position);
        show_progress(&format!(
            "{so_far}; partitions left: {} {}",
            self.partitions.len(),
            self.position.replace('&', " ")
        ));
        let step = server.request(Request::new(self.method, path, None)).await;
        show_progress("");
        let step = step?.json()?;
        self.position = match step["next"].as_u64().zip(step["end"].as_u64()) {
            Some((next, end)) => format!("from={next}&end={end}"),
            None => {
                self.partitions.pop();
                String::new()
            }
        };
        Ok(Some((name, step)))
    }
}

fn show_progress(line: &str) {
    if std::io::stderr().is_terminal() {
        // Progress that cannot be shown is no reason to stop.
        let _ = write!(std::io::stderr(), "\r\x1b[K{line}");
    }
}
