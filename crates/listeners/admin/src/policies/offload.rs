//! The offload policies of namespaces and topics: validation, the check of their store, and masking of secrets.

use broker::api::offload::{MASK, SECRET_FIELDS, prefers_bookies};
use broker::api::{Offload, TopicName};
use serde_json::{Map, Value, json};

use crate::Admin;
use crate::reply::Refusal;
use crate::request::whole_number;

/// The last segment of the path of the policies' endpoints.
pub(crate) const PATH: &str = "offloadPolicies";

/// The smallest block size that Pulsar accepts. Hulse's blocks are always smaller.
const MIN_BLOCK_BYTES: i64 = 5 << 20;

/// The fields of offload policies.
const FIELDS: &[&str] = &[
    "fileSystemProfilePath",
    "fileSystemURI",
    "gcsManagedLedgerOffloadBucket",
    "gcsManagedLedgerOffloadMaxBlockSizeInBytes",
    "gcsManagedLedgerOffloadReadBufferSizeInBytes",
    "gcsManagedLedgerOffloadRegion",
    "gcsManagedLedgerOffloadServiceAccountKeyFile",
    "managedLedgerExtraConfigurations",
    "managedLedgerOffloadBucket",
    "managedLedgerOffloadDeletionLagInMillis",
    "managedLedgerOffloadDriver",
    "managedLedgerOffloadMaxBlockSizeInBytes",
    "managedLedgerOffloadMaxThreads",
    "managedLedgerOffloadPrefetchRounds",
    "managedLedgerOffloadReadBufferSizeInBytes",
    "managedLedgerOffloadRegion",
    "managedLedgerOffloadServiceEndpoint",
    "managedLedgerOffloadThresholdInBytes",
    "managedLedgerOffloadThresholdInSeconds",
    "managedLedgerOffloadedReadPriority",
    "offloadersDirectory",
    "s3ManagedLedgerOffloadBucket",
    "s3ManagedLedgerOffloadCredentialId",
    "s3ManagedLedgerOffloadCredentialSecret",
    "s3ManagedLedgerOffloadMaxBlockSizeInBytes",
    "s3ManagedLedgerOffloadReadBufferSizeInBytes",
    "s3ManagedLedgerOffloadRegion",
    "s3ManagedLedgerOffloadRole",
    "s3ManagedLedgerOffloadRoleSessionName",
    "s3ManagedLedgerOffloadServiceEndpoint",
];

/// Accepts offload policies whose fields have the right types. Unknown fields are ignored.
pub(crate) fn accept(body: Option<Value>) -> Result<Option<Value>, Refusal> {
    let Some(body) = body else { return Ok(None) };
    let Value::Object(mut given) = body else { return Err(Refusal::malformed("offload policies must be an object")) };
    given.retain(|name, value| FIELDS.contains(&name.as_str()) && !value.is_null());
    for (name, value) in &mut given {
        // The messages leave the value out, because it may be a secret.
        let wrong = |expected: &str| Refusal::malformed(format!("`{name}` must be {expected}"));
        if ["SizeInBytes", "Threads", "Rounds"].iter().any(|end| name.ends_with(end)) {
            let number = whole_number(value).filter(|number| i32::try_from(*number).is_ok());
            let number = number.ok_or_else(|| wrong("a whole number of 32 bits"))?;
            if name.ends_with("MaxBlockSizeInBytes") && number < MIN_BLOCK_BYTES {
                return Err(Refusal::precondition(format!("{name} cannot be less than 5MB")));
            }
            *value = json!(number);
        } else if ["InBytes", "InSeconds", "InMillis"].iter().any(|end| name.ends_with(end)) {
            *value = json!(whole_number(value).ok_or_else(|| wrong("a whole number"))?);
        } else if name.ends_with("ReadPriority") {
            let first = value.as_str().and_then(prefers_bookies);
            let first = first.ok_or_else(|| wrong("BOOKKEEPER_FIRST or TIERED_STORAGE_FIRST"))?;
            *value = json!(if first { "BOOKKEEPER_FIRST" } else { "TIERED_STORAGE_FIRST" });
        } else if name.ends_with("ExtraConfigurations") {
            if !value.as_object().is_some_and(|extra| extra.values().all(Value::is_string)) {
                return Err(wrong("an object of strings"));
            }
        } else if !value.is_string() {
            return Err(wrong("a string"));
        } else if *value == MASK {
            return Err(Refusal::precondition(format!(
                "{name} is the mask that reading shows: send the secret itself"
            )));
        }
    }
    Ok(Some(Value::Object(given)))
}

/// Checks the store that a namespace would use with these policies.
pub(crate) async fn check_for_namespace(admin: &Admin, policies: Option<&Value>) -> Result<(), Refusal> {
    let Some(policies) = policies.and_then(Value::as_object) else {
        return Err(Refusal::precondition("The offloadPolicies must be specified for namespace offload."));
    };
    let settings = admin.broker.config().offload.overridden_by(&Offload::of_policies(policies));
    Ok(admin.broker.tiered_storage().check_offload_store(&settings).await?)
}

/// Checks the store that a topic would use with these policies. Thresholds alone need no store yet.
pub(crate) async fn check_for_topic(admin: &Admin, topic: &TopicName, policies: Option<&Value>) -> Result<(), Refusal> {
    let own = policies.and_then(Value::as_object).map(Offload::of_policies).unwrap_or_default();
    if own.store.is_none() {
        return Ok(());
    }
    // Pulsar and earlier releases store such a policy, and programs rely on that. Its store is never contacted.
    if !admin.settings().has_tiered_storage {
        tracing::warn!(%topic, "the offload policy has no effect, because no store is configured or allowed");
        return Ok(());
    }
    let settings = admin.broker.inherited_policies(topic).await?.offload.overridden_by(&own);
    Ok(admin.broker.tiered_storage().check_offload_store(&settings).await?)
}

/// Replaces the secrets in offload policies.
pub(crate) fn mask(policies: &mut Value) {
    let Some(fields) = policies.as_object_mut() else { return };
    let hide = |fields: &mut Map<String, Value>, is_secret: &dyn Fn(&str) -> bool| {
        let secrets = fields.iter_mut().filter(|(name, value)| is_secret(name) && !value.is_null() && **value != "");
        secrets.for_each(|(_, value)| *value = json!(MASK));
    };
    hide(fields, &|name| SECRET_FIELDS.contains(&name));
    // These settings are for Pulsar's plug-ins, and any of them may be a secret.
    if let Some(Value::Object(extra)) = fields.get_mut("managedLedgerExtraConfigurations") {
        hide(extra, &|_| true);
    }
}
