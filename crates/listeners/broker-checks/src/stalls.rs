//! The note in which a node says why it may not answer, or why it has exited.
//!
//! The node `/hulse/nodes-1/stalls/<bookie>` has the cases of [`list::SERVER_STALLED`], as the JSON of [`Findings`]. The
//! metadata session needs neither a new file descriptor nor the disk. A node deletes its note when it serves again.

use conditions::{Findings, list};
use metadata::{Expected, MetadataError, MetadataStore};

pub const STALLS: &str = "/hulse/nodes-1/stalls";

/// The label `task` of a server whose disk hangs.
pub const WRITING: &str = "write to its disk";

/// A node that has not answered.
pub struct Silent<'a> {
    pub bookie: &'a str,
    pub is_registered: bool,
}

/// Stores the findings of a node. The caller must have checked that the cluster version allows it.
pub async fn write(store: &dyn MetadataStore, bookie: &str, stalls: &Findings) -> Result<(), MetadataError> {
    let json = serde_json::to_vec(stalls).expect("findings have only texts as keys");
    store.put(&format!("{STALLS}/{bookie}"), json.into(), Expected::Any).await.map(drop)
}

/// Deletes the note of a node. It writes nothing if there is none.
pub async fn delete(store: &dyn MetadataStore, bookie: &str) -> Result<(), MetadataError> {
    let path = format!("{STALLS}/{bookie}");
    if store.exists(&path).await? { store.delete(&path, Expected::Any).await } else { Ok(()) }
}

/// Adds the notes of the nodes that have not answered. A server that is known to be stalled is then no longer called down.
pub async fn add_to(
    found: &mut Findings,
    store: &dyn MetadataStore,
    silent: &[Silent<'_>],
) -> Result<(), MetadataError> {
    for bookie in store.children(STALLS).await? {
        let Some(&Silent { is_registered, .. }) = silent.iter().find(|node| node.bookie == bookie) else { continue };
        let Some(note) = store.get(&format!("{STALLS}/{bookie}")).await? else { continue };
        let note: Findings = serde_json::from_slice(&note.value).unwrap_or_default();
        // Only a disk that hangs ends a process. One that has ended for another reason is down.
        found.merge(note.filtered(|case| is_registered || case.labels.get("task").is_some_and(|task| task == WRITING)));
    }
    for server in stalled_servers(found) {
        let broker = store.get(&format!("{}/{server}", broker::NODE_BROKERS)).await?;
        let broker = broker.map_or_else(|| server.clone(), |node| String::from_utf8_lossy(&node.value).into_owned());
        found.withdraw(&list::SERVER_DOWN, &[("bookie", &server)]);
        found.withdraw(&list::SERVER_DOWN, &[("broker", &broker)]);
    }
    Ok(())
}

fn stalled_servers(found: &Findings) -> Vec<String> {
    let stalled = found.cases().into_iter().filter(|(name, _)| *name == list::SERVER_STALLED.name);
    stalled.filter_map(|(_, case)| case.labels.get("server").cloned()).collect()
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    const GOLDEN: &str = r#"{"HulseServerStalled":{"count":1,"worst":[{"severity":"critical","value":30.0,"cause":"a","cure":"b","server":"n1:3181","task":"open connections"}]}}"#;

    #[tokio::test]
    async fn the_note_of_a_silent_node_replaces_its_being_down() {
        let store = MemoryStore::new();
        store.put("/hulse/nodes-1/brokers/n1:3181", "n1:8080".into(), Expected::Any).await.unwrap();
        write(&store, "n1:3181", &serde_json::from_str(GOLDEN).unwrap()).await.unwrap();
        assert_eq!(store.get("/hulse/nodes-1/stalls/n1:3181").await.unwrap().unwrap().value, GOLDEN);
        let lines = async |bookie: &str, is_registered: bool| {
            let mut found = Findings::default();
            for subject in [("bookie", "n1:3181"), ("broker", "n1:8080"), ("bookie", "n2:3181")] {
                found.judge(&list::SERVER_DOWN, 1.0, &[subject]);
            }
            add_to(&mut found, &store, &[Silent { bookie, is_registered }]).await.unwrap();
            found.lines()
        };
        let expected = ["ServerDown critical n2:3181", "ServerStalled critical n1:3181 open connections"];
        assert_eq!(lines("n1:3181", true).await, expected);
        assert_eq!(lines("n1:3181", false).await.len(), 3);
        assert_eq!(lines("n2:3181", true).await.len(), 3);
        delete(&store, "n1:3181").await.unwrap();
        assert_eq!(lines("n1:3181", true).await.len(), 3);
    }
}
