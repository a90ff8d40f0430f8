//! Answers operators: lists and ends the sessions on this broker, reads and removes retained messages, and changes
//! the mapping rules.
//!
//! A session is open to super-users, and to a role that administers every tenant that the session uses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use authorization::Permission;
use broker::api::{AuthorizationError, BrokerError, BrokerErrorKind, NamespaceName, Resource, TopicName};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, try_join_all};
use gateway::{Message, Property, now_ms};
use mqtt_proto::topic;
use network::{DeletedUsers, Inspector, Question, json_answer};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use crate::calls::{self, RetainedMessage};
use crate::listener::Shared;
use crate::names::Scope;
use crate::partition::{Address, Slot, index_of};
use crate::records::SessionKey;
use crate::retained::message_of;
use crate::rule_changes;
use crate::rules::{Partitioning, RuleText};
use crate::session::Notice;
use crate::session::view::{Order, View};

pub(crate) const INSPECTOR: &str = "mqtt";

/// How many sessions are asked at once, and for how long. One that is being resumed does not answer meanwhile.
const CONCURRENT_SESSIONS: usize = 128;
const PATIENCE: Duration = Duration::from_secs(2);

/// How often an order looks whether it has been carried out. The caller limits the time.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The time in which the connections of a revoked password are closed.
const REVOCATION_TIME: Duration = Duration::from_secs(5);

/// The tenants that an operator administers.
enum Reach {
    All,
    Tenants(BTreeSet<String>),
}

impl Inspector for Shared {
    fn answer(self: Arc<Self>, question: Question) -> BoxFuture<'static, Result<Bytes, BrokerError>> {
        Box::pin(async move {
            match question.verb.as_str() {
                "sessions" => json_answer(&with_backlogs(&self, list_sessions(&self, &question).await?)),
                "disconnect" | "delete-session" => json_answer(&end_sessions(&self, &question).await?),
                DeletedUsers::VERB => json_answer(&end_sessions_of_users(&self, &question).await?),
                "retained" => json_answer(&list_retained(&self, &question).await?),
                "retained-message" | "delete-retained" => json_answer(&one_retained(&self, &question).await?),
                "rules" | "set-rule" | "remove-rule" => json_answer(&Box::pin(rules(&self, &question)).await?),
                _ => Err(question.unknown()),
            }
        })
    }
}

impl Reach {
    async fn of(shared: &Shared, question: &Question) -> Result<Reach, BrokerError> {
        let is_granted = |decision: Result<(), AuthorizationError>| match decision {
            Err(AuthorizationError::Undecided(error)) => Err(error),
            decided => Ok(decided.is_ok()),
        };
        let (broker, caller, mut tenants) = (&shared.broker, question.caller(), BTreeSet::new());
        let for_all = if question.verb == "sessions" { Permission::Monitor } else { Permission::SuperUser };
        if is_granted(broker.authorize(&caller, for_all, Resource::Cluster).await)? {
            return Ok(Reach::All);
        }
        for tenant in broker.tenants().await? {
            if is_granted(broker.authorize(&caller, Permission::TenantAdmin, Resource::Tenant(&tenant)).await)? {
                tenants.insert(tenant);
            }
        }
        Ok(Reach::Tenants(tenants))
    }

    fn covers(&self, view: &View) -> bool {
        match self {
            Reach::All => true,
            Reach::Tenants(own) => !view.tenants.is_empty() && view.tenants.is_subset(own),
        }
    }

    /// Returns the sessions on this broker that are worth asking.
    fn candidates(&self, shared: &Shared) -> Vec<(SessionKey, Address)> {
        match self {
            Reach::Tenants(own) if own.is_empty() => Vec::new(),
            Reach::All | Reach::Tenants(_) => shared.partitions.all().iter().flat_map(|slot| slot.sessions()).collect(),
        }
    }
}

