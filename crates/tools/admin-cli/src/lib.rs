//! `hulse admin`: groups, verbs, options, output and exit codes of the original's `pulsar-admin` (4.0), for any Pulsar server.
//!
//! What lives here: one [`table`] of verbs, with the request that each makes; what reads a command line against it, sends the
//! request and prints the answer. Verbs that ask more than once are functions in `special.rs`. What it must never know: that there
//! is a server in the same binary.
//!
//! Read first: the head of `table.rs`, then `verbs/topics.txt`. Tests: `tests.rs` compares the request of every verb with those
//! that the original's client makes (`tests/requests.tsv`, made by `tests/e2e/test_admin_cli.py`); with a real server the same file.

mod command_line;
mod failure;
mod help;
mod json;
mod message;
mod print;
mod request;
mod server;
mod special;
mod table;
#[cfg(test)]
mod tests;
mod values;

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use client::ClientConf;

use crate::command_line::{Order, Root, Wanted};
use crate::failure::Failure;
use crate::print::Format;
use crate::server::{Remote, Server, now_ms};
use crate::special::Work;
use crate::table::Act;

/// Does what the words behind `hulse admin` say.
pub fn run(arguments: &[String]) -> ExitCode {
    let mut out = String::new();
    let done = serve(arguments, &mut out);
    if !out.is_empty() {
        cli_tools::say(out.strip_suffix('\n').unwrap_or(&out));
    }
    let Err(failure) = done else { return ExitCode::SUCCESS };
    cli_tools::complain(&match &failure {
        // As the original: scripts look for the second line.
        Failure::Refused { reason, .. } => format!("{reason}\n\nReason: {reason}"),
        Failure::Usage(_) => format!("hulse admin: {failure}\n`--help` behind a group or a verb tells more"),
        _ => format!("hulse admin: {}", cli_tools::chain(&failure)),
    });
    ExitCode::FAILURE
}

/// What may follow these words: groups, verbs or options.
pub fn next_words(arguments: &[String]) -> Vec<String> {
    command_line::next_words(arguments)
}

fn serve(arguments: &[String], out: &mut String) -> Result<(), Failure> {
    let (root, order) = match command_line::parse(arguments, now_ms())? {
        Wanted::Help(text) => {
            out.push_str(&text);
            return Ok(());
        }
        Wanted::Version => {
            out.push_str(&format!("Current version of pulsar admin client is: {}", env!("CARGO_PKG_VERSION")));
            return Ok(());
        }
        Wanted::Run(root, order) => (root, order),
    };
    let format = root.format()?;
    let mut server = root.server()?;
    if let Some(question) = order.verb.question.filter(|_| !order.is("force"))
        && !agrees(question)?
    {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Start)?;
    runtime.block_on(execute(&order, &mut server, out, format))
}

/// Does what the verb is about, and adds to `out` what there is to print, also when it fails.
async fn execute<S: Server>(order: &Order, server: &mut S, out: &mut String, format: Format) -> Result<(), Failure> {
    match order.act()? {
        Act::Refuse(reason) => Err(Failure::Usage((*reason).to_owned())),
        Act::Special(name) => special::run(name, &mut Work { order, server, out, format }).await,
        Act::Send(templates) => {
            for template in templates {
                let reply = server.ask(order.request(template)?).await?;
                print::answer(out, order, template.method == "GET", &reply, format)?;
            }
            Ok(())
        }
    }
}

/// Asks the terminal until there is a clear answer.
fn agrees(question: &str) -> Result<bool, Failure> {
    loop {
        let mut err = std::io::stderr().lock();
        let _ = write!(err, "{question} (Y or N) ").and_then(|()| err.flush());
        let mut answer = String::new();
        let read = std::io::stdin().read_line(&mut answer).map_err(Failure::Start)?;
        match answer.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            // Nobody is there to answer.
            _ if read == 0 => return Ok(false),
            _ => {}
        }
    }
}

impl Root {
    fn get(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    fn format(&self) -> Result<Format, Failure> {
        match self.get("--output") {
            None | Some("text") => Ok(Format::Text),
            Some("json") => Ok(Format::Json),
            Some("table") => Ok(Format::Table),
            Some(other) => Err(Failure::Usage(format!("cannot take `--output {other}`: expected text, json or table"))),
        }
    }

    /// What the command line says counts more than `client.conf`.
    fn server(&self) -> Result<Remote, Failure> {
        let mut conf =
            ClientConf::choose(self.get("--conf-file").map(Path::new), self.get("--context"), &["PULSAR_CLIENT_CONF"])?;
        if self.get("--auth-plugin").is_some() {
            // Those of the file belong to another plugin.
            conf.set("authParams", Some(String::new()));
        }
        for (key, option) in [
            ("webServiceUrl", "--admin-url"),
            ("authPlugin", "--auth-plugin"),
            ("authParams", "--auth-params"),
            ("tlsAllowInsecureConnection", "--tls-allow-insecure"),
            ("tlsTrustCertsFilePath", "--tls-trust-cert-path"),
            ("tlsEnableHostnameVerification", "--tls-enable-hostname-verification"),
        ] {
            conf.set(key, self.get(option).map(str::to_owned));
        }
        let url = conf.value("webServiceUrl").or(conf.value("serviceUrl")).unwrap_or("http://localhost:8080");
        let credentials = conf.credentials()?;
        let tls = match url.split_once("://") {
            Some(("https", _)) => Some(conf.tls(&credentials)?),
            Some(("http", _)) if credentials.certificate().is_none() => None,
            Some(("http", _)) => {
                return Err(Failure::Usage(format!(
                    "a certificate cannot be shown to {url}: use its https:// address"
                )));
            }
            _ => {
                return Err(Failure::Usage(format!(
                    "cannot take the address {url}: expected http://HOST:PORT or https://…"
                )));
            }
        };
        let seconds = self.get("--request-timeout").unwrap_or("300");
        let wrong = |_| Failure::Usage(format!("cannot take `--request-timeout {seconds}`: expected seconds"));
        Ok(Remote::new(url, credentials, Duration::from_secs(seconds.parse().map_err(wrong)?), tls))
    }
}
