//! Which web pages and host names may use the loopback or published ports of this process.

use http_server::{OriginCheck, Site};
use hulse_config::ListenerConfig;

/// Returns the check for a broker, proxy or worker. It admits all if every request needs credentials, because a
/// foreign page has none.
pub(crate) fn for_clients(config: &ListenerConfig) -> OriginCheck {
    let keys = &config.authentication.keys;
    if keys.is_enabled && keys.anonymous_role.is_empty() {
        return OriginCheck::default();
    }
    allowing(&config.limits.allowed_origins.0)
}

/// Admits the `listed` sites and this machine's name.
pub(crate) fn allowing(listed: &[Site]) -> OriginCheck {
    let check = OriginCheck::allowing(listed.to_vec()).with_hosts(rustix::system::uname().nodename().to_str());
    if crate::container::has_published_ports() { check.with_published_ports() } else { check }
}
