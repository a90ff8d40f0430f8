//! The node `/kafka/group-configs/<tenant>/group-<id>`, with the configs of a group and the topics of a share group.

use std::collections::BTreeSet;

use pulsar_proto::topic_name::{decode_form, encode_form};
use serde::{Deserialize, Serialize};

use crate::catalog::group_configs_path;
use crate::topic_config::Configs;
use crate::{Cx, Refusal, stored};

const NAME_PREFIX: &str = "group-";

/// The value of a group's node. A group without the node has the default.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupNode {
    /// The configs that have been set on the group.
    pub(crate) configs: Configs,
    /// The ids of the topics on which the share group of this name has a subscription.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) share_topics: BTreeSet<String>,
}

impl Cx {
    /// Returns the configs that have been set on a group.
    pub(crate) async fn group_config(&self, group: &str) -> Result<Configs, Refusal> {
        Ok(self.group_node(group).await?.configs)
    }

    pub(crate) async fn group_node(&self, group: &str) -> Result<GroupNode, Refusal> {
        Ok(stored::read(&*self.shared.store, &self.group_path(group)).await?.0.unwrap_or_default())
    }

    pub(crate) async fn change_group_node(
        &self,
        group: &str,
        change: impl Fn(&mut GroupNode) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let change = |node: Option<GroupNode>| {
            let mut node = node.unwrap_or_default();
            change(&mut node)?;
            Ok(Some(node).filter(|node| *node != GroupNode::default()))
        };
        stored::update(&*self.shared.store, &self.group_path(group), change).await
    }

    /// Returns the groups of the client's tenant that have a node.
    pub(crate) async fn groups_with_nodes(&self) -> Result<BTreeSet<String>, Refusal> {
        let path = group_configs_path(self.client.metadata_namespace.tenant());
        let names = self.shared.store.children_from_view(&path).await?;
        Ok(names.iter().filter_map(|name| Some(decode_form(name.strip_prefix(NAME_PREFIX)?)?.into_owned())).collect())
    }

    fn group_path(&self, group: &str) -> String {
        format!("{}/{NAME_PREFIX}{}", group_configs_path(self.client.metadata_namespace.tenant()), encode_form(group))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_group_nodes() {
        let configured = r#"{"version":1,"configs":{"share.auto.offset.reset":"earliest"}}"#;
        let node: GroupNode = stored::decode("", configured.as_bytes()).unwrap();
        assert_eq!(node.configs["share.auto.offset.reset"], "earliest");
        assert_eq!(stored::encode(&node), configured);

        let subscribed = r#"{"version":1,"configs":{},"shareTopics":["00000000-0000-0000-0000-00000000000a"]}"#;
        let node: GroupNode = stored::decode("", subscribed.as_bytes()).unwrap();
        assert_eq!(node.share_topics, [uuid::Uuid::from_u128(10).to_string()].into());
        assert_eq!(stored::encode(&node), subscribed);
    }
}
