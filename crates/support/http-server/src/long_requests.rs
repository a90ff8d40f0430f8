//! Shares the HTTP server between tenants, for the requests whose duration a tenant decides: WebSockets, and publishes,
//! which wait for rate limits and storage. They leave room for the admin API, the metrics and health checks.

use axum::http::{HeaderMap, header};
use tenant_budget::{Charge, Purpose, ShareExceeded, TenantBudget};

use crate::{Limits, UNBUDGETED_BYTES};

/// This fraction of the connections is kept for other requests.
const RESERVE_DIVISOR: usize = 16;

/// The tenants' shares of a server's connections and of its memory for bodies. Clones use the same shares.
#[derive(Clone)]
pub struct LongRequests {
    pub connections: TenantBudget,
    bodies: TenantBudget,
    max_body_bytes: usize,
}

impl LongRequests {
    /// `limits` is `None` if the server has none.
    pub fn new(limits: Option<&Limits>) -> Self {
        let connections = limits.and_then(|limits| limits.connections).unwrap_or(usize::MAX);
        let bodies_bytes = limits.map_or(usize::MAX, Limits::bodies_bytes);
        Self {
            connections: TenantBudget::new(
                "maxHttpServerConnections",
                (connections - connections.div_ceil(RESERVE_DIVISOR)).max(1),
            ),
            bodies: TenantBudget::new("the memory for request bodies", bodies_bytes),
            max_body_bytes: limits.map_or(0, |limits| limits.body_bytes),
        }
    }

    /// Charges the connection and the body of a publish request to its tenant. Fails if they do not fit.
    pub fn admit_publish(&self, tenant: &str, headers: &HeaderMap) -> Result<[Charge; 2], ShareExceeded> {
        let length = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        self.admit(tenant, length.unwrap_or(self.max_body_bytes))
    }

    /// Like [`Self::admit_publish`], for a body of known size. Returns the charge of the connection first.
    pub fn admit(&self, tenant: &str, body_bytes: usize) -> Result<[Charge; 2], ShareExceeded> {
        let bytes = body_bytes.saturating_sub(UNBUDGETED_BYTES);
        let connection = self.connections.account(tenant, Purpose::Count).try_charge(1)?;
        let account = self.bodies.account(tenant, Purpose::Count);
        // The first body is in memory already, and may be larger than a share.
        let body = if account.used() == 0 { Ok(account.force_charge(bytes)) } else { account.try_charge(bytes) };
        Ok([connection, body?])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_waiting_publishes_of_a_tenant_leave_connections_and_memory_to_others() {
        for (connections, body_bytes, admitted) in [(32, 100, 27), (2048, 1_000_000, 30)] {
            let limits = Limits { connections: Some(connections), ..Limits::default() };
            let requests = LongRequests::new(Some(&limits));
            let headers = HeaderMap::from_iter([(header::CONTENT_LENGTH, body_bytes.into())]);
            let waiting = Vec::from_iter(std::iter::from_fn(|| requests.admit_publish("a", &headers).ok()));
            assert_eq!(waiting.len(), admitted);
            assert!(requests.admit_publish("b", &headers).is_ok());
        }
    }
}
