//! Kafka's requests for SCRAM credentials, on the store of users.

use std::collections::BTreeMap;
use std::sync::Arc;

use authentication::scram::{Hash, MIN_ITERATIONS, Verifier};
use authentication::{User, UserError, UserStore};
use broker::BrokerErrorKind;
use broker::api::BrokerError;
use kafka_protocol::messages::alter_user_scram_credentials_request::ScramCredentialUpsertion;
use kafka_protocol::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use kafka_protocol::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResult,
};
use kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse,
};
use kafka_protocol::protocol::StrBytes;
use network::{UserAdmin, Users};
use tracing::info;

use super::outcome;
use crate::repeated::remove_repeated;
use crate::{Code, Cx, Refusal, text};

/// The most iterations that Kafka accepts.
const MAX_ITERATIONS: u32 = 16_384;

const MAX_SALT_BYTES: usize = 1024;

const NO_CREDENTIAL: UserError = UserError::NotFound("the user has no such SCRAM credential");

/// A change of one credential of a user.
enum Change {
    Delete { mechanism: i8 },
    Set(ScramCredentialUpsertion),
}

impl From<UserError> for Refusal {
    fn from(error: UserError) -> Refusal {
        let code = match error {
            UserError::Store(error) => return error.into(),
            UserError::Unavailable(why) => return BrokerError::new(BrokerErrorKind::Metadata, why).into(),
            UserError::Denied(_) => Code::ClusterAuthorizationFailed,
            UserError::NotFound(_) => Code::ResourceNotFound,
            UserError::Invalid(_) | UserError::Conflict(_) | UserError::InUse(_) | UserError::NotInForce(_) => {
                Code::UnacceptableCredential
            }
        };
        Refusal::new(code, error.to_string())
    }
}

/// A tenant's administrator manages the users of the tenant to whose namespace it has connected. Also returns that
/// tenant, which is `None` for a superuser.
async fn authorize(cx: &Cx) -> Result<(UserAdmin<'_>, Option<&str>), Refusal> {
    let tenant = Some(cx.client.namespace.tenant());
    let right = UserAdmin::authorize(&cx.shared.broker, &cx.client.caller, tenant).await.map_err(denied)?;
    Ok((right, tenant.filter(|_| right != UserAdmin::Superuser)))
}

fn is_managed(user: &User, tenant: Option<&str>) -> bool {
    tenant.is_none() || user.tenant.as_deref() == tenant
}

fn denied(error: BrokerError) -> Refusal {
    if error.kind == BrokerErrorKind::Unauthorized {
        return Refusal::new(Code::ClusterAuthorizationFailed, error.message);
    }
    error.into()
}

fn store(cx: &Cx) -> Arc<UserStore> {
    UserStore::of(cx.shared.settings.authenticator.as_ref(), &cx.shared.store)
}

/// See [`Users::check_grantee`].
pub(super) fn check_grantee(cx: &Cx, role: &str, tenant: &str) -> Result<(), Refusal> {
    let store = store(cx);
    let users =
        Users { network: &cx.shared.network, store: &store, authenticator: cx.shared.settings.authenticator.as_ref() };
    users.check_grantee(role, tenant).map_err(|error| Refusal::new(Code::PolicyViolation, error.to_string()))
}

pub(super) async fn describe_credentials(
    cx: Cx,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let mut response = DescribeUserScramCredentialsResponse::default();
    let described = async {
        let (_, tenant) = authorize(&cx).await?;
        let users = store(&cx);
        let mut names: Vec<StrBytes> = request.users.into_iter().flatten().map(|user| user.name).collect();
        if names.is_empty() {
            let all = users.list(tenant).await?.into_iter();
            names = all.filter(|(_, user)| !user.credentials().is_empty()).map(|(name, _)| text(name)).collect();
        }
        remove_repeated(&mut names, StrBytes::clone);
        for name in names {
            let is_shown = |user: &User| is_managed(user, tenant) && !user.credentials().is_empty();
            let user = users.user(&name).await.and_then(|user| user.filter(is_shown).ok_or(NO_CREDENTIAL));
            let user = user.map_err(Refusal::from);
            let mut result = DescribeUserScramCredentialsResult::default().with_user(name);
            for (hash, mechanism) in Hash::ALL.into_iter().zip(1..) {
                if let Some(verifier) = user.as_ref().ok().and_then(|user| user.verifiers(hash).next()) {
                    let info = CredentialInfo::default().with_iterations(verifier.iterations as i32);
                    result.credential_infos.push(info.with_mechanism(mechanism));
                }
            }
            (result.error_code, result.error_message) = outcome(user);
            response.results.push(result);
        }
        Ok(())
    };
    (response.error_code, response.error_message) = outcome(described.await);
    response
}

