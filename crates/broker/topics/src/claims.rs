//! Decides who may consume from a subscription whose name a client has not chosen. No I/O.
//!
//! Clients of all protocols share one set of subscription names on a topic. So a subscription that serves only one
//! owner says that in a property, and a consumer claims to be the owner by asking for the same property. A claim
//! prevents collisions of names. It is no permission: whoever may delete a subscription may also claim it.

use std::collections::BTreeMap;

use broker_types::{BrokerError, BrokerErrorKind, HOLDING_CURSOR};

use crate::consuming::NewConsumer;
use crate::formats::properties::is_named_like_session;
use crate::formats::wire::is_session_of_earlier_release;
use crate::options::SubscriptionFlag::{Incidental, Private, Temporary};

pub use crate::formats::properties::MQTT_SESSION_PREFIX;

type Properties = BTreeMap<String, String>;

/// Whether the subscription with this name and these properties is closed to consumers without a claim.
pub fn is_private(name: &str, properties: &Properties) -> bool {
    name == HOLDING_CURSOR || Private.is_in(properties) || is_named_like_session(name) && !Temporary.is_in(properties)
}

/// Fails unless the consumer may join the subscription, or create it if it has no `properties`.
pub(crate) fn check(request: &NewConsumer, properties: Option<&Properties>) -> Result<(), BrokerError> {
    let name = &request.subscription;
    if !is_private(name, properties.unwrap_or(&Properties::new()))
        || Private.is_in(&request.subscription_properties)
        || is_session_of_earlier_release(request, properties.is_none())
    {
        return Ok(());
    }
    let message = format!("the subscription `{name}` belongs to an MQTT session or to the broker: choose another name");
    Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
}

/// Returns the properties that a subscription has once this consumer has joined, if they change. An owner claims the
/// subscription that an earlier release has created for it, and any other consumer keeps a temporary or incidental one from ending.
pub(crate) fn after_join(request: &NewConsumer, properties: &Properties) -> Option<Properties> {
    let asked = &request.subscription_properties;
    let is_claimed = Private.is_in(asked) && !Private.is_in(properties);
    let is_void = [Temporary, Incidental].into_iter().any(|flag| flag.is_in(properties) && !flag.is_in(asked));
    (is_claimed || is_void).then(|| {
        let mut changed = if is_claimed { Private.to_properties() } else { Properties::new() };
        changed.extend(properties.clone());
        Temporary.remove_from(&mut changed);
        Incidental.remove_from(&mut changed);
        changed
    })
}
