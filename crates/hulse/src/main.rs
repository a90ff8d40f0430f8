//! The `hulse` binary. Its command line is in `cli.rs` of the library.
//!
//! The library assembles the other crates into processes. It also has the `Listener` trait with the list of its
//! implementations, the data directory and backups. Its only public API is `Server`, so its head is written for users,
//! and the places to start a change are listed here.
//!
//! | To change | Start in | Tests |
//! |---|---|---|
//! | startup and shutdown | `standalone`, `frontend`, `process` | `tests/e2e/test_standalone.py` |
//! | which protocols there are, their keys, and how they start | `listeners`; see "Adding a protocol" in `docs/contributing/development.md` | `tests/e2e/protocols/test_protocol_pairs.py` |
//! | how a node joins, grows from a standalone and leaves | `node`, and `widening` in `auto-recovery` | `tests/e2e/clusters/test_nodes.py`, `tests/e2e/clusters/test_growth.py` |
//! | what `hulse node status` finds, and which new node is refused | `node::diagnosis`, `node::admission` | `tests/e2e/clusters/test_node_networks.py`, `cargo xtask soak machines` |
//! | when a server is ready, how it leaves, and whether it can be stopped | `lifecycle`, here and in the crate `broker` | `simulation::scripted::lifecycle`, `cargo xtask soak rolling-restart` |
//! | what goes on while the metadata store is away | `broker::outages`, and `ownership::outage` in `tenancy` | `simulation::outages`, `tests/e2e/clusters/test_store_outage.py` |
//! | how a bookie repairs its own replicas | `bookie::self_repair` | `tests/e2e/clusters/test_repairs.py` |
//! | the disks of a standalone server | `added_disks` | `tests/e2e/storage/test_added_disks.py` |
//! | a metric | `samples`; for those of topics, `metrics::families` in `admin` | `tests/e2e/test_metrics_page.py` |
//! | the defaults in a container or a pod | `container`, `container::pod` | `tests/e2e/operations/test_exposure.py`, `tests/e2e/operations/test_deployments.py` |
//!
//! `simulation` starts three brokers with all listeners, four bookies, an object store and a second region with this
//! code, and runs them under seeded faults. The scripted tests of timers and faults use it too.

fn main() -> std::process::ExitCode {
    hulse::main(git_commit::commit!())
}
