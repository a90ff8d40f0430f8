use std::net::SocketAddr;
use std::sync::Arc;

/// Who asks. Made by the doors, once for a connection or a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    role: Option<Arc<str>>,
    original: Option<Arc<str>>,
    address: Option<SocketAddr>,
}

impl Caller {
    /// `role`: who has proven to be himself, `None` when authentication is off. `original`: for whom a proxy says to ask.
    #[must_use]
    pub fn new(role: Option<Arc<str>>, original: Option<Arc<str>>, address: Option<SocketAddr>) -> Caller {
        Caller { role, original, address }
    }

    #[must_use]
    pub fn role(&self) -> Option<&str> {
        self.role.as_deref()
    }

    /// The principal behind a proxy. Both have to hold a right: see [`Caller::role`].
    #[must_use]
    pub fn original(&self) -> Option<&str> {
        self.original.as_deref()
    }

    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}
