//! `hulse replay`: shows what moving a consumer to a point in time would deliver, and moves it with `--yes`.

use clap::Args;
use cli_tools::{Output, aligned, escape_value, print_line, shell_word, time};
use pulsar_proto::topic_name::encode_form;
use pulsar_proto::{NamespaceName, TopicName};
use serde_json::json;

use super::survey::{Kind, Row, Survey, items, optional};
use super::{Connection, Topic, figure, get, path, short_name};
use crate::failure::Failure;
use crate::request::Request;
use crate::server::{Server, is_missing, now_ms};

#[derive(Debug, Args)]
#[command(after_help = "\
Without --yes it only shows what would be delivered. Only stored messages can be: a topic keeps acknowledged messages
if it has a retention policy. Stop the members of a Kafka or RocketMQ group first; other consumers may stay connected.

Examples:
  hulse replay orders billing --from 2h                            a preview
  hulse replay orders billing --from 2030-06-28T16:53:08Z --yes    deliver again from that time
  hulse replay jobs --from earliest --yes                          the only consumer, such as an AMQP queue
  hulse replay orders billing --from now --yes                     skip all that waits")]
pub struct ReplayArguments {
    /// Topic: NAME or TENANT/NAMESPACE/NAME. A Kafka topic, an AMQP queue or an MQTT name such as plant/1 works too
    topic: String,
    /// Subscription, group or session, as `hulse lag TOPIC` names it [default: the only one]
    name: Option<String>,
    /// Start at: earliest, now, an age such as 30s, 10m, 2h or 7d, or a time such as 2030-06-28T16:53:08Z
    #[arg(long, value_name = "TIME", value_parser = time::argument)]
    from: u64,
    /// Move the consumer, instead of only showing what would happen
    #[arg(short, long)]
    yes: bool,
    /// Which one is meant, if two have the same name
    #[arg(long, value_enum)]
    kind: Option<Kind>,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t)]
    output: Output,
    #[command(flatten, next_help_heading = "Connection")]
    pub(super) connection: Connection,
}

/// What one partition stores from the chosen time on.
struct Part {
    topic: TopicName,
    /// The difference of two offsets, so it includes what consumers do not get, such as aborted transactions.
    messages: Option<u64>,
    /// When the first of them was stored, in Unix milliseconds.
    first_ms: Option<u64>,
}

pub(super) async fn run(
    arguments: &ReplayArguments,
    server: &mut impl Server,
    home: Option<&NamespaceName>,
) -> Result<(), Failure> {
    let from_ms = arguments.from;
    let Some(age_ms) = now_ms().cast_unsigned().checked_sub(from_ms) else {
        let why = "is in the future; to skip all waiting messages, give `--from now`";
        return Err(Failure::Usage(format!("{} {why}", time::text(from_ms))));
    };
    let topic = Topic::find(server, &arguments.topic, home).await?;
    let mut survey = Survey::of_topic(server, &topic).await?;
    // A missing row could be the one that is meant.
    if let Some(gap) = survey.gaps.first().filter(|_| arguments.kind.is_none() || arguments.name.is_none()) {
        return Err(Failure::Failed(format!("cannot list {gap}\nTo go on without them, give a name and --kind.")));
    }
    survey.add_routed_sessions(server, Some(&topic.name)).await;
    let row = choose(&survey.rows, arguments.name.as_deref(), arguments.kind).map_err(Failure::Usage)?;
    let (parts, targets) = plan(server, &topic, row, from_ms).await?;
    let messages: Option<u64> = parts.iter().map(|part| part.messages).sum();
    let may_skip = may_skip(row, messages, age_ms);
    if arguments.yes {
        for target in &targets {
            server.request(reset(target, row, from_ms)).await?;
        }
    }
    let said = match arguments.output {
        Output::Json => {
            let part = |part: &Part| json!({ "topic": part.topic.as_str(), "messages": part.messages, "first": part.first_ms.map(time::text) });
            let answer = json!({
                "consumer": row.to_json(),
                "from": time::text(from_ms),
                "messages": messages,
                "partitions": Vec::from_iter(parts.iter().map(part)),
                "maySkip": may_skip,
                "moved": arguments.yes,
            });
            answer.to_string()
        }
        Output::Table => {
            format!("{}\n{}", table(&parts, home), sentences(arguments, row, messages, may_skip).join("\n"))
        }
    };
    print_line(&said);
    Ok(())
}

