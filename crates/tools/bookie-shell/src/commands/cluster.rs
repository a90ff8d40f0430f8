//! Commands that initialize, format and delete a cluster's metadata.

use bookkeeper_proto::identity::{HttpRight, PortKey};
use bookkeeper_proto::layout::{INSTANCE_ID_PATH, LAYOUT_PATH, LEDGERS_ROOT, LayoutError};
use bookkeeper_proto::ledger_path::RootChild;
use bookkeeper_proto::{LedgerManager, LedgersRoot, UnderReplicationPaths};
use metadata::{Expected, MetadataStore};
use uuid::Uuid;

use super::CommandContext;
use crate::failure::metadata as failed;
use crate::{Failure, bookies};

/// The children of the ledgers root that do not hold ledgers.
const SPECIAL: [&str; 7] = ["available", "cookies", "LAYOUT", "INSTANCEID", "underreplication", "idgen", "idgen-long"];
/// The nodes from which ledger ids are allocated. They are deleted together with the ledgers.
const ID_GENERATORS: [&str; 2] = ["idgen", "idgen-long"];

/// `whatisinstanceid`: prints the cluster's instance id.
pub(super) async fn instance_id(
    call: &mut CommandContext<'_, '_>,
    store: &dyn MetadataStore,
    uri: &str,
) -> Result<(), Failure> {
    let id = read_instance_id(store).await?.ok_or_else(no_cluster)?;
    call.console.print_line(format!("Metadata Service Uri: {uri} InstanceId: {id}"))
}

/// `httptoken`: prints a bearer token for the HTTP ports of the bookies.
pub(super) async fn http_token(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    let path = PortKey::path(&LedgersRoot::default());
    let Some(node) = store.get(&path).await.map_err(failed("read", &path))? else {
        let why = "The bookies of this cluster need no token yet: start one with bookieAuthenticationEnabled=true";
        return Err(Failure::Refused(why.to_owned()));
    };
    let right = if call.args.has("metrics") { HttpRight::Metrics } else { HttpRight::Admin };
    call.console.print_line(PortKey(node.value).http_token(right))
}

/// `initnewcluster`: initializes the cluster's metadata. Fails if the ledgers root already exists.
pub(super) async fn init(
    call: &mut CommandContext<'_, '_>,
    store: &dyn MetadataStore,
    uri: &str,
) -> Result<(), Failure> {
    call.console.print_line(format!("Initializing metadata for new cluster, metadata service: {uri}"))?;
    if exists(store, LEDGERS_ROOT).await? {
        return Err(Failure::Refused(format!("Ledger root path: {LEDGERS_ROOT} already exists")));
    }
    let id = ledger::initialize(store, &Uuid::new_v4().to_string()).await?;
    call.console.print_line(format!(
        "Successfully initiated cluster. metadata service: {uri} ledger root path: {LEDGERS_ROOT} instanceId: {id}"
    ))
}

/// `metaformat`: deletes all ledgers and cookies and creates a new instance id. Bookie registrations are kept.
pub(super) async fn format(call: &mut CommandContext<'_, '_>, store: &dyn MetadataStore) -> Result<(), Failure> {
    if exists(store, LEDGERS_ROOT).await? {
        let question =
            "Ledger root already exists. Are you sure to format bookkeeper metadata? This may cause data loss.";
        let agreed = match call.args.has("nonInteractive") {
            true => call.args.has("force"),
            false => call.console.confirm(question)?,
        };
        if !agreed {
            return Err(Failure::Refused("a cluster already exists; nothing was changed".to_owned()));
        }
    }
    delete_ledgers(store).await?;
    let root = LedgersRoot::default();
    let under_replication = UnderReplicationPaths::new(&root);
    for path in [under_replication.ledgers(), under_replication.locks(), root.cookies()] {
        store.delete_recursive(&path).await.map_err(failed("delete", &path))?;
    }
    for path in [LAYOUT_PATH, INSTANCE_ID_PATH] {
        match store.delete(path, Expected::Any).await {
            Err(error) if !error.is_not_found() => return Err(failed("delete", path)(error)),
            _ => {}
        }
    }
    ledger::initialize(store, &Uuid::new_v4().to_string()).await?;
    call.console.print_line("Successfully formatted BookKeeper metadata")
}

