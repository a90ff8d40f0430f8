//! ListConfigResources, with which tools find the groups that have configs and no members.

use kafka_protocol::messages::list_config_resources_response::ConfigResource;
use kafka_protocol::messages::{ListConfigResourcesRequest, ListConfigResourcesResponse};
use policies::acls::Operation;

use super::{BROKER, BROKER_LOGGER, GROUP, TOPIC};
use crate::groups::may_on_configs;
use crate::{Code, Cx, Refusal, text};

/// Hulse has no resources of this type. Version 0 of the request asks only for them.
const CLIENT_METRICS: i8 = 16;

const TYPES: [i8; 5] = [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP];

pub(crate) async fn list(cx: Cx, request: ListConfigResourcesRequest) -> ListConfigResourcesResponse {
    let mut response = ListConfigResourcesResponse::default();
    let asked = if cx.version == 0 { &[CLIENT_METRICS][..] } else { &request.resource_types };
    if asked.iter().any(|one| !TYPES.contains(one)) {
        return response.with_error_code(Code::UnsupportedVersion.code());
    }
    for resource_type in TYPES.into_iter().filter(|one| asked.is_empty() || asked.contains(one)) {
        let resource =
            |name| ConfigResource::default().with_resource_type(resource_type).with_resource_name(text(name));
        match names_of(&cx, resource_type).await {
            Ok(names) => response.config_resources.extend(names.into_iter().map(resource)),
            Err(refusal) => return response.with_error_code(refusal.retried_as(Code::RequestTimedOut).code()),
        }
    }
    response
}

async fn names_of(cx: &Cx, resource_type: i8) -> Result<Vec<String>, Refusal> {
    let mut names = Vec::new();
    match resource_type {
        TOPIC => names.extend(cx.listed_topics().await?.iter().map(|topic| cx.kafka_name(topic))),
        BROKER | BROKER_LOGGER => {
            names.extend(cx.shared.nodes.all(&cx.client.listener).await.iter().map(|node| node.id.to_string()));
        }
        GROUP => {
            for group in cx.groups_with_nodes().await? {
                if may_on_configs(cx, &group, Operation::DescribeConfigs).await?
                    && !cx.group_config(&group).await?.is_empty()
                {
                    names.push(group);
                }
            }
        }
        _ => {}
    }
    Ok(names)
}
