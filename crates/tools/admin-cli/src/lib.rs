//! `hulse admin`: a client for the admin API of any Pulsar server, with the groups, verbs, options, output and exit
//! codes of `pulsar-admin` 4.0.
//!
//! This crate contains one [`table`] of verbs with the HTTP request of each, and the code that parses a command line
//! against that table, sends the request and prints the response. It must not depend on the server, even though both
//! are in the same binary.
//!
//! Read first: the module documentation of `table.rs`, then `verbs/topics.txt`. `tests.rs` compares the request of
//! every verb with the one that `pulsar-admin` makes, as recorded in `tests/requests.tsv` by
//! `tests/e2e/test_admin_cli.py`. That script also tests against a real server.
//!
//! - To change a verb's options, request or output, start in `verbs/`.
//! - To change `hulse verify`, which shares the connection options, start in `verify.rs`.
//! - To change `hulse lag` or `hulse replay`, start in `consumers.rs`.
//! - To change what a short topic name means, start in `home.rs`.
//! - To change a verb that makes several requests, start in `special.rs`.
//! - To change the advice that follows an error, start in `hints.rs`.
//! - To change how verbs are compared with `pulsar-admin`, start in `tests/e2e/admin_cases.py` and
//!   `tests/e2e/admin_verbs.py`.

mod audit;
mod command_line;
mod connectors;
pub mod consumers;
mod failure;
mod finalizing;
mod functions;
mod help;
mod hints;
mod home;
mod json;
mod lines;
mod load;
mod local_run;
mod message;
mod print;
mod read_only;
mod request;
mod scanning;
mod server;
mod special;
mod table;
#[cfg(test)]
mod tests;
mod trace;
mod values;
mod verify;

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use cli_tools::connection_args::ClusterError;
use cli_tools::contexts;
use client::ClientConf;

use crate::command_line::{GlobalOptions, Invocation, ParsedCommand};
use crate::failure::Failure;
use crate::print::Format;
use crate::server::{HttpServer, Server, now_ms};
use crate::special::VerbContext;
use crate::table::Action;

pub use crate::lines::{publish, tail};
pub use crate::read_only::{ReadError, ReadOnlyClient};
pub use crate::trace::trace;
pub use crate::verify::verify;