/// Returns what the consumer would get from each partition, and the names under which it must be moved.
async fn plan(
    server: &mut impl Server,
    topic: &Topic,
    row: &Row,
    from_ms: u64,
) -> Result<(Vec<Part>, Vec<TopicName>), Failure> {
    let whole = vec![topic.name.clone()];
    let scalable = format!("/admin/v2/scalable/{}", topic.name.rest_path().trim_start_matches("persistent/"));
    match get(server, scalable).await {
        // A scalable topic has no offsets of its own.
        Ok(_) => return Ok((vec![Part { topic: topic.name.clone(), messages: None, first_ms: None }], whole)),
        Err(Failure::Refused { status, .. }) if status.is_client_error() => {}
        Err(failure) => return Err(failure),
    }
    let all = topic.parts();
    let mut parts = Vec::new();
    for part in &all {
        // A RocketMQ group has a subscription only on the partitions that it has used.
        if row.kind != Kind::Group
            && !items(&optional(get(server, path(part, "subscriptions")).await)?).any(|name| *name == row.name)
        {
            continue;
        }
        parts.push(Part::read(server, part.clone(), from_ms).await?);
    }
    let targets = match parts.len() {
        0 => return Err(Failure::Failed("the subscription has been deleted".to_owned())),
        count if count == all.len() => whole,
        _ => parts.iter().map(|part| part.topic.clone()).collect(),
    };
    Ok((parts, targets))
}

/// Returns the one consumer that is meant. The error says what to write instead.
fn choose<'a>(rows: &'a [Row], name: Option<&str>, kind: Option<Kind>) -> Result<&'a Row, String> {
    let can_move = |row: &Row| !matches!(row.kind, Kind::RoutedSession | Kind::Router | Kind::Reader);
    let is_meant = |row: &&Row| {
        name.map_or(can_move(row), |name| row.name == name)
            && kind.is_none_or(|kind| kind.as_str() == row.kind.as_str())
    };
    let known = || {
        let names = rows.iter().filter(|row| can_move(row));
        let names = Vec::from_iter(names.map(|row| format!("{} ({})", shell_word(&row.name), row.kind.as_str())));
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    };
    match Vec::from_iter(rows.iter().filter(is_meant))[..] {
        [row] if can_move(row) => Ok(row),
        [_] => Err("readers and routed MQTT sessions have no subscription that can be moved".to_owned()),
        [] => Err(format!("the topic has no such subscription, group, queue or session; it has: {}", known())),
        _ if name.is_none() => Err(format!("name one of the topic's consumers: {}", known())),
        _ if kind.is_none() => Err(format!("several have this name, so add --kind: {}", known())),
        _ => Err("several tenants have such a group: use `hulse admin kafka reset-group --tenant`".to_owned()),
    }
}

/// Returns whether a message that waits now may be older than the chosen time, `age_ms` ago.
fn may_skip(row: &Row, messages: Option<u64>, age_ms: u64) -> bool {
    let is_fewer = messages.is_some_and(|then| row.messages.is_some_and(|now| then < now));
    // The age of the oldest waiting message is rounded down to seconds.
    let is_older = row.seconds.is_none_or(|seconds| (seconds + 1) * 1000 > age_ms);
    row.is_behind() && (is_fewer || is_older)
}

fn reset(topic: &TopicName, row: &Row, from_ms: u64) -> Request {
    let name = encode_form(&row.name);
    let path = match row.kind {
        Kind::Group => format!(
            "/admin/v2/kafka/group/reset?group={name}&tenant={}&topic={}&time={from_ms}",
            encode_form(row.tenant.as_deref().unwrap_or_default()),
            encode_form(topic.as_str())
        ),
        _ => path(topic, &format!("subscription/{}/resetcursor/{from_ms}", http_client::escaped(&name))),
    };
    Request::new("POST", path, None)
}

