//! Where operators say that bookies stand. Placement reads the same node.

use std::collections::BTreeMap;

use broker_types::BrokerError;
use metadata::Expected;
use serde::{Deserialize, Serialize};

use crate::{Tenancy, encode, metadata_error};

/// In the store of the brokers.
const PATH: &str = "/bookies";

/// What is said of one bookie.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BookieInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
}

/// By group and bookie.
pub type BookieRacks = BTreeMap<String, BTreeMap<String, BookieInfo>>;

impl Tenancy {
    pub async fn racks(&self) -> Result<BookieRacks, BrokerError> {
        Ok(self.read(PATH).await?.map(|(racks, _)| racks).unwrap_or_default())
    }

    /// Puts a bookie into a group, or (`None`) into none; it stands in one at most. Answers whether it stood in any.
    pub async fn set_rack(&self, bookie: &str, place: Option<(&str, BookieInfo)>) -> Result<bool, BrokerError> {
        loop {
            let found = self.read::<BookieRacks>(PATH).await?;
            let version = found.as_ref().map(|(_, version)| *version);
            let mut racks = found.map(|(racks, _)| racks).unwrap_or_default();
            let stood = racks.values_mut().filter_map(|group| group.remove(bookie)).count() > 0;
            if let Some((group, info)) = &place {
                racks.entry((*group).to_owned()).or_default().insert(bookie.to_owned(), info.clone());
            } else if !stood {
                return Ok(false);
            }
            racks.retain(|_, group| !group.is_empty());
            let Some(version) = version else {
                if self.create_object(PATH, &racks).await? {
                    return Ok(stood);
                }
                continue;
            };
            match self.store.put(PATH, encode(&racks), Expected::Version(version)).await {
                Ok(_) => return Ok(stood),
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(metadata_error(PATH, error)),
            }
        }
    }
}
