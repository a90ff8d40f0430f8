//! The racks that operators have assigned to bookies. Ledger placement reads the same metadata node.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::BrokerError;
use metadata::{Expected, MetadataStore};
use serde::{Deserialize, Serialize};

use crate::{Tenancy, metadata_error};

/// Path of the rack assignments, in the brokers' metadata store.
const PATH: &str = "/bookies";

/// The rack and host name configured for one bookie.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BookieInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
}

/// Rack assignments, keyed by bookie group (a name that the operator chooses) and then by bookie id.
pub type BookieRacks = BTreeMap<String, BTreeMap<String, BookieInfo>>;

/// Sets the rack of a bookie without a broker. The bookie keeps its group and its host name.
pub async fn move_to_rack(store: Arc<dyn MetadataStore>, bookie: &str, rack: &str) -> Result<(), BrokerError> {
    let tenancy = Tenancy::new(store, String::new(), crate::init::limits_of_tools());
    let found = tenancy.racks().await?.into_iter().find_map(|(group, mut all)| Some((group, all.remove(bookie)?)));
    let (group, info) = found.unwrap_or_else(|| ("default".to_owned(), BookieInfo::default()));
    tenancy.set_rack(bookie, Some((&group, BookieInfo { rack: Some(rack.to_owned()), ..info }))).await.map(drop)
}

impl Tenancy {
    /// Returns all rack assignments.
    pub async fn racks(&self) -> Result<BookieRacks, BrokerError> {
        Ok(self.read(PATH).await?.map(|(racks, _)| racks).unwrap_or_default())
    }

    /// Assigns a bookie to a group, or removes it from its group if `assignment` is `None`. A bookie is in at most one
    /// group. Returns whether it was in a group before.
    pub async fn set_rack(&self, bookie: &str, assignment: Option<(&str, BookieInfo)>) -> Result<bool, BrokerError> {
        loop {
            let found = self.read::<BookieRacks>(PATH).await?;
            let revision = found.as_ref().map(|(_, revision)| *revision);
            let mut racks = found.map(|(racks, _)| racks).unwrap_or_default();
            let was_assigned = racks.values_mut().filter_map(|group| group.remove(bookie)).count() > 0;
            if let Some((group, info)) = &assignment {
                racks.entry((*group).to_owned()).or_default().insert(bookie.to_owned(), info.clone());
            } else if !was_assigned {
                return Ok(false);
            }
            racks.retain(|_, group| !group.is_empty());
            let Some(revision) = revision else {
                if self.create_object(PATH, &racks).await? {
                    return Ok(was_assigned);
                }
                continue;
            };
            match self.store.put(PATH, self.rewritten(PATH, racks).await?, Expected::Revision(revision)).await {
                Ok(_) => return Ok(was_assigned),
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(metadata_error(PATH, error)),
            }
        }
    }
}
