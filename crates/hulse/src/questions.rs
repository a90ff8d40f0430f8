//! Answers what other processes ask by creating nodes in the metadata store. Such questions also pass where the network
//! between the processes is broken.

use metadata::MetadataStore;
use runtime::{BackgroundJob, TaskKind};
use tokio::task::JoinSet;

/// Runs `answer` in a task of its own for each child of `parent` whose name begins with `prefix`, until the store is
/// closed.
pub(crate) async fn answer_each<F>(store: &dyn MetadataStore, parent: &str, prefix: &str, answer: impl Fn(String) -> F)
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let own_paths = format!("{parent}/{prefix}");
    let mut changes = store.watch(parent);
    let mut seen = Vec::new();
    let mut running = JoinSet::new();
    let mut job = BackgroundJob::new("list the questions of other servers").about(parent);
    loop {
        let mut names = job.retry(|| store.children(parent)).await;
        names.retain(|name| name.starts_with(prefix));
        while running.try_join_next().is_some() {}
        for name in names.iter().filter(|name| !seen.contains(*name)) {
            runtime::spawn_in(&mut running, TaskKind::Job("answering another server"), answer(name.clone()));
        }
        seen = names;
        loop {
            let Some(event) = changes.next().await else { return };
            if event.path().is_none_or(|path| path.starts_with(&own_paths)) {
                break;
            }
        }
    }
}
