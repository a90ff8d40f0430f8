//! Creates tokens for super-users. Pulsar does not have this endpoint.
//!
//! It is off by default, because it lets a stolen super-user token make credentials that outlive it.

use std::time::{Duration, UNIX_EPOCH};

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, Authentication, Routes, post};
use authorization::{Caller, Permission};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use broker::api::{AuthorizationError, Resource};
use runtime::clock::unix_ms;
use serde::Deserialize;
use serde_json::json;
use thiserror::Error;

use crate::Console;

const MAX_ROLE_BYTES: usize = 256;

/// The role and the lifetime are part of the address, so that the audit log has them.
pub(crate) fn routes() -> Routes {
    Routes::new().route("/admin/v2/tokens/{role}", post(Permission::SuperUser, create))
}

/// The settings with which super-users create tokens.
#[derive(Clone, Debug)]
pub struct TokenIssuing {
    authenticator: authentication::Authenticator,
    max_seconds: u32,
}

/// The broker has no key that can sign, or every caller would count as a super-user.
#[derive(Debug, Error)]
#[error("consoleJwtMaxSeconds needs authorizationEnabled=true, and AuthenticationProviderToken with a tokenSecretKey")]
pub struct CannotIssueTokens;

impl TokenIssuing {
    /// Returns `None` if `max_seconds`, the value of `consoleJwtMaxSeconds`, is 0.
    pub fn new(
        max_seconds: u32,
        authentication: Option<&Authentication>,
        is_authorization_enabled: bool,
    ) -> Result<Option<Self>, CannotIssueTokens> {
        match authentication.map(|it| &it.authenticator) {
            _ if max_seconds == 0 => Ok(None),
            Some(authenticator) if authenticator.can_issue_tokens() && is_authorization_enabled => {
                Ok(Some(Self { authenticator: authenticator.clone(), max_seconds }))
            }
            _ => Err(CannotIssueTokens),
        }
    }
}

#[derive(Deserialize)]
struct Lifetime {
    seconds: Option<u64>,
}

async fn create(State(admin): State<Admin>, Path(role): Path<String>, Query(lifetime): Query<Lifetime>) -> Answer {
    let Some(TokenIssuing { authenticator, max_seconds }) = &Console::of(&admin).settings.token_issuing else {
        return Err(Refusal::precondition(
            "this broker creates no tokens: use `hulse tokens create`, or set consoleJwtMaxSeconds",
        ));
    };
    let invalid = |reason: String| Refusal::new(StatusCode::BAD_REQUEST, reason);
    let seconds = lifetime.seconds.filter(|seconds| (1..=u64::from(*max_seconds)).contains(seconds));
    let seconds = seconds
        .ok_or_else(|| invalid(format!("`seconds` must be between 1 and {max_seconds} (consoleJwtMaxSeconds)")))?;
    if role.len() > MAX_ROLE_BYTES || role.trim() != role {
        return Err(invalid(format!("a role has at most {MAX_ROLE_BYTES} bytes, and no spaces around it")));
    }
    let holder = Caller::new(Some(role.as_str().into()), None, None);
    let is_super_user = match admin.broker.authorize(&holder, Permission::SuperUser, Resource::Cluster).await {
        Ok(()) => true,
        Err(AuthorizationError::Denied(_)) => false,
        Err(AuthorizationError::Undecided(error)) => return Err(error.into()),
    };
    // With either, a token could renew itself or act as any other role.
    if is_super_user || !authenticator.lacks_proxy_role(&role) {
        let reason = format!("`{role}` is a super-user or a proxy: create its token with `hulse tokens create`");
        return Err(Refusal::new(StatusCode::FORBIDDEN, reason));
    }
    let expires = unix_ms() / 1000 + seconds;
    let token = authenticator
        .issue_token(&role, UNIX_EPOCH + Duration::from_secs(expires))
        .map_err(|error| invalid(error.to_string()))?;
    reply::confidential_json(json!({ "token": token, "expires": expires * 1000 }))
}
