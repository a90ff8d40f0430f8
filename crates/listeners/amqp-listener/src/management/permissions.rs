//! Reads and changes the permissions of roles in virtual hosts. That is for the admins of their tenants.

use std::collections::{BTreeMap, BTreeSet};

use authentication::check_user_name;
use authorization::amqp_permissions::{self, Permissions};
use authorization::stored_acls::{self, Change, ChangeError};
use broker::api::acls::Acl;
use broker::api::{Feature, Grants, NamespaceName, Policies};
use bytes::Bytes;
use serde_json::{Value, json};

use super::{Answer, Call, Rows, Selection, bad_request, not_found};
use crate::exception::Exception;
use crate::permissions::{acls_of, is_covered, shown};

impl Call {
    pub(super) async fn list_permissions(
        &self,
        only_vhost: Option<&str>,
        only_user: Option<&str>,
        selection: &Selection,
    ) -> Result<String, Exception> {
        let mut rows = Rows::new(self);
        for (host, policies) in self.administered_vhosts(only_vhost).await? {
            for (user, permissions) in permissions_in(&policies, only_user).map_err(refused)? {
                rows.push(&selection.show(view(&host, &user, &permissions)))?;
            }
        }
        Ok(rows.finish())
    }

    pub(super) async fn permissions(&self, vhost: &str, user: &str) -> Result<String, Exception> {
        let (_, policies) = self.administered_vhosts(Some(vhost)).await?.pop().ok_or_else(not_found)?;
        let (_, permissions) = permissions_in(&policies, Some(user)).map_err(refused)?.pop().ok_or_else(not_found)?;
        Ok(view(vhost, user, &permissions).to_string())
    }

    /// The role need not be that of a stored user, because a token or a certificate can have it.
    pub(super) async fn set_permissions(&self, vhost: &str, user: &str, body: Bytes) -> Result<Answer, Exception> {
        let namespace = self.enter_as_admin(vhost).await?.namespace.clone();
        self.require(Feature::AmqpUsers, "the permissions of a user")?;
        check_user_name(user)?;
        let (permissions, _charge) = self.parse::<Permissions>(namespace.tenant(), body).await?;
        let existed = self.replace_permissions(&namespace, user, Some(&permissions)).await?;
        Ok(if existed { Answer::NoContent } else { Answer::Created(None) })
    }

    pub(super) async fn delete_permissions(&self, vhost: &str, user: &str) -> Result<Answer, Exception> {
        let namespace = self.enter_as_admin(vhost).await?.namespace.clone();
        self.replace_permissions(&namespace, user, None).await?.then_some(Answer::NoContent).ok_or_else(not_found)
    }

    /// Returns the named virtual host or all that the caller administers, each with the policies of its namespace.
    pub(super) async fn administered_vhosts(&self, only: Option<&str>) -> Result<Vec<(String, Policies)>, Exception> {
        if let Some(vhost) = only {
            self.administered(vhost).await?;
        }
        let mut all = Vec::new();
        for namespace in self.namespaces(only).await? {
            if self.shared.administers(&self.caller, namespace.tenant()).await?
                && let Some(policies) = self.session.broker().namespace(&namespace).await?
            {
                // Only an open virtual host knows the name that it was given.
                self.shared.vhost(namespace.clone()).await?;
                all.push((only.map_or_else(|| self.shared.name_of(&namespace), str::to_owned), policies));
            }
        }
        Ok(all)
    }

    /// Replaces what a role may read and write, with one write. Returns whether it had permissions.
    async fn replace_permissions(
        &self,
        namespace: &NamespaceName,
        role: &str,
        permissions: Option<&Permissions>,
    ) -> Result<bool, Exception> {
        let wanted = permissions.map(|permissions| acls_of(role, permissions)).transpose()?.unwrap_or_default();
        if !wanted.is_empty() {
            self.users(&self.user_store()).check_grantee(role, namespace.tenant())?;
        }
        let mut existed = false;
        let mut replace = |policies: &mut Policies| {
            let present = acls_by_role(policies)?.remove(role).unwrap_or_default();
            existed |= !present.is_empty() || amqp_permissions::of_role(policies, role)?.is_some();
            let removed = present.iter().map(|acl| (acl, Change::Remove));
            stored_acls::apply(policies, namespace, removed.chain(wanted.iter().map(|acl| (acl, Change::Add))))?;
            amqp_permissions::set(policies, role, permissions)
        };
        self.session.broker().update_namespace(namespace, |policies| replace(policies).map_err(refused)).await?;
        Ok(existed)
    }
}

fn acls_by_role(policies: &Policies) -> Result<BTreeMap<String, BTreeSet<Acl>>, ChangeError> {
    let mut by_role = BTreeMap::<_, BTreeSet<_>>::new();
    for acl in stored_acls::list(&Grants::of(policies)?).into_iter().filter(is_covered) {
        by_role.entry(acl.role.clone()).or_default().insert(acl);
    }
    Ok(by_role)
}

fn permissions_in(policies: &Policies, only: Option<&str>) -> Result<Vec<(String, Permissions)>, ChangeError> {
    let mut given = amqp_permissions::all(policies)?;
    let mut acls = acls_by_role(policies)?;
    given.keys().for_each(|role| _ = acls.entry(role.clone()).or_default());
    acls.retain(|role, _| only.is_none_or(|only| only == role));
    Ok(acls
        .into_iter()
        .filter_map(|(role, acls)| shown(&role, &acls, given.remove(&role)).map(|one| (role, one)))
        .collect())
}

fn view(vhost: &str, user: &str, Permissions { configure, write, read }: &Permissions) -> Value {
    json!({ "user": user, "vhost": vhost, "configure": configure, "write": write, "read": read })
}

fn refused(error: ChangeError) -> Exception {
    bad_request(error.to_string())
}