impl Part {
    async fn read(server: &mut impl Server, topic: TopicName, from_ms: u64) -> Result<Part, Failure> {
        let first = async {
            let id = get(server, path(&topic, &format!("messageid/{from_ms}"))).await?;
            let entry = format!("ledger/{}/entry/{}", id["ledgerId"], id["entryId"]);
            server.request(Request::get(path(&topic, &entry))).await
        };
        let headers = match first.await {
            Ok(reply) => reply.headers,
            Err(failure) if is_missing(&failure) => return Ok(Part { topic, messages: Some(0), first_ms: None }),
            Err(failure) => return Err(failure),
        };
        let header = |name: &str| headers.get(format!("x-pulsar-{name}"))?.to_str().ok();
        let number = |name: &str| header(name)?.parse::<u64>().ok();
        // The index of an entry is that of its last message. Pulsar has none by default.
        let batch_size = number("num-batch-message").unwrap_or(1);
        let offset = number("broker-entry-metadata-index").and_then(|index| (index + 1).checked_sub(batch_size));
        let end = get(server, path(&topic, "internalStats?endOffset=true")).await?["endOffset"].as_u64();
        let stored = header("broker-entry-metadata-timestamp").or(header("publish-time"));
        Ok(Part {
            messages: end.zip(offset).map(|(end, offset)| end.saturating_sub(offset)),
            first_ms: stored.and_then(|text| u64::try_from(time::date(text)?).ok()),
            topic,
        })
    }
}

fn table(parts: &[Part], home: Option<&NamespaceName>) -> String {
    let head = ["TOPIC", "MESSAGES", "FIRST MESSAGE"].map(str::to_owned).to_vec();
    let cells = |part: &Part| {
        let first = part.first_ms.map_or_else(|| "-".to_owned(), time::text);
        vec![short_name(part.topic.as_str(), home).to_owned(), format!("{:>8}", figure(part.messages)), first]
    };
    aligned(&Vec::from_iter([head].into_iter().chain(parts.iter().map(cells))))
}

fn sentences(arguments: &ReplayArguments, row: &Row, messages: Option<u64>, may_skip: bool) -> Vec<String> {
    let who = format!("{} {}", row.kind.as_str(), escape_value(&row.name));
    let from = if arguments.from == 0 { "earliest".to_owned() } else { time::text(arguments.from) };
    let now = row.messages_text();
    let then = messages.map_or_else(|| "unknown".to_owned(), |count| format!("up to {count}"));
    if arguments.yes {
        return vec![format!("Moved the {who} to {from}. Its backlog was {now}, and is now {then}.")];
    }
    let mut lines = vec![format!("The backlog of the {who} is {now}, and would be {then}.")];
    if may_skip {
        lines.push("Warning: waiting messages from before that time would be skipped, and never delivered.".to_owned());
    }
    if row.kind == Kind::Group && row.is_connected {
        lines.push("The group has members. Stop them first, because they would overwrite the offsets.".to_owned());
    }
    lines.push(format!("Nothing has changed. To do it, repeat the command with: --from {from} --yes"));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(kind: Kind, name: &str) -> Row {
        Row {
            topic: "t".to_owned(),
            kind,
            name: name.to_owned(),
            tenant: None,
            messages: Some(5),
            is_exact: true,
            seconds: Some(60),
            is_connected: false,
            reason: None,
        }
    }

    #[test]
    fn a_consumer_is_never_guessed() {
        let rows = [row(Kind::Queue, "q"), row(Kind::Reader, "r"), row(Kind::Group, "a"), row(Kind::Subscription, "a")];
        for (rows, name, kind, expected) in [
            (&rows[..2], None, None, Ok(Kind::Queue)),
            (&rows[..], Some("a"), Some(Kind::Group), Ok(Kind::Group)),
            (&rows[..], None, None, Err("name one of the topic's consumers: q (queue), a (group), a (subscription)")),
            (&rows[..], Some("a"), None, Err("add --kind")),
            (&rows[..], Some("r"), None, Err("no subscription that can be moved")),
            (&rows[..1], Some("x"), None, Err("it has: q (queue)")),
        ] {
            match (choose(rows, name, kind), expected) {
                (Ok(row), Ok(expected)) => assert_eq!(row.kind, expected),
                (Err(error), Err(expected)) => assert!(error.contains(expected), "{error}"),
                (got, expected) => panic!("{name:?}: {got:?} instead of {expected:?}"),
            }
        }
    }

    #[test]
    fn a_time_after_the_oldest_waiting_message_skips() {
        let behind = row(Kind::Subscription, "s");
        assert!(!may_skip(&behind, Some(9), 61_000));
        // More would wait, but not the oldest message.
        assert!(may_skip(&behind, Some(9), 60_500));
        assert!(may_skip(&behind, Some(4), 61_000));
        assert!(!may_skip(&Row { messages: Some(0), ..behind }, Some(0), 0));
    }
}