/// The timeout of the requests that find the cause of a failure.
const HINT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the command given by the arguments after `hulse admin`, prints its output and returns the exit code.
pub fn run(arguments: &[String]) -> ExitCode {
    let (mut out, mut hint) = (String::new(), None);
    let done = parse_and_execute(arguments, &mut out, &mut hint);
    if !out.is_empty() {
        cli_tools::print_line(out.strip_suffix('\n').unwrap_or(&out));
    }
    if let Err(failure) = &done {
        cli_tools::print_error(&match failure {
            // Scripts look for the `Reason:` line of `pulsar-admin`. Further lines are indented, because they may come
            // from a name and must not pass for our own.
            Failure::Refused { reason, .. } => format!("Reason: {}", reason.trim().replace('\n', "\n  ")),
            Failure::Usage(_) => format!("hulse admin: {failure}\nadd `--help` after a group or a verb for its usage"),
            _ => format!("hulse admin: {}", cli_tools::chain(failure)),
        });
    }
    if let Some(hint) = hint {
        cli_tools::print_error(&hint);
    }
    if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the groups, verbs or options that may follow `arguments`, for shell completion.
pub fn next_words(arguments: &[String]) -> Vec<String> {
    command_line::next_words(arguments)
}

/// Appends the output to `out`. Afterwards, `hint` is the next step for the user, if one is known.
fn parse_and_execute(arguments: &[String], out: &mut String, hint: &mut Option<String>) -> Result<(), Failure> {
    let (global_options, mut invocation) = match command_line::parse(arguments, now_ms())? {
        ParsedCommand::Help(text) => {
            out.push_str(&text);
            return Ok(());
        }
        ParsedCommand::Version => {
            out.push_str(&format!("Current version of pulsar admin client is: {}", env!("CARGO_PKG_VERSION")));
            return Ok(());
        }
        ParsedCommand::Run(global_options, invocation) => (global_options, invocation),
    };
    let format = global_options.format()?;
    let mut server = global_options.server()?;
    if invocation.verb.names[0] == "localrun" {
        local_run::check_cluster(arguments, &global_options.conf()?)?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Start)?;
    if invocation.has_short_topic() {
        let home = runtime.block_on(home::of_caller(&mut server));
        let home = home.inspect_err(|failure| *hint = hints::for_any_request(failure).map(str::to_owned))?;
        if let Some(home) = home {
            cli_tools::print_error(&format!("note: a short topic name is in your home {home}"));
            invocation.move_into(home)?;
        }
    }
    if let Some(note) = hints::note_on_new_topic(&invocation) {
        cli_tools::print_error(&format!("note: {note}"));
    }
    if let Some(question) = invocation.verb.question.filter(|_| !invocation.flag("force"))
        && !confirm(question)?
    {
        if format == Format::Json {
            print::sentence(out, "Not confirmed; nothing was changed", format);
        }
        return Ok(());
    }
    let done = runtime.block_on(execute(&invocation, &mut server, out, format));
    server.limit_timeout(HINT_TIMEOUT);
    *hint = match &done {
        Ok(()) => runtime.block_on(hints::after_success(&invocation, &mut server)),
        Err(failure) => runtime.block_on(hints::next_step(&invocation, failure, &mut server)),
    };
    done
}

/// Executes the verb and appends its output to `out`, which may also receive output if the verb fails.
async fn execute<S: Server>(
    invocation: &Invocation,
    server: &mut S,
    out: &mut String,
    format: Format,
) -> Result<(), Failure> {
    match invocation.action()? {
        Action::Refuse(reason) => return Err(Failure::Usage((*reason).to_owned())),
        Action::Special(name) => special::run(name, &mut VerbContext { invocation, server, out, format }).await?,
        Action::Send(templates) => {
            let mut replies = Vec::new();
            for template in templates {
                replies.push(server.request(invocation.request(template)?).await?);
            }
            let is_get = templates.iter().all(|template| template.method == "GET");
            print::response(out, invocation, is_get, &server::joined(replies)?, format)?;
        }
    }
    if format == Format::Json {
        print::make_one_document(out);
    }
    Ok(())
}

/// Asks the user for confirmation, repeating the question until the answer is yes or no.
fn confirm(question: &str) -> Result<bool, Failure> {
    loop {
        let mut err = std::io::stderr().lock();
        let _ = write!(err, "{question} (Y or N) ").and_then(|()| err.flush());
        let mut answer = String::new();
        let read = std::io::stdin().read_line(&mut answer).map_err(Failure::Start)?;
        match answer.trim().to_ascii_lowercase().as_str() {
            "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            // The end of the input counts as no.
            _ if read == 0 => return Ok(false),
            _ => {}
        }
    }
}

impl GlobalOptions {
    fn get(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    fn format(&self) -> Result<Format, Failure> {
        match self.get("--output") {
            None | Some("text") => Ok(Format::Text),
            Some("json") => Ok(Format::Json),
            Some("table") => Ok(Format::Table),
            Some(other) => {
                Err(Failure::Usage(format!("invalid value in `--output {other}`: expected text, json or table")))
            }
        }
    }

    fn conf(&self) -> Result<ClientConf, ClusterError> {
        Ok(contexts::choose(self.get("--conf-file").map(Path::new), self.get("--context"), &["PULSAR_CLIENT_CONF"])?)
    }

    /// Builds the HTTP client. Command-line options override `client.conf`.
    fn server(&self) -> Result<HttpServer, Failure> {
        let mut conf = self.conf()?;
        if self.get("--auth-plugin").is_some() {
            // The parameters in the file belong to a different plugin.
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
        let seconds = self.get("--request-timeout").unwrap_or("300");
        let wrong = |_| Failure::Usage(format!("invalid value in `--request-timeout {seconds}`: expected seconds"));
        HttpServer::of_conf(&conf, Duration::from_secs(seconds.parse().map_err(wrong)?))
    }
}
