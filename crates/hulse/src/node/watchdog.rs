//! Ends a node whose disk hangs without an error.
//!
//! The broker's own writes cannot time out, and a shard that makes a commit itself hangs with all its topics. The process
//! would still answer heartbeats, so no other node would take them.

use std::sync::Arc;
use std::time::Duration;

use bookie::Storage;
use conditions::Findings;
use rate_limit::aligned_pause;
use runtime::clock;
use tracing::error;

use super::stall_note::StallNote;
use crate::monitoring::stalls::judge_write;

/// Time is counted in ticks, so that a pause of the whole process counts as one.
const TICK: Duration = Duration::from_secs(1);

/// Exits when a log has spent `timeout_seconds` on one piece of work, and leaves the reason in the `note`. Never returns.
pub(super) async fn watch_disks(storage: Arc<Storage>, timeout_seconds: u32, note: StallNote) {
    let mut logs = Vec::from_iter(storage.work_in_progress().map(|work| (work, 0)));
    loop {
        tokio::time::sleep(aligned_pause(TICK, clock::since_start())).await;
        for ((before, seconds), work) in logs.iter_mut().zip(storage.work_in_progress()) {
            *seconds = if work.is_some() && work == *before { *seconds + 1 } else { 0 };
            *before = work;
            if *seconds >= timeout_seconds {
                error!(
                    timeout_seconds,
                    "a write to this node's disk hangs; exiting, so that other nodes take its topics"
                );
                let mut found = Findings::default();
                judge_write(&mut found, &note.id.0, TICK * *seconds, "a write has hung, so the node has exited");
                note.store(&found).await;
                // A graceful stop would wait for that write.
                std::process::exit(1);
            }
        }
    }
}
