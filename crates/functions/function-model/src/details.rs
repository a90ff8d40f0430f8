//! What follows from the stored messages: names, topics and the states of instances.

use pulsar_proto::TopicName;

use crate::proto::{ComponentType, FunctionDetails, FunctionMetaData, InstanceState};
use crate::{FunctionName, Invalid, Kind, MAX_PARALLELISM};

/// The key in `instance_states` that stands for all instances.
const ALL_INSTANCES: i32 = -1;

impl FunctionDetails {
    /// # Errors
    /// The details were not made by [`crate::FunctionConfig::to_details`], and a part of the name is invalid.
    pub fn function_name(&self) -> Result<FunctionName, Invalid> {
        FunctionName::new(&self.tenant, &self.namespace, &self.name)
    }

    /// Old versions of Pulsar did not store the type.
    pub fn kind(&self) -> Kind {
        let has_sink = self.sink.as_ref().is_some_and(|sink| !sink.class_name.is_empty() || !sink.builtin.is_empty());
        match self.component_type() {
            ComponentType::Function => Kind::Function,
            ComponentType::Source => Kind::Source,
            ComponentType::Sink => Kind::Sink,
            ComponentType::Unknown if self.inputs().next().is_none() => Kind::Source,
            ComponentType::Unknown if has_sink => Kind::Sink,
            ComponentType::Unknown => Kind::Function,
        }
    }

    /// The name of the subscription on all inputs.
    pub fn subscription(&self) -> String {
        match self.source.as_ref().filter(|source| !source.subscription_name.is_empty()) {
            Some(source) => source.subscription_name.clone(),
            None => format!("{}/{}/{}", self.tenant, self.namespace, self.name),
        }
    }

    /// Each input as the user wrote it, and whether it is a pattern.
    pub fn inputs(&self) -> impl Iterator<Item = (&str, bool)> {
        let specs = self.source.iter().flat_map(|source| &source.input_specs);
        specs.map(|(topic, spec)| (topic.as_str(), spec.is_regex_pattern))
    }

    pub fn output(&self) -> Option<&str> {
        self.sink.as_ref().map(|sink| sink.topic.as_str()).filter(|topic| !topic.is_empty())
    }

    /// The dead letter topic of `input`, if the function has a limit of retries.
    pub fn dead_letter_topic(&self, input: &TopicName) -> Option<String> {
        let named = &self.retry_details.as_ref()?.dead_letter_topic;
        Some(if named.is_empty() { format!("{}-{}-DLQ", input.as_str(), self.subscription()) } else { named.clone() })
    }

    /// The dead letter topics on which whoever starts an instance creates a subscription, so that the broker keeps their
    /// messages. A native sink creates its own.
    pub fn dead_letter_topics_to_keep(&self) -> Vec<TopicName> {
        let is_named = self.retry_details.as_ref().is_some_and(|retry| !retry.dead_letter_topic.is_empty());
        let inputs =
            self.inputs().filter(|(_, is_pattern)| self.native_connector().is_none() && (is_named || !is_pattern));
        let names = inputs.filter_map(|(input, _)| self.dead_letter_topic(&TopicName::parse(input).ok()?));
        let mut topics: Vec<_> =
            names.flat_map(|name| TopicName::parse(&name)).filter(TopicName::is_persistent).collect();
        topics.dedup();
        topics
    }

    /// The number of instances.
    pub fn instance_count(&self) -> u32 {
        self.parallelism.clamp(0, MAX_PARALLELISM).unsigned_abs()
    }

    /// The protobuf-JSON form. It contains the secrets.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("every key is a string")
    }

    /// # Errors
    /// The text is not the protobuf-JSON form of this message.
    pub fn from_json(text: &[u8]) -> Result<Self, Invalid> {
        lenient_json::from_slice(text).map_err(|error| Invalid(format!("Invalid function details: {error}")))
    }
}

impl FunctionMetaData {
    /// Whether the user has stopped this instance.
    pub fn is_stopped(&self, instance: u32) -> bool {
        let own = i32::try_from(instance).ok().and_then(|id| self.instance_states.get(&id));
        own.or_else(|| self.instance_states.get(&ALL_INSTANCES)) == Some(&InstanceState::Stopped.into())
    }

    /// Sets the state of one instance, or of all. Returns whether anything changed.
    pub fn set_state(&mut self, instance: Option<u32>, state: InstanceState) -> bool {
        let count = self.function_details.as_ref().map_or(0, FunctionDetails::instance_count);
        let before: Vec<bool> = (0..count).map(|id| self.is_stopped(id)).collect();
        let stopped = state == InstanceState::Stopped;
        let after: Vec<bool> = (0..)
            .zip(&before)
            .map(|(id, was)| if instance.is_none_or(|one| one == id) { stopped } else { *was })
            .collect();
        let number = |stopped: &bool| if *stopped { InstanceState::Stopped } else { InstanceState::Running }.into();
        self.instance_states = (0..).zip(after.iter().map(number)).collect();
        before != after
    }
}
