//! The authenticated principal on whose behalf a request is made.

use std::net::SocketAddr;
use std::sync::Arc;

use policies::acls::Principal;

/// The sender of a request. The listeners create one for each connection or request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    role: Option<Arc<str>>,
    original_principal: Option<Arc<str>>,
    address: Option<SocketAddr>,
}

impl Caller {
    /// Creates a caller. `role` is the authenticated role, or `None` if authentication is disabled.
    /// `original_principal` is the client on whose behalf a proxy acts.
    #[must_use]
    pub fn new(role: Option<Arc<str>>, original_principal: Option<Arc<str>>, address: Option<SocketAddr>) -> Caller {
        Caller { role, original_principal, address }
    }

    /// Returns the authenticated role, or `None` if authentication is disabled. Behind a proxy, this is the proxy's
    /// role.
    #[must_use]
    pub fn role(&self) -> Option<&str> {
        self.role.as_deref()
    }

    /// Returns the role of the client behind a proxy. Both it and [`Caller::role`] must have a permission.
    #[must_use]
    pub fn original_principal(&self) -> Option<&str> {
        self.original_principal.as_deref()
    }

    /// Returns everyone who must have a permission: the authenticated role, and the client behind a proxy.
    pub fn principals(&self) -> impl Iterator<Item = Principal<'_>> {
        let own = self.role().map(|role| Principal { role, host: self.address.map(|address| address.ip()) });
        own.into_iter().chain(self.original_principal().map(|role| Principal { role, host: None }))
    }

    /// Returns the peer address of the caller's connection, if it is known.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}
