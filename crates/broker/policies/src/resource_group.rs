//! Resource groups, stored at `/admin/resourcegroups/<group>`.

use serde::{Deserialize, Serialize};

/// Rate limits per second that all topics of the group's namespaces share. A value of 0 or less means unlimited.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResourceGroup {
    pub publish_rate_in_msgs: Option<i32>,
    pub publish_rate_in_bytes: Option<i64>,
    pub dispatch_rate_in_msgs: Option<i32>,
    pub dispatch_rate_in_bytes: Option<i64>,
    /// The fields that this version does not know, preserved as they are.
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
}

impl Default for ResourceGroup {
    fn default() -> Self {
        Self {
            publish_rate_in_msgs: Some(-1),
            publish_rate_in_bytes: Some(-1),
            dispatch_rate_in_msgs: Some(-1),
            dispatch_rate_in_bytes: Some(-1),
            rest: serde_json::Map::new(),
        }
    }
}

impl ResourceGroup {
    /// Applies the values that `with` sets. As in Pulsar, -1 means "unchanged".
    pub fn update(&mut self, with: ResourceGroup) {
        fn set_if_given<T: PartialEq + From<i8>>(new: Option<T>, old: &mut Option<T>) {
            if let Some(new) = new.filter(|new| *new != T::from(-1)) {
                *old = Some(new);
            }
        }
        set_if_given(with.publish_rate_in_msgs, &mut self.publish_rate_in_msgs);
        set_if_given(with.publish_rate_in_bytes, &mut self.publish_rate_in_bytes);
        set_if_given(with.dispatch_rate_in_msgs, &mut self.dispatch_rate_in_msgs);
        set_if_given(with.dispatch_rate_in_bytes, &mut self.dispatch_rate_in_bytes);
    }
}
