//! The authenticated principal on whose behalf a request is made.
//!
//! A client may have several roles. The first is its name, which logs show and which owns sessions and transactions.
//! All of them together are a *role list*: one text, which is stored and passed between brokers wherever a role is. A
//! single role is its own list.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use policies::acls::{Acl, Principal};

/// Begins a list of several roles. No client can authenticate with such a role, and earlier releases find no grant for it.
const LIST_PREFIX: &str = "hulse-internal:roles-1:";

/// Separates the roles of a list. Authentication refuses a list with a role that contains it.
const SEPARATOR: char = '\n';

/// The sender of a request. The listeners create one for each connection or request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    role: Option<Arc<str>>,
    original_principal: Option<Arc<str>>,
    address: Option<SocketAddr>,
    user: Option<Arc<UserNode>>,
}

/// The node of a stored user in the metadata store. A later user of that name has the same role, and is somebody else.
#[derive(Debug)]
pub struct UserNode {
    pub path: String,
    pub incarnation: u64,
    /// The broker's count of its reads of rights when it last found the node, or 0.
    pub found_after: AtomicU64,
}

impl PartialEq for UserNode {
    fn eq(&self, other: &UserNode) -> bool {
        self.path == other.path && self.incarnation == other.incarnation
    }
}

impl Eq for UserNode {}

impl Caller {
    /// Creates a caller. `role` is the authenticated role list, or `None` if authentication is disabled.
    /// `original_principal` is that of the client on whose behalf a proxy acts.
    #[must_use]
    pub fn new(role: Option<Arc<str>>, original_principal: Option<Arc<str>>, address: Option<SocketAddr>) -> Caller {
        Caller { role, original_principal, address, user: None }
    }

    /// Ties the caller to the stored user whose password it has shown, by the path and the incarnation of its node.
    #[must_use]
    pub fn with_user(self, node: Option<(String, u64)>) -> Caller {
        let user = node.map(|(path, incarnation)| UserNode { path, incarnation, found_after: AtomicU64::new(0) });
        Caller { user: user.map(Arc::new), ..self }
    }

    /// Returns the node without which the caller has no granted rights.
    #[must_use]
    pub fn user(&self) -> Option<&UserNode> {
        self.user.as_deref()
    }

    /// Returns the authenticated role, or `None` if authentication is disabled. Behind a proxy, this is the proxy's
    /// role.
    #[must_use]
    pub fn role(&self) -> Option<&str> {
        self.role.as_deref().map(first_role)
    }

    /// Returns the role of the client behind a proxy. Both it and [`Caller::role`] must have a permission.
    #[must_use]
    pub fn original_principal(&self) -> Option<&str> {
        self.original_principal.as_deref().map(first_role)
    }

    /// Returns the role list that begins with [`Caller::role`]. Whatever acts for the caller later or elsewhere needs it.
    #[must_use]
    pub fn roles(&self) -> Option<&str> {
        self.role.as_deref()
    }

    /// Returns the role list that begins with [`Caller::original_principal`].
    #[must_use]
    pub fn original_roles(&self) -> Option<&str> {
        self.original_principal.as_deref()
    }

    /// Returns everyone who must have a permission, each with all its roles: the peer, and the client behind a proxy.
    pub fn principals(&self) -> impl Iterator<Item = impl Iterator<Item = Principal<'_>> + Clone> {
        let lists = [(self.roles(), self.address.map(|address| address.ip())), (self.original_roles(), None)];
        lists.into_iter().filter_map(|(list, host)| Some(roles_in(list?).map(move |role| Principal { role, host })))
    }

    /// Whether an ACL is about one of the client's roles. Those of a proxy do not count.
    #[must_use]
    pub fn is_named_by(&self, acl: &Acl) -> bool {
        self.principals().last().is_some_and(|mut roles| roles.any(|role| acl.names(role)))
    }

    /// Returns the peer address of the caller's connection, if it is known.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

/// Returns the role list of a client.
#[must_use]
pub fn role_list(first: &Arc<str>, others: &[String]) -> Arc<str> {
    if others.is_empty() {
        return Arc::clone(first);
    }
    format!("{LIST_PREFIX}{first}{SEPARATOR}{}", others.join(&SEPARATOR.to_string())).into()
}

/// Returns the name of the client that has a role list.
#[must_use]
pub fn first_role(list: &str) -> &str {
    roles_in(list).next().unwrap_or(list)
}

fn roles_in(list: &str) -> impl Iterator<Item = &str> + Clone {
    let several = list.strip_prefix(LIST_PREFIX);
    several.unwrap_or(list).splitn(if several.is_some() { usize::MAX } else { 1 }, SEPARATOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_list_has_its_golden_text() {
        for (roles, golden) in [(&["a\nb"][..], "a\nb"), (&["c", "a", "b"], "hulse-internal:roles-1:c\na\nb")] {
            let others = Vec::from_iter(roles[1..].iter().map(ToString::to_string));
            assert_eq!(&*role_list(&roles[0].into(), &others), golden);
            assert_eq!(Vec::from_iter(roles_in(golden)), roles);
        }
    }
}
