//! Tells a runner the `maxMessageSize` of the topics to which it publishes.

use std::convert::Infallible;

use authorization::FunctionScope;
use function_runtime::SizeLimitRequest;
use http_client::{Method, StatusCode};
use pulsar_proto::TopicName;
use tokio::sync::mpsc;

use crate::Worker;
use crate::http::{Body, topic_path};
use crate::refusal::Refusal;
use crate::rights::topic;

impl Worker {
    /// An instance that has a token learns only of the topics in its `scope`.
    pub(crate) async fn answer_size_limits(
        &self,
        mut requests: mpsc::Receiver<SizeLimitRequest>,
        scope: Option<&FunctionScope>,
    ) -> Infallible {
        while let Some(request) = requests.recv().await {
            if let Ok(topic) = topic(&request.topic)
                && scope.is_none_or(|scope| scope.produces(&topic))
                && let Ok(bytes) = self.size_limit(&topic.partitioned_topic()).await
            {
                // The runner may have ended.
                let _ = request.answer.send(bytes);
            }
        }
        std::future::pending().await
    }

    async fn size_limit(&self, topic: &TopicName) -> Result<u64, Refusal> {
        for policy in SizeLimitRequest::POLICIES {
            let answer = match self.admin(Method::GET, &topic_path(topic, policy), Body::default()).await {
                // The topic does not exist yet, or topic policies are switched off.
                Err(refusal) if refusal.status.is_client_error() && refusal.status != StatusCode::TOO_MANY_REQUESTS => {
                    break;
                }
                answer => answer?,
            };
            if let Ok(bytes) = serde_json::from_slice(&answer) {
                return Ok(bytes);
            }
        }
        Ok(0)
    }
}
