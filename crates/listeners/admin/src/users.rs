//! `/admin/v2/users` and `/admin/v2/revocations`. Pulsar has neither.
//!
//! Passwords and tokens are only in bodies, and all else is in the address, which the audit trail records.

use std::sync::Arc;

use authentication::{Authenticator, Revocations, User, UserError, UserStore, new_password};
use authorization::{Caller, Permission};
use axum::Extension;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::{Found, HomeGiver, NamespaceName, Tenant};
use network::{UserAdmin, is_named_after};
use runtime::clock::unix_ms;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::Admin;
use crate::permission_checks::{Routes, delete, get, post};
use crate::reply::{self, Answer, Refusal};
use crate::request::Body;

const MAX_NAME_BYTES: usize = 256;

const NO_USER: UserError = UserError::NotFound("there is no such user");
const EXISTS: UserError = UserError::Conflict("a user of this name exists already");
const CHANGED: UserError = UserError::Conflict("the user was changed at the same time: repeat the request");

/// New passwords are hashed one at a time.
static HASHING: Semaphore = Semaphore::const_new(1);

/// The permission for a user depends on its tenant, so the handlers check it.
pub(crate) fn routes() -> Routes {
    use Permission::{Open, SuperUser};
    Routes::new()
        .route("/admin/v2/users", get(Open, list))
        .route("/admin/v2/users/{user}", get(Open, read).put(Open, create).delete(Open, remove))
        .route("/admin/v2/users/{user}/passwords", post(Open, add_password))
        .route("/admin/v2/users/{user}/passwords/{id}", delete(Open, remove_password))
        .route("/admin/v2/revocations", get(SuperUser, revocations).post(SuperUser, revoke_token))
        .route("/admin/v2/revocations/{role}", post(SuperUser, revoke_before).delete(SuperUser, forget_revocations))
}

/// Deletes the users of a tenant that is being deleted, so that a later tenant of that name does not inherit them.
pub(crate) async fn delete_of_tenant(admin: &Admin, tenant: &Found<Tenant>) -> Result<(), Refusal> {
    let Some(users) = &admin.settings().users else { return Ok(()) };
    loop {
        let listed = users.list(Some(&tenant.name().0)).await?;
        if listed.is_empty() {
            return Ok(());
        }
        tenant.confirm().await?;
        for (name, listed) in listed {
            // The random salts of its passwords tell a user from a later one of its name.
            let unless_changed = |user: Option<User>| Ok(user.filter(|user| *user != *listed));
            users.change_user(&name, admin.broker.cluster_version(), unless_changed).await?;
        }
    }
}

/// Refuses the new tenant `shop-eu` while `shop` has a user `shop-eu-admin`, who would get the rights meant for its own.
pub(crate) async fn check_names_are_free(admin: &Admin, tenant: &str) -> Result<(), Refusal> {
    let Some(users) = admin.settings().users.as_ref().filter(|_| authenticator(admin).is_some()) else { return Ok(()) };
    for (name, user) in users.list(None).await? {
        if let Some(owner) = user.tenant.as_deref()
            && is_named_after(tenant, owner)
            && is_named_after(&name, tenant)
        {
            let why = format!("the tenant {owner} has the user `{name}`: delete it, or give the tenant another name");
            return Err(Refusal::new(StatusCode::CONFLICT, why));
        }
    }
    Ok(())
}

#[derive(Deserialize)]
struct Owner {
    tenant: Option<String>,
    /// The home of a new user, which also names its tenant.
    namespace: Option<String>,
}

#[derive(Deserialize)]
struct Before {
    before: Option<u64>,
}

