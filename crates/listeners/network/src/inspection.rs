//! Carries an operator's questions and orders to the listeners that have the state, on this broker and on the others.
//!
//! A question has the parameters of a REST request, and its answer is JSON. This module interprets neither.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use authorization::Caller;
use broker::api::{BrokerError, BrokerErrorKind, TopicName};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use peers::{Offer, Owner, Service};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{Listener, Network};

/// A request is a [`Question`] as JSON. An answer is the byte 0 and JSON, or an error: one more than its index in
/// [`ERROR_KINDS`], and its message.
const SERVICE: Service = Service { name: "inspection", ..peers::PULSAR };

/// The first stands for all that are not listed.
const ERROR_KINDS: [BrokerErrorKind; 7] = [
    BrokerErrorKind::ServiceNotReady,
    BrokerErrorKind::Unauthorized,
    BrokerErrorKind::NotFound,
    BrokerErrorKind::TopicNotFound,
    BrokerErrorKind::NotAllowed,
    BrokerErrorKind::InvalidArgument,
    BrokerErrorKind::PreconditionFailed,
];

const DEFAULT_LIMIT: usize = 100;

/// Answers questions from the state on its own broker. It may be called on any thread.
pub trait Inspector: Send + Sync {
    /// Returns JSON, with only what the caller may see. `null` means that the object is not on this broker.
    fn answer(self: Arc<Self>, question: Question) -> BoxFuture<'static, Result<Bytes, BrokerError>>;
}

/// A question or an order to an [`Inspector`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Question {
    inspector: String,
    pub verb: String,
    pub parameters: BTreeMap<String, String>,
    role: Option<String>,
    original_principal: Option<String>,
    address: Option<SocketAddr>,
}

/// What the brokers have said to one question.
pub struct Answers<T> {
    /// The answers that are not `null`.
    pub given: Vec<T>,
    /// The errors, by the address of the broker.
    pub failed: BTreeMap<String, BrokerError>,
}

pub(crate) type Inspectors = Mutex<BTreeMap<&'static str, Weak<dyn Inspector>>>;

/// Encodes the answer of an [`Inspector`].
pub fn json_answer(answer: &impl Serialize) -> Result<Bytes, BrokerError> {
    serde_json::to_vec(answer).map(Bytes::from).map_err(unavailable)
}

impl Question {
    /// The most items of a list.
    pub const MAX_LIMIT: usize = 10_000;

    pub fn new(inspector: &str, verb: &str, caller: &Caller) -> Question {
        Question {
            inspector: inspector.to_owned(),
            verb: verb.to_owned(),
            parameters: BTreeMap::new(),
            role: caller.roles().map(str::to_owned),
            original_principal: caller.original_roles().map(str::to_owned),
            address: caller.address(),
        }
    }

    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Question {
        self.parameters.insert(name.to_owned(), value.to_string());
        self
    }

    pub fn caller(&self) -> Caller {
        let shared = |role: &Option<String>| role.as_deref().map(Arc::from);
        Caller::new(shared(&self.role), shared(&self.original_principal), self.address)
    }

    /// Returns a parameter unless it is absent or empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str).filter(|text| !text.is_empty())
    }

    pub fn required(&self, name: &str) -> Result<&str, BrokerError> {
        self.text(name).ok_or_else(|| Self::invalid(name, "a value"))
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, BrokerError> {
        self.text(name).map(str::parse).transpose().map_err(|_| Self::invalid(name, "a whole number from 0"))
    }

    pub fn topic(&self, name: &str) -> Result<TopicName, BrokerError> {
        TopicName::parse(self.required(name)?).map_err(|_| Self::invalid(name, "the name of a topic"))
    }

    pub fn optional_topic(&self, name: &str) -> Result<Option<TopicName>, BrokerError> {
        self.text(name).map(|_| self.topic(name)).transpose()
    }

    /// The number of items that the caller wants. An inspector lists one more, which shows that the list is cut.
    pub fn limit(&self) -> Result<usize, BrokerError> {
        let limit = Some(self.number("limit")?.unwrap_or(DEFAULT_LIMIT));
        let expected = || Self::invalid("limit", &format!("a number from 1 to {}", Self::MAX_LIMIT));
        limit.filter(|limit| (1..=Self::MAX_LIMIT).contains(limit)).ok_or_else(expected)
    }

    pub fn invalid(name: &str, expected: &str) -> BrokerError {
        BrokerError::new(BrokerErrorKind::InvalidArgument, format!("the parameter `{name}` needs {expected}"))
    }

    /// The error for a verb of a later release.
    pub fn unknown(&self) -> BrokerError {
        unavailable(format!("this broker's release cannot answer `{}`", self.verb))
    }
}

