//! `/admin/v2/users` and `/admin/v2/revocations`. Pulsar has neither.
//!
//! Passwords and tokens are only in bodies, and all else is in the address, which the audit trail records.

use authentication::{Authenticator, FoundUser, Revocations, User, UserError, UserStore, Uses, new_password};
use authorization::{Caller, Permission};
use axum::Extension;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::{BrokerErrorKind, Found, HomeGiver, NamespaceName, Tenant, TenantInfo};
use network::{UserAdmin, Users, is_named_after, shows_owner};
use runtime::clock::unix_ms;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::audit::Changed;
use crate::permission_checks::{Routes, delete, get, post};
use crate::reply::{self, Answer, Refusal};
use crate::request::Body;

/// The permission for a user depends on its tenant, so the handlers check it.
pub(crate) fn routes() -> Routes {
    use Permission::{Open, SuperUser};
    Routes::new()
        .route("/admin/v2/users", get(Open, list))
        .route("/admin/v2/users/{user}", get(Open, read).put(Open, create).delete(Open, remove))
        .route("/admin/v2/users/{user}/passwords", post(Open, add_password))
        .route("/admin/v2/users/{user}/passwords/{id}", delete(Open, remove_password))
        .route("/admin/v2/users/{user}/passwords/{id}/confirm", post(SuperUser, confirm_password))
        .route("/admin/v2/revocations", get(SuperUser, revocations).post(SuperUser, revoke_token))
        .route("/admin/v2/revocations/{role}", post(SuperUser, revoke_before).delete(SuperUser, forget_revocations))
}

/// Deletes the users of a tenant that is being deleted.
pub(crate) async fn delete_of_tenant(admin: &Admin, tenant: &Found<Tenant>) -> Result<(), Refusal> {
    let Ok(users) = users(admin) else { return Ok(()) };
    Ok(Box::pin(users.delete_of_tenant(&tenant.name().0, tenant.guard())).await?)
}

