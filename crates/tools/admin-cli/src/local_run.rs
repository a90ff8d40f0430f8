//! `localrun`: runs the instances of a function or connector as children of this process, without isolation.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::{Client, ClientConf, ConsumerOptions, InitialPosition, OpenError, ServiceUrl, SubscriptionType};
use function_model::proto::FunctionDetails;
use function_runtime::{
    Authentication, BrokerAccess, Code, InstanceSpec, Isolation, Settings, SizeLimitRequest, StateStore, Supervisor,
};
use pulsar_proto::TopicName;
use pulsar_proto::proto::ServerError;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::command_line::Invocation;
use crate::failure::Failure;
use crate::functions::usage;
use crate::request::Request;
use crate::server::Server;

/// The name that the worker gives this subscription.
const DEAD_LETTER_SUBSCRIPTION: &str = "dead-letters";

/// Returns the absolute path of a file that is given by name or as a `file://` URL.
pub(crate) fn file(given: &str) -> Result<PathBuf, Failure> {
    let path = std::path::absolute(given.trim_start_matches("file://")).map_err(usage)?;
    path.metadata().map_err(|error| usage(format!("cannot read {given}: {error}")))?;
    Ok(path)
}

/// As in Pulsar, `localrun` takes the brokers' address only from its own option. This refuses the option's default,
/// `localhost`, if the configuration names another cluster.
pub(crate) fn check_cluster(arguments: &[String], conf: &ClientConf) -> Result<(), Failure> {
    let names_brokers =
        |word: &String| word.starts_with("--broker-service-url") || word.starts_with("--brokerServiceUrl");
    if arguments.iter().any(names_brokers) || conf.service_url().is_some_and(cli_tools::contexts::is_default_address) {
        return Ok(());
    }
    Err(usage("`localrun` does not take its brokers from a context or configuration file: give --broker-service-url"))
}

/// Returns after SIGINT or SIGTERM.
pub(crate) async fn run(
    invocation: &Invocation,
    details: FunctionDetails,
    code: Code,
    server: &mut impl Server,
) -> Result<(), Failure> {
    let directory =
        std::env::temp_dir().join(format!("hulse-localrun-{}-{}", std::process::id(), crate::server::now_ms()));
    fs::create_dir(&directory).map_err(Failure::Start)?;
    let settings = Settings {
        log_directory: None,
        isolation: Isolation::None,
        file_directories: vec!["/".into()],
        aws_tenants: vec!["*".into()],
        ..Settings::new(&directory)
    };
    let state =
        StateStore::new(std::sync::Arc::new(metadata::MemoryStore::new()), function_runtime::DEFAULT_STATE_BYTES);
    let (size_limits, requests) = mpsc::channel(1);
    let spec = InstanceSpec {
        details,
        instance_id: 0,
        version: 0,
        code,
        broker: broker_access(invocation),
        cluster_version: None,
        size_limits,
    };
    let offset = invocation.values.get("instance-id-offset").and_then(Value::as_i64).unwrap_or_default() as i32;
    let supervisor = Supervisor::new(settings, Some(state));
    // When the instances have stopped, nobody waits for an answer.
    let done = tokio::select! {
        done = supervise(&supervisor, spec, offset) => done,
        never = answer_size_limits(requests, server) => match never {},
    };
    // Only copies are left in it.
    let _ = fs::remove_dir_all(directory);
    done
}

async fn answer_size_limits(mut requests: mpsc::Receiver<SizeLimitRequest>, server: &mut impl Server) -> Infallible {
    let mut has_warned = false;
    while let Some(SizeLimitRequest { topic, answer }) = requests.recv().await {
        match size_limit(&topic, server).await {
            // The runner may have ended.
            Ok(bytes) => _ = answer.send(bytes),
            Err(_) if has_warned => {}
            Err(error) => {
                has_warned = true;
                cli_tools::print_error(&format!(
                    "cannot read the maxMessageSize of {topic}, so a larger message would block the function; \
                     check --admin-url: {error}"
                ));
            }
        }
    }
    std::future::pending().await
}

async fn size_limit(topic: &str, server: &mut impl Server) -> Result<u64, Failure> {
    let path = TopicName::parse(topic).map_err(usage)?.partitioned_topic().rest_path();
    for policy in SizeLimitRequest::POLICIES {
        let answer = match server.request(Request::get(format!("/admin/v2/{path}{policy}"))).await {
            // The topic does not exist yet, or topic policies are switched off.
            Err(Failure::Refused { status, .. }) if matches!(status.as_u16(), 404 | 405) => break,
            answer => answer?,
        };
        if let Some(bytes) = answer.json()?.as_u64() {
            return Ok(bytes);
        }
    }
    Ok(0)
}