/// `nukeexistingcluster`: deletes the ledgers root and everything under it. Fails if a bookie is running or the root
/// has unknown children.
pub(super) async fn nuke(
    call: &mut CommandContext<'_, '_>,
    store: &dyn MetadataStore,
    uri: &str,
) -> Result<(), Failure> {
    let root = call.args.required("zkledgersrootpath")?;
    let expected_id = call.args.value("instanceid");
    if call.args.has("force") == expected_id.is_some() {
        let text = "Either force option or instanceid should be specified (but no both)";
        return Err(Failure::Usage(text.to_owned()));
    }
    if root != LEDGERS_ROOT {
        return Err(Failure::Refused(format!(
            "Provided ledgerRootPath : {root} is not matching with config's ledgerRootPath: {LEDGERS_ROOT}, so exiting nuke operation"
        )));
    }
    if !exists(store, LEDGERS_ROOT).await? {
        return call.console.print_line(format!(
            "There is no existing cluster with ledgersRootPath: {LEDGERS_ROOT} in {uri}, so exiting nuke operation"
        ));
    }
    if let Some(expected) = expected_id {
        let found = read_instance_id(store).await?.unwrap_or_default();
        if expected != found {
            return Err(Failure::Refused(format!(
                "Provided InstanceId : {expected} is not matching with cluster InstanceId in ZK: {found}"
            )));
        }
    }
    for (running, kind) in
        [(bookies::writable(store).await?, "Bookies"), (bookies::read_only(store).await?, "Readonly Bookies")]
    {
        if !running.is_empty() {
            return Err(Failure::Refused(format!(
                "{kind} are still up and connected to this cluster, stop all bookies before nuking the cluster"
            )));
        }
    }
    for name in children(store, LEDGERS_ROOT).await? {
        if !SPECIAL.contains(&name.as_str()) && RootChild::of(&name) == RootChild::Special {
            return Err(Failure::Refused(format!(
                "Found unexpected znode : {name} under ledgersRootPath : {LEDGERS_ROOT} so exiting nuke operation"
            )));
        }
    }
    store.delete_recursive(LEDGERS_ROOT).await.map_err(failed("delete", LEDGERS_ROOT))?;
    call.console.print_line(format!("Successfully nuked existing cluster, {uri} ledger root path: {LEDGERS_ROOT}"))
}

async fn delete_ledgers(store: &dyn MetadataStore) -> Result<(), Failure> {
    for name in children(store, LEDGERS_ROOT).await? {
        if RootChild::of(&name) != RootChild::Special || ID_GENERATORS.contains(&name.as_str()) {
            let path = format!("{LEDGERS_ROOT}/{name}");
            store.delete_recursive(&path).await.map_err(failed("delete", &path))?;
        }
    }
    Ok(())
}

/// Fails if the cluster uses a ledger manager other than `hierarchical`, because ledger paths would then differ.
pub(super) async fn check_layout(store: &dyn MetadataStore) -> Result<(), Failure> {
    let Some(node) = store.get(LAYOUT_PATH).await.map_err(failed("read", LAYOUT_PATH))? else { return Ok(()) };
    let bad = |error: LayoutError| Failure::BadNode { path: LAYOUT_PATH.to_owned(), reason: error.to_string() };
    match LedgerManager::of_layout(&node.value).map_err(bad)? {
        LedgerManager::Hierarchical => Ok(()),
        other => {
            let name = other.name();
            Err(Failure::Refused(format!("ledger manager `{name}` is not supported here: expected `hierarchical`")))
        }
    }
}

/// Reads the cluster's instance id. Returns `None` if the cluster is not initialized.
pub(super) async fn read_instance_id(store: &dyn MetadataStore) -> Result<Option<String>, Failure> {
    let node = store.get(INSTANCE_ID_PATH).await.map_err(failed("read", INSTANCE_ID_PATH))?;
    Ok(node.map(|node| String::from_utf8_lossy(&node.value).into_owned()))
}

pub(super) fn no_cluster() -> Failure {
    Failure::Refused(format!("`{INSTANCE_ID_PATH}` does not exist: initialize the cluster first (`initnewcluster`)"))
}

async fn exists(store: &dyn MetadataStore, path: &str) -> Result<bool, Failure> {
    store.exists(path).await.map_err(failed("read", path))
}

async fn children(store: &dyn MetadataStore, path: &str) -> Result<Vec<String>, Failure> {
    store.children(path).await.map_err(failed("list", path))
}