fn describe((key, session): &(SessionKey, Address), topic: Option<Arc<TopicName>>) -> oneshot::Receiver<View> {
    let (reply, view) = oneshot::channel();
    session.send(key, Notice::Order(Order::Describe(reply, topic)));
    view
}

/// Returns sessions in the order of their client ids.
async fn list_sessions(shared: &Shared, question: &Question) -> Result<Vec<View>, BrokerError> {
    let (reach, limit) = (Reach::of(shared, question).await?, question.limit()?);
    let (text, mut sessions) = (question.text("filter").unwrap_or_default().to_lowercase(), reach.candidates(shared));
    let sorting = runtime::blocking("list of MQTT sessions", move || {
        sessions.retain(|(key, _)| key.client_id.to_lowercase().contains(&text));
        sessions.sort_unstable_by(|(one, _), (other, _)| one.client_id.cmp(&other.client_id));
        sessions
    });
    let sessions = sorting.await.map_err(|_| BrokerError::stopping())?;
    let (connected, mut views) = (question.text("connected").map(|text| text == "true"), Vec::new());
    let topic = question.optional_topic("topic")?.map(|topic| Arc::new(topic.partitioned_topic()));
    for some in sessions.chunks(CONCURRENT_SESSIONS) {
        let (asked, deadline) =
            (Vec::from_iter(some.iter().map(|one| describe(one, topic.clone()))), Instant::now() + PATIENCE);
        for view in asked {
            let view = timeout_at(deadline, view).await.ok().and_then(Result::ok);
            views.extend(
                view.filter(|view| reach.covers(view) && connected.is_none_or(|wanted| wanted == view.connected)),
            );
            if views.len() > limit {
                return Ok(views);
            }
        }
    }
    Ok(views)
}

/// Adds the backlogs of the sessions that this broker stores.
fn with_backlogs(shared: &Shared, mut views: Vec<View>) -> Vec<View> {
    let kept = Vec::from_iter(views.iter().enumerate().filter_map(|(at, view)| {
        let key = view.kept()?;
        Some((&shared.partitions.of_session(&key).topic, at, key))
    }));
    for slot in shared.partitions.all() {
        let (places, keys): (Vec<usize>, Vec<&SessionKey>) =
            kept.iter().filter(|(log, ..)| **log == slot.topic).map(|(_, at, key)| (*at, key)).unzip();
        if let Some(partition) = slot.here().filter(|_| !keys.is_empty()) {
            let counts = partition.keeper.count_backlogs(&keys);
            places.into_iter().zip(counts).for_each(|(at, counts)| views[at].set_backlog(counts));
        }
    }
    views
}

/// Ends the connection or the whole session of a client, and returns what it was when that is done.
async fn end_sessions(shared: &Shared, question: &Question) -> Result<Option<View>, BrokerError> {
    let wanted =
        SessionKey { role: question.text("role").map(Arc::from), client_id: question.required("clientId")?.into() };
    let (reach, keeps_session) = (Reach::of(shared, question).await?, question.verb == "disconnect");
    let found = reach.candidates(shared).into_iter().find(|(key, _)| *key == wanted);
    let Some(session) = found else { return Ok(None) };
    let Some(view) = describe(&session, None).await.ok().filter(|view| reach.covers(view)) else { return Ok(None) };
    end_session(&session, &view, keeps_session).await;
    Ok(Some(view))
}

