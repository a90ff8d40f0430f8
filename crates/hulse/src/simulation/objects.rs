//! The simulated object store: requests take time, and an outage loses them or their answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use runtime::random;
use tokio::time::sleep;

#[derive(Clone, Debug, Default)]
pub(super) struct Objects {
    stored: Arc<InMemory>,
    is_down: Arc<AtomicBool>,
    was_read: Arc<AtomicBool>,
    hangs: Arc<AtomicBool>,
}

impl Objects {
    pub(super) async fn go_down(&self, time: Duration) {
        self.is_down.store(true, Ordering::Relaxed);
        sleep(time).await;
        self.is_down.store(false, Ordering::Relaxed);
    }

    /// Requests get no answer while this is set.
    pub(super) fn set_hanging(&self, hangs: bool) {
        self.hangs.store(hangs, Ordering::Relaxed);
    }

    pub(super) async fn names(&self) -> Vec<String> {
        self.stored.list(None).map_ok(|object| object.location.to_string()).try_collect().await.unwrap()
    }

    /// Whether a broker has read entries from here.
    pub(super) fn was_read(&self) -> bool {
        self.was_read.load(Ordering::Relaxed)
    }

    async fn travel(&self) -> Result<()> {
        sleep(Duration::from_millis(5 + random::value::<u64>() % 100)).await;
        while self.hangs.load(Ordering::Relaxed) {
            sleep(Duration::from_secs(1)).await;
        }
        match self.is_down.load(Ordering::Relaxed) {
            true => Err(object_store::Error::Generic { store: "simulated", source: "it is down".into() }),
            false => Ok(()),
        }
    }

    async fn send<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.travel().await?;
        let answer = request.await;
        self.travel().await.and(answer)
    }
}

#[async_trait]
impl ObjectStore for Objects {
    async fn put_opts(&self, name: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.send(self.stored.put_opts(name, payload, options)).await
    }

    async fn put_multipart_opts(&self, name: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.send(self.stored.put_multipart_opts(name, options)).await
    }

    async fn get_opts(&self, name: &Path, options: GetOptions) -> Result<GetResult> {
        self.was_read.fetch_or(options.range.is_some(), Ordering::Relaxed);
        self.send(self.stored.get_opts(name, options)).await
    }

    fn delete_stream(&self, names: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let objects = self.clone();
        let delete = move |name: Path| {
            let objects = objects.clone();
            async move { objects.send(objects.stored.delete(&name)).await.map(|()| name) }
        };
        names.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.stored.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.send(self.stored.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.send(self.stored.copy_opts(from, to, options)).await
    }
}

impl std::fmt::Display for Objects {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the simulated object store")
    }
}
