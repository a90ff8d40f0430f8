//! The files of a table, in a directory or a bucket. A write is durable when it returns.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use connector::{Config, Error, InvalidConfig};
use reqwest::{Method, StatusCode};
use uuid::Uuid;

use crate::s3::{Bucket, Vended};

pub(crate) struct Storage {
    /// The URL below which all files are, without a slash at its end.
    pub root: String,
    bucket: Option<Bucket>,
}

impl Storage {
    pub(crate) fn new(config: &Config) -> Result<Self, InvalidConfig> {
        let (base, bucket) = match (config.optional("directory"), Bucket::new(config)?) {
            (Some(directory), None) => (format!("file://{}", directory.trim_end_matches('/')), None),
            (None, Some(bucket)) => (format!("s3://{}", config.text("bucket")), Some(bucket)),
            _ => return Err("give either `directory` or `bucket`".into()),
        };
        let root = format!("{base}/{}", config.text("pathPrefix").trim_matches('/'));
        Ok(Storage { root: root.trim_end_matches('/').to_owned(), bucket })
    }

    pub(crate) fn connect(&mut self) -> Result<(), Error> {
        self.bucket.as_mut().map_or(Ok(()), Bucket::connect)
    }

    /// Returns whether the catalog must provide the credentials.
    pub(crate) fn is_vended(&self) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| bucket.is_vended)
    }

    /// Takes the credentials and the encryption of a table, as far as the configuration has none.
    pub(crate) fn accept(&self, vended: &Vended) -> Result<(), Error> {
        self.bucket.as_ref().map_or(Ok(()), |bucket| bucket.accept(vended))
    }

    /// Returns the path of a file, or the key of an object.
    pub(crate) fn path<'a>(&self, location: &'a str) -> Result<&'a str, Error> {
        let schemes: &[&str] = if self.bucket.is_some() { &["s3://", "s3a://"] } else { &["file://", "file:", ""] };
        let root = self.root.split_once("://").unwrap_or_default().1;
        let path = schemes.iter().find_map(|scheme| location.strip_prefix(scheme)).filter(|path| {
            path.strip_prefix(root).is_some_and(|rest| rest.starts_with('/'))
                && path.split('/').all(|part| part != "..")
        });
        let path = path
            .ok_or_else(|| Error::Unavailable(format!("the table has files at {location}, outside {}", self.root)))?;
        Ok(if self.bucket.is_some() { path.split_once('/').unwrap_or_default().1 } else { path })
    }

    pub(crate) async fn read(&self, location: &str) -> Result<Option<Vec<u8>>, Error> {
        let path = self.path(location)?;
        let Some(bucket) = &self.bucket else {
            return on_disk("read", path, |path| unless(ErrorKind::NotFound, fs::read(path))).await;
        };
        let reply = bucket.read(Method::GET, path).await?;
        if reply.status == StatusCode::NOT_FOUND && !reply.contains("NoSuchBucket") {
            return Ok(None);
        }
        Ok(Some(reply.successful()?.body))
    }

    /// Returns the first of some files that does not exist.
    pub(crate) async fn missing<'a>(&self, all: impl Iterator<Item = &'a String>) -> Result<Option<&'a str>, Error> {
        for location in all {
            let path = self.path(location)?;
            let exists = match &self.bucket {
                Some(bucket) => bucket.exists(path).await?,
                None => on_disk("find", path, Path::try_exists).await?,
            };
            if !exists {
                return Ok(Some(location));
            }
        }
        Ok(None)
    }

    /// Returns whether a directory is known to contain nothing.
    pub(crate) async fn is_unused(&self, location: &str) -> bool {
        let Ok(path) = self.path(location) else { return false };
        let is_empty = |path: &Path| -> io::Result<bool> {
            Ok(unless(ErrorKind::NotFound, fs::read_dir(path))?.is_none_or(|mut entries| entries.next().is_none()))
        };
        match &self.bucket {
            Some(bucket) => bucket.is_unused(path).await == Ok(true),
            None => on_disk("list", path, is_empty).await == Ok(true),
        }
    }

    /// Writes a file whose name is unique, and which nobody reads before this returns.
    pub(crate) async fn write(&self, location: &str, bytes: Vec<u8>) -> Result<(), Error> {
        let path = self.path(location)?;
        match &self.bucket {
            Some(bucket) => bucket.put(path, Vec::new(), bytes).await?.successful().map(drop),
            None => on_disk("write", path, move |path| write_file(path, &bytes).and_then(|()| sync_parent(path))).await,
        }
    }

    /// Creates a whole file in one step. Returns false if it exists.
    pub(crate) async fn create(&self, location: &str, bytes: Vec<u8>) -> Result<bool, Error> {
        let path = self.path(location)?;
        if let Some(bucket) = &self.bucket {
            let reply = bucket.put(path, vec![("if-none-match".into(), "*".into())], bytes).await?;
            return if matches!(reply.status.as_u16(), 409 | 412) {
                Ok(false)
            } else {
                reply.successful().map(|_| true)
            };
        }
        let create = move |path: &Path| {
            let draft = path.with_extension(Uuid::new_v4().to_string());
            write_file(&draft, &bytes)?;
            let linked = unless(ErrorKind::AlreadyExists, fs::hard_link(&draft, path))?;
            fs::remove_file(draft)?;
            sync_parent(path).map(|()| linked.is_some())
        };
        on_disk("create", path, create).await
    }

    /// Makes a file durable whose creator may have been killed before it did.
    pub(crate) async fn sync(&self, location: &str) -> Result<(), Error> {
        if self.bucket.is_some() { Ok(()) } else { on_disk("sync", self.path(location)?, sync_parent).await }
    }

    /// Moves a file, unless it is gone. Several processes may do so at once.
    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let (from, to) = (self.path(from)?, self.path(to)?);
        if let Some(bucket) = &self.bucket {
            return bucket.rename(from, to).await;
        }
        let to = PathBuf::from(to);
        let rename = move |from: &Path| {
            create_parents(&to)?;
            unless(ErrorKind::NotFound, fs::rename(from, &to))?;
            sync_parent(&to)
        };
        on_disk("move", from, rename).await
    }
}

async fn on_disk<T: Send + 'static>(
    verb: &str,
    path: &str,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let owned = PathBuf::from(path);
    let outcome = tokio::task::spawn_blocking(move || work(&owned)).await.unwrap_or_else(|error| Err(error.into()));
    outcome.map_err(|error| Error::unavailable(&format!("cannot {verb} {path}"), &error))
}

fn unless<T>(kind: ErrorKind, outcome: io::Result<T>) -> io::Result<Option<T>> {
    outcome.map(Some).or_else(|error| if error.kind() == kind { Ok(None) } else { Err(error) })
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    create_parents(path)?;
    let mut file = File::create_new(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

fn create_parents(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|parent| !parent.exists()) else { return Ok(()) };
    create_parents(parent)?;
    unless(ErrorKind::AlreadyExists, fs::create_dir(parent))?;
    sync_parent(parent)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}
