//! Keeps the producers of a queue from sending dead letters where they may not produce.
//!
//! A dead letter is published with the permissions of a consumer or of the role that declared its queue. Unless that
//! queue sets a routing key, the producer has chosen the keys, and the default exchange takes them for names of queues.
//! Who produced a message is not stored, and a producer of another protocol can store any key. So every role that may
//! have produced it needs the permission for the queues that it names.

use std::collections::BTreeSet;
use std::sync::Arc;

use authorization::{Permission, TopicOperation};
use broker::api::{AuthorizationError, BrokerError, BrokerErrorKind, Resource};

use crate::dead_letters::DeadLetter;
use crate::queue::{Queue, topic_of};
use crate::routing::Routed;
use crate::vhost::VirtualHost;

/// The queues that a producer has chosen for a dead letter, and those to which it may have sent the message.
#[derive(Clone)]
pub(crate) struct Steering {
    sources: BTreeSet<String>,
    targets: Vec<Arc<Queue>>,
}

impl Steering {
    /// Returns `None` if there is nothing to check.
    pub(crate) fn of(vhost: &VirtualHost, queue: &Queue, letter: &DeadLetter) -> Option<Steering> {
        let sets_key = |queue: &Queue| queue.current().arguments.dead_letter_routing_key.is_some();
        if !vhost.broker().is_authorization_enabled() || sets_key(queue) {
            return None;
        }
        let mut targets = vhost.route_unbound(&Routed::of(&letter.content, &letter.headers));
        targets.retain(|target| !letter.would_cycle(&target.name));
        // The keys have passed through each earlier queue, back to one that has replaced them.
        let sources = letter.queues().take_while(|name| !vhost.queue(name).is_some_and(|earlier| sets_key(&earlier)));
        (!targets.is_empty()).then(|| Steering { sources: sources.map(str::to_owned).collect(), targets })
    }

    /// Fails with `Unauthorized` if a role may produce to a source and not to a target. Only a grant on the source itself
    /// can have that effect, because all queues are in one namespace.
    pub(crate) async fn check(&self, vhost: &VirtualHost) -> Result<(), BrokerError> {
        let (broker, produce) = (vhost.broker(), Permission::Topic(TopicOperation::Produce));
        for source in &self.sources {
            let Ok(topic) = topic_of(&vhost.namespace, source) else { continue };
            for caller in broker.roles_granted_produce(&topic).await? {
                for target in &self.targets {
                    match broker.authorize(&caller, produce, Resource::Topic(&target.topic)).await {
                        Ok(()) => {}
                        Err(AuthorizationError::Undecided(error)) => return Err(error),
                        Err(AuthorizationError::Denied(_)) => return Err(refusal(source, &target.name)),
                    }
                }
            }
        }
        Ok(())
    }
}

fn refusal(source: &str, target: &str) -> BrokerError {
    let message = format!(
        "a message names queue '{target}', to which a producer of queue '{source}' may not produce; grant that, or set \
         x-dead-letter-routing-key"
    );
    BrokerError::new(BrokerErrorKind::Unauthorized, message)
}
