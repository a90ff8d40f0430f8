//! `hulse health`: asks one broker for the open conditions of its cluster. [`bug_report`] asks it for more.

pub(crate) mod bug_report;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use admin_cli::ReadOnlyClient;
use cli_tools::connection_args::ConnectionArgs;
use cli_tools::{Output, chain, escape_value, print_error, print_line};
use conditions::{Findings, Severity};

use crate::process::AnyError;

/// The exit code if the state is not known. The codes are those of Nagios's plug-ins.
const UNKNOWN: u8 = 3;

/// The text has at most this many symptoms under one condition.
const MAX_SYMPTOMS: usize = 5;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Any node, broker or standalone server answers for its whole cluster, also while the metadata store is down.
The exit code is 0 if no condition is open, 1 for warnings, 2 if one is critical, and 3 if there is no answer.

Examples:
  hulse health --admin-url http://node1:8080
  hulse health --tenant shop       only the topics, groups and functions of a tenant, for its admins
  hulse health -o json | jq '.alerts | keys'")]
pub(crate) struct Args {
    /// Only the conditions of this tenant; without this, the role must be a super-user
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    server: ServerArgs,
}

// The broker that is asked. clap would take a doc comment for the description of the command.
#[derive(Debug, clap::Args)]
struct ServerArgs {
    /// HTTP address of a broker or proxy [default: that of the context, else http://localhost:8080]
    #[arg(long, value_name = "URL", help_heading = "Connection")]
    admin_url: Option<String>,
    /// How long the request may take
    #[arg(long, value_name = "SECONDS", default_value_t = 30, help_heading = "Connection")]
    request_timeout: u32,
    #[command(flatten, next_help_heading = "Connection")]
    access: ConnectionArgs,
}

impl ServerArgs {
    fn client(&self) -> Result<ReadOnlyClient, AnyError> {
        let mut conf = self.access.conf(None, &["PULSAR_CLIENT_CONF"])?;
        conf.set("webServiceUrl", self.admin_url.clone());
        Ok(ReadOnlyClient::new(&conf, Duration::from_secs(self.request_timeout.into()))?)
    }
}

pub(crate) fn run(args: &Args) -> ExitCode {
    ExitCode::from(match ask_and_print(args) {
        Ok(None) => 0,
        Ok(Some(Severity::Warning)) => 1,
        Ok(Some(Severity::Critical)) => 2,
        Err(error) => {
            print_error(&format!("hulse health: {}", chain(&*error)));
            UNKNOWN
        }
    })
}

/// Returns the highest severity.
fn ask_and_print(args: &Args) -> Result<Option<Severity>, AnyError> {
    let mut server = args.server.client()?;
    let below = args.tenant.as_ref().map(|tenant| format!("/{tenant}")).unwrap_or_default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let report = runtime.block_on(server.get(&format!("/admin/v2/alerts{below}")))?;
    let found: Findings = serde_json::from_value(report["alerts"].clone())?;
    print_line(&match args.output {
        Output::Json => report.to_string(),
        Output::Table => text(&found),
    });
    let with_symptoms = found.cases().into_iter().flat_map(|(name, case)| found.symptoms_of(name).iter().chain([case]));
    Ok(with_symptoms.map(|case| case.severity).max())
}

/// Lists the cases of each condition with the symptoms that it explains, and each cure once.
fn text(found: &Findings) -> String {
    let mut lines = Vec::new();
    let mut explaining = BTreeSet::new();
    for same in found.cases().chunk_by(|one, next| one.0 == next.0 && one.1.severity == next.1.severity) {
        let (name, first) = same[0];
        lines.push(format!("{:8}  {}", first.severity.name().to_uppercase(), escape_value(name)));
        for with_one_cure in same.chunk_by(|one, next| one.1.cure == next.1.cure) {
            lines.extend(with_one_cure.iter().map(|(_, case)| format!("          {}", escape_value(&case.cause))));
            lines.push(format!("          Cure: {}", escape_value(&with_one_cure[0].1.cure)));
        }
        if explaining.insert(name) {
            let symptoms = found.symptoms_of(name);
            let shown = symptoms.iter().take(MAX_SYMPTOMS);
            for case in shown {
                let title = if case.severity > first.severity { "Critical symptom" } else { "Symptom" };
                lines.push(format!("          {title}: {}", escape_value(&case.cause)));
            }
            if symptoms.len() > MAX_SYMPTOMS {
                lines.push("          `-o json` lists more symptoms.".to_owned());
            }
        }
    }
    if let count @ 1.. = found.unlisted() {
        lines.push(format!("{count} more subjects are not listed."));
    }
    if lines.is_empty() { "No condition is open.".to_owned() } else { lines.join("\n") }
}
