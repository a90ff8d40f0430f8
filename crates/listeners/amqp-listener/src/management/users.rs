//! Reads and changes the stored users. The tag `administrator` stands for an admin role of the user's tenant, or of the
//! default one.

use std::collections::BTreeMap;
use std::sync::Arc;

use admin::Changed;
use authentication::{FoundUser, User, UserError, UserStore};
use bytes::Bytes;
use network::{UserAdmin, Users};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Answer, Call, Rows, Selection, bad_request};
use crate::admission::role_of;
use crate::exception::Exception;

const ADMINISTRATOR: &str = "administrator";

const MAX_TAGS: usize = 16;
const MAX_TAG_BYTES: usize = 64;

/// Is shown in place of a password's hash. Tools send it back when they change only the tags.
const HIDDEN_HASH: &str = "aHVsc2U=";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Body {
    password: Value,
    password_hash: Value,
    /// A list, or a text with commas.
    tags: Value,
}

enum Password {
    Keep,
    Remove,
    Set(String),
}

impl Call {
    pub(super) async fn list_users(&self, selection: &Selection) -> Result<String, Exception> {
        let own = self.own_tenant().await?;
        let right = UserAdmin::authorize(self.session.broker(), &self.caller, Some(&own)).await?;
        let mut admins = BTreeMap::new();
        let mut rows = Rows::new(self);
        for (name, user) in self.user_store().list(tenant_of_new_users(right)).await? {
            let tenant = self.tenant_to_administer(&user);
            if !admins.contains_key(tenant) {
                admins.insert(tenant.to_owned(), self.admins_of(tenant).await?);
            }
            rows.push(&selection.show(view(&name, &user, &admins[tenant])))?;
            tokio::task::coop::consume_budget().await;
        }
        Ok(rows.finish())
    }

    pub(super) async fn user(&self, name: &str, selection: &Selection) -> Result<String, Exception> {
        let user = self.managed_user(name).await?.user;
        Ok(selection.show(view(name, &user, &self.admins_of(self.tenant_to_administer(&user)).await?)))
    }

    pub(super) async fn whoami(&self) -> Result<String, Exception> {
        let is_admin = self.session.is_superuser().await
            || self.shared.administers(&self.caller, &self.own_tenant().await?).await?;
        let tag = if is_admin { ADMINISTRATOR } else { "management" };
        Ok(json!({ "name": role_of(&self.caller).unwrap_or("guest"), "tags": [tag] }).to_string())
    }

    pub(super) async fn set_user(&self, name: &str, body: Bytes) -> Result<Answer, Exception> {
        let broker = self.session.broker();
        let store = self.user_store();
        let own = self.own_tenant().await?;
        let before = store.user(name).await?;
        let tenant = before.as_ref().map_or(Some(own.as_str()), |user| user.tenant.as_deref());
        let right = UserAdmin::authorize(broker, &self.caller, tenant).await?;
        let (body, _charge) = self.parse::<Body>(&own, body).await?;
        let mut user = before.clone().unwrap_or_else(|| User::new(tenant_of_new_users(right).map(str::to_owned)));
        let has_tags = !body.tags.is_null();
        if has_tags {
            user.tags = tags_in(&body.tags)?;
        }
        match password_in(body)? {
            Password::Keep => {}
            Password::Remove => user.remove_passwords(),
            Password::Set(password) => user = user.hashing(move |user| user.set_password(&password)).await?,
        }
        let answer = if before.is_some() {
            self.users(&store).authorize_password(right, name)?;
            store.replace(name, broker.cluster_version(), before.as_ref(), Some(&user)).await?;
            Answer::NoContent
        } else {
            self.users(&store).create(right, name, &user).await?;
            Answer::Created(None)
        };
        let is_admin = user.tags.iter().any(|tag| tag == ADMINISTRATOR);
        let tenant = self.tenant_to_administer(&user);
        if has_tags && is_admin != self.admins_of(tenant).await?.iter().any(|admin| admin == name) {
            let change = |admins: &mut Vec<String>| {
                admins.retain(|admin| admin != name);
                admins.extend(is_admin.then(|| name.to_owned()));
            };
            broker.roles().change_admins(tenant, change).await?;
        }
        Ok(Answer::Audited(Box::new(answer), Changed(json!({ "tenant": user.tenant, "tags": user.tags }).to_string())))
    }

    pub(super) async fn delete_user(&self, name: &str) -> Result<Answer, Exception> {
        let found = self.managed_user(name).await?;
        self.users(&self.user_store()).delete(&found).await?;
        Ok(Answer::Audited(Box::new(Answer::NoContent), Changed(json!({ "tenant": found.user.tenant }).to_string())))
    }

