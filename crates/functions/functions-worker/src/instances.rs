//! The life of one instance while its worker holds the lease: package, token, start, restart and stop.

use std::sync::Arc;
use std::time::Duration;

use authorization::FunctionScope;
use function_model::proto::SubscriptionPosition;
use function_model::{Counts, ExceptionInformation, InstanceMetrics, InstanceStatus, Kind, safe_file_name};
use function_runtime::{
    Authentication, BrokerAccess, Counters, Exception, Instance, InstanceSpec, Needs, SizeLimitRequest,
};
use http_client::StatusCode;
use parking_lot::Mutex;
use runtime::Backoff;
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::credentials::TOKEN_LIFETIME;
use crate::logs::Function;
use crate::packages::LocalPackage;
use crate::patterns::has_pattern;
use crate::refusal::Refusal;
use crate::{RETRY_DELAY, Worker, rights};

/// One version of a function, with the copy of its package that its instances on this worker share.
pub(crate) struct Code {
    pub(crate) function: Arc<Function>,
    package: OnceCell<LocalPackage>,
    transform: OnceCell<LocalPackage>,
}

#[derive(Clone)]
pub(crate) enum Order {
    /// Each such order starts a new process.
    Run(Arc<Code>),
    Stop,
    Kill,
}

pub(crate) struct Slot {
    pub(crate) order: watch::Sender<Order>,
    pub(crate) instance: Mutex<Option<Instance>>,
    /// Why there is no instance yet.
    error: Mutex<String>,
    pub(crate) exceptions: conditions::Recent<u64>,
}

impl Code {
    pub(crate) fn new(function: Arc<Function>) -> Arc<Self> {
        Arc::new(Self { function, package: OnceCell::new(), transform: OnceCell::new() })
    }
}

impl Slot {
    pub(crate) fn new(code: Arc<Code>) -> Arc<Self> {
        Arc::new(Self {
            order: watch::Sender::new(Order::Run(code)),
            instance: Mutex::default(),
            error: Mutex::default(),
            exceptions: conditions::Recent::default(),
        })
    }

    /// Restarts the instance with `code`, unless it has that already or is ending.
    pub(crate) fn update(&self, code: &Arc<Code>) {
        self.order.send_if_modified(|order| match order {
            Order::Run(old) => !Arc::ptr_eq(&std::mem::replace(old, code.clone()), code),
            Order::Stop | Order::Kill => false,
        });
    }

    pub(crate) fn restart(&self) {
        self.order.send_modify(|_| {});
    }

    /// Follows the orders, and returns when the last process has ended.
    pub(crate) async fn run(&self, worker: &Worker, id: u32) {
        let (mut orders, mut kills) = (self.order.subscribe(), self.order.subscribe());
        loop {
            let Order::Run(code) = orders.borrow_and_update().clone() else { return };
            // A new order wins. The instance is in the slot, so dropping the other branch loses at most a download.
            runtime::select! {
                biased;
                _ = orders.changed() => {}
                () = self.run_unless_copy(worker, &code, id) => {}
            }
            let (instance, is_killed) = (self.instance.lock().take(), matches!(*orders.borrow(), Order::Kill));
            match instance {
                Some(instance) if is_killed => instance.kill().await,
                // Dropping the instance kills it.
                Some(instance) => runtime::select! {
                    () = instance.stop() => {}
                    () = async { drop(kills.wait_for(|order| matches!(order, Order::Kill)).await) } => {}
                },
                None => {}
            }
        }
    }

    /// Runs the instance whenever this cluster is no copy.
    async fn run_unless_copy(&self, worker: &Worker, code: &Code, id: u32) {
        let status = &worker.settings.copy_status;
        loop {
            let copy = match status.require_original().await {
                Err(copy) => copy,
                // The instance is in the slot, so dropping the second branch loses at most a download.
                Ok(()) => runtime::select! {
                    biased;
                    copy = status.until_copy() => copy,
                    () = self.start_and_renew(worker, code, id) => return,
                },
            };
            self.refuse(&code.function, id, Refusal::unavailable(copy.to_string())).await;
            status.until_original().await;
        }
    }

    async fn start_and_renew(&self, worker: &Worker, code: &Code, id: u32) {
        loop {
            let mut backoff = Backoff::new(RETRY_DELAY, Duration::from_secs(30));
            let (size_limits, requests) = mpsc::channel(1);
            let (scope, has_token) = loop {
                match self.start(worker, code, id, size_limits.clone()).await {
                    Ok(started) => break started,
                    Err(refusal) => self.set_error(&code.function, id, refusal),
                }
                backoff.wait().await;
            };
            // A lost right wins. Neither branch holds anything that could be lost.
            let refusal = runtime::select! {
                biased;
                refusal = self.renew(worker, &code.function, &scope) => refusal,
                never = worker.answer_size_limits(requests, has_token.then_some(&scope)) => match never {},
            };
            self.refuse(&code.function, id, refusal).await;
        }
    }

    /// Kills the instance if it runs, and gives the reason.
    async fn refuse(&self, function: &Function, id: u32, refusal: Refusal) {
        self.set_error(function, id, refusal);
        let instance = self.instance.lock().take();
        if let Some(instance) = instance {
            instance.kill().await;
        }
    }

