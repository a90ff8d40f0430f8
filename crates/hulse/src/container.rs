//! The defaults that differ in Hulse's container images.
//!
//! They follow from a variable, because a user who adds an option replaces the whole command of the image.

#[cfg(feature = "cli")]
pub(crate) mod entry;
#[cfg(feature = "cli")]
pub(crate) mod pod;

use std::env;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

const VOLUME_VARIABLE: &str = "HULSE_CONTAINER_VOLUME";

/// The directory that has `bin`, `conf` and `data` in Pulsar's image, and in Hulse's.
const PULSAR_HOME: &str = "/pulsar";

/// Returns the default data directory of the command `name`.
pub(crate) fn default_data_dir(name: &str) -> PathBuf {
    let relative = Path::new("data").join(name);
    // The images of 0.4.0 and earlier used the relative directory, so it may hold the data.
    volume().filter(|_| matches!(relative.try_exists(), Ok(false))).map_or(relative, |volume| volume.join(name))
}

/// Whether the process runs in one of Hulse's images.
pub(crate) fn is_image() -> bool {
    volume().is_some()
}

/// Whether the host decides who reaches the ports, by publishing them. In Kubernetes, other pods reach every port.
pub(crate) fn has_published_ports() -> bool {
    volume().is_some() && !is_in_kubernetes()
}

/// Whether a client is in another container of the same network, where `localhost` does not lead to this one. Clients of
/// a published port come from the gateway or through it.
pub(crate) fn is_sibling(peer: IpAddr) -> bool {
    has_published_ports() && matches!(peer, IpAddr::V4(peer) if platform::sockets::is_neighbour(peer))
}

/// Whether this is one of the links with which a new volume begins, so that `bin/pulsar-admin` is found from there.
pub(crate) fn is_link_of_image(path: &Path) -> bool {
    path.read_link().is_ok_and(|to| ["bin", "conf"].iter().any(|name| to == Path::new(PULSAR_HOME).join(name)))
}

/// Returns the way out, if the message of an error says that the volume may not be used.
pub(crate) fn advice(error: &str) -> Option<String> {
    let volume = volume()?.display().to_string();
    let user = format!("{}:{}", rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    (error.contains("Permission denied") && error.contains(&volume)).then(|| {
        if is_in_kubernetes() {
            return format!(
                "The container runs as the user {user}. Set `securityContext.fsGroup` of the pod, so that Kubernetes \
                 lets it write to the volume at {volume}."
            );
        }
        format!(
            "The container runs as the user {user}. On the host, give that user the directory that is mounted at \
             {volume} with `sudo chown -R {user} DIRECTORY`, or run the container as its owner with `--user`. With \
             SELinux, also add `:Z` to the mount."
        )
    })
}

fn is_in_kubernetes() -> bool {
    env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

fn volume() -> Option<PathBuf> {
    env::var_os(VOLUME_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}