/// Spares the session if its client has connected again since `view` was taken.
async fn end_session(session: &(SessionKey, Address), view: &View, keeps_session: bool) {
    let order = if keeps_session { Order::Disconnect(view.connection) } else { Order::Delete(view.connection) };
    session.1.send(&session.0, Notice::Order(order));
    while describe(session, None)
        .await
        .is_ok_and(|now| now.connection == view.connection && (now.connected || !keeps_session))
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Ends the sessions on this broker that would outlive the connections of users whose passwords have been revoked.
/// Returns the partitions that may still have some.
async fn end_sessions_of_users(shared: &Shared, question: &Question) -> Result<BTreeSet<u32>, BrokerError> {
    let users = DeletedUsers::of(question)?;
    let slots = shared.partitions.all();
    let ended = try_join_all(Vec::from_iter(slots.iter().map(|slot| end_sessions_in(shared, slot, &users)))).await?;
    Ok(slots.iter().zip(ended).filter(|(_, has_ended)| !has_ended).map(|(slot, _)| index_of(&slot.topic)).collect())
}

/// Returns whether this broker owns the partition, and that has none of the sessions left.
async fn end_sessions_in(shared: &Shared, slot: &Slot, users: &DeletedUsers) -> Result<bool, BrokerError> {
    let is_theirs = |key: &SessionKey| key.role.as_deref().is_some_and(|role| users.contains(role));
    // A lent session may come back at any time, so those are looked at before the others are listed.
    let complete = slot.here().filter(|partition| !partition.has_lent_persistent(is_theirs));
    let mut sessions = slot.sessions();
    sessions.retain(|(key, _)| is_theirs(key));
    let deadline = Instant::now() + REVOCATION_TIME;
    for some in sessions.chunks(CONCURRENT_SESSIONS) {
        let views = join_all(Vec::from_iter(some.iter().map(|session| once_disconnected(session, deadline)))).await;
        let found = Vec::from_iter(some.iter().zip(views).filter_map(|(session, view)| Some((session, view?))));
        if !found.is_empty() {
            users.confirm(&shared.broker).await?;
            join_all(Vec::from_iter(found.iter().map(|(session, view)| end_session(session, view, false)))).await;
        }
    }
    Ok(match complete {
        None => false,
        Some(partition) if sessions.is_empty() => !partition.is_closed(),
        // A session also stops answering when its partition moves.
        Some(partition) => partition.check_tenure(shared).await.is_ok(),
    })
}

/// Describes a persistent session. The revocation should close its connection first, because that publishes no will.
async fn once_disconnected(session: &(SessionKey, Address), deadline: Instant) -> Option<View> {
    loop {
        let view = describe(session, None).await.ok().filter(|view| view.persistent)?;
        if !view.connected || Instant::now() >= deadline {
            return Some(view);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the mapping rules, after the change that the question asks for.
async fn rules(shared: &Arc<Shared>, question: &Question) -> Result<Value, BrokerError> {
    let (session, scope) = (shared.broker.session(question.caller()), &shared.settings.scope);
    session.check(Permission::SuperUser, Resource::Cluster, "manage mapping rules").await?;
    let find = |rules: &[RuleText], filter: &str| {
        let full = RuleText::full_filter(filter, scope);
        let missing = || BrokerError::new(BrokerErrorKind::NotFound, format!("no rule has the filter `{filter:.300}`"));
        rules.iter().position(|rule| Some(&rule.filter) == full.as_ref()).ok_or_else(missing)
    };
    let rules = match question.verb.as_str() {
        "set-rule" => {
            let partitioning = Partitioning::parse(question.text("partitionBy").unwrap_or("name"))
                .ok_or_else(|| Question::invalid("partitionBy", "name, client or a number of levels from 1 to 255"))?;
            let new = RuleText::new(question.required("filter")?, question.required("topic")?, partitioning, scope)
                .map_err(|error| BrokerError::new(BrokerErrorKind::InvalidArgument, error.to_string()))?;
            let set = |rules: &mut Vec<RuleText>| {
                let old = find(rules, &new.filter).ok().inspect(|at| drop(rules.remove(*at)));
                let before = question.text("before").map(|filter| find(rules, filter)).transpose()?;
                rules.insert(before.or(old).unwrap_or(rules.len()), new);
                Ok(())
            };
            rule_changes::change(shared, set).await?
        }
        "remove-rule" => {
            let filter = question.required("filter")?;
            rule_changes::change(shared, |rules| find(rules, filter).map(|at| drop(rules.remove(at)))).await?
        }
        _ => rule_changes::reload(shared).await?.0,
    };
    let view = |rule: &RuleText| {
        let partition_by = match rule.partition_by {
            Partitioning::Client => "client".to_owned(),
            Partitioning::Name => "name".to_owned(),
            Partitioning::Levels(levels) => levels.to_string(),
        };
        json!({ "filter": rule.filter, "topic": rule.topic, "partitionBy": partition_by })
    };
    let stored = rules.stored();
    let [current, retired] = [&stored.rules, &stored.retired].map(|all| Value::from_iter(all.iter().map(view)));
    Ok(json!({ "version": stored.version, "changing": stored.change.is_some(), "rules": current, "retired": retired }))
}

/// Returns the scope of the namespace in the question, if the operator administers its tenant.
async fn scope_of(shared: &Shared, question: &Question) -> Result<Scope, BrokerError> {
    let name = format!("{}/{}", question.required("tenant")?, question.required("namespace")?);
    let namespace = NamespaceName::parse(&name).map_err(|_| Question::invalid("namespace", "a valid name"))?;
    let session = shared.broker.session(question.caller());
    session.check(Permission::TenantAdmin, Resource::Tenant(namespace.tenant()), "manage retained messages").await?;
    Ok(Scope { domain: shared.settings.scope.domain, namespace })
}

/// Returns the retained messages that an MQTT filter matches, without their content.
async fn list_retained(shared: &Arc<Shared>, question: &Question) -> Result<Value, BrokerError> {
    let (scope, limit) = (scope_of(shared, question).await?, question.limit()?);
    let filter = question.text("filter").unwrap_or("#");
    if !topic::is_valid_filter(filter) {
        return Err(Question::invalid("filter", "an MQTT filter such as plant/+/temperature or plant/#"));
    }
    let (mut items, mut next) = (Vec::new(), Some(String::new()));
    while let Some(after) = next.filter(|_| items.len() <= limit) {
        let page = calls::scan(shared, &scope, filter, after).await?;
        items.extend(page.messages.iter().filter_map(|one| Some(retained_view(shared, &scope, one)?.0)));
        next = page.next;
    }
    let has_more = items.len() > limit;
    items.truncate(limit);
    Ok(json!({ "items": items, "more": has_more }))
}

/// Returns a retained message with its content, or removes it.
async fn one_retained(shared: &Arc<Shared>, question: &Question) -> Result<Value, BrokerError> {
    let (scope, path) = (scope_of(shared, question).await?, question.required("name")?);
    if !topic::is_valid_name(path) {
        return Err(Question::invalid("name", "an MQTT topic name without wildcards"));
    }
    let page = calls::scan(shared, &scope, path, String::new()).await?;
    let missing = || BrokerError::new(BrokerErrorKind::NotFound, format!("`{path:.300}` has no retained message"));
    let (mut view, message) =
        page.messages.first().and_then(|one| retained_view(shared, &scope, one)).ok_or_else(missing)?;
    if question.verb == "delete-retained" {
        calls::retain(shared, vec![(scope, RetainedMessage { path: path.to_owned(), entry: Bytes::new() })]).await?;
    } else {
        view["base64"] = json!(str::from_utf8(&message.body).is_err());
        view["value"] = json!(Property::new("", message.body).text());
    }
    Ok(view)
}

fn retained_view(shared: &Shared, scope: &Scope, retained: &RetainedMessage) -> Option<(Value, Message)> {
    let message =
        message_of(&retained.entry).filter(|message| message.expires_at_ms().is_none_or(|ms| ms > now_ms()))?;
    let view = json!({
        "name": retained.path,
        "topic": shared.rules().topic(scope, &retained.path).map(|topic| topic.to_string()),
        "bytes": message.body.len(),
        "publishedAt": message.publish_time_ms,
        "expiresAt": message.expires_at_ms(),
    });
    Some((view, message))
}