    /// Puts the reason why the instance does not run into its status, and into the log if it is a new one.
    fn set_error(&self, function: &Function, instance: u32, Refusal { reason, .. }: Refusal) {
        if std::mem::replace(&mut *self.error.lock(), reason.clone()) == reason {
            return;
        }
        // The URL of a package may contain credentials.
        let urls = [Some(function.package()), function.transform().cloned()].into_iter().flatten();
        let urls = urls.map(|location| location.package_path).filter(|url| url.starts_with("http"));
        let secrets = urls.chain(function.details.secret_texts());
        let reason = secrets.fold(reason, |text, secret| text.replace(&secret, function_model::HIDDEN));
        tracing::info!(function = %function.name, instance, reason, "function instance cannot run; retrying");
    }

    /// Renews the token until the function's creator has lost a right. A check that fails otherwise stops nothing.
    async fn renew(&self, worker: &Worker, function: &Function, scope: &FunctionScope) -> Refusal {
        let has_creator = function.stored.function_auth_spec.is_some();
        let mut renewed_at = Instant::now();
        loop {
            sleep(if has_creator { worker.creator_check_interval() } else { TOKEN_LIFETIME / 3 }).await;
            if let Err(refusal @ Refusal { status: StatusCode::UNAUTHORIZED, .. }) =
                worker.require_creator(function, scope).await
            {
                return refusal;
            }
            if renewed_at.elapsed() >= TOKEN_LIFETIME / 3
                && let Ok(Some(token)) = worker.instance_token(scope).await
                && let Some(instance) = &*self.instance.lock()
            {
                instance.set_token(token);
                renewed_at = Instant::now();
            }
        }
    }

    /// Returns what the token of the instance is good for, and whether it has one.
    async fn start(
        &self,
        worker: &Worker,
        code: &Code,
        id: u32,
        size_limits: mpsc::Sender<SizeLimitRequest>,
    ) -> Result<(FunctionScope, bool), Refusal> {
        let Function { name, details, stored, .. } = &*code.function;
        let scope = rights::scope(details, &Needs::of(details).await.map_err(Refusal::failed)?)?;
        worker.require_creator(&code.function, &scope).await?;
        worker.keep_dead_letters(&code.function).await?;
        let (location, mut files) = (code.function.package(), function_runtime::Code::default());
        if details.native_connector().is_none() {
            let fetch = || worker.fetch_to_file(name.tenant(), details.kind(), &location.package_path);
            files.package = Some(code.package.get_or_try_init(fetch).await?.0.clone());
        }
        if let Some(transform) = code.function.transform() {
            let fetch = || worker.fetch_to_file(name.tenant(), Kind::Function, &transform.package_path);
            files.transform = Some(code.transform.get_or_try_init(fetch).await?.0.clone());
        }
        let authentication = worker.instance_token(&scope).await?.map_or(Authentication::None, Authentication::Token);
        let named = [&location.original_file_name, &location.package_path].into_iter().find(|name| !name.is_empty());
        let has_token = matches!(authentication, Authentication::Token(_));
        let mut details = details.clone();
        if has_pattern(&details) {
            details.source.get_or_insert_default().set_subscription_position(SubscriptionPosition::Earliest);
        }
        let cluster_version = cluster_version::in_force(&*worker.settings.store).await.map_err(Refusal::failed)?;
        let spec = InstanceSpec {
            details,
            instance_id: id.cast_signed(),
            version: stored.version,
            code: function_runtime::Code { file_name: safe_file_name(named.map_or("", String::as_str)), ..files },
            broker: BrokerAccess { authentication, ..worker.settings.instance_access.clone() },
            cluster_version: Some(cluster_version.to_string()),
            size_limits,
        };
        *self.instance.lock() = Some(worker.supervisor.start(spec));
        self.error.lock().clear();
        Ok((scope, has_token))
    }

    pub(crate) fn report(&self) -> (InstanceStatus, InstanceMetrics) {
        let Some(seen) = self.instance.lock().as_ref().map(Instance::status) else {
            return (
                InstanceStatus { error: self.error.lock().clone(), ..Default::default() },
                InstanceMetrics::default(),
            );
        };
        let exceptions = |all: Vec<Exception>| {
            all.into_iter()
                .map(|one| ExceptionInformation { exception_string: one.text, timestamp_ms: one.time_ms })
                .collect()
        };
        let counts = |of: &Counters| Counts {
            received_total: of.received,
            processed_successfully_total: of.processed,
            system_exceptions_total: of.system_exceptions,
            user_exceptions_total: of.user_exceptions,
            avg_process_latency: of.latency_ms.mean(),
        };
        let user_metrics = seen.user_metrics.iter().flat_map(|(name, values)| {
            [
                (format!("user_metric_{name}_count"), values.count as f64),
                (format!("user_metric_{name}_sum"), values.sum),
            ]
        });
        let metrics = InstanceMetrics {
            total: counts(&seen.total),
            one_minute: counts(&seen.last_minute),
            last_invocation: Some(seen.last_invocation_ms).filter(|at| *at > 0),
            user_metrics: user_metrics.collect(),
        };
        let status = InstanceStatus {
            running: seen.running,
            error: seen.error,
            num_restarts: seen.restarts,
            num_received: seen.total.received,
            num_successfully_processed: seen.total.processed,
            num_user_exceptions: seen.total.user_exceptions,
            latest_user_exceptions: exceptions(seen.user_exceptions),
            num_system_exceptions: seen.total.system_exceptions,
            latest_system_exceptions: exceptions(seen.system_exceptions),
            average_latency: seen.total.latency_ms.mean().unwrap_or_default(),
            last_invocation_time: seen.last_invocation_ms,
            worker_id: String::new(),
            isolation: Some(seen.isolation),
            pid: seen.pid,
        };
        (status, metrics)
    }
}
