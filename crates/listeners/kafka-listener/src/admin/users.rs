//! The SCRAM credentials of users.

use std::collections::BTreeMap;

use authorization::Permission;
use broker::api::Resource;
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
use tracing::info;

use super::{outcome, remove_repeated};
use crate::sasl::scram::{self, Credential, Hash, MIN_ITERATIONS, User};
use crate::{Code, Cx, Refusal, stored, text};

/// The most iterations that Kafka accepts.
const MAX_ITERATIONS: u32 = 16_384;

/// The longest user name and the longest salt.
const MAX_BYTES: usize = 1024;

/// A change of one credential of a user.
enum Change {
    Delete { mechanism: i8 },
    Set(ScramCredentialUpsertion),
}

/// A credential lets its holder use any role, so only superusers manage them.
async fn authorize(cx: &Cx) -> Result<(), Refusal> {
    cx.authorize(Permission::SuperUser, Resource::Cluster, Code::ClusterAuthorizationFailed).await
}

pub(super) async fn describe_credentials(
    cx: Cx,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let mut response = DescribeUserScramCredentialsResponse::default();
    let described = async {
        authorize(&cx).await?;
        let mut names: Vec<StrBytes> = request.users.into_iter().flatten().map(|user| user.name).collect();
        if names.is_empty() {
            names = scram::users(&*cx.shared.store).await?.into_iter().map(text).collect();
        }
        remove_repeated(&mut names, StrBytes::clone);
        for name in names {
            let user = stored::read::<User>(&*cx.shared.store, &scram::path(&name)).await;
            let user = user.and_then(|(user, _)| user.ok_or_else(no_credential));
            let mut result = DescribeUserScramCredentialsResult::default().with_user(name);
            for (hash, credential) in user.iter().flat_map(|user| &user.credentials) {
                let info = CredentialInfo::default().with_iterations(credential.iterations as i32);
                result.credential_infos.push(info.with_mechanism(if *hash == Hash::Sha256 { 1 } else { 2 }));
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
    authorize(cx).await?;
    if name.trim().is_empty() || name.len() > MAX_BYTES {
        return Err(unacceptable(format!("a user name must have 1 to {MAX_BYTES} bytes")));
    }
    let apply = |user: Option<User>| {
        let mut user = user.unwrap_or_default();
        for change in changes {
            match change {
                Change::Delete { mechanism } => {
                    drop(user.credentials.remove(&hash(*mechanism)?).ok_or_else(no_credential)?)
                }
                Change::Set(given) => drop(user.credentials.insert(hash(given.mechanism)?, credential(given)?)),
            }
        }
        Ok(Some(user).filter(|user| !user.credentials.is_empty()))
    };
    stored::update(&*cx.shared.store, &scram::path(name), apply).await?;
    let by = cx.client.caller.role().map(telemetry::logged_role);
    info!(user = name, by, "SCRAM credentials changed");
    Ok(())
}

fn credential(given: &ScramCredentialUpsertion) -> Result<Credential, Refusal> {
    let (hash, iterations) = (hash(given.mechanism)?, u32::try_from(given.iterations).unwrap_or(0));
    if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(&iterations) {
        return Err(unacceptable(format!("the number of iterations must be {MIN_ITERATIONS} to {MAX_ITERATIONS}")));
    }
    if !(1..=MAX_BYTES).contains(&given.salt.len()) || given.salted_password.len() != hash.output_bytes() {
        return Err(unacceptable("the salt or the salted password has a wrong length".to_owned()));
    }
    Ok(Credential::new(hash, iterations, &given.salt, &given.salted_password))
}

fn hash(mechanism: i8) -> Result<Hash, Refusal> {
    match mechanism {
        1 => Ok(Hash::Sha256),
        2 => Ok(Hash::Sha512),
        _ => Err(Refusal::new(Code::UnsupportedSaslMechanism, "the SCRAM mechanism is unknown")),
    }
}

fn no_credential() -> Refusal {
    Refusal::new(Code::ResourceNotFound, "the user has no such SCRAM credential")
}

fn unacceptable(message: String) -> Refusal {
    Refusal::new(Code::UnacceptableCredential, message)
}
