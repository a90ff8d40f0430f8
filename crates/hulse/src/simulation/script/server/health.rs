//! The conditions that a server reports.

use conditions::{Condition, Evaluation, Findings};

use super::{SECOND, Server, wait};
use crate::simulation::script::until_equal;

impl Server {
    /// Asks as `hulse health` does, once the last report is no longer shared.
    pub(crate) async fn findings(&self) -> Findings {
        wait(4 * SECOND).await;
        serde_json::from_value(self.get("alerts").await["alerts"].take()).unwrap()
    }

    /// Waits until all these conditions are open, applies the cure of their runbooks, and waits until all have closed.
    ///
    /// A test of the crate `conditions` requires such a call for each condition.
    pub(crate) async fn cures<T>(&self, conditions: &[Condition], cure: impl Future<Output = T>) -> T {
        let open = async || {
            let found = match conditions[0].evaluation {
                Evaluation::NodeStatus => Box::pin(crate::node::status::findings(&self.store())).await.unwrap(),
                Evaluation::Always | Evaluation::OnRequest => self.findings().await,
            };
            Vec::from_iter(conditions.iter().filter(|one| found.count(one) > 0).map(|one| one.name))
        };
        until_equal(open, Vec::from_iter(conditions.iter().map(|one| one.name))).await;
        let result = cure.await;
        until_equal(open, [""; 0]).await;
        result
    }
}
