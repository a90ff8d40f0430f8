//! Lists the open transactions that this broker coordinates, for operators.

use std::sync::Arc;

use broker::api::TopicName;
use kafka_transactions::{Coordinator, IdState, Participant};
use network::Question;
use policies::acls::{Kind, Operation};
use serde_json::{Value, json};

use super::machine::{Command, Reply};
use super::send;
use crate::{Cx, Refusal, Shared};

/// Returns those that take part in a topic whose clients the operator may see, with the oldest first.
pub(crate) async fn list_open(shared: &Arc<Shared>, question: &Question) -> Result<Value, Refusal> {
    let (wanted, limit) = (question.optional_topic("topic")?, question.limit()?);
    let mut rows = Vec::new();
    for tenure in shared.areas.transactions.coordinators.all() {
        let viewer = Cx::of_operator(shared, question, &tenure.log().namespace());
        let open =
            send(shared, tenure.log(), |reply| Command::Inspect(Box::new(move |all| drop(reply.send(open_in(all))))));
        // A coordinator that does not answer has moved, and its new broker lists it.
        for (id, state) in open.await.unwrap_or_default() {
            let Some(transaction) = state.status.transaction() else { continue };
            let (mut topics, mut is_visible) = (Vec::new(), false);
            for participant in &transaction.participants {
                let Ok(topic) = TopicName::parse(participant.topic()) else { continue };
                let is_wanted = wanted.as_ref().is_none_or(|one| *one == topic || *one == topic.partitioned_topic());
                if is_wanted && viewer.may_see_clients(topic.as_str()).await? {
                    is_visible = true;
                    topics.extend(matches!(participant, Participant::Messages(_)).then(|| topic.to_string()));
                }
            }
            if is_visible && viewer.admission(Operation::Describe, Kind::TransactionalId, &id).await?.is_some() {
                rows.push(json!({
                    "transactionalId": id,
                    "state": state.status.name(),
                    "role": state.owner.as_deref(),
                    "startedAt": transaction.started_ms,
                    "timeoutMs": state.timeout_ms,
                    "topics": topics,
                }));
            }
        }
        rows.sort_by_key(|row| row["startedAt"].as_u64());
        rows.truncate(limit + 1);
    }
    Ok(Value::Array(rows))
}

fn open_in(coordinator: &Coordinator<Reply>) -> Vec<(String, IdState)> {
    let open = coordinator.ids().filter(|(_, state)| state.status.transaction().is_some());
    open.map(|(id, state)| (id.to_string(), state.clone())).collect()
}