    /// The user of another tenant is not found, because tools create a user only after that answer.
    pub(super) async fn managed_user(&self, name: &str) -> Result<FoundUser, Exception> {
        let own = self.own_tenant().await?;
        let right = UserAdmin::authorize(self.session.broker(), &self.caller, Some(&own)).await?;
        let is_managed = |found: &FoundUser| right == UserAdmin::Superuser || found.user.tenant.as_ref() == Some(&own);
        Ok(self.user_store().find(name).await?.filter(is_managed).ok_or(UserError::NO_USER)?)
    }

    /// Returns the tenant whose users the caller means: its own if it administers that, or else that of its vhost `/`.
    async fn own_tenant(&self) -> Result<String, Exception> {
        let own_user = role_of(&self.caller).and_then(|role| self.user_store().known(role));
        if let Some(tenant) = own_user.and_then(|user| user.tenant.clone())
            && self.shared.administers(&self.caller, &tenant).await?
        {
            return Ok(tenant);
        }
        let home = self.session.broker().roles().home_of(&self.caller);
        Ok(home.map_or_else(|| self.shared.settings.tenant.clone(), |home| home.tenant().to_owned()))
    }

    fn tenant_to_administer<'a>(&'a self, user: &'a User) -> &'a str {
        user.tenant.as_deref().unwrap_or(&self.shared.settings.tenant)
    }

    async fn admins_of(&self, tenant: &str) -> Result<Vec<String>, Exception> {
        Ok(self.session.broker().tenant(tenant).await?.and_then(|info| info.admin_roles).unwrap_or_default())
    }

    pub(super) fn user_store(&self) -> Arc<UserStore> {
        UserStore::of(self.shared.settings.authenticator.as_ref(), &self.shared.store)
    }

    pub(super) fn users<'a>(&'a self, store: &'a UserStore) -> Users<'a> {
        Users { network: &self.shared.network, store, authenticator: self.shared.settings.authenticator.as_ref() }
    }
}

/// A superuser's users have no tenant, so that only superusers manage them.
fn tenant_of_new_users(right: UserAdmin<'_>) -> Option<&str> {
    match right {
        UserAdmin::Superuser => None,
        UserAdmin::OfTenant(tenant) => Some(tenant),
    }
}

/// The admin roles can also be changed in other ways, so they decide on the tag `administrator`.
fn view(name: &str, user: &User, admins: &[String]) -> Value {
    let mut tags = Vec::from_iter(user.tags.iter().map(String::as_str));
    if !admins.iter().any(|admin| admin == name) {
        tags.retain(|tag| *tag != ADMINISTRATOR);
    } else if !tags.contains(&ADMINISTRATOR) {
        tags.push(ADMINISTRATOR);
    }
    json!({
        "name": name,
        "password_hash": if user.credentials().is_empty() { "" } else { HIDDEN_HASH },
        "hashing_algorithm": "rabbit_password_hashing_sha256",
        "tags": tags,
        "limits": {},
    })
}

/// The fields are untyped, because the errors of a parser could quote them.
fn password_in(body: Body) -> Result<Password, Exception> {
    let given = |value: Value| match value {
        Value::Null => Ok(None),
        Value::String(text) => Ok(Some(text)),
        _ => Err(bad_request("password and password_hash must be strings")),
    };
    match (given(body.password)?, given(body.password_hash)?.as_deref()) {
        (Some(password), None | Some("" | HIDDEN_HASH)) if !password.is_empty() => Ok(Password::Set(password)),
        (None, None) | (_, Some(HIDDEN_HASH)) => Ok(Password::Keep),
        (_, None | Some("")) => Ok(Password::Remove),
        (_, Some(_)) => Err(bad_request(
            "cannot use a password_hash, because passwords are stored as the keys of SCRAM: send the password instead",
        )),
    }
}

fn tags_in(given: &Value) -> Result<Vec<String>, Exception> {
    let tags: Option<Vec<&str>> = match given {
        Value::String(list) => Some(list.split(',').collect()),
        Value::Array(list) => list.iter().map(Value::as_str).collect(),
        _ => None,
    };
    let tags = tags.ok_or_else(|| bad_request("tags must be a list of strings"))?;
    let tags = Vec::from_iter(tags.into_iter().map(str::trim).filter(|tag| !tag.is_empty()));
    if tags.len() > MAX_TAGS || tags.iter().any(|tag| tag.len() > MAX_TAG_BYTES) {
        return Err(bad_request(format!("a user has at most {MAX_TAGS} tags of {MAX_TAG_BYTES} bytes")));
    }
    let is_admin = tags.contains(&ADMINISTRATOR);
    for tag in &tags {
        let why = match *tag {
            "monitoring" if !is_admin => "remove it, and list the user in readOnlyRoles",
            "policymaker" if !is_admin => "only the administrators of a tenant set policies",
            "impersonator" => "no user may publish with the user-id of another",
            _ => continue,
        };
        return Err(bad_request(format!("cannot express the tag {tag}: {why}")));
    }
    Ok(tags.into_iter().map(str::to_owned).collect())
}
