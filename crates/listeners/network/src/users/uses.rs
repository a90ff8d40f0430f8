//! Collects from all brokers when passwords were last used.

use std::sync::Arc;
use std::time::Duration;

use authentication::{Authenticator, UserError, Uses};
use authorization::Caller;
use broker::api::{BrokerError, Feature};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use runtime::TaskKind;

use super::Users;
use crate::{Inspector, Network, Question, json_answer};

const INSPECTOR: &str = "users";

/// Has the parameter `user` or `tenant`, or else is about all users. The broker that asks has checked the permission.
const VERB: &str = "uses";

const PATIENCE: Duration = Duration::from_secs(2);

struct SeenUses(Authenticator);

/// Stores the uses of passwords that this broker sees, and tells them to the others, until it stops.
pub fn keep_password_uses(network: &Network, authenticator: Authenticator) {
    let seen = Arc::new(SeenUses(authenticator));
    network.add_inspector(INSPECTOR, &seen);
    let broker = network.broker().clone();
    network.broker().spawn(TaskKind::Job("uses of passwords"), move || async move {
        // The room that a full disk keeps for an embedded metadata store is for the deletions that free the disk.
        let may_store =
            || broker.cluster_version().allows(Feature::PasswordUses) && broker.bookie_cluster().is_writable();
        seen.0.store_uses(may_store).await;
    });
}

impl Users<'_> {
    /// Returns when the passwords of these users were last used. With `tenant`, all of them belong to it.
    ///
    /// Of a broker that does not answer, only what it has stored counts.
    pub async fn uses(self, names: &[&str], tenant: Option<&str>) -> Result<Uses, UserError> {
        let question = Question::new(INSPECTOR, VERB, &Caller::default());
        let question = match names {
            [name] => question.with("user", name),
            _ => question.with("tenant", tenant.unwrap_or_default()),
        };
        let seen = self.network.inspect_all::<Uses>(&question, PATIENCE).await.given;
        let mut uses = self.store.stored_uses(names).await?;
        seen.into_iter().for_each(|of_broker| uses.merge(of_broker));
        Ok(uses)
    }
}

impl Inspector for SeenUses {
    fn answer(self: Arc<Self>, question: Question) -> BoxFuture<'static, Result<Bytes, BrokerError>> {
        Box::pin(async move {
            if question.verb != VERB {
                return Err(question.unknown());
            }
            let tenant_of = |name: &str| self.0.user_store()?.known(name)?.tenant.clone();
            json_answer(&self.0.seen_uses(|name| {
                question.text("user").is_none_or(|user| user == name)
                    && question.text("tenant").is_none_or(|tenant| tenant_of(name).as_deref() == Some(tenant))
            }))
        })
    }
}
