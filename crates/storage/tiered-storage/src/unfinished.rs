//! Finds and aborts the uploads that a crash has left unfinished. They are invisible in a listing of objects, but take
//! space. `object_store` cannot list them.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{HttpClient, HttpRequest};
use object_store::gcp::GcpCredentialProvider;
use object_store::multipart::MultipartStore;
use reqwest::{StatusCode, Url};

use crate::client::{self, other};
use crate::xml;

/// How a store keeps unfinished uploads.
pub(crate) enum Unfinished {
    /// As multipart uploads of the S3 protocol, which Google Cloud Storage has too.
    Multipart { store: Arc<dyn MultipartStore>, bucket_url: String, folder: String, signer: Signer, http: HttpClient },
    /// As files named `NAME#NUMBER` in this directory.
    Files(PathBuf),
    /// Azure removes uncommitted blocks by itself after a week, and has no request for it.
    Expiring,
}

/// The credentials with which a listing is requested.
pub(crate) enum Signer {
    Aws { credentials: AwsCredentialProvider, region: String },
    Google(GcpCredentialProvider),
}

/// One unfinished upload.
pub(crate) struct Upload {
    /// The name of the object that it would have become.
    pub name: String,
    id: String,
}

impl Unfinished {
    /// Lists the unfinished uploads of objects whose names start with `prefix`. Returns `None` if the store does not
    /// permit or support that.
    pub(crate) async fn list(&self, prefix: &str) -> object_store::Result<Option<Vec<Upload>>> {
        match self {
            Unfinished::Multipart { bucket_url, folder, signer, http, .. } => {
                let mut uploads = list_multipart(http, signer, bucket_url, &format!("{folder}{prefix}")).await?;
                uploads.iter_mut().flatten().for_each(|upload| upload.name.replace_range(..folder.len(), ""));
                Ok(uploads)
            }
            Unfinished::Files(directory) => {
                let (directory, prefix) = (directory.clone(), prefix.to_owned());
                let list = move || {
                    let mut uploads = Vec::new();
                    // The folder of a key prefix is created with its first object.
                    if !directory.try_exists()? {
                        return Ok(Some(uploads));
                    }
                    for file in std::fs::read_dir(directory)? {
                        let file = file?.file_name();
                        let parts = file.to_str().and_then(|file| file.split_once('#'));
                        let parts = parts.filter(|(name, _)| name.starts_with(&prefix));
                        uploads.extend(parts.map(|(name, id)| Upload { name: name.to_owned(), id: id.to_owned() }));
                    }
                    Ok::<_, std::io::Error>(Some(uploads))
                };
                runtime::blocking("listing unfinished uploads", list).await?.map_err(other)
            }
            Unfinished::Expiring => Ok(Some(Vec::new())),
        }
    }

    /// Aborts an upload. Idempotent.
    pub(crate) async fn abort(&self, upload: &Upload) -> object_store::Result<()> {
        match self {
            Unfinished::Multipart { store, folder, .. } => {
                match store.abort_multipart(&format!("{folder}{}", upload.name).into(), &upload.id).await {
                    Err(object_store::Error::NotFound { .. }) => Ok(()),
                    aborted => aborted,
                }
            }
            Unfinished::Files(directory) => remove_staged([directory.join(&upload.name)]).await,
            Unfinished::Expiring => Ok(()),
        }
    }
}

/// Removes the unfinished uploads of these files without listing their directory, which has all offloaded ledgers.
///
/// An upload takes the lowest free number from 1 on, so only uploads of one file that run at the same time leave gaps.
pub(crate) async fn remove_staged<const N: usize>(files: [PathBuf; N]) -> object_store::Result<()> {
    const MAX_GAP: u32 = 8;
    let remove = move || {
        for file in files {
            let (mut number, mut last_found) = (1, 0);
            while number <= last_found + MAX_GAP {
                match std::fs::remove_file(format!("{}#{number}", file.display())) {
                    Ok(()) => last_found = number,
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(other(error)),
                }
                number += 1;
            }
        }
        Ok(())
    };
    runtime::blocking("removing unfinished uploads", remove).await?
}

async fn list_multipart(
    http: &HttpClient,
    signer: &Signer,
    bucket_url: &str,
    prefix: &str,
) -> object_store::Result<Option<Vec<Upload>>> {
    let (mut uploads, mut markers) = (Vec::new(), Vec::new());
    loop {
        let mut url = Url::parse(bucket_url).map_err(other)?;
        url.query_pairs_mut().append_pair("uploads", "").append_pair("prefix", prefix).extend_pairs(&markers);
        let (status, page) = signer.get(http, &url).await?;
        match status {
            StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED => return Ok(None),
            // Some servers answer so while a bucket has never had an upload.
            StatusCode::NOT_FOUND => return Ok(Some(uploads)),
            status if !status.is_success() => return Err(other(format!("{status}: {page}"))),
            _ => {}
        }
        let upload = |upload| Some(Upload { name: xml::text(upload, "Key")?, id: xml::text(upload, "UploadId")? });
        // A server that ignores the prefix must not make this broker abort the uploads of others.
        uploads.extend(xml::elements(&page, "Upload").filter_map(upload).filter(|one| one.name.starts_with(prefix)));
        let marker = |(parameter, element)| Some((parameter, xml::text(&page, element)?));
        let next = [("key-marker", "NextKeyMarker"), ("upload-id-marker", "NextUploadIdMarker")];
        let next: Vec<(&str, String)> = next.into_iter().filter_map(marker).collect();
        if xml::text(&page, "IsTruncated").as_deref() != Some("true") || next == markers {
            return Ok(Some(uploads));
        }
        markers = next;
    }
}

impl Signer {
    async fn get(&self, http: &HttpClient, url: &Url) -> object_store::Result<(StatusCode, String)> {
        match self {
            Signer::Aws { credentials, region } => {
                let key = credentials.get_credential().await?;
                let sign =
                    |request: &mut HttpRequest| AwsAuthorizer::new(&key, "s3", region).try_authorize(request, None);
                client::get(http, url, &sign).await
            }
            Signer::Google(credentials) => {
                let header = format!("Bearer {}", credentials.get_credential().await?.bearer);
                let sign = |request: &mut HttpRequest| {
                    request.headers_mut().insert(reqwest::header::AUTHORIZATION, header.parse().map_err(other)?);
                    Ok(())
                };
                client::get(http, url, &sign).await
            }
        }
    }
}
