//! Starts instances, and starts them again when they end.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use function_model::FunctionName;
use function_model::proto::FunctionDetails;
use parking_lot::Mutex;
use runtime::TaskKind;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::info;

use crate::backoff::Backoff;
use crate::sandbox::{self, LeaseEnd};
use crate::status::History;
use crate::{
    Authentication, CheckError, Code, InstanceSpec, InstanceStatus, Needs, Settings, StateStore, process, runtimes,
};

/// Runs the instances of one worker. Cheap to clone. It has no task, thread or file until an instance starts.
///
/// Instances are started through the running program, which must pass [`crate::sandbox::COMMAND`] to
/// [`crate::sandbox::run`].
#[derive(Clone)]
pub struct Supervisor {
    pub(crate) settings: Arc<Settings>,
    pub(crate) state: Option<StateStore>,
    /// When the worker's lease ends. `None` if it needs none.
    pub(crate) lease: watch::Sender<Option<LeaseEnd>>,
}

/// A supervised instance. Dropping it kills its processes without waiting for them.
pub struct Instance {
    shared: Arc<Shared>,
    orders: watch::Sender<Orders>,
    task: JoinHandle<()>,
}

/// What an [`Instance`] shares with its task.
pub(crate) struct Shared {
    pub spec: InstanceSpec,
    /// See [`FunctionDetails::secret_texts`].
    pub secret_texts: Vec<String>,
    pub history: Mutex<History>,
}

/// What the worker wants of an instance. A closed channel means that it is to be killed.
#[derive(Clone)]
pub(crate) struct Orders {
    pub stop: bool,
    pub token: Option<String>,
}

impl Supervisor {
    /// Without `state`, every access of a function to its state fails with a reason.
    pub fn new(mut settings: Settings, state: Option<StateStore>) -> Self {
        // Instances have another working directory.
        let paths = [&mut settings.directory].into_iter().chain(&mut settings.log_directory);
        for path in paths.chain(&mut settings.java_jars).chain(&mut settings.readable).chain(&mut settings.hidden) {
            if let Ok(absolute) = std::path::absolute(&*path) {
                *path = absolute;
            }
        }
        Supervisor { settings: Arc::new(settings), state, lease: watch::Sender::default() }
    }

    /// From the first call on, no instance runs after the latest `end`, even if this process is frozen by then.
    pub fn extend_lease(&self, end: Instant) {
        self.lease.send_replace(Some(LeaseEnd::at(end)));
    }

    /// Checks that this worker could run the function. No code of the package runs, and nothing of it is written.
    ///
    /// # Errors
    /// The runtime is not installed, the package is invalid, or an option does not apply to the runtime.
    pub async fn check(&self, details: &FunctionDetails, code: &Code) -> Result<Needs, CheckError> {
        runtimes::check(&self.settings, details, code).await
    }

    /// Returns Pulsar's `ConfigFieldDefinition` for each field of a class in one of the operator's archives. The first
    /// call for a class starts a JVM.
    ///
    /// # Errors
    /// The Java runtime is not installed, or cannot read the class.
    pub async fn config_fields(&self, archive: &Path, class: &str) -> Result<serde_json::Value, CheckError> {
        runtimes::java::config_fields(&self.settings, archive, class).await
    }

    /// Starts an instance on the current tokio runtime. Failures are reported by [`Instance::status`].
    pub fn start(&self, spec: InstanceSpec) -> Instance {
        let token = match &spec.broker.authentication {
            Authentication::Token(token) => Some(token.clone()),
            Authentication::None | Authentication::Plugin { .. } => None,
        };
        let (orders, receiver) = watch::channel(Orders { stop: false, token });
        let secret_texts = spec.details.secret_texts();
        let shared = Arc::new(Shared { spec, secret_texts, history: Mutex::new(History::new(crate::now())) });
        let task =
            runtime::spawn(TaskKind::Critical("function supervisor"), self.clone().supervise(shared.clone(), receiver));
        Instance { shared, orders, task }
    }