impl Network {
    /// Passes the questions for `name` to an inspector, for as long as that exists.
    pub fn add_inspector<I: Inspector + 'static>(&self, name: &'static str, inspector: &Arc<I>) {
        let inspector: Weak<I> = Arc::downgrade(inspector);
        self.inspectors().lock().insert(name, inspector);
    }

    /// Answers the questions of other brokers. Returns `None` on a standalone.
    pub fn serve_inspections(&self) -> Option<Listener> {
        let network = self.clone();
        Listener::serve_calls(self, &SERVICE, Offer::default(), move |request: Bytes| {
            let network = network.clone();
            async move {
                let question = serde_json::from_slice(&request).map_err(unavailable)?;
                Ok(encode(network.answer(None, &question).await))
            }
        })
    }

    /// Asks this broker.
    pub async fn inspect_here<T: DeserializeOwned>(&self, question: &Question) -> Result<Option<T>, BrokerError> {
        self.inspect(None, question).await
    }

    /// Asks the owner of a topic or partition.
    pub async fn inspect_owner<T: DeserializeOwned>(
        &self,
        topic: &TopicName,
        question: &Question,
    ) -> Result<T, BrokerError> {
        let owner = Owner::other(&self.broker().lookup(topic).await?);
        let answer = self.inspect(owner.as_ref(), question).await;
        // The topic has left since the lookup. A browser cannot follow a redirect, so the caller must ask again.
        let answer =
            answer.map_err(|error| if error.redirect_to.is_some() { unavailable(error.message) } else { error })?;
        answer.ok_or_else(|| unavailable(format!("the owner of {topic} does not serve {}", question.inspector)))
    }

    /// Asks all brokers at once, and gives each of them the time `patience`.
    pub async fn inspect_all<T: DeserializeOwned>(&self, question: &Question, patience: Duration) -> Answers<T> {
        let late = || unavailable(format!("no answer within {patience:?}"));
        let (mut answers, mut brokers) = (Answers { given: Vec::new(), failed: BTreeMap::new() }, vec![None]);
        if let Some(peers) = self.peers() {
            let members = timeout(patience, peers.members()).await.map_err(|_| late());
            match members.and_then(|members| members.map_err(unavailable)) {
                Ok(all) => brokers.extend(all.iter().filter(|one| one.is_serving).map(|one| Some(one.as_owner()))),
                Err(error) => drop(answers.failed.insert("The list of brokers".to_owned(), error)),
            }
        }
        let mut asking = Vec::new();
        for broker in &brokers {
            asking.push(timeout(patience, self.inspect::<T>(broker.as_ref(), question)));
        }
        for (answer, broker) in join_all(asking).await.into_iter().zip(&brokers) {
            let name = broker.as_ref().map_or(self.broker().config().web_service_url.as_str(), Owner::name);
            match answer.unwrap_or_else(|_| Err(late())) {
                Ok(answer) => answers.given.extend(answer),
                Err(error) => drop(answers.failed.insert(name.to_owned(), error)),
            }
        }
        answers
    }

    async fn inspect<T: DeserializeOwned>(
        &self,
        other: Option<&Owner>,
        question: &Question,
    ) -> Result<Option<T>, BrokerError> {
        serde_json::from_slice(&self.answer(other, question).await?).map_err(unavailable)
    }

    fn answer<'a>(
        &'a self,
        other: Option<&'a Owner>,
        question: &'a Question,
    ) -> BoxFuture<'a, Result<Bytes, BrokerError>> {
        if let Some((peers, other)) = self.peers().zip(other) {
            return Box::pin(async move { decode_answer(peers.call(&SERVICE, other, &json_answer(question)?).await?) });
        }
        let inspector = self.inspectors().lock().get(question.inspector.as_str()).and_then(Weak::upgrade);
        match inspector {
            Some(inspector) => inspector.answer(question.clone()),
            None => Box::pin(async { json_answer(&()) }),
        }
    }
}

fn encode(answer: Result<Bytes, BrokerError>) -> Bytes {
    let (code, rest) = match &answer {
        Ok(json) => (0, &json[..]),
        Err(error) => {
            (1 + ERROR_KINDS.iter().position(|kind| *kind == error.kind).unwrap_or(0), error.message.as_bytes())
        }
    };
    [&[code as u8][..], rest].concat().into()
}

/// Returns the JSON or the error that another broker has answered.
pub fn decode_answer(answer: Bytes) -> Result<Bytes, BrokerError> {
    match answer.split_first() {
        Some((0, _)) => Ok(answer.slice(1..)),
        Some((code, message)) => {
            let kind = ERROR_KINDS.get(usize::from(*code) - 1).copied().unwrap_or(ERROR_KINDS[0]);
            Err(BrokerError::of_peer(kind, String::from_utf8_lossy(message).into_owned()))
        }
        None => Err(unavailable("the answer of another broker is empty")),
    }
}

fn unavailable(why: impl ToString) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, why.to_string())
}
