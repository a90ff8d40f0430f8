//! Value types of the authorization keys, and checks that security keys are set together with their switches. A switch
//! is the boolean key that enables a feature, such as `authenticationEnabled`.

use std::collections::BTreeSet;

use authorization::Authorization;

use super::table::Parse;
use super::{ConfigError, ServingKeys, Values};

/// A comma-separated list of roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roles(pub BTreeSet<String>);

impl Parse for Roles {
    const EXPECTED: &'static str = "roles, separated by commas";
    fn parse(text: &str) -> Option<Self> {
        let roles = text.split(',').map(str::trim).filter(|role| !role.is_empty());
        Some(Self(roles.map(str::to_owned).collect()))
    }
}

const PROVIDER: &str = "org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider";
const MULTI_ROLES_PROVIDER: &str = "org.apache.pulsar.broker.authorization.MultiRolesTokenAuthorizationProvider";

/// The value of `authorizationProvider`. The two differ only in the roles that authentication takes from a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    SingleRole,
    MultiRoles,
}

impl Parse for Provider {
    const EXPECTED: &'static str = "org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider, or \
        MultiRolesTokenAuthorizationProvider of the same package";
    fn parse(text: &str) -> Option<Self> {
        match text {
            PROVIDER => Some(Self::SingleRole),
            MULTI_ROLES_PROVIDER => Some(Self::MultiRoles),
            _ => None,
        }
    }
}

/// Returns the authorization settings, or `None` if authorization is disabled.
pub(crate) fn authorization(keys: &ServingKeys) -> Option<Authorization> {
    let (Provider::SingleRole | Provider::MultiRoles) = keys.authorization_provider;
    keys.authorization_enabled.then(|| Authorization {
        super_users: keys.super_user_roles.0.clone(),
        read_only: keys.read_only_roles.0.clone(),
        wildcards: keys.authorization_allow_wildcards_matching,
    })
}

/// Security keys that an operator relies on, each with the switch without which it is not enforced.
const DEPENDENT_KEYS: [(&str, &str); 8] = [
    ("authenticateMetricsEndpoint", "authenticationEnabled"),
    ("authenticationProviders", "authenticationEnabled"),
    ("tokenSecretKey", "authenticationEnabled"),
    ("tokenPublicKey", "authenticationEnabled"),
    ("basicAuthConf", "authenticationEnabled"),
    ("openIDAllowedTokenIssuers", "authenticationEnabled"),
    ("superUserRoles", "authorizationEnabled"),
    ("readOnlyRoles", "authorizationEnabled"),
];

/// Rejects a security key whose switch is not set, and authorization without authentication, which would refuse every
/// client.
pub(crate) fn check(values: &Values) -> Result<(), ConfigError> {
    let is_on = |key| values.text(key).is_some_and(|text| text.eq_ignore_ascii_case("true"));
    if is_on("authorizationEnabled") && !is_on("authenticationEnabled") {
        return Err(ConfigError::AuthorizationWithoutAuthentication);
    }
    let is_set = |key| values.text(key).is_some_and(|text| !text.is_empty());
    // A bookie guards its metrics without the switch of a broker.
    let needs_switch = |key, switch| values.is_used(switch) || !values.is_used(key);
    let mut dependent = DEPENDENT_KEYS.into_iter().filter(|(key, switch)| needs_switch(*key, *switch));
    match dependent.find(|(key, switch)| is_set(*key) && !values.is_off(key) && !is_set(*switch)) {
        Some((key, switch)) => Err(ConfigError::SwitchNotSet { key, switch }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProcessKind;

    fn read(sets: &str) -> Result<Option<Authorization>, String> {
        let all: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        let values =
            Values::collect(ProcessKind::Broker, None, std::iter::empty(), &all).map_err(|error| error.to_string())?;
        ServingKeys::parse(&values).map(|keys| authorization(&keys)).map_err(|error| error.to_string())
    }

    #[test]
    fn security_keys_need_their_switches_and_the_default_provider() {
        for (key, switch) in DEPENDENT_KEYS {
            let refusal = read(&format!("{key}=a")).unwrap_err();
            assert!(refusal.contains(&format!("{switch}=true")), "{refusal}");
            assert_eq!(read(&format!("{key}=a {switch}=false")), Ok(None));
        }
        assert_eq!(read("authorizationEnabled=false"), Ok(None));
        let refusal = read("authorizationEnabled=true superUserRoles=a").unwrap_err();
        assert!(refusal.contains("authenticationEnabled=true"), "{refusal}");
        let refusal = read("authorizationProvider=org.example.Mine").unwrap_err();
        assert!(refusal.contains(PROVIDER), "{refusal}");
    }

    #[test]
    fn roles_are_separated_by_commas() {
        let roles = |text| Roles::parse(text).unwrap().0.into_iter().collect::<Vec<_>>();
        assert_eq!(roles(" a, b ,,a "), ["a", "b"]);
        assert!(roles("").is_empty());
    }
}
