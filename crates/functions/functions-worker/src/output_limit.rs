//! Finds the `maxMessageSize` of a Python function's output topic.
//!
//! The Python client does not report that a broker has refused a message: it reconnects and sends it again for ever,
//! with all later ones. So the runner must know the limit, which only a tenant admin may read.

use std::time::Duration;

use function_model::proto::{FunctionDetails, Runtime};
use http_client::{Method, StatusCode};
use tokio::time::sleep;

use crate::Worker;
use crate::http::{Body, topic_path};
use crate::refusal::Refusal;
use crate::rights::topic;

const INTERVAL: Duration = Duration::from_secs(10);

impl Worker {
    /// Returns `None` if the topic has no limit of its own, or the runtime does not need it.
    pub(crate) async fn output_limit(&self, details: &FunctionDetails) -> Result<Option<u64>, Refusal> {
        let Some(output) = watched_output(details) else { return Ok(None) };
        for policy in ["/maxMessageSize", "/maxMessageSize?isGlobal=true"] {
            let answer = match self.admin(Method::GET, &topic_path(&topic(output)?, policy), Body::default()).await {
                // The topic does not exist yet, or topic policies are switched off.
                Err(refusal) if refusal.status.is_client_error() && refusal.status != StatusCode::TOO_MANY_REQUESTS => {
                    break;
                }
                answer => answer?,
            };
            if let Ok(bytes) = serde_json::from_slice::<u64>(&answer) {
                return Ok(Some(bytes).filter(|bytes| *bytes > 0));
            }
        }
        Ok(None)
    }

    /// Returns when the limit is no longer `known`.
    pub(crate) async fn output_limit_changed(&self, details: &FunctionDetails, known: Option<u64>) {
        while watched_output(details).is_some() {
            sleep(INTERVAL).await;
            if self.output_limit(details).await.is_ok_and(|limit| limit != known) {
                return;
            }
        }
        std::future::pending().await
    }
}

fn watched_output(details: &FunctionDetails) -> Option<&str> {
    details.output().filter(|_| details.runtime() == Runtime::Python)
}
