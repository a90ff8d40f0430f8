//! `hulse node can-stop`: asks a node or broker whether it can be stopped now.

use std::time::Duration;

use admin_cli::ReadOnlyClient;
use axum::http::StatusCode;
use cli_tools::connection_args::ConnectionArgs;
use cli_tools::{escape_value, print_error, print_line};

use crate::process::AnyError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The exit code is 0 if the others can serve all topics without this server, and 1 otherwise.

Example:
  hulse node can-stop --wait --admin-url http://node1:8080 && systemctl restart hulse-node")]
pub(crate) struct Args {
    /// Show the reasons against a stop until none is left
    #[arg(long)]
    wait: bool,
    /// HTTP address of that server itself, not of a proxy [default: that of the context, else http://localhost:8080]
    #[arg(long, value_name = "URL", help_heading = "Connection")]
    admin_url: Option<String>,
    #[command(flatten, next_help_heading = "Connection")]
    access: ConnectionArgs,
}

pub(crate) async fn run(args: &Args) -> Result<(), AnyError> {
    let mut conf = args.access.conf(None, &["PULSAR_CLIENT_CONF"])?;
    conf.set("webServiceUrl", args.admin_url.clone());
    // The client would ask the first that answers, which need not be the one that is about to be stopped.
    if conf.value("webServiceUrl").or(conf.value("serviceUrl")).is_some_and(|url| url.contains(',')) {
        return Err("the admin URL lists several servers: name the one to stop with --admin-url".into());
    }
    let mut server = ReadOnlyClient::new(&conf, REQUEST_TIMEOUT)?;
    let mut shown = String::new();
    let answer = loop {
        match server.get("/admin/v2/brokers/shutdown/check").await {
            Err(refusal) if args.wait && refusal.status() == Some(StatusCode::CONFLICT) => {
                if shown != refusal.to_string() {
                    shown = refusal.to_string();
                    print_error(&escape_value(&shown));
                }
            }
            Err(refusal) if refusal.status() == Some(StatusCode::NOT_FOUND) => {
                return Err("this server is too old to answer that: use `hulse node status --wait`".into());
            }
            answer => break answer?,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let broker = answer["broker"].as_str().ok_or("the answer names no broker: check --admin-url")?;
    print_line(&format!("{} can be stopped now", escape_value(broker)));
    Ok(())
}
