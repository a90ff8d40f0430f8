//! The compatibility level and the mode of a subject, or for the empty name of the namespace.

use std::collections::BTreeMap;

use axum::http::Method;
use broker::api::SchemaCompatibility;
use broker::api::subjects::{Index, Mode, SubjectError};
use serde_json::{Value, json};

use super::failure::{INVALID_LEVEL, INVALID_MODE, NO_LEVEL, NO_MODE};
use super::{Answer, Call, Failure};

pub(super) async fn level(call: &Call<'_>, method: &Method, subject: &str) -> Answer {
    let set = |level| call.subjects().update(&call.namespace, move |index| index.set_level(subject, level));
    if method == Method::PUT {
        let name = word(call, "compatibility", INVALID_LEVEL)?;
        let level = match &*name {
            "NONE" => Some(SchemaCompatibility::AlwaysCompatible),
            name => SchemaCompatibility::from_name(name).filter(|_| !name.starts_with("ALWAYS")),
        };
        let expected = "expected NONE, or BACKWARD, FORWARD or FULL, optionally with _TRANSITIVE";
        set(Some(level.ok_or_else(|| Failure::new(INVALID_LEVEL, expected))?)).await?;
        return Ok(json!({"compatibility": name}));
    }
    let index = call.subjects().index(&call.namespace).await?;
    check_set(call, method, subject, index.own_level(subject).is_some(), NO_LEVEL)?;
    if method == Method::DELETE {
        set(None).await?;
    }
    let level = Some(index.level(subject)).filter(|level| *level != SchemaCompatibility::AlwaysCompatible);
    Ok(json!({"compatibilityLevel": level.map_or("NONE", SchemaCompatibility::name)}))
}

pub(super) async fn mode(call: &Call<'_>, method: &Method, subject: &str) -> Answer {
    let force = call.flag("force");
    let set =
        |mode| call.subjects().update(&call.namespace, move |index: &mut Index| index.set_mode(subject, mode, force));
    if method == Method::PUT {
        let mode: Mode = serde_json::from_value(word(call, "mode", INVALID_MODE)?.into())
            .map_err(|_| Failure::new(INVALID_MODE, "expected READWRITE, READONLY or IMPORT"))?;
        set(Some(mode)).await?;
        return Ok(json!({"mode": mode}));
    }
    let index = call.subjects().index(&call.namespace).await?;
    check_set(call, method, subject, index.own_mode(subject).is_some(), NO_MODE)?;
    if method == Method::DELETE {
        set(None).await?;
    }
    Ok(json!({"mode": index.mode(subject)}))
}

/// Returns the one member of the body in upper case. Schemas are always normalized, so that may be asked for too.
fn word(call: &Call<'_>, member: &str, code: u16) -> Result<String, Failure> {
    let mut body: BTreeMap<String, Value> = call.body(code)?;
    let word = body.remove(member).unwrap_or_default();
    match body.iter().find(|(name, value)| *name != "normalize" && !matches!(value, Value::Null | Value::Bool(false))) {
        Some((name, _)) => Err(Failure::new(code, format!("`{name:.100}` is not supported: set only `{member}`"))),
        None => Ok(word.as_str().unwrap_or_default().to_ascii_uppercase()),
    }
}

/// Fails if a subject has no value of its own, and the request does not ask for the inherited one.
fn check_set(call: &Call<'_>, method: &Method, subject: &str, has_own: bool, code: u16) -> Result<(), Failure> {
    if has_own || subject.is_empty() || call.flag("defaultToGlobal") {
        Ok(())
    } else if method == Method::DELETE {
        Err(SubjectError::NoSubject(subject.to_owned()).into())
    } else {
        Err(Failure::new(code, format!("subject `{subject}` has no value of its own: add `?defaultToGlobal=true`")))
    }
}
