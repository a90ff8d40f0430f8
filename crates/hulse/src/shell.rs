//! `hulse shell`: provides the `bookie-shell` crate with its configuration, a runtime and the terminal.

use std::io::ErrorKind;
use std::process::ExitCode;

use bookie_server::identity::{IdentityError, IdentitySettings, ThisMachine};
use bookie_shell::{Console, Failure, Invocation, Settings};
use hulse_config::{ProcessKind, Values};

/// The arguments of `hulse shell`. As in BookKeeper, options take one or two dashes and may come before or after the
/// command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    arguments: Vec<String>,
}

pub(crate) fn run(args: Args) -> ExitCode {
    match serve(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err((text, code)) => {
            cli_tools::print_error(&format!("hulse shell: {text}"));
            ExitCode::from(code)
        }
    }
}

/// Runs the command. On failure, returns the error message and the exit code.
fn serve(args: Args) -> Result<(), (String, u8)> {
    let failed = |failure: Failure| (cli_tools::chain(&failure), failure.exit_code());
    let invocation = Invocation::parse(args.arguments).map_err(failed)?;
    let read = |kind| Values::read(crate::listeners::known_keys(), kind, invocation.conf.as_deref(), &invocation.sets);
    // A bookie would refuse the keys that secure the broker of a node.
    let values = read(ProcessKind::Bookie).or_else(|error| read(ProcessKind::Node).map_err(|_| error));
    let mut values = values.map_err(|error| (cli_tools::chain(&error), 1))?;
    // The configuration of a node names the store with a broker's keys.
    let text = |key: &str| values.text(key).filter(|text| !text.is_empty()).map(str::to_owned);
    let of_broker = text("metadataStoreUrl").map(|url| format!("metadata-store:{url}"));
    if let (None, Some(uri)) = (text("zkServers"), text("bookkeeperMetadataServiceUri").or(of_broker)) {
        values.set_default("metadataServiceUri", &uri);
    }
    let value_of = |key: &str| values.text(key).map(str::to_owned);
    let mut settings = Settings::parse(value_of).map_err(|error| failed(error.into()))?;
    // In this step, some bookies offer no TLS yet.
    settings.tls.take_if(|_| values.text("securityRollout") == Some("listen"));
    if let Some(files) = &mut settings.tls {
        open_key_stores(&values, files).map_err(|error| (cli_tools::chain(&error), 1))?;
    }
    if settings.bookie_id.is_none() && invocation.needs_bookie_id() {
        settings.bookie_id = Some(own_id(value_of).map_err(|error| (cli_tools::chain(&error), 1))?);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| (format!("cannot start: {error}"), 1))?;
    let (mut out, mut input) = (cli_tools::ContentOutput::lock(), std::io::stdin().lock());
    let mut console = Console { out: &mut out, input: &mut input };
    match runtime.block_on(bookie_shell::run(&invocation, &settings, &mut console)) {
        // The reader closed the pipe, as `head` does; that is not an error.
        Err(Failure::Console { source }) if source.kind() == ErrorKind::BrokenPipe => Ok(()),
        done => done.map_err(failed),
    }
}

/// Reads the passwords of the bookie's key stores. Without a certificate file, the certificate is beside the key.
fn open_key_stores(values: &Values, files: &mut ledger::remote::RemoteTlsFiles) -> Result<(), tls::TlsError> {
    let text = |key: &str| values.text(key).unwrap_or_default();
    for store in ["tlsKeyStore", "tlsTrustStore", "clientKeyStore", "clientTrustStore"] {
        tls::read_store_password(text(store), text(&format!("{store}PasswordPath")))?;
    }
    if files.identity.is_none() && text("tlsKeyStoreType") != "PEM" {
        let store = [text("clientKeyStore"), text("tlsKeyStore")].into_iter().find(|file| !file.is_empty());
        files.identity = store.map(|file| (file.into(), file.into()));
    }
    Ok(())
}

/// Returns the id that a bookie with this configuration has on this machine.
fn own_id(value_of: impl Fn(&str) -> Option<String>) -> Result<String, IdentityError> {
    let is_true = |key: &str| value_of(key).as_deref() == Some("true");
    let settings = IdentitySettings {
        listening_interface: value_of("listeningInterface").filter(|name| !name.is_empty()),
        use_host_name: is_true("useHostNameAsBookieID"),
        use_short_host_name: is_true("useShortHostName"),
        // Only the id is needed here, so it does not matter whether clients could reach the address.
        allow_loopback: true,
        ..IdentitySettings::default()
    };
    let port = value_of("bookiePort").and_then(|port| port.parse().ok()).unwrap_or(3181);
    settings.identity(&ThisMachine, port).map(|identity| identity.id.0)
}
