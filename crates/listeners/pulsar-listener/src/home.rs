//! Short names for a role that has a home namespace.
//!
//! Pulsar's clients expand `orders` to `persistent://public/default/orders` before they send it. So for such a role,
//! `public/default` is another name of its home.

use pulsar_proto::{Command, NamespaceName};

const DEFAULT: &str = "public/default";

/// The namespace that a client means by `public/default`, if it is another one.
#[derive(Clone, Default)]
pub(super) struct Home(pub(super) Option<NamespaceName>);

impl Home {
    /// Replaces the names in a request whose answer need not repeat them.
    #[inline]
    pub(super) fn resolve(&self, command: &mut Command) {
        let Some(home) = &self.0 else { return };
        let topic = |name: &mut String| resolve_topic(home, name);
        match command {
            Command::LookupTopic(request) => topic(&mut request.topic),
            Command::PartitionMetadata(request) => topic(&mut request.topic),
            Command::Producer(request) => topic(&mut request.topic),
            Command::Subscribe(request) => topic(&mut request.topic),
            Command::GetSchema(request) => topic(&mut request.topic),
            Command::GetOrCreateSchema(request) => topic(&mut request.topic),
            Command::GetLastMessageId(request) => request.published.iter_mut().for_each(|of| topic(&mut of.topic)),
            Command::AddPartitionToTxn(request) => request.partitions.iter_mut().for_each(topic),
            Command::AddSubscriptionToTxn(request) => {
                request.subscription.iter_mut().for_each(|of| topic(&mut of.topic))
            }
            Command::ScalableTopicLookup(request) => topic(&mut request.topic),
            Command::ScalableTopicSubscribe(request) => topic(&mut request.topic),
            Command::WatchScalableTopics(request) => drop(self.resolve_list(&mut request.namespace, None)),
            _ => {}
        }
    }

    /// Replaces the names in a request for a list of topics, and returns the home by which to [show](Self::show) that list.
    pub(super) fn resolve_list(&self, namespace: &mut String, pattern: Option<&mut String>) -> Home {
        let Some(home) = self.0.as_ref().filter(|_| namespace.as_str() == DEFAULT) else { return Home(None) };
        *namespace = home.to_string();
        if let Some(pattern) = pattern {
            // The only special character that a namespace can have is the dot, which matches itself too.
            *pattern = pattern.replace(&format!("{DEFAULT}/"), &format!("{home}/"));
        }
        self.clone()
    }

    /// Returns full names as the client knows them. It matches them against its pattern again.
    pub(super) fn show(&self, mut topics: Vec<String>) -> Vec<String> {
        if let Some(home) = &self.0 {
            let [real, shown] = [home.as_str(), DEFAULT].map(|namespace| format!("://{namespace}/"));
            topics.iter_mut().for_each(|topic| *topic = topic.replacen(&real, &shown, 1));
        }
        topics
    }
}

fn resolve_topic(home: &NamespaceName, name: &mut String) {
    let start = name.find("://").map_or(0, |at| at + "://".len());
    if !name.contains('/') {
        *name = format!("{home}/{name}");
    } else if name[start..].strip_prefix(DEFAULT).is_some_and(|rest| rest.starts_with('/')) {
        name.replace_range(start..start + DEFAULT.len(), home.as_str());
    }
}
