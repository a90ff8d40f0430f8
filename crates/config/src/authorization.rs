//! Who may do what: the types of its keys, and what they need beside them.

use std::collections::BTreeSet;

use authorization::Authorization;

use super::table::Parse;
use super::{ConfigError, Serving, Values};

/// Roles, separated by commas.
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

/// Whose rules count. There are those of the original's default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Provider;

impl Parse for Provider {
    const EXPECTED: &'static str =
        "org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider, which is built in; there are no others";
    fn parse(text: &str) -> Option<Self> {
        (text == PROVIDER).then_some(Self)
    }
}

/// `None`: nobody is asked for rights.
pub(crate) fn authorization(keys: &Serving) -> Option<Authorization> {
    let Provider = keys.authorization_provider;
    keys.authorization_enabled.then(|| Authorization {
        super_users: keys.super_user_roles.0.clone(),
        wildcards: keys.authorization_allow_wildcards_matching,
    })
}

/// Keys that somebody counts on, each with the switch without which it keeps nobody out.
const DETAILS: [(&str, &str); 7] = [
    ("authenticateMetricsEndpoint", "authenticationEnabled"),
    ("authenticationProviders", "authenticationEnabled"),
    ("tokenSecretKey", "authenticationEnabled"),
    ("tokenPublicKey", "authenticationEnabled"),
    ("basicAuthConf", "authenticationEnabled"),
    ("openIDAllowedTokenIssuers", "authenticationEnabled"),
    ("superUserRoles", "authorizationEnabled"),
];

/// Refuses details without their switch, and to ask for rights where nobody is asked who he is: everybody would be turned away.
pub(crate) fn check(values: &Values) -> Result<(), ConfigError> {
    let is_on = |key| values.text(key).is_some_and(|text| text.eq_ignore_ascii_case("true"));
    if is_on("authorizationEnabled") && !is_on("authenticationEnabled") {
        return Err(ConfigError::RightsOfNobody);
    }
    let is_set = |key| values.text(key).is_some_and(|text| !text.is_empty());
    match DETAILS.into_iter().find(|(key, switch)| is_set(*key) && !values.is_off(key) && !is_set(*switch)) {
        Some((key, switch)) => Err(ConfigError::Unsaid { key, switch }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Of;

    fn read(sets: &str) -> Result<Option<Authorization>, String> {
        let all: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        let values = Values::collect(Of::Broker, None, std::iter::empty(), &all).map_err(|error| error.to_string())?;
        Serving::parse(&values).map(|keys| authorization(&keys)).map_err(|error| error.to_string())
    }

    #[test]
    fn rights_are_asked_for_when_it_is_known_who_asks() {
        for (key, switch) in DETAILS {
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
    fn roles_stand_between_commas() {
        let roles = |text| Roles::parse(text).unwrap().0.into_iter().collect::<Vec<_>>();
        assert_eq!(roles(" a, b ,,a "), ["a", "b"]);
        assert!(roles("").is_empty());
    }
}