    /// Removes the logs and directories of a function whose instances have stopped.
    pub async fn remove_files(&self, tenant: &str, namespace: &str, name: &str) {
        let Ok(function) = FunctionName::new(tenant, namespace, name) else { return };
        let directories = [Some(self.instances_directory(&function)), self.log_directory(&function)];
        crate::blocking(|| directories.into_iter().flatten().for_each(|path| drop(std::fs::remove_dir_all(path))))
            .await;
    }

    /// Returns the last 64 KiB that an instance has written on this worker, also if it has ended.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn log_end(&self, function: &FunctionName, instance_id: i32) -> std::io::Result<String> {
        let Some(path) = self.log_path(function, instance_id) else { return Ok(String::new()) };
        crate::blocking(move || sandbox::read_end(&path)).await
    }

    pub(crate) fn instances_directory(&self, function: &FunctionName) -> PathBuf {
        self.settings.directory.join("instances").join(function.to_string())
    }

    pub(crate) fn log_path(&self, function: &FunctionName, instance_id: i32) -> Option<PathBuf> {
        Some(self.log_directory(function)?.join(format!("{}-{instance_id}.log", function.name())))
    }

    fn log_directory(&self, function: &FunctionName) -> Option<PathBuf> {
        Some(self.settings.log_directory.as_ref()?.join(function.to_string()))
    }

    async fn supervise(self, shared: Arc<Shared>, mut orders: watch::Receiver<Orders>) {
        let details = &shared.spec.details;
        let function = format!("{}/{}/{}", details.tenant, details.namespace, details.name);
        let (mut backoff, mut memo) = (Backoff::new(), Vec::new());
        loop {
            let started = crate::now();
            let process::End { cause, error } = process::run(&self, &shared, &mut orders, &mut memo).await;
            let processed = shared.history.lock().end(error);
            if orders.has_changed().is_err() || orders.borrow().stop {
                return;
            }
            let delay = backoff.after(crate::now() - started, processed);
            let reason =
                shared.secret_texts.iter().fold(cause, |text, secret| text.replace(secret, function_model::HIDDEN));
            let instance = shared.spec.instance_id;
            info!(function, instance, reason, ?delay, "function instance ended; restarting it");
            if tokio::time::timeout(delay, stopped(&mut orders)).await.is_ok() {
                return;
            }
            shared.history.lock().status.restarts += 1;
        }
    }
}

/// Waits until the instance is to be stopped or killed.
pub(crate) async fn stopped(orders: &mut watch::Receiver<Orders>) {
    let _ = orders.wait_for(|orders| orders.stop).await;
}

impl Instance {
    /// Returns the status, which is at most a second old.
    pub fn status(&self) -> InstanceStatus {
        let mut status = self.shared.history.lock().snapshot(crate::now());
        let exceptions = status.user_exceptions.iter_mut().chain(&mut status.system_exceptions);
        for text in exceptions.map(|exception| &mut exception.text).chain([&mut status.error]) {
            self.shared.secret_texts.iter().for_each(|secret| *text = text.replace(secret, function_model::HIDDEN));
        }
        status
    }

    /// Replaces the token, which the instance reads whenever it connects or is asked to authenticate again.
    pub fn set_token(&self, token: String) {
        self.orders.send_modify(|orders| orders.token = Some(token));
    }

    /// Sends SIGTERM, and SIGKILL after 10 seconds. On return, the processes and files of the instance are gone.
    pub async fn stop(self) {
        self.orders.send_modify(|orders| orders.stop = true);
        let _ = self.task.await;
    }

    /// Sends SIGKILL. On return, the processes and files of the instance are gone.
    pub async fn kill(self) {
        drop(self.orders);
        let _ = self.task.await;
    }

    pub(crate) fn spec(&self) -> &InstanceSpec {
        &self.shared.spec
    }
}
