//! The limits of virtual hosts and users. `max-queues` is the namespace's limit on topics. The others cannot be set,
//! because connections are limited by tenant.

use broker::api::{NO_TENANT, Policies};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use super::{Answer, Call, Rows, bad_request};
use crate::exception::Exception;

const MAX_QUEUES: &str = "max-queues";
const MAX_CONNECTIONS: &str = "max-connections";
const MAX_CHANNELS: &str = "max-channels";

const INSTEAD_OF_CONNECTIONS: &str = "limit those of the tenant, with `hulse admin tenants set-limits --connections`";

/// A negative value means that there is no limit.
#[derive(Deserialize)]
struct Body {
    value: i64,
}

impl Call {
    pub(super) async fn list_vhost_limits(&self, only: Option<&str>) -> Result<String, Exception> {
        let mut rows = Rows::new(self);
        for (host, policies) in self.administered_vhosts(only).await? {
            if let Some(limit) = policies.max_topics_per_namespace {
                let limit = if limit == 0 { -1 } else { i64::from(limit) };
                rows.push(&json!({ "vhost": host, "value": { MAX_QUEUES: limit } }).to_string())?;
            }
        }
        Ok(rows.finish())
    }

    /// Without a body, it removes the limit.
    pub(super) async fn set_vhost_limit(
        &self,
        vhost: &str,
        name: &str,
        body: Option<Bytes>,
    ) -> Result<Answer, Exception> {
        let namespace = self.enter_as_admin(vhost).await?.namespace.clone();
        let value = self.value_in(namespace.tenant(), body).await?;
        let limit = match (name, value) {
            (MAX_CONNECTIONS, _) => return refuse_unless_none(name, value, INSTEAD_OF_CONNECTIONS),
            (MAX_QUEUES, None) => None,
            // In the policies of a namespace, 0 means that there is no limit.
            (MAX_QUEUES, Some(..0)) => Some(0),
            (MAX_QUEUES, Some(value)) => {
                let limit = i32::try_from(value).ok().filter(|limit| *limit > 0).map(i32::unsigned_abs);
                Some(limit.ok_or_else(|| bad_request(format!("{MAX_QUEUES} must be -1, or from 1 to {}", i32::MAX)))?)
            }
            _ => return Err(bad_request(format!("the limits of a vhost are {MAX_QUEUES} and {MAX_CONNECTIONS}"))),
        };
        let set = |policies: &mut Policies| {
            policies.max_topics_per_namespace = limit;
            Ok::<_, Exception>(())
        };
        self.session.broker().update_namespace(&namespace, set).await.map(|()| Answer::NoContent)
    }

    /// Without a body, it removes the limit.
    pub(super) async fn set_user_limit(
        &self,
        user: &str,
        name: &str,
        body: Option<Bytes>,
    ) -> Result<Answer, Exception> {
        let found = self.managed_user(user).await?;
        let instead = match name {
            MAX_CONNECTIONS => INSTEAD_OF_CONNECTIONS,
            MAX_CHANNELS => "limit those of each connection, with amqpMaxNoOfChannels",
            _ => return Err(bad_request(format!("the limits of a user are {MAX_CONNECTIONS} and {MAX_CHANNELS}"))),
        };
        refuse_unless_none(name, self.value_in(found.user.tenant.as_deref().unwrap_or(NO_TENANT), body).await?, instead)
    }

    async fn value_in(&self, tenant: &str, body: Option<Bytes>) -> Result<Option<i64>, Exception> {
        let Some(body) = body else { return Ok(None) };
        Ok(Some(self.parse::<Body>(tenant, body).await?.0.value))
    }
}

fn refuse_unless_none(name: &str, value: Option<i64>, instead: &str) -> Result<Answer, Exception> {
    match value {
        None | Some(..0) => Ok(Answer::NoContent),
        Some(_) => Err(bad_request(format!("cannot express {name}: {instead}"))),
    }
}