fn broker_access(invocation: &Invocation) -> BrokerAccess {
    let given = |name| Some(invocation.text(name)).filter(|text| !text.is_empty());
    let service_url = invocation.text("broker-service-url");
    let plugin = |name: &str| Authentication::Plugin {
        name: name.to_owned(),
        parameters: invocation.text("client-auth-params").to_owned(),
    };
    BrokerAccess {
        service_url: if invocation.flag("use-tls") {
            service_url.replace("pulsar://", "pulsar+ssl://")
        } else {
            service_url.to_owned()
        },
        web_service_url: given("web-service-url").map(str::to_owned),
        authentication: given("client-auth-plugin").map_or(Authentication::None, plugin),
        tls_trust_certs: given("tls-trust-cert-path").map(|path| Path::new(path).to_owned()),
        tls_allow_insecure: invocation.flag("tls-allow-insecure"),
        tls_verify_hostname: invocation.flag("hostname-verification-enabled"),
    }
}

/// Creates the subscriptions that keep dead letters, as a worker would. It waits while the broker is unavailable.
async fn keep_dead_letters(spec: &InstanceSpec) -> Result<(), Box<dyn std::error::Error>> {
    for topic in spec.details.dead_letter_topics_to_keep() {
        let client = client_for(&spec.broker)?;
        let options = ConsumerOptions {
            subscription_type: SubscriptionType::Shared,
            initial_position: InitialPosition::Earliest,
            defers_prefetch: true,
            ..ConsumerOptions::default()
        };
        loop {
            match client.subscribe(&[topic.to_string()], DEAD_LETTER_SUBSCRIPTION, options.clone()).await {
                Ok(consumer) => break consumer.close().await,
                // Somebody is reading the subscription.
                Err(error) if error.code() == Some(ServerError::ConsumerBusy) => break,
                Err(OpenError::Request { source, .. }) if source.is_transient() => {
                    cli_tools::print_error(&format!("waiting for {topic}: {}", cli_tools::chain(&source)));
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        client.close().await;
    }
    Ok(())
}

fn client_for(broker: &BrokerAccess) -> Result<Client, Box<dyn std::error::Error>> {
    let mut conf = ClientConf::default();
    if let Authentication::Plugin { name, parameters } = &broker.authentication {
        conf.set("authPlugin", Some(name.clone()));
        conf.set("authParams", Some(parameters.clone()));
    }
    conf.set("tlsTrustCertsFilePath", broker.tls_trust_certs.as_ref().map(|path| path.display().to_string()));
    conf.set("tlsAllowInsecureConnection", Some(broker.tls_allow_insecure.to_string()));
    conf.set("tlsEnableHostnameVerification", Some(broker.tls_verify_hostname.to_string()));
    let url: ServiceUrl = broker.service_url.parse()?;
    let options = conf.options(&url)?;
    Ok(Client::new(url, options))
}

async fn supervise(supervisor: &Supervisor, spec: InstanceSpec, offset: i32) -> Result<(), Failure> {
    supervisor.check(&spec.details, &spec.code).await.map_err(|error| Failure::Failed(error.to_string()))?;
    if let Err(error) = keep_dead_letters(&spec).await {
        let cause = cli_tools::chain(&*error);
        cli_tools::print_error(&format!(
            "create a subscription on the dead letter topic to keep its messages: {cause}"
        ));
    }
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Failure::Start)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::Start)?;
    let start = |id: i32| {
        (supervisor.start(InstanceSpec { instance_id: offset.saturating_add(id), ..spec.clone() }), String::new())
    };
    let mut instances: Vec<_> = (0..spec.details.parallelism).map(start).collect();
    loop {
        // Every branch is cancel-safe.
        tokio::select! {
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            () = tokio::time::sleep(Duration::from_millis(200)) => {}
        }
        for (id, (instance, shown)) in instances.iter_mut().enumerate() {
            let status = instance.status();
            let news = match (status.running, status.error) {
                // A native connector runs while its target is down. Any other error is that of an earlier process.
                (true, error) if error.is_empty() || spec.details.native_connector().is_none() => {
                    "running; stop it with Ctrl-C".to_owned()
                }
                (_, error) => error,
            };
            if !news.is_empty() && news != *shown {
                cli_tools::print_error(&format!("instance {id}: {news}"));
                *shown = news;
            }
        }
    }
    for (instance, _) in instances {
        instance.stop().await;
    }
    Ok(())
}
