//! Connection limits, in total and per IP address, and eviction of connections to make space for new ones.
//!
//! Only connections that have not completed the handshake are evicted, so a peer that opens sockets and stays silent
//! cannot lock out real clients.

use std::net::IpAddr;
use std::task::{Context, Poll};

use connection_limit::{ConnectionLimiter, Evicted, LimitReached, Limits};

/// Limits on the number of open connections. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionLimits {
    /// Maximum number of connections (`brokerMaxConnections`).
    pub total: Option<usize>,
    /// Maximum number of connections from one IP address (`brokerMaxConnectionsPerIp`).
    pub per_ip: Option<usize>,
    /// Maximum number of connections that have not completed the handshake (`brokerMaxHalfOpenConnections`).
    pub half_open: Option<usize>,
}

/// The limit for which a new connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ConnectionLimitExceeded {
    #[error("Reached the maximum number of connections")]
    Total,
    #[error("Reached the maximum number of connections on address {0}")]
    PerIp(IpAddr),
}

/// Enforces the [`ConnectionLimits`]. All ports share one instance through its clones.
#[derive(Debug, Clone)]
pub(super) struct Admission(ConnectionLimiter);

/// The connection-limit permit of one connection. Dropping it releases the permit.
#[derive(Debug)]
pub(super) struct AdmissionPermit {
    permit: connection_limit::ConnectionPermit,
    /// Resolves when the connection is evicted. `None` after the handshake, when it can no longer be evicted.
    evicted: Option<Evicted>,
}

impl Admission {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        let ConnectionLimits { total, per_ip, half_open } = limits;
        Self(ConnectionLimiter::new(Limits { total, per_address: per_ip, idle: half_open }))
    }

    pub(super) fn admit(&self, ip: IpAddr) -> Result<AdmissionPermit, ConnectionLimitExceeded> {
        match self.0.acquire(ip) {
            Ok((permit, evicted)) => Ok(AdmissionPermit { permit, evicted: Some(evicted) }),
            Err(LimitReached::Total) => Err(ConnectionLimitExceeded::Total),
            Err(LimitReached::PerAddress(ip)) => Err(ConnectionLimitExceeded::PerIp(ip)),
        }
    }
}

impl AdmissionPermit {
    /// Records that the peer has completed the handshake, which protects the connection from eviction.
    pub(super) fn mark_established(&mut self) {
        // If the connection has just been evicted, `evicted` stays set and reports the eviction.
        if self.permit.mark_busy() {
            self.evicted = None;
        }
    }

    /// Ready when the connection has been evicted to make space for a new one.
    pub(super) fn poll_evicted(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.evicted {
            Some(evicted) => std::pin::Pin::new(evicted).poll(cx),
            None => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_permit_is_released_when_its_connection_closes() {
        let a: IpAddr = [10, 0, 0, 1].into();
        let b: IpAddr = [10, 0, 0, 2].into();
        let admission = Admission::new(ConnectionLimits { total: Some(2), per_ip: Some(1), half_open: None });
        let admit = |ip| {
            admission.admit(ip).map(|mut permit| {
                permit.mark_established();
                permit
            })
        };
        let first = admit(a).unwrap();
        assert_eq!(admit(a).unwrap_err(), ConnectionLimitExceeded::PerIp(a));
        let _second = admit(b).unwrap();
        assert_eq!(admit([10, 0, 0, 3].into()).unwrap_err(), ConnectionLimitExceeded::Total);
        drop(first);
        let _third = admit(a).unwrap();
        assert_eq!(admit([10, 0, 0, 3].into()).unwrap_err(), ConnectionLimitExceeded::Total);
    }

    #[test]
    fn only_half_open_connections_are_evicted() {
        let ip: IpAddr = [10, 0, 0, 1].into();
        let admission = Admission::new(ConnectionLimits { half_open: Some(2), ..ConnectionLimits::default() });
        let mut permits: Vec<AdmissionPermit> = (0..2).map(|_| admission.admit(ip).unwrap()).collect();
        permits[0].mark_established();
        permits.extend((0..3).map(|_| admission.admit(ip).unwrap()));
        let is_replaced =
            |permit: &mut AdmissionPermit| std::future::poll_fn(|cx| permit.poll_evicted(cx)).now_or_never().is_some();
        let replaced: Vec<bool> = permits.iter_mut().map(is_replaced).collect();
        assert_eq!(replaced, [false, true, true, false, false]);
    }
}
