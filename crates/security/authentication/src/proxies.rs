//! The rules for proxies, which act on behalf of another client, the original principal.

use crate::{AuthenticationError, INTERNAL_ROLE_PREFIX};

/// The settings for clients that connect through a proxy.
#[derive(Clone, Debug, Default)]
pub struct ProxySettings {
    /// `proxyRoles`
    pub roles: Vec<String>,
    /// Whether proxy roles are enforced, which follows `authorizationEnabled`. Without authorization the original
    /// principal makes no difference and is not checked.
    pub are_checked: bool,
    /// `authenticateOriginalAuthData`: a proxy must forward the original principal's credentials, not only its role.
    pub authenticate_original_principal: bool,
}

/// Whether a client that is not a proxy may name its own role as the original principal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfAsPrincipal {
    Allowed,
    Refused,
}

impl ProxySettings {
    pub(crate) fn is_proxy(&self, role: &str) -> bool {
        self.roles.iter().any(|proxy| proxy == role)
    }

    pub(crate) fn check(
        &self,
        role: &str,
        original: Option<&str>,
        self_as_principal: SelfAsPrincipal,
    ) -> Result<(), AuthenticationError> {
        if !self.are_checked {
            return Ok(());
        }
        let original = original.filter(|original| !original.trim().is_empty());
        match (self.is_proxy(role), original) {
            (true, None) => Err(AuthenticationError::new("a proxy must name the original principal")),
            (true, Some(original)) if self.is_proxy(original) => {
                Err(AuthenticationError::new("the original principal must not be a proxy role"))
            }
            (true, Some(original)) if original.starts_with(INTERNAL_ROLE_PREFIX) => {
                Err(AuthenticationError::new("the original principal is reserved for internal tokens"))
            }
            (true, Some(_)) | (false, None) => Ok(()),
            (false, Some(original)) if original == role && self_as_principal == SelfAsPrincipal::Allowed => Ok(()),
            (false, Some(_)) => Err(AuthenticationError::new(
                "the client names an original principal, but its role is not one of proxyRoles",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_proxies_act_on_behalf_of_others() {
        let settings = |are_checked| {
            let roles = vec!["proxy".to_owned(), "gateway".to_owned()];
            ProxySettings { roles, are_checked, ..Default::default() }
        };
        for (role, original, is_fine) in [
            ("reader", None, true),
            ("reader", Some(""), true),
            ("reader", Some("admin"), false),
            ("reader", Some("proxy"), false),
            ("proxy", None, false),
            ("proxy", Some(" "), false),
            ("proxy", Some("admin"), true),
            ("proxy", Some("proxy"), false),
            ("proxy", Some("gateway"), false),
        ] {
            let check = |are_checked| settings(are_checked).check(role, original, SelfAsPrincipal::Refused).is_ok();
            assert_eq!(check(true), is_fine, "{role} {original:?}");
            assert!(check(false));
        }
        let own = |own_name| settings(true).check("reader", Some("reader"), own_name).is_ok();
        assert!(own(SelfAsPrincipal::Allowed) && !own(SelfAsPrincipal::Refused));
    }
}
