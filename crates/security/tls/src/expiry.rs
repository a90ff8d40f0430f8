//! Knows until when the certificates are valid that this process uses, whichever port or connection has loaded them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;

use crate::{Identity, files, x509};

static REGISTRY: Mutex<Registry> = Mutex::new(Registry { users: Vec::new(), kept: None });

/// The period in which a file of certificates is valid. The times count from the Unix epoch.
///
/// A chain ends with the first of its certificates. A file of trusted certificates ends with the last, because it has
/// both the old and the new CA during a rotation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Validity {
    pub file: PathBuf,
    pub not_after: Duration,
    pub not_before: Duration,
}

/// The files of one acceptor or connector.
pub(crate) struct Sources {
    pub(crate) identity: Option<Identity>,
    pub(crate) trusted: Option<PathBuf>,
}

/// An acceptor or connector.
pub(crate) trait User: Send + Sync {
    /// Returns what the next handshake would use.
    fn validities(&self) -> Vec<Validity>;
}

struct Registry {
    users: Vec<Weak<dyn User>>,
    /// See [`keep_certificates`].
    kept: Option<Vec<Arc<dyn User>>>,
}

/// Returns each file that an existing [`ServerTls`](crate::ServerTls) or [`ClientTls`](crate::ClientTls) has loaded, once.
/// Changed files are reloaded first if that is due. The system's CA certificates are left out.
pub fn certificates_in_use() -> Vec<Validity> {
    let users = Vec::from_iter(REGISTRY.lock().users.iter().filter_map(Weak::upgrade));
    let mut all = Vec::from_iter(users.iter().flat_map(|user| user.validities()));
    // Of two versions of a file, the one that ends first stays.
    all.sort();
    all.dedup_by(|later, first| later.file == first.file);
    all
}

/// Makes all that is loaded from now on count as in use until the process ends. This is for a command that only checks
/// a configuration.
pub fn keep_certificates() {
    REGISTRY.lock().kept.get_or_insert_default();
}

pub(crate) fn register(user: Arc<dyn User>) {
    let mut registry = REGISTRY.lock();
    registry.users.retain(|user| user.strong_count() > 0);
    registry.users.push(Arc::downgrade(&user));
    if let Some(kept) = &mut registry.kept {
        kept.push(user);
    }
}

impl Sources {
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.identity.iter().flat_map(|identity| [&identity.certificates, &identity.key]).chain(&self.trusted)
    }

    /// Leaves out what cannot be read, because loading has reported that.
    pub(crate) fn validities(&self) -> Vec<Validity> {
        let of_chain = self.identity.as_ref().and_then(|Identity { certificates: file, .. }| {
            each(file, &files::certificates(file, |store| store.chain).ok()?).min()
        });
        let of_trusted = self
            .trusted
            .as_ref()
            .and_then(|file| each(file, &files::certificates(file, |store| store.trusted).ok()?).max());
        of_chain.into_iter().chain(of_trusted).collect()
    }
}

fn each(file: &Path, certificates: &[CertificateDer<'_>]) -> impl Iterator<Item = Validity> {
    certificates.iter().filter_map(|certificate| x509::parse(certificate)).map(|certificate| {
        let validity = certificate.tbs_certificate().validity();
        Validity {
            file: file.to_owned(),
            not_after: validity.not_after.to_unix_duration(),
            not_before: validity.not_before.to_unix_duration(),
        }
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;
    use crate::{ClientSettings, ClientTls};

    /// Returns certificates that end at the start of these years.
    fn pem(key: &KeyPair, years: &[i32]) -> String {
        let one = |year: &i32| {
            let mut params = CertificateParams::default();
            params.not_after = date_time_ymd(*year, 1, 1);
            params.self_signed(key).unwrap().pem()
        };
        years.iter().map(one).collect()
    }

    #[test]
    fn what_is_loaded_counts_for_as_long_as_it_is_used() {
        let (folder, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        let path = |name: &str| folder.path().join(name);
        let write = |name: &str, text: String| std::fs::write(path(name), text).unwrap();
        let years = || {
            let own = certificates_in_use().into_iter().filter(|one| one.file.starts_with(folder.path()));
            Vec::from_iter(own.map(|one| 1970 + one.not_after.as_secs() / (365 * 86_400)))
        };
        let open = |refresh| {
            let identity = Some(Identity { certificates: path("chain"), key: path("key") });
            ClientTls::new(ClientSettings { identity, trusted: Some(path("trusted")), refresh, ..Default::default() })
        };
        write("key", key.serialize_pem());
        write("chain", pem(&key, &[2032, 2031]));
        write("trusted", pem(&key, &[2020, 2040]));
        let (reloading, fixed) = (open(Some(Duration::ZERO)).unwrap(), open(Some(Duration::MAX)).unwrap());
        assert_eq!(years(), [2031, 2040]);

        write("chain", pem(&key, &[2035]));
        assert_eq!(years(), [2031, 2040], "one connector still has the old chain");
        drop(fixed);
        assert_eq!(years(), [2035, 2040]);

        write("chain", pem(&KeyPair::generate().unwrap(), &[2039, 2039]));
        assert_eq!(years(), [2035, 2040], "a chain for another key is not loaded");
        drop(reloading);
        assert!(years().is_empty());
    }
}
