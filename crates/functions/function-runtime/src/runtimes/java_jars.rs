//! Fetches Pulsar's runtime for Java functions from a Maven repository.
//!
//! `java/jars.txt` lists the files with their SHA-256 checksums, so the repository need not be trusted.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http_client::{Limits, Request};
use ring::digest::{SHA256, digest};
use tls::{ClientSettings, ClientTls};

/// The default repository.
pub const MAVEN_CENTRAL: &str = "https://repo.maven.apache.org/maven2";

const JARS: &str = include_str!("../../java/jars.txt");
const LIMITS: Limits = Limits { time: Duration::from_secs(600), response_bytes: 64 << 20 };
const PARALLEL_DOWNLOADS: usize = 4;
const MAX_REDIRECTS: usize = 5;

/// What [`install_java_jars`] has done so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct JavaInstallation {
    pub jars: usize,
    pub total_jars: usize,
    pub fetched_bytes: usize,
}

/// Why [`install_java_jars`] has stopped. `path` is that of a jar in the repository.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("cannot create {}: {error}", directory.display())]
    CreateDirectory { directory: PathBuf, error: io::Error },
    #[error("cannot fetch {path}: {reason}; --repository names a mirror")]
    Fetch { path: String, reason: String },
    #[error("the repository's {path} does not have the SHA-256 checksum {checksum}; use another repository")]
    Checksum { path: String, checksum: String },
    #[error("cannot write {}: {error}", file.display())]
    Write { file: PathBuf, error: io::Error },
}

/// The directory in which the jars are expected unless a setting names another.
pub fn default_java_jars() -> PathBuf {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let data = variable("XDG_DATA_HOME").or_else(|| Some(variable("HOME")?.join(".local/share")));
    data.unwrap_or_else(|| "/var/lib".into()).join("hulse/java-runtime-4.0.1")
}

/// Puts the jars into `directory`. `repository` is a URL, or a directory with Maven's layout. Jars that are there and
/// intact are kept, so an interrupted run can be repeated.
///
/// # Errors
/// A jar cannot be fetched or written, or has the wrong checksum. A worker does not use an incomplete directory.
pub async fn install_java_jars(
    repository: &str,
    directory: &Path,
    mut on_progress: impl FnMut(JavaInstallation),
) -> Result<JavaInstallation, InstallError> {
    fs::create_dir_all(directory)
        .map_err(|error| InstallError::CreateDirectory { directory: directory.to_owned(), error })?;
    let tls = ClientTls::new(ClientSettings::default()).ok();
    let jars: Vec<(&str, &str)> =
        JARS.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once("  ")).collect();
    let mut done = JavaInstallation { total_jars: jars.len(), ..JavaInstallation::default() };
    // A worker recognizes the directory by the runtime's own jar, so that one comes last.
    let (last, others): (Vec<_>, Vec<_>) =
        jars.into_iter().partition(|(_, path)| path.contains("/pulsar-functions-runtime/"));
    for jars in [others, last] {
        let install = |(checksum, path)| install(repository, directory, checksum, path, tls.as_ref());
        let mut installed = stream::iter(jars).map(install).buffer_unordered(PARALLEL_DOWNLOADS);
        while let Some(fetched_bytes) = installed.next().await {
            done.fetched_bytes += fetched_bytes?;
            done.jars += 1;
            on_progress(done);
        }
    }
    Ok(done)
}

/// Installs one jar, and returns how many bytes were fetched for it.
async fn install(
    repository: &str,
    directory: &Path,
    checksum: &str,
    path: &str,
    tls: Option<&ClientTls>,
) -> Result<usize, InstallError> {
    let is_intact = |bytes: &[u8]| {
        digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>() == checksum
    };
    let file = directory.join(path.rsplit('/').next().unwrap_or(path));
    if fs::read(&file).is_ok_and(|bytes| is_intact(&bytes)) {
        return Ok(0);
    }
    let fetched = fetch(format!("{}/{path}", repository.trim_end_matches('/')), tls).await;
    let bytes = fetched.map_err(|reason| InstallError::Fetch { path: path.to_owned(), reason })?;
    if !is_intact(&bytes) {
        return Err(InstallError::Checksum { path: path.to_owned(), checksum: checksum.to_owned() });
    }
    let unfinished = file.with_extension("part");
    let written = fs::File::create(&unfinished).and_then(|mut new| new.write_all(&bytes).and_then(|()| new.sync_all()));
    let written = written.and_then(|()| fs::rename(&unfinished, &file));
    written.map(|()| bytes.len()).map_err(|error| InstallError::Write { file, error })
}

async fn fetch(mut url: String, tls: Option<&ClientTls>) -> Result<Vec<u8>, String> {
    if !url.starts_with("http://") && !url.starts_with("https://") {
        return fs::read(url.strip_prefix("file://").unwrap_or(&url)).map_err(|error| error.to_string());
    }
    for _ in 0..=MAX_REDIRECTS {
        let mut request = Request::get(&url);
        request.headers.insert(http_client::header::USER_AGENT, http_client::header::HeaderValue::from_static("hulse"));
        let answer =
            http_client::send(request, LIMITS, tls).await.map_err(|error| match std::error::Error::source(&error) {
                Some(cause) => format!("{error}: {cause}"),
                None => error.to_string(),
            })?;
        match answer.headers.get(http_client::header::LOCATION).and_then(|location| location.to_str().ok()) {
            _ if answer.status.is_success() => return Ok(answer.body.into()),
            Some(location) if answer.status.is_redirection() => url = location.to_owned(),
            _ => return Err(format!("the repository answered {}", answer.status)),
        }
    }
    Err("the repository redirects too often".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_jar_with_the_right_checksum_is_installed() {
        const OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let (repository, directory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let install = || install(repository.path().to_str().unwrap(), directory.path(), OF_ABC, "a.jar", None);
        fs::write(repository.path().join("a.jar"), "abd").unwrap();
        assert!(install().await.unwrap_err().to_string().contains("does not have the SHA-256 checksum"));
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
        fs::write(repository.path().join("a.jar"), "abc").unwrap();
        assert_eq!((install().await.unwrap(), install().await.unwrap()), (3, 0));
    }
}
