//! Tells operators what each tenant holds of the publish buffers of all brokers, and where it waits for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use authorization::Caller;
use broker::api::BrokerError;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::shared::PublishBuffers;
use crate::{Inspector, Network, Question, json_answer};

pub(crate) const INSPECTOR: &str = "publish-buffer";

/// How long a broker may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// The figures of one tenant, summed over the brokers. This is also an answer of the admin API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BufferWaits {
    /// The bytes that the tenant holds.
    pub used: usize,
    /// Whether any of its publishers waits now.
    pub is_reached: bool,
    /// For how long any of them has waited. A broker forgets that when the tenant's last publisher leaves it.
    pub waited_seconds: f64,
}

impl Network {
    /// Returns the figures of one tenant, or of all that have publishers. Brokers that do not answer are left out. The
    /// caller must have checked the permission.
    pub async fn buffer_waits(&self, tenant: Option<&str>) -> BTreeMap<String, BufferWaits> {
        let question = Question::new(INSPECTOR, "waits", &Caller::default()).with("tenant", tenant.unwrap_or_default());
        let answers = self.inspect_all::<Vec<(String, BufferWaits)>>(&question, PATIENCE).await;
        let mut sums = BTreeMap::<String, BufferWaits>::new();
        for (tenant, one) in answers.given.into_iter().flatten() {
            let sum = sums.entry(tenant).or_default();
            sum.used += one.used;
            sum.is_reached |= one.is_reached;
            sum.waited_seconds += one.waited_seconds;
        }
        sums
    }
}

impl Inspector for PublishBuffers {
    fn answer(self: Arc<Self>, question: Question) -> BoxFuture<'static, Result<Bytes, BrokerError>> {
        let mut usage = self.usage();
        usage.retain(|of| question.text("tenant").is_none_or(|tenant| *tenant == *of.tenant));
        let rows = usage.iter().map(|of| {
            let waited_seconds = of.waited.as_secs_f64();
            (&*of.tenant, BufferWaits { used: of.held, is_reached: of.is_waiting, waited_seconds })
        });
        Box::pin(std::future::ready(json_answer(&Vec::from_iter(rows))))
    }
}