impl From<UserError> for Refusal {
    fn from(error: UserError) -> Self {
        let status = match &error {
            UserError::Invalid(_) => StatusCode::BAD_REQUEST,
            UserError::NotFound(_) => StatusCode::NOT_FOUND,
            UserError::Conflict(_) => StatusCode::CONFLICT,
            UserError::NotInForce(_) => StatusCode::PRECONDITION_FAILED,
            UserError::Store(error) if error.is_invalid_path() => StatusCode::BAD_REQUEST,
            UserError::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

async fn list(State(admin): State<Admin>, Extension(caller): Extension<Caller>, Query(owner): Query<Owner>) -> Answer {
    UserAdmin::authorize(&admin.broker, &caller, owner.tenant.as_deref()).await?;
    let users = store(&admin)?.list(owner.tenant.as_deref()).await?;
    reply::json(Vec::from_iter(users.iter().map(|(name, user)| describe(name, user))))
}

async fn read(State(admin): State<Admin>, Extension(caller): Extension<Caller>, Path(name): Path<String>) -> Answer {
    reply::json(describe(&name, &managed(&admin, &caller, &name).await?))
}

async fn create(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    Query(owner): Query<Owner>,
    body: Body,
) -> Answer {
    let home = owner.namespace.as_deref().map(NamespaceName::parse).transpose();
    let home = home.map_err(|_| invalid("expected the namespace as `tenant/namespace`"))?;
    let tenant = home.as_ref().map(NamespaceName::tenant).or(owner.tenant.as_deref());
    let right = UserAdmin::authorize(&admin.broker, &caller, tenant).await?;
    check_name(&name)?;
    if owner.tenant.is_some() && owner.tenant.as_deref() != tenant {
        return Err(invalid("the namespace is not in the tenant: give only one of them"));
    }
    if let Some(tenant) = tenant {
        admin.broker.tenant(tenant).await?.ok_or_else(|| Refusal::not_found("Tenant does not exist"))?;
    }
    right.authorize_password(&admin.broker, authenticator(&admin), &name).await?;
    right.authorize_new(&admin.broker, store(&admin)?, &name).await?;
    let (user, answer) = with_password(User::new(tenant.map(str::to_owned)), body).await?;
    replace(&admin, &name, None, Some(&user)).await?;
    if let Some(home) = &home
        && let Err(refusal) = give_home(&admin, right, &name, home).await
    {
        // Nobody has the password yet, and the caller can repeat the request.
        replace(&admin, &name, Some(&user), None).await?;
        return Err(refusal);
    }
    answer
}

async fn give_home(admin: &Admin, right: UserAdmin<'_>, name: &str, home: &NamespaceName) -> Result<(), Refusal> {
    let giver = if right == UserAdmin::Superuser { HomeGiver::Superuser } else { HomeGiver::TenantAdmin };
    admin.broker.roles().set_home(name, home, giver).await?;
    Ok(admin.broker.roles().grant_namespace(name, home).await?)
}

async fn remove(State(admin): State<Admin>, Extension(caller): Extension<Caller>, Path(name): Path<String>) -> Answer {
    let user = managed(&admin, &caller, &name).await?;
    replace(&admin, &name, Some(&user), None).await?;
    reply::no_content()
}

async fn add_password(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    body: Body,
) -> Answer {
    let before = managed(&admin, &caller, &name).await?;
    let right = UserAdmin::authorize(&admin.broker, &caller, before.tenant.as_deref()).await?;
    right.authorize_password(&admin.broker, authenticator(&admin), &name).await?;
    let (after, answer) = with_password(before.clone(), body).await?;
    replace(&admin, &name, Some(&before), Some(&after)).await?;
    answer
}

async fn remove_password(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path((name, id)): Path<(String, u32)>,
) -> Answer {
    let before = managed(&admin, &caller, &name).await?;
    let mut after = before.clone();
    after.remove_credential(id)?;
    replace(&admin, &name, Some(&before), Some(&after)).await?;
    reply::no_content()
}

async fn revocations(State(admin): State<Admin>) -> Answer {
    reply::json(store(&admin)?.revocations().await?)
}

async fn revoke_token(State(admin): State<Admin>, body: Body) -> Answer {
    let token = secret_in(body, "token")?.ok_or_else(|| invalid("the body must have the field `token`"))?;
    let authenticator = authenticator(&admin).ok_or_else(|| Refusal::precondition("authentication is disabled"))?;
    let holder = authenticator.holder_of(&token).await;
    let holder = holder.map_err(|reason| invalid(&format!("only a valid token can be revoked: {reason}")))?;
    change_revocations(&admin, &holder.role, |all| all.revoke_token(&holder)).await
}

async fn revoke_before(State(admin): State<Admin>, Path(role): Path<String>, Query(time): Query<Before>) -> Answer {
    let before_ms = time.before.unwrap_or_else(unix_ms);
    if before_ms > unix_ms() {
        return Err(invalid("`before` is in the future: leave it out to revoke all tokens until now"));
    }
    let revoke = |all: &mut Revocations| {
        all.revoke_before(before_ms);
        Ok(())
    };
    change_revocations(&admin, &role, revoke).await
}

async fn forget_revocations(State(admin): State<Admin>, Path(role): Path<String>) -> Answer {
    let forget = |all: &mut Revocations| {
        *all = Revocations::default();
        Ok(())
    };
    change_revocations(&admin, &role, forget).await
}

async fn change_revocations(
    admin: &Admin,
    role: &str,
    change: impl Fn(&mut Revocations) -> Result<(), UserError>,
) -> Answer {
    store(admin)?.change_revocations(role, admin.broker.cluster_version(), change).await?;
    reply::no_content()
}

/// Returns a user that the caller manages. Only a superuser learns that there is none.
async fn managed(admin: &Admin, caller: &Caller, name: &str) -> Result<User, Refusal> {
    let user = store(admin)?.user(name).await?;
    UserAdmin::authorize(&admin.broker, caller, user.as_ref().and_then(|user| user.tenant.as_deref())).await?;
    Ok(user.ok_or(NO_USER)?)
}

/// Stores `after` if the user is still the one for which the caller was authorized.
async fn replace(admin: &Admin, name: &str, before: Option<&User>, after: Option<&User>) -> Result<(), Refusal> {
    let change = |found: Option<User>| match before {
        // A write whose answer was lost is found as a conflict with itself.
        _ if found.as_ref() == before || found.as_ref() == after => Ok(after.cloned()),
        Some(_) => Err(CHANGED),
        None => Err(EXISTS),
    };
    Ok(store(admin)?.change_user(name, admin.broker.cluster_version(), change).await?)
}

/// Adds the password in the body, or else a new one, which the answer then has.
async fn with_password(mut user: User, body: Body) -> Result<(User, Answer), Refusal> {
    let given = secret_in(body, "password")?;
    let password = given.clone().unwrap_or_else(new_password);
    let answer = if given.is_some() { reply::no_content() } else { reply::confidential_json(&password) };
    let _turn = HASHING.acquire().await;
    let added = runtime::blocking("password hash", move || user.add_password(&password).map(|()| user)).await;
    let added = added.map_err(|_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "cannot hash the password"))?;
    Ok((added?, answer))
}

/// Reads the only field of a body. The errors of a parser could quote it.
fn secret_in(body: Body, field: &str) -> Result<Option<String>, Refusal> {
    let Some(value) = body.value().filter(|value| *value != json!({})) else { return Ok(None) };
    let secret = value[field].as_str().ok_or_else(|| invalid(&format!("expected an object with the string `{field}`")));
    Ok(Some(secret?.to_owned()))
}

/// Basic authentication ends a name at its first colon, and grants take `*` for a wildcard.
fn check_name(name: &str) -> Result<(), Refusal> {
    if name.len() > MAX_NAME_BYTES
        || name.trim() != name
        || name.contains([':', '*'])
        || name.contains(char::is_control)
    {
        return Err(invalid(&format!(
            "a user's name has at most {MAX_NAME_BYTES} bytes, no `:`, `*` or control character, and no spaces around it"
        )));
    }
    Ok(())
}

fn describe(name: &str, user: &User) -> Value {
    let passwords = user.credentials().iter().map(|one| json!({ "id": one.id, "mechanisms": one.mechanisms() }));
    json!({ "name": name, "tenant": user.tenant, "passwords": Vec::from_iter(passwords) })
}

fn store(admin: &Admin) -> Result<&Arc<UserStore>, Refusal> {
    admin.settings().users.as_ref().ok_or_else(|| Refusal::precondition("this server has no store of users"))
}

fn authenticator(admin: &Admin) -> Option<&Authenticator> {
    admin.settings().authentication.as_ref().map(|authentication| &authentication.authenticator)
}

fn invalid(reason: &str) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, reason)
}
