//! A standalone server inside another program.

use std::ffi::OsString;
use std::path::Path;
use std::sync::mpsc;
use std::thread::JoinHandle;

use clap::Parser as _;
use hulse_config::{ProcessKind, Values};
use tempfile::TempDir;
use thiserror::Error;
use tokio::sync::oneshot;

use crate::frontend::Frontend;
use crate::process::{self, AnyError};
use crate::standalone::{Args, Config, Running};
use crate::{features, listeners};

/// The keys of a listener that is not built are left out.
const DEFAULTS: &[(&str, &str)] = &[
    ("advertisedAddress", "127.0.0.1"),
    ("brokerServicePort", "0"),
    ("webServicePort", "0"),
    ("kafkaListeners", "PLAINTEXT://127.0.0.1:0"),
    ("mqttListeners", "mqtt://127.0.0.1:0"),
    ("amqpListeners", "amqp://127.0.0.1:0"),
    ("rocketmqListeners", "rocketmq://127.0.0.1:0"),
    // Many servers may share the machine.
    ("numIOThreads", "1"),
    ("journalPrefillSegments", "false"),
    // A process has only one tracer.
    ("tracingEnabled", "false"),
    (FUNCTIONS, "false"),
];

/// The worker starts each function by running its own executable again, which here is another program.
const FUNCTIONS: &str = "functionsWorkerEnabled";

/// A standalone server that runs on threads of this process, and listens on free ports of 127.0.0.1.
///
/// It needs no async runtime, handles no signals, and logs through the `tracing` crate. Dropping it stops it gracefully,
/// and blocks until then. If one of its invariants breaks, it ends the process rather than corrupt data.
#[derive(Debug)]
#[must_use = "dropping the server stops it"]
pub struct Server {
    addresses: Addresses,
    /// Dropping the sender tells the thread to stop.
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    temporary: Option<TempDir>,
}

/// The reason why a [`Server`] did not start, such as an invalid setting or a directory that is in use.
#[derive(Debug, Error)]
#[error(transparent)]
pub struct StartError(AnyError);

#[derive(Debug)]
struct Addresses {
    pulsar: String,
    http: String,
    kafka: Option<String>,
    mqtt: Option<String>,
    amqp: Option<String>,
    rocketmq: Option<String>,
}

impl Server {
    /// Starts a server whose data is deleted when it is dropped, and blocks until it is ready.
    ///
    /// `settings` are keys of `hulse standalone` with their values. Keys in environment variables do not apply.
    /// A key of a Cargo feature that is not built is an error.
    pub fn start(settings: &[(&str, &str)]) -> Result<Self, StartError> {
        let directory = TempDir::with_prefix("hulse-").map_err(|error| StartError(error.into()))?;
        let mut server = Self::start_in(directory.path(), settings)?;
        server.temporary = Some(directory);
        Ok(server)
    }

    /// Like [`Self::start`], but keeps the data in `data_dir`, which `hulse standalone` can open too.
    pub fn start_in(data_dir: impl AsRef<Path>, settings: &[(&str, &str)]) -> Result<Self, StartError> {
        configure(data_dir.as_ref(), settings).and_then(|(args, config)| Self::spawn(args, config)).map_err(StartError)
    }

    /// The service URL for Pulsar's clients.
    pub fn pulsar_url(&self) -> &str {
        &self.addresses.pulsar
    }

    /// The URL of the REST API, the WebSockets and the console. Without the Cargo feature `http`, it refuses every request.
    pub fn http_url(&self) -> &str {
        &self.addresses.http
    }

    /// The `host:port` for Kafka's clients, unless the settings or the Cargo features leave the protocol out.
    pub fn kafka_bootstrap_servers(&self) -> Option<&str> {
        self.addresses.kafka.as_deref()
    }

    /// The URL for MQTT clients, unless the settings or the Cargo features leave the protocol out.
    pub fn mqtt_url(&self) -> Option<&str> {
        self.addresses.mqtt.as_deref()
    }

    /// The URL for AMQP 0.9.1 clients, unless the settings or the Cargo features leave the protocol out.
    pub fn amqp_url(&self) -> Option<&str> {
        self.addresses.amqp.as_deref()
    }

    /// The `host:port` for RocketMQ's clients, unless the settings or the Cargo features leave the protocol out.
    pub fn rocketmq_name_server(&self) -> Option<&str> {
        self.addresses.rocketmq.as_deref()
    }

    #[expect(clippy::disallowed_methods, reason = "it stands for a process's main thread, and is never simulated")]
    fn spawn(args: Args, config: Config) -> Result<Self, AnyError> {
        let (report, started) = mpsc::sync_channel(1);
        let (stop, stopped) = oneshot::channel();
        let main = move || {
            let serve = async {
                let server = Running::start(&args, config, None).await?;
                let _ = report.send(Ok(Addresses::of(&server.frontend)));
                let _ = stopped.await;
                server.stop().await;
                Ok(())
            };
            if let Err(error) = process::plain_runtime().map_err(AnyError::from).and_then(|own| own.block_on(serve)) {
                let _ = report.send(Err(error));
            }
        };
        let thread = std::thread::Builder::new().name("hulse".to_owned()).stack_size(8 << 20).spawn(main)?;
        let addresses = started.recv().map_err(|_| "the server panicked during its start")??;
        Ok(Self { addresses, running: Some((stop, thread)), temporary: None })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}

impl Addresses {
    fn of(frontend: &Frontend) -> Self {
        let config = frontend.broker.config();
        let [kafka, mqtt, amqp, rocketmq] =
            ["Kafka", "MQTT", "AMQP", "RocketMQ"].map(|name| frontend.protocols.address(name));
        Self { pulsar: config.service_url.clone(), http: config.web_service_url.clone(), kafka, mqtt, amqp, rocketmq }
    }
}

fn configure(data_dir: &Path, settings: &[(&str, &str)]) -> Result<(Args, Config), AnyError> {
    let mut option = OsString::from("--data-dir=");
    option.push(std::path::absolute(data_dir)?);
    let args = Args::try_parse_from(["standalone".into(), option])?;
    settings.iter().try_for_each(|(key, value)| features::check_setting(key, value))?;
    let known = listeners::known_keys();
    let defaults = DEFAULTS.iter().filter(|(key, _)| known.is_used(ProcessKind::Standalone, key));
    let sets = Vec::from_iter(defaults.chain(settings).map(|(key, value)| format!("{key}={value}")));
    let mut values = Values::collect_known(known, ProcessKind::Standalone, None, std::iter::empty(), &sets)?;
    if values.text(FUNCTIONS) != Some("false") {
        return Err(values.bad_value(FUNCTIONS, "false, because only the program `hulse` can run functions").into());
    }
    let config = Config::read(&args, &mut values)?;
    values.warn_about_unused_keys();
    Ok((args, config))
}
