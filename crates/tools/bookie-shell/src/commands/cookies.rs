//! Commands that create, read, update, delete and generate bookie cookies. A cookie records a bookie's id, its
//! directories and the cluster's instance id, and is kept in the metadata store and in the bookie's directories.

use std::fs;

use bookkeeper_proto::{BookieId, Cookie, LedgersRoot};
use bytes::Bytes;
use metadata::{Expected, MetadataStore};

use super::{CommandContext, cluster};
use crate::Failure;
use crate::failure::{file, metadata as failed};

/// `cookie_create`: stores a cookie from a file for a bookie that has none.
pub(super) async fn create(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let bookie = bookie_id(call)?;
    let path = path_of(&bookie);
    match store.put(&path, from_file(call)?, Expected::Absent).await {
        Ok(_) => Ok(()),
        Err(error) if error.is_bad_version() => {
            Err(Failure::Refused(format!("Cookie already exist for bookie '{bookie}'")))
        }
        Err(error) => Err(failed("create", &path)(error)),
    }
}

/// `cookie_update`: replaces a bookie's existing cookie with one from a file.
pub(super) async fn update(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let bookie = bookie_id(call)?;
    let path = path_of(&bookie);
    let Some(node) = store.get(&path).await.map_err(failed("read", &path))? else {
        return Err(Failure::Refused(format!("Cookie not found for bookie '{bookie}' to update")));
    };
    let put = store.put(&path, from_file(call)?, Expected::Version(node.stat.version)).await;
    put.map(drop).map_err(failed("replace", &path))
}

/// `cookie_get`: prints a bookie's cookie.
pub(super) async fn get(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let bookie = bookie_id(call)?;
    let path = path_of(&bookie);
    let node = store.get(&path).await.map_err(failed("read", &path))?.ok_or_else(|| not_found(&bookie))?;
    call.console.print_line(format!("Cookie for bookie '{bookie}' is:"))?;
    call.console.print_line("---")?;
    call.console.print_line(String::from_utf8_lossy(&node.value))?;
    call.console.print_line("---")
}

/// `cookie_delete`: deletes a bookie's cookie.
pub(super) async fn delete(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let bookie = bookie_id(call)?;
    let path = path_of(&bookie);
    match store.delete(&path, Expected::Any).await {
        Ok(()) => Ok(()),
        Err(error) if error.is_not_found() => Err(not_found(&bookie)),
        Err(error) => Err(failed("delete", &path)(error)),
    }
}

/// `cookie_generate`: writes a cookie to a file, for use with `cookie_create` or in a bookie's directories.
pub(super) async fn generate(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let bookie = bookie_id(call)?;
    let instance_id = match call.args.value("instance-id") {
        Some(id) => id.to_owned(),
        None => cluster::read_instance_id(store).await?.ok_or_else(cluster::no_cluster)?,
    };
    let path = call.args.required("output-file")?;
    let journals = call.args.required("journal-dirs")?;
    let ledgers = call.args.required("ledger-dirs")?;
    let folders = |list: &str| list.split(',').map(str::to_owned).collect();
    let cookie = Cookie {
        bookie,
        journal_folders: folders(journals),
        ledger_folders: folders(ledgers),
        index_folders: call.args.value("index-dirs").filter(|list| !list.trim().is_empty()).map(folders),
        instance_id: Some(instance_id).filter(|id| !id.is_empty()),
    };
    fs::write(path, cookie.encode()).map_err(file("write", path))?;
    call.console.print_line(format!("Successfully saved the generated cookie to {path}"))
}

/// Parses the single argument as a bookie id. The id is not looked up, because stopped bookies also have cookies.
fn bookie_id(call: &CommandContext<'_, '_>) -> Result<BookieId, Failure> {
    match &call.args.arguments[..] {
        [id] => BookieId::parse(id).map_err(|error| Failure::Usage(error.to_string())),
        _ => Err(Failure::Usage("No bookie id or more bookie ids is specified".to_owned())),
    }
}

fn from_file(call: &CommandContext<'_, '_>) -> Result<Bytes, Failure> {
    let path = call.args.required("cookie-file")?;
    let bytes = fs::read(path).map_err(file("read", path))?;
    // Validate the cookie, because a bookie with an unreadable cookie does not start.
    match Cookie::decode(&bytes) {
        Ok(_) => Ok(bytes.into()),
        Err(error) => Err(Failure::BadNode { path: path.to_owned(), reason: error.to_string() }),
    }
}

fn path_of(bookie: &BookieId) -> String {
    LedgersRoot::default().cookie(bookie)
}

fn not_found(bookie: &BookieId) -> Failure {
    Failure::Refused(format!("Cookie not found for bookie '{bookie}'"))
}