pub(super) async fn alter_credentials(
    cx: Cx,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let mut by_user: BTreeMap<StrBytes, Vec<Change>> = BTreeMap::new();
    for deletion in request.deletions {
        by_user.entry(deletion.name).or_default().push(Change::Delete { mechanism: deletion.mechanism });
    }
    for upsertion in request.upsertions {
        by_user.entry(upsertion.name.clone()).or_default().push(Change::Set(upsertion));
    }
    let mut response = AlterUserScramCredentialsResponse::default();
    for (name, changes) in by_user {
        let audit = cx.audit("AlterUserScramCredentials", format!("users/{name}"));
        let altered = audit.end(alter_user(&cx, &name, &changes).await);
        let mut result = AlterUserScramCredentialsResult::default().with_user(name);
        (result.error_code, result.error_message) = outcome(altered);
        response.results.push(result);
    }
    response
}

async fn alter_user(cx: &Cx, name: &str, changes: &[Change]) -> Result<(), Refusal> {
    let (right, tenant) = authorize(cx).await?;
    let mut deleted = Vec::new();
    let mut set = Vec::new();
    for change in changes {
        match change {
            Change::Delete { mechanism } => deleted.push(hash(*mechanism)?),
            Change::Set(given) => set.push((hash(given.mechanism)?, verifier(given)?)),
        }
    }
    let store = store(cx);
    let users =
        Users { network: &cx.shared.network, store: &store, authenticator: cx.shared.settings.authenticator.as_ref() };
    let apply = |mut user: User| {
        if !is_managed(&user, tenant) {
            return Err(UserError::Conflict("the name is that of a user outside the tenant"));
        }
        if deleted.iter().any(|hash| user.verifiers(*hash).next().is_none()) {
            return Err(NO_CREDENTIAL);
        }
        deleted.iter().for_each(|hash| user.remove_mechanism(*hash));
        set.iter().for_each(|(hash, verifier)| user.set_mechanism(*hash, verifier.clone()));
        Ok(user)
    };
    if store.user(name).await?.is_none() {
        users.create(right, name, &apply(User::new(tenant.map(str::to_owned)))?).await?;
    } else {
        if !set.is_empty() {
            users.authorize_password(right, name)?;
        }
        let change = |user: Option<User>| {
            let user = user.ok_or(UserError::Conflict("the user was deleted at the same time: repeat the request"))?;
            // As in Kafka, the role keeps its rights without a password. So its tenant must keep the user.
            Ok(Some(apply(user)?).filter(|user| *user != User::default()))
        };
        store.change_user(name, cx.shared.broker.cluster_version(), change).await?;
    }
    let by = cx.client.caller.role().map(telemetry::logged_role);
    info!(user = name, by, "SCRAM credentials changed");
    Ok(())
}

fn verifier(given: &ScramCredentialUpsertion) -> Result<Verifier, Refusal> {
    let (hash, iterations) = (hash(given.mechanism)?, u32::try_from(given.iterations).unwrap_or(0));
    if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(&iterations) {
        return Err(unacceptable(format!("the number of iterations must be {MIN_ITERATIONS} to {MAX_ITERATIONS}")));
    }
    if !(1..=MAX_SALT_BYTES).contains(&given.salt.len()) || given.salted_password.len() != hash.output_bytes() {
        return Err(unacceptable("the salt or the salted password has a wrong length".to_owned()));
    }
    Ok(Verifier::new(hash, iterations, &given.salt, &given.salted_password))
}

fn hash(mechanism: i8) -> Result<Hash, Refusal> {
    match mechanism {
        1 => Ok(Hash::Sha256),
        2 => Ok(Hash::Sha512),
        _ => Err(Refusal::new(Code::UnsupportedSaslMechanism, "the SCRAM mechanism is unknown")),
    }
}

fn unacceptable(message: String) -> Refusal {
    Refusal::new(Code::UnacceptableCredential, message)
}
