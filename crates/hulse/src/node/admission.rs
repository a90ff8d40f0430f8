//! Lets a new node join only if it and the running nodes reach each other.
//!
//! A member counts for the quorums from the moment it has a cookie, so one that cannot be reached would stop a cluster of
//! one. The check comes before the cookie. Until it ends, the bookie's port sends a random number to whoever connects.
//!
//! New nodes take turns. A turn lasts from a successful check until the node answers checks itself, so nodes that start at
//! the same moment check each other too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bookie_server::identity::{Identity, ThisMachine};
use bookkeeper_proto::{BookieId, LedgersRoot};
use futures_util::future::join_all;
use futures_util::stream;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore};
use runtime::net::BoundPort;
use runtime::{BackgroundJob, random};
use thiserror::Error;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::checks::{self, Expects, Failure, Member, Target};
use super::settings::Settings;
use crate::bookie::ClusterSettings;
use crate::exposure::is_loopback;
use crate::process::AnyError;

/// Has an ephemeral child for each node that has started with an empty directory, unless it was refused.
pub(super) const NEW_NODES: &str = "/hulse/nodes-1/new";
/// An ephemeral node with the id of the node whose turn it is.
const TURN: &str = "/hulse/nodes-1/joining";

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a node that has joined waits for those that have started with it.
const OTHERS_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Error)]
#[error("this node does not join, and the cluster is unchanged: {0}")]
struct Refused(String);

/// After a success, it is this node's turn until [`finish`].
pub(super) async fn check(
    settings: &Settings,
    store: &Arc<dyn MetadataStore>,
    identity: &Identity,
) -> Result<(), AnyError> {
    let path = format!("{NEW_NODES}/{}", identity.id);
    hold(&**store, &path, &identity.id).await?;
    let checked = repeat_check(settings, store, identity).await;
    if checked.is_err() {
        // The node also disappears with the session.
        let _ = release(&**store, &path, &identity.id).await;
    }
    checked
}

/// Ends the turn of a node that answers checks. Then waits a little for the other new nodes, so that the first ledgers
/// of a cluster get all their replicas.
pub(super) async fn finish(store: &dyn MetadataStore, id: &BookieId) {
    BackgroundJob::new("end the turn of this new node").retry(|| release(store, TURN, id)).await;
    // A node gets its cookie during its turn.
    let changes = stream::select_all([NEW_NODES, TURN].map(|path| store.watch(path).into_stream()));
    let joined = BackgroundJob::new("look for other new nodes").until(changes, || have_all_joined(store));
    let _ = timeout(OTHERS_WAIT, joined).await;
}

async fn have_all_joined(store: &dyn MetadataStore) -> Result<bool, MetadataError> {
    let members = store.children(&LedgersRoot::default().cookies()).await?;
    Ok(store.children(NEW_NODES).await?.iter().all(|new| members.contains(new)) && !store.exists(TURN).await?)
}

/// Creates an ephemeral node as soon as no other node has it. An earlier process of this node is not waited for.
async fn hold(store: &dyn MetadataStore, path: &str, id: &BookieId) -> Result<(), MetadataError> {
    let (began, mut is_logged, mut changes) = (Instant::now(), false, store.watch(path));
    loop {
        match release(store, path, id).await? {
            None => match store.create(path, id.0.clone().into(), CreateMode::Ephemeral).await {
                Err(error) if error.is_bad_version() || error.is_outcome_unknown() => {}
                created => return created.map(drop),
            },
            Some(node) if began.elapsed() > OTHERS_WAIT && !is_logged => {
                info!(node, "waiting until another new node has joined");
                is_logged = true;
            }
            Some(_) => {}
        }
        // A creation with an unknown outcome may cause no event.
        let _ = timeout(RETRY_DELAY, changes.next()).await;
    }
}

/// Undoes [`hold`]. If another node has the path, returns its id instead.
async fn release(store: &dyn MetadataStore, path: &str, id: &BookieId) -> Result<Option<String>, MetadataError> {
    match store.get(path).await? {
        Some(node) if node.value == id.0 => match store.delete(path, Expected::Any).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(None),
        },
        other => Ok(other.map(|node| String::from_utf8_lossy(&node.value).into_owned())),
    }
}

