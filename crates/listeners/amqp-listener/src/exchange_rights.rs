//! ACLs on exchanges. As on RabbitMQ, a role that may write to one needs no permission on the queues that are bound to it.

use broker::api::Session;
use broker::api::acls::{Acls, Kind};
use tokio::sync::watch;

use crate::routing::Routed;
use crate::vhost::VirtualHost;

/// Knows whether ACLs on exchanges concern a connection. Only then does it need separate producers for each exchange.
#[derive(Clone)]
pub(crate) struct ExchangeRights {
    /// `None` once `may_apply` is final.
    changes: Option<watch::Receiver<()>>,
    may_apply: bool,
}

/// Returns the exchange whose ACLs count for the queues of a message. There is none if the message names a queue itself,
/// which it can do if the default exchange is an alternate one.
pub(crate) fn covering<'a>(vhost: &VirtualHost, message: &Routed<'a>) -> Option<&'a str> {
    let is_checked = vhost.broker().is_authorization_enabled() && !message.exchange.is_empty();
    (is_checked && vhost.route_unbound(message).is_empty()).then_some(message.exchange)
}

impl ExchangeRights {
    pub(crate) fn new(vhost: &VirtualHost) -> ExchangeRights {
        let mut changes = vhost.broker().is_authorization_enabled().then(|| vhost.broker().watch_permission_changes());
        changes.iter_mut().for_each(watch::Receiver::mark_changed);
        ExchangeRights { changes, may_apply: false }
    }

    /// Whether [`Self::refresh`] must come before [`Self::covering`].
    #[inline]
    pub(crate) fn is_stale(&self) -> bool {
        self.changes.as_ref().is_some_and(|changes| matches!(changes.has_changed(), Ok(true)))
    }

    /// This is cancel-safe.
    pub(crate) async fn refresh(&mut self, vhost: &VirtualHost, session: &Session) {
        let Some(mut changes) = self.changes.clone() else { return };
        changes.mark_unchanged();
        let is_named = |acls: Acls| {
            acls.as_slice().iter().any(|acl| acl.pattern.kind == Kind::Exchange && session.caller().is_named_by(acl))
        };
        // The producers make the decision, so a wrong `true` allows nothing.
        self.may_apply = vhost.broker().acls(&vhost.namespace).await.ok().is_none_or(is_named);
        self.changes = (!self.may_apply).then_some(changes);
    }

    /// Like [`covering`], if it can make a difference.
    #[inline]
    pub(crate) fn covering<'a>(&self, vhost: &VirtualHost, message: &Routed<'a>) -> Option<&'a str> {
        if self.may_apply { covering(vhost, message) } else { None }
    }
}
