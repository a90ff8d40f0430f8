//! The compatibility level, the normalization and the mode of a subject, or for the empty name of the namespace.

use std::collections::BTreeMap;

use axum::http::Method;
use broker::api::SchemaCompatibility;
use broker::api::subjects::{Index, Mode, SubjectError};
use serde_json::{Value, json};

use super::failure::{INVALID_LEVEL, INVALID_MODE, NO_LEVEL, NO_MODE};
use super::{Answer, Call, Failure};

pub(super) async fn level(call: &Call<'_>, method: &Method, subject: &str) -> Answer {
    if method == Method::PUT {
        return set_level(call, subject).await;
    }
    let index = call.subjects().index(&call.namespace).await?;
    let has_own = index.own_level(subject).is_some() || index.own_normalizing(subject).is_some();
    check_set(call, method, subject, has_own, NO_LEVEL)?;
    if method == Method::DELETE {
        let unset = |index: &mut Index| index.set_level(subject, None).and(index.set_normalizing(subject, None));
        call.subjects().update(&call.namespace, unset).await?;
    }
    let level = Some(index.level(subject)).filter(|level| *level != SchemaCompatibility::AlwaysCompatible);
    let name = level.map_or("NONE", SchemaCompatibility::name);
    Ok(without_nulls(json!({"compatibilityLevel": name, "normalize": index.normalizing(subject)})))
}

/// Sets the level, `normalize`, or both.
async fn set_level(call: &Call<'_>, subject: &str) -> Answer {
    let name = word(call, "compatibility", INVALID_LEVEL)?;
    let normalizing = call.body::<Value>(INVALID_LEVEL)?["normalize"].as_bool();
    let level = match &*name {
        "NONE" => Some(SchemaCompatibility::AlwaysCompatible),
        name => SchemaCompatibility::from_name(name).filter(|_| !name.starts_with("ALWAYS")),
    };
    if level.is_none() && (normalizing.is_none() || !name.is_empty()) {
        return Err(Failure::new(
            INVALID_LEVEL,
            "expected NONE, or BACKWARD, FORWARD or FULL, optionally with _TRANSITIVE",
        ));
    }
    let set = |index: &mut Index| {
        index.set_level(subject, level.or(index.own_level(subject)))?;
        index.set_normalizing(subject, normalizing.or(index.own_normalizing(subject)))
    };
    call.subjects().update(&call.namespace, set).await?;
    Ok(without_nulls(json!({"compatibility": level.map(|_| name), "normalize": normalizing})))
}

fn without_nulls(mut object: Value) -> Value {
    object.as_object_mut().into_iter().for_each(|members| members.retain(|_, value| !value.is_null()));
    object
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

/// Returns a member of the body in upper case. The only other one may be `normalize`.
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
