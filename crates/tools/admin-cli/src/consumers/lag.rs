//! `hulse lag`: prints who is behind.

use std::cmp::Reverse;

use clap::Args;
use cli_tools::{Output, aligned, chain, escape_value, print_error, print_line};
use pulsar_proto::topic_name::encode_form;
use pulsar_proto::{NamespaceName, TopicName};
use serde_json::json;

use super::survey::{Row, Survey, items, optional, text};
use super::{Connection, Topic, classic_name, figure, get, short_name};
use crate::failure::Failure;
use crate::server::{Server, is_missing};

#[derive(Debug, Args)]
#[command(after_help = "\
MESSAGES is the number of messages that wait, with a ~ before an estimate. SECONDS is the age of the oldest of them.
The exit code is 1 if the list is incomplete, as when a broker has not answered.

Examples:
  hulse lag                        everybody who is behind, the largest backlog first
  hulse lag orders                 all consumers of one topic, also those that have caught up
  hulse lag -n shop/orders         everybody who is behind in one namespace
  hulse lag -o json | jq '.consumers[] | select(.seconds > 60)'")]
pub struct LagArguments {
    /// Topic: NAME or TENANT/NAMESPACE/NAME. A Kafka topic, an AMQP queue or an MQTT name such as plant/1 works too
    topic: Option<String>,
    /// Only the topics of this namespace
    #[arg(short, long, value_name = "TENANT/NAMESPACE", conflicts_with = "topic", value_parser = NamespaceName::parse)]
    namespace: Option<NamespaceName>,
    /// The most topics to examine, those with the largest backlog first. A closed topic with a subscription is opened for that
    #[arg(long, value_name = "COUNT", default_value_t = 500, conflicts_with = "topic")]
    max_topics: usize,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t)]
    output: Output,
    #[command(flatten, next_help_heading = "Connection")]
    pub(super) connection: Connection,
}

pub(super) async fn run(
    arguments: &LagArguments,
    server: &mut impl Server,
    home: Option<&NamespaceName>,
) -> Result<(), Failure> {
    let Survey { mut rows, gaps } = match &arguments.topic {
        Some(typed) => {
            let topic = Topic::find(server, typed, home).await?;
            let mut survey = Survey::of_topic(server, &topic).await?;
            survey.add_routed_sessions(server, Some(&topic.name)).await;
            survey
        }
        None => survey_all(arguments, server).await?,
    };
    // A lag that is not known comes first, because it may be the largest.
    rows.sort_by_cached_key(|row| (Reverse(row.messages.unwrap_or(u64::MAX)), row.topic.clone(), row.name.clone()));
    let said = match arguments.output {
        Output::Json => {
            json!({ "consumers": Vec::from_iter(rows.iter().map(Row::to_json)), "missing": gaps }).to_string()
        }
        Output::Table if !rows.is_empty() || !gaps.is_empty() => table(&rows, home),
        Output::Table if arguments.topic.is_some() => "The topic has no subscription or group.".to_owned(),
        Output::Table => "Nobody is behind on the topics that you may list.".to_owned(),
    };
    print_line(said.trim_end());
    for gap in &gaps {
        print_error(&format!("missing: {}", escape_value(gap)));
    }
    if gaps.is_empty() { Ok(()) } else { Err(Failure::Failed("the list is incomplete".to_owned())) }
}