/// Makes sure that no present user gets what is meant for a new tenant.
///
/// `shop-eu` is refused while `shop` has a user `shop-eu` or `shop-eu-admin`. An earlier tenant of the name has left its
/// users if it was deleted in another cluster, or by Pulsar.
pub(crate) async fn prepare_tenant(admin: &Admin, tenant: &str) -> Result<(), Refusal> {
    let Some(users) = users(admin).ok().filter(|users| users.authenticator.is_some()) else { return Ok(()) };
    match Box::pin(users.delete_of_tenant(tenant, &admin.broker.find().without_tenant(tenant))).await {
        // The tenant exists, which its creation reports.
        Ok(()) | Err(UserError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    for (name, user) in users.store.list(None).await? {
        if let Some(owner) = user.tenant.as_deref()
            && is_named_after(&name, owner)
            && !shows_owner(&name, owner, tenant)
        {
            let why = format!("the tenant {owner} has the user `{name}`: delete it, or give the tenant another name");
            return Err(Refusal::new(StatusCode::CONFLICT, why));
        }
    }
    Ok(())
}

/// See [`Users::check_grantee`].
pub fn check_grantee(admin: &Admin, role: &str, tenant: &str) -> Result<(), Refusal> {
    let Ok(users) = users(admin) else { return Ok(()) };
    Ok(users.check_grantee(role, tenant)?)
}

/// Checks the administrators of `after` that are not among those `before`.
pub(crate) fn check_admins(admin: &Admin, tenant: &str, before: &[String], after: &TenantInfo) -> Result<(), Refusal> {
    let Ok(users) = users(admin) else { return Ok(()) };
    let mut added = after.admin_roles.iter().flatten().filter(|role| !before.contains(role));
    Ok(added.try_for_each(|role| users.check_admin(role, tenant))?)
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
            UserError::Conflict(_) | UserError::InUse(_) => StatusCode::CONFLICT,
            UserError::Denied(_) => StatusCode::UNAUTHORIZED,
            UserError::NotInForce(_) => StatusCode::PRECONDITION_FAILED,
            UserError::Store(error) if error.is_invalid_path() => StatusCode::BAD_REQUEST,
            UserError::Store(_) | UserError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

async fn list(State(admin): State<Admin>, Extension(caller): Extension<Caller>, Query(owner): Query<Owner>) -> Answer {
    match UserAdmin::authorize(&admin.broker, &caller, owner.tenant.as_deref()).await {
        Err(error) if error.kind == BrokerErrorKind::Unauthorized && owner.tenant.is_none() => {
            let why = "only superusers may list all users: name a tenant that you administer, as with --tenant";
            return Err(Refusal::new(StatusCode::UNAUTHORIZED, why));
        }
        right => _ = right?,
    }
    let listed = store(&admin)?.list(owner.tenant.as_deref()).await?;
    let names = Vec::from_iter(listed.iter().map(|(name, _)| name.as_str()));
    let uses = users(&admin)?.uses(&names, owner.tenant.as_deref()).await?;
    reply::json(Vec::from_iter(listed.iter().map(|(name, user)| describe(name, user, &uses))))
}

async fn read(State(admin): State<Admin>, Extension(caller): Extension<Caller>, Path(name): Path<String>) -> Answer {
    let found = managed(&admin, &caller, &name).await?;
    reply::json(describe(&name, &found.user, &users(&admin)?.uses(&[name.as_str()], None).await?))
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
    if owner.tenant.is_some() && owner.tenant.as_deref() != tenant {
        return Err(invalid("the namespace is not in the tenant: give only one of them"));
    }
    let (user, answer) = with_password(User::new(tenant.map(str::to_owned)), body).await?;
    users(&admin)?.create(right, &name, &user).await?;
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
    let found = managed(&admin, &caller, &name).await?;
    Box::pin(users(&admin)?.delete(&found)).await?;
    let mut answer = reply::no_content()?;
    answer.extensions_mut().insert(Changed(json!({ "tenant": found.user.tenant }).to_string()));
    Ok(answer)
}

async fn add_password(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    body: Body,
) -> Answer {
    let before = managed(&admin, &caller, &name).await?.user;
    let right = UserAdmin::authorize(&admin.broker, &caller, before.tenant.as_deref()).await?;
    users(&admin)?.authorize_password(right, &name)?;
    let (after, answer) = with_password(before.clone(), body).await?;
    replace(&admin, &name, Some(&before), Some(&after)).await?;
    answer
}

async fn remove_password(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    Path((name, id)): Path<(String, u32)>,
) -> Answer {
    let before = managed(&admin, &caller, &name).await?.user;
    let mut after = before.clone();
    after.remove_credential(id)?;
    replace(&admin, &name, Some(&before), Some(&after)).await?;
    reply::no_content()
}

async fn confirm_password(State(admin): State<Admin>, Path((name, id)): Path<(String, u32)>) -> Answer {
    authenticator(&admin).ok_or_else(|| Refusal::precondition("enable authentication first, and then confirm"))?;
    let confirm = |user: Option<User>| {
        let mut user = user.ok_or(UserError::NO_USER)?;
        user.confirm_credential(id)?;
        Ok(Some(user))
    };
    store(&admin)?.change_user(&name, admin.broker.cluster_version(), confirm).await?;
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
async fn managed(admin: &Admin, caller: &Caller, name: &str) -> Result<FoundUser, Refusal> {
    let found = store(admin)?.find(name).await?;
    UserAdmin::authorize(&admin.broker, caller, found.as_ref().and_then(|found| found.user.tenant.as_deref())).await?;
    Ok(found.ok_or(UserError::NO_USER)?)
}

async fn replace(admin: &Admin, name: &str, before: Option<&User>, after: Option<&User>) -> Result<(), Refusal> {
    Ok(store(admin)?.replace(name, admin.broker.cluster_version(), before, after).await?)
}

/// Adds the password in the body, or else a new one, which the answer then has.
async fn with_password(user: User, body: Body) -> Result<(User, Answer), Refusal> {
    let given = secret_in(body, "password")?;
    let password = given.clone().unwrap_or_else(new_password);
    let answer = if given.is_some() { reply::no_content() } else { reply::confidential_json(&password) };
    Ok((user.hashing(move |user| user.add_password(&password)).await?, answer))
}

/// Reads the only field of a body. The errors of a parser could quote it.
fn secret_in(body: Body, field: &str) -> Result<Option<String>, Refusal> {
    let Some(value) = body.value().filter(|value| *value != json!({})) else { return Ok(None) };
    let secret = value[field].as_str().ok_or_else(|| invalid(&format!("expected an object with the string `{field}`")));
    Ok(Some(secret?.to_owned()))
}

fn describe(name: &str, user: &User, uses: &Uses) -> Value {
    let passwords = user.credentials().iter().map(|one| {
        let mut password = json!({ "id": one.id, "mechanisms": one.mechanisms(), "lastUsed": uses.of(one) });
        if one.is_unconfirmed {
            password["unconfirmed"] = true.into();
        }
        password
    });
    json!({ "name": name, "tenant": user.tenant, "passwords": Vec::from_iter(passwords) })
}

fn users(admin: &Admin) -> Result<Users<'_>, Refusal> {
    Ok(Users { network: &admin.network, store: store(admin)?, authenticator: authenticator(admin) })
}

fn store(admin: &Admin) -> Result<&UserStore, Refusal> {
    admin.settings().users.as_deref().ok_or_else(|| Refusal::precondition("this server has no store of users"))
}

fn authenticator(admin: &Admin) -> Option<&Authenticator> {
    admin.settings().authentication.as_ref().map(|authentication| &authentication.authenticator)
}

fn invalid(reason: &str) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, reason)
}
