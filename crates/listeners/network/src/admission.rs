//! Connection limits, in total and per IP address, and eviction of connections to make space for new ones.
//!
//! Only connections that have not completed the handshake are evicted, so a peer that opens sockets and stays silent
//! cannot lock out real clients.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use connection_limit::{ConnectionLimiter, ConnectionPermit, Evicted, LimitReached, Limits};

/// Limits on the number of open connections. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionLimits {
    /// Maximum number of connections of each listener (`brokerMaxConnections`).
    pub total: Option<usize>,
    /// Maximum number of connections from one IP address to each listener (`brokerMaxConnectionsPerIp`).
    pub per_ip: Option<usize>,
    /// Maximum number of connections that have not completed the handshake, over all listeners
    /// (`brokerMaxHalfOpenConnections`).
    pub half_open: Option<usize>,
}

/// The limit for which a new connection is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionLimitExceeded {
    #[error("Reached the maximum number of connections")]
    Total,
    #[error("Reached the maximum number of connections on address {0}")]
    PerIp(IpAddr),
}

/// The limit on half-open connections. All listeners share one instance through its clones.
#[derive(Debug, Clone)]
pub(crate) struct HalfOpenLimit(ConnectionLimiter);

/// Enforces the [`ConnectionLimits`] on one listener. All of its ports share one instance through its clones.
#[derive(Debug, Clone)]
pub(crate) struct Admission {
    listener: ConnectionLimiter,
    half_open: HalfOpenLimit,
}

/// The connection-limit permit of one connection. Dropping it releases the permit.
#[derive(Debug)]
pub(crate) struct AdmissionPermit {
    permit: ConnectionPermit,
    /// `None` after the handshake, when the connection can no longer be evicted.
    half_open: Option<Box<HalfOpen>>,
}

/// The state of a connection that has not completed the handshake.
#[derive(Debug)]
struct HalfOpen {
    permit: ConnectionPermit,
    /// One of them resolves when the listener's limits or the limit on half-open connections evict the connection.
    /// `None` from then on, because a resolved future must not be polled again.
    evicted: Option<[Evicted; 2]>,
}

impl HalfOpenLimit {
    pub(crate) fn new(limit: Option<usize>) -> Self {
        Self(ConnectionLimiter::new(Limits { total: None, per_address: None, idle: limit }))
    }
}

impl Admission {
    pub(crate) fn new(limits: ConnectionLimits, half_open: HalfOpenLimit) -> Self {
        let listener = ConnectionLimiter::new(Limits { total: limits.total, per_address: limits.per_ip, idle: None });
        Self { listener, half_open }
    }

    pub(crate) fn admit(&self, ip: IpAddr) -> Result<AdmissionPermit, ConnectionLimitExceeded> {
        let exceeded = |reached| match reached {
            LimitReached::Total => ConnectionLimitExceeded::Total,
            LimitReached::PerAddress(ip) => ConnectionLimitExceeded::PerIp(ip),
        };
        let (permit, by_listener) = self.listener.acquire(ip).map_err(exceeded)?;
        let (half_open, by_count) = self.half_open.0.acquire(ip).map_err(exceeded)?;
        let half_open = HalfOpen { permit: half_open, evicted: Some([by_listener, by_count]) };
        Ok(AdmissionPermit { permit, half_open: Some(Box::new(half_open)) })
    }
}

impl AdmissionPermit {
    /// Records that the peer has completed the handshake, which protects the connection from eviction.
    pub(crate) fn mark_established(&mut self) {
        // If the connection has just been evicted, `half_open` stays set and reports the eviction.
        self.half_open.take_if(|half_open| half_open.permit.mark_busy() && self.permit.mark_busy());
    }

    /// Ready when the connection has been evicted to make space for a new one.
    #[inline]
    pub(crate) fn poll_evicted(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(half_open) = &mut self.half_open else { return Poll::Pending };
        half_open.evicted.take_if(|both| both.iter_mut().any(|evicted| Pin::new(evicted).poll(cx).is_ready()));
        if half_open.evicted.is_none() { Poll::Ready(()) } else { Poll::Pending }
    }
}

/// Runs `work`, and returns `None` if the connection is evicted first.
pub(crate) async fn unless_evicted<T>(
    permit: &mut Option<AdmissionPermit>,
    mut work: impl Future<Output = T> + Unpin,
) -> Option<T> {
    poll_fn(|cx| match permit.as_mut().map(|permit| permit.poll_evicted(cx)) {
        Some(Poll::Ready(())) => Poll::Ready(None),
        Some(Poll::Pending) | None => Pin::new(&mut work).poll(cx).map(Some),
    })
    .await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_permit_is_released_when_its_connection_closes() {
        let a: IpAddr = [10, 0, 0, 1].into();
        let b: IpAddr = [10, 0, 0, 2].into();
        let limits = ConnectionLimits { total: Some(2), per_ip: Some(1), half_open: None };
        let admission = Admission::new(limits, HalfOpenLimit::new(None));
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
        let half_open = HalfOpenLimit::new(Some(2));
        let [admission, other] = [(); 2].map(|()| Admission::new(ConnectionLimits::default(), half_open.clone()));
        let mut permits: Vec<AdmissionPermit> = (0..2).map(|_| admission.admit(ip).unwrap()).collect();
        permits[0].mark_established();
        // The connections of another listener count too.
        permits.extend((0..3).map(|_| other.admit(ip).unwrap()));
        let is_replaced = |permit: &mut AdmissionPermit| poll_fn(|cx| permit.poll_evicted(cx)).now_or_never().is_some();
        let replaced: Vec<bool> = permits.iter_mut().map(is_replaced).collect();
        assert_eq!(Vec::from_iter(permits.iter_mut().map(is_replaced)), replaced, "it can be asked again");
        assert_eq!(replaced, [false, true, true, false, false]);
    }
}