/// Returns the consumers that are behind on any topic.
async fn survey_all(arguments: &LagArguments, server: &mut impl Server) -> Result<Survey, Failure> {
    let mut survey = Survey::default();
    let mut topics = topics_to_examine(arguments, server, &mut survey).await?;
    for topic in scalable_topics(arguments, server).await? {
        if topics.iter().all(|(known, _)| *known != topic) {
            topics.push((topic, false));
        }
    }
    if topics.len() > arguments.max_topics {
        topics.truncate(arguments.max_topics);
        let way_out = "name a topic or a --namespace, or raise --max-topics";
        survey.gaps.push(format!("the subscriptions of the topics beyond the first {}; {way_out}", topics.len()));
    }
    for (topic, is_partitioned) in topics {
        match survey.add_subscriptions(server, &topic, is_partitioned).await {
            Ok(()) => {}
            // It has been deleted since it was listed.
            Err(failure) if is_missing(&failure) => {}
            Err(failure @ Failure::Refused { .. }) => survey.gaps.push(format!("{topic}: {}", chain(&failure))),
            Err(failure) => return Err(failure),
        }
    }
    survey.add_groups(server, None).await;
    survey.add_routed_sessions(server, None).await;
    let is_wanted = |row: &Row| {
        let is_in = |wanted: &NamespaceName| TopicName::parse(&row.topic).is_ok_and(|one| one.namespace() == *wanted);
        row.is_behind() && arguments.namespace.as_ref().is_none_or(is_in)
    };
    survey.rows.retain(is_wanted);
    Ok(survey)
}

/// Returns the topics that may have a backlog, each with whether it is partitioned. It stops at one more than
/// `--max-topics`.
async fn topics_to_examine(
    arguments: &LagArguments,
    server: &mut impl Server,
    survey: &mut Survey,
) -> Result<Vec<(TopicName, bool)>, Failure> {
    let scope = arguments.namespace.as_ref().map_or("all", NamespaceName::as_str);
    let mut topics = Vec::new();
    let mut continuation = String::new();
    loop {
        let path = format!("/admin/v2/topic-list/{scope}?cluster=true&behind=true&sort=msgBacklog{continuation}");
        let page = match get(server, path).await {
            Err(failure) if is_missing(&failure) && arguments.namespace.is_none() => {
                return Err(Failure::Usage("this server cannot list all topics: name a topic".to_owned()));
            }
            page => page?,
        };
        if continuation.is_empty() {
            survey.note_unanswered(&page, "topics");
        }
        for row in items(&page["topics"]) {
            let is_partitioned = row["partitioned"] == true;
            // A server of 0.7.0 ignores `behind`, and lists all topics with the figures of those partitions that are open.
            let has_caught_up = row["msgBacklog"] == 0 && row["loaded"] == 1 && !is_partitioned;
            let name = TopicName::parse(text(&row["name"])).map_err(|error| Failure::Answer(error.to_string()))?;
            // A topic whose backlog changes can be on two pages.
            if has_caught_up || !name.is_persistent() || topics.iter().any(|(known, _)| *known == name) {
                continue;
            }
            topics.push((name, is_partitioned));
            if topics.len() > arguments.max_topics {
                return Ok(topics);
            }
        }
        let Some(next) = page["next"].as_str() else { return Ok(topics) };
        continuation = format!("&time={}&after={}", page["time"], encode_form(next));
    }
}

/// Returns the scalable topics, which the list of topics leaves out.
async fn scalable_topics(arguments: &LagArguments, server: &mut impl Server) -> Result<Vec<TopicName>, Failure> {
    let namespaces = match &arguments.namespace {
        Some(namespace) => json!([namespace.as_str()]),
        None => get(server, "/admin/v2/topic-list/namespaces".to_owned()).await?,
    };
    let mut topics = Vec::new();
    // A namespace with a cluster in its name has no scalable topics.
    for namespace in items(&namespaces).map(text).filter(|name| name.split('/').count() == 2) {
        let names = optional(get(server, format!("/admin/v2/scalable/{namespace}")).await)?;
        topics.extend(items(&names).filter_map(|name| TopicName::parse(text(name)).ok()).map(classic_name));
    }
    Ok(topics)
}

fn table(rows: &[Row], home: Option<&NamespaceName>) -> String {
    let head = ["TOPIC", "KIND", "NAME", "MESSAGES", "SECONDS", "REASON"].map(str::to_owned).to_vec();
    let cells = |row: &Row| {
        vec![
            short_name(&row.topic, home).to_owned(),
            row.kind.as_str().to_owned(),
            row.name.clone(),
            format!("{:>8}", row.messages_text()),
            format!("{:>7}", figure(row.seconds)),
            row.reason.unwrap_or_default().to_owned(),
        ]
    };
    aligned(&Vec::from_iter([head].into_iter().chain(rows.iter().map(cells))))
}
