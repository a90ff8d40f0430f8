//! Reads and writes the listener's nodes in the metadata store. Each is a JSON object with the field `version`.

use bytes::Bytes;
use metadata::{Expected, MetadataStore};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{Code, Refusal};

/// The version of all formats below `/kafka`.
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    #[serde(flatten)]
    value: T,
}

pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(&Versioned { version: VERSION, value }).expect("a struct of strings and numbers encodes").into()
}

pub(crate) fn decode<T: DeserializeOwned>(path: &str, bytes: &[u8]) -> Result<T, Refusal> {
    let why = match serde_json::from_slice(bytes) {
        Ok(Versioned { version: VERSION, value }) => return Ok(value),
        Ok(Versioned { version, .. }) => format!("it has version {version}, and this broker knows only {VERSION}"),
        // The parser's message may quote the value, which can be a credential.
        Err(error) => format!("it is malformed at column {}", error.column()),
    };
    Err(Refusal::new(Code::KafkaStorageError, format!("cannot parse the metadata node `{path}`: {why}")))
}

/// Returns the value of a node, and the precondition under which a write replaces exactly this value.
pub(crate) async fn read<T: DeserializeOwned>(
    store: &dyn MetadataStore,
    path: &str,
) -> Result<(Option<T>, Expected), Refusal> {
    Ok(match store.get_from_view(path).await? {
        Some(node) => (Some(decode(path, &node.value)?), node.stat.unchanged()),
        None => (None, Expected::Absent),
    })
}

/// Changes a node by read-modify-write, retrying on a conflict. `None` stands for a node that does not exist.
pub(crate) async fn update<T: Serialize + DeserializeOwned>(
    store: &dyn MetadataStore,
    path: &str,
    mut change: impl FnMut(Option<T>) -> Result<Option<T>, Refusal>,
) -> Result<(), Refusal> {
    loop {
        let (before, expected) = read(store, path).await?;
        let unchanged = before.as_ref().map(encode);
        let after = change(before)?.as_ref().map(encode);
        // Writers of the same value would otherwise make each other retry.
        if after == unchanged {
            return Ok(());
        }
        let written = match after {
            Some(value) => store.put(path, value, expected).await.map(drop),
            None => store.delete(path, expected).await,
        };
        match written {
            Err(error) if error.is_bad_version() || error.is_not_found() => {}
            written => return Ok(written?),
        }
    }
}