/// Repeats the check for the length of a metadata session, because DNS may take a while to learn a new name.
async fn repeat_check(
    settings: &Settings,
    store: &Arc<dyn MetadataStore>,
    identity: &Identity,
) -> Result<(), AnyError> {
    let (catalog, port) = (super::catalog(store), settings.bookie.bookie_port);
    hold(&**store, TURN, &identity.id).await?;
    if port == 0 || store.children(&catalog.root.cookies()).await?.is_empty() {
        return Ok(());
    }
    let listening = ClusterSettings::from_keys(&settings.bookie)?.identity.listening_address(&ThisMachine)?;
    let address = SocketAddr::new(listening.unwrap_or(settings.broker.keys.bind_address.0), port);
    let (listener, number) = (BoundPort::bind(address)?.attach()?, random::value());
    let greeting = async {
        loop {
            match listener.accept().await {
                Ok((mut socket, _)) => drop(socket.write_u32(number).await),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    };
    let own = Target {
        node: identity.id.0.clone(),
        address: format!("{}:{port}", identity.host),
        expects: Expects::Greeting(number),
    };
    let checking = async {
        let (began, mut logged) = (Instant::now(), String::new());
        loop {
            let found =
                obstacles(&**store, &Member::all(&catalog).await?, &own, (&identity.host, listener.local_addr()?))
                    .await?
                    .join(". ");
            if found.is_empty() {
                return Ok(());
            }
            release(&**store, TURN, &identity.id).await?;
            if began.elapsed() >= Duration::from_millis(settings.broker.keys.metadata_store_session_timeout_ms.0.into())
            {
                return Err(Refused(found).into());
            }
            if found != logged {
                info!(reason = found, "this node cannot join yet; retrying");
                logged = found;
            }
            sleep(RETRY_DELAY).await;
            hold(&**store, TURN, &identity.id).await?;
        }
    };
    // The first branch never ends.
    runtime::select! {
        biased;
        never = greeting => never,
        result = checking => result,
    }
}

/// A member that is down is no obstacle, because it may be the one that this node replaces.
async fn obstacles(
    store: &dyn MetadataStore,
    members: &[Member],
    own: &Target,
    (host, listening): (&str, SocketAddr),
) -> Result<Vec<String>, AnyError> {
    let reports = checks::ask(store, members, std::slice::from_ref(own)).await?;
    let of_member = async |member: &Member| {
        let (id, address) = (&member.id, member.address.as_ref()?);
        let Some(report) = reports.get(id) else {
            if member.is_running_node() && (member.is_new || can_answer(store, member).await) {
                return Some(format!(
                    "{id} does not say whether it reaches this node. Look at its process and its log"
                ));
            }
            return (member.broker.is_some() && member.has_loopback_address()? != is_loopback(host)).then(|| format!(
                "{id} has the address {address} and this node {}, but a loopback address leads every machine to itself. Start each node with an advertisedAddress that all machines reach",
                own.address
            ));
        };
        if let Some((_, failure)) = report.failures.first() {
            return Some(format!("{id} cannot reach this node at {}: {failure}. {}", own.address, failure.remedy()));
        }
        let failure = reach(address, listening).await.err()?;
        Some(format!("this node cannot reach {id} at {address}: {failure}. {}", failure.remedy()))
    };
    Ok(join_all(members.iter().map(&of_member)).await.into_iter().flatten().collect())
}

/// The releases that answer checks are those that offer heartbeats.
async fn can_answer(store: &dyn MetadataStore, member: &Member) -> bool {
    let path = format!("/hulse/brokers/{}", member.broker.as_deref().unwrap_or_default());
    let Ok(Some(node)) = store.get(&path).await else { return false };
    let record: serde_json::Value = serde_json::from_slice(&node.value).unwrap_or_default();
    record["services"][peers::HEARTBEATS.name].is_object()
}

async fn reach(address: &str, listening: SocketAddr) -> Result<(), Failure> {
    let (socket, at) = checks::connect(address).await?;
    let is_this_machine = at.ip().is_loopback() || socket.local_addr().is_ok_and(|own| own.ip() == at.ip());
    let is_own_port =
        at == listening || (is_this_machine && listening.ip().is_unspecified() && at.port() == listening.port());
    if is_own_port { Err(Failure::Stranger(at)) } else { Ok(()) }
}
