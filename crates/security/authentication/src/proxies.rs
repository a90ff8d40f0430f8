//! Who may ask in the name of somebody else.

use crate::Refused;

/// Settings of those who pass on what others ask.
#[derive(Clone, Debug, Default)]
pub struct ProxySettings {
    /// `proxyRoles`
    pub roles: Vec<String>,
    /// `authorizationEnabled`: without it, nobody's name makes a difference, and none is looked at.
    pub are_checked: bool,
    /// `authenticateOriginalAuthData`: a proxy's word is not enough, it has to pass on the credentials as well.
    pub original_proves_itself: bool,
}

/// Whether somebody who is no proxy may name himself as the one he asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnName {
    Allowed,
    Refused,
}

impl ProxySettings {
    pub(crate) fn is_proxy(&self, role: &str) -> bool {
        self.roles.iter().any(|proxy| proxy == role)
    }

    pub(crate) fn check(&self, role: &str, original: Option<&str>, own_name: OwnName) -> Result<(), Refused> {
        if !self.are_checked {
            return Ok(());
        }
        let original = original.filter(|original| !original.trim().is_empty());
        match (self.is_proxy(role), original) {
            (true, None) => Err(Refused::new("a proxy has to say for whom it asks")),
            (true, Some(original)) if self.is_proxy(original) => Err(Refused::new("a proxy asks for another proxy")),
            (true, Some(_)) | (false, None) => Ok(()),
            (false, Some(original)) if original == role && own_name == OwnName::Allowed => Ok(()),
            (false, Some(_)) => Err(Refused::new("it names somebody for whom it asks, and is not one of proxyRoles")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_proxies_ask_for_others() {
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
            let check = |are_checked| settings(are_checked).check(role, original, OwnName::Refused).is_ok();
            assert_eq!(check(true), is_fine, "{role} {original:?}");
            assert!(check(false));
        }
        let own = |own_name| settings(true).check("reader", Some("reader"), own_name).is_ok();
        assert!(own(OwnName::Allowed) && !own(OwnName::Refused));
    }
}
