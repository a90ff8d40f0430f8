//! Reads and changes policies. That is for the admins of their tenants, but only superusers change operator policies.

use std::sync::Arc;

use broker::api::Feature;
use bytes::Bytes;
use serde_json::Value;

use super::{Answer, Call, Rows, Selection, bad_request, not_found, off_shard, views};
use crate::admission::{host_of, roles_of};
use crate::definitions::policy_of;
use crate::exception::{Code, Exception};
use crate::policies::{Level, Policy};
use crate::retries::DelayedRetry;
use crate::unparsed;
use crate::vhost::VirtualHost;

impl Call {
    pub(super) async fn list_policies(
        &self,
        level: Level,
        only: Option<&str>,
        selection: &Selection,
    ) -> Result<String, Exception> {
        if let Some(vhost) = only {
            self.administered(vhost).await?;
        }
        let mut rows = Rows::new(self);
        for namespace in self.namespaces(only).await? {
            if self.shared.administers(&self.caller, namespace.tenant()).await? {
                let policies = self.shared.vhost(namespace.clone()).await?.policies();
                let host = self.shared.name_of(&namespace);
                for (name, policy) in policies.settings.policies(level) {
                    rows.push(&selection.show(views::policy(&host, name, policy)))?;
                }
            }
        }
        Ok(rows.finish())
    }

    pub(super) async fn policy(&self, level: Level, vhost: &str, name: &str) -> Result<String, Exception> {
        let vhost = self.enter_as_admin(vhost).await?;
        let policies = vhost.policies();
        let policy = policies.settings.policies(level).get(name).ok_or_else(not_found)?;
        Ok(views::policy(&self.shared.name_of(&vhost.namespace), name, policy).to_string())
    }

    pub(super) async fn set_policy(
        &self,
        level: Level,
        vhost: &str,
        name: &str,
        body: Bytes,
    ) -> Result<Answer, Exception> {
        self.may_change(level).await?;
        let vhost = self.enter_as_admin(vhost).await?;
        let (body, _charge) = self.parse::<Value>(vhost.namespace.tenant(), body).await?;
        let checked_name = name.to_owned();
        let (policy, needed) = off_shard(move || policy_of(level, &checked_name, body)).await?;
        needed.map_or(Ok(()), |needed| self.require(needed.feature, needed.attempt))?;
        if let Some(key) = policy.unsupported().first() {
            return Err(bad_request(format!(
                "the key '{key:.255}' would have no effect here: remove it from the definition"
            )));
        }
        unparsed::check_policy(&policy.definition)?;
        if DelayedRetry::names(&policy.definition, "").next().is_some() {
            self.require(Feature::AmqpQuorumRetries, "delayed retries")?;
        }
        let policy = self.signed(policy);
        let existed =
            vhost.change_settings(|settings, date_ms| settings.set_policy(level, name, &policy, date_ms)).await?;
        Ok(if existed { Answer::NoContent } else { Answer::Created(None) })
    }

    pub(super) async fn delete_policy(&self, level: Level, vhost: &str, name: &str) -> Result<Answer, Exception> {
        self.may_change(level).await?;
        let vhost = self.enter_as_admin(vhost).await?;
        let existed = vhost.change_settings(|settings, date_ms| settings.remove_policy(level, name, date_ms)).await?;
        existed.then_some(Answer::NoContent).ok_or_else(not_found)
    }

    /// Requires what a change needs besides the administration of the tenant.
    pub(super) async fn may_change(&self, level: Level) -> Result<(), Exception> {
        match level {
            Level::Tenant => Ok(()),
            Level::Operator if self.session.is_superuser().await => {
                self.require(Feature::AmqpOperatorPolicies, "operator policies")
            }
            Level::Operator => Err(Code::AccessRefused.because("only superusers may change operator policies")),
        }
    }

    pub(super) fn require(&self, feature: Feature, attempt: &str) -> Result<(), Exception> {
        let checked = self.session.broker().cluster_version().require(feature, attempt);
        checked.map_err(|error| bad_request(error.to_string()))
    }

    /// Returns a policy with the caller as its author.
    pub(super) fn signed(&self, policy: Policy) -> Policy {
        policy.signed(roles_of(&self.caller).map(str::to_owned), host_of(&self.caller))
    }

    pub(super) async fn enter_as_admin(&self, vhost: &str) -> Result<Arc<VirtualHost>, Exception> {
        self.administered(vhost).await?;
        self.enter(vhost).await
    }
}
