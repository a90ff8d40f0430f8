//! `hulse context`: adds, lists and switches the named clusters of [`crate::contexts`].

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use client::{ClientConf, ServiceUrl};
use serde_json::{Value, json};

use crate::connection_args::ClusterError;
use crate::contexts::{self, Contexts};
use crate::failure::{Failure, exit_code};
use crate::output::Output;
use crate::secret::Secret;
use crate::terminal::{aligned, print_error, print_line, shell_word};

#[derive(Debug, Args)]
#[command(after_help = "\
A context holds the addresses and credentials of one cluster. Without one, the commands talk to localhost.

Examples:
  hulse context add prod --url pulsar+ssl://prod:6651 --admin-url https://prod:8443 --token-file prod.token
  hulse context use prod       all later commands talk to prod, in every terminal
  hulse lag --context test     only this command talks to test
  export HULSE_CONTEXT=test    only this terminal talks to test")]
pub struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Output format of the list
    #[arg(short, long, global = true, value_name = "FORMAT", value_enum, default_value_t)]
    output: Output,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Save the addresses and credentials of a cluster under a name
    Add(Box<Add>),
    /// List the contexts, with a * before the one in use; this is the default
    List,
    /// Make a context the current one, which all commands use unless they are given another
    Use { name: String },
    /// Have no current context, so that the commands talk to localhost again
    Unset,
    /// Delete a context's file; the cluster is not touched
    Remove { name: String },
}

#[derive(Debug, Args)]
struct Add {
    /// Name of the context: letters, digits, `-`, `_` and `.`
    name: String,
    /// Service URL: pulsar://HOST:6650[,HOST:6650], or pulsar+ssl://HOST:6651 for TLS
    #[arg(short, long, value_name = "URL")]
    url: String,
    /// Address of the REST API: http://HOST:8080[,HOST:8080], or https://HOST:8443 for TLS
    #[arg(long, value_name = "URL")]
    admin_url: String,
    /// File with a token (JWT). The context stores its path, so the token can be replaced
    #[arg(long, value_name = "FILE", conflicts_with_all = ["auth_plugin", "auth_params"])]
    token_file: Option<PathBuf>,
    /// Authentication plugin: token, basic, tls, oauth2, or Pulsar's class name
    #[arg(long, value_name = "NAME")]
    auth_plugin: Option<String>,
    /// Authentication parameters, with absolute paths
    #[arg(long, value_name = "TEXT", requires = "auth_plugin")]
    auth_params: Option<Secret>,
    /// PEM file with the trusted CA certificates [default: the system's trust store]
    #[arg(long, value_name = "FILE")]
    trust_cert_file: Option<PathBuf>,
    /// Replace a context of this name
    #[arg(long)]
    force: bool,
}

/// The variable that names a configuration file. It takes precedence over the current context.
const FILE_VARIABLE: &str = "PULSAR_CLIENT_CONF";

/// Runs `hulse context`. The exit code is 0 on success, or 1 with the reason on standard error.
pub fn run(arguments: &Arguments) -> ExitCode {
    let contexts = Contexts::of_user();
    let said = match &arguments.command {
        None | Some(Command::List) => list(&contexts, arguments.output),
        Some(Command::Add(new)) => add(&contexts, new),
        Some(Command::Use { name }) => switch(&contexts, name),
        Some(Command::Unset) => unset(&contexts),
        Some(Command::Remove { name }) => remove(&contexts, name),
    };
    exit_code("context", said.map(|text| _ = print_line(text.trim_end())))
}

fn add(contexts: &Contexts, new: &Add) -> Result<String, Failure> {
    let name = &new.name;
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
    if !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_plain) {
        let expected = "a letter or digit, followed by letters, digits, `-`, `_` and `.`";
        return Err(Failure::Usage(format!("cannot name a context `{name}`: expected {expected}")));
    }
    let text = file_text(new)?;
    let path = contexts.file(name);
    if path.exists() && !new.force {
        return Err(Failure::Usage(format!("context `{name}` exists already: add --force to replace it")));
    }
    replace(&path, &text)?;
    Ok(format!("Saved {}. To switch to it, run `hulse context use {name}`.", path.display()))
}

/// Returns the `client.conf` for the options, once it is known that the tools accept it.
fn file_text(new: &Add) -> Result<String, Failure> {
    let url: ServiceUrl = new.url.parse().map_err(ClusterError::Url)?;
    if !matches!(new.admin_url.split_once("://"), Some(("http" | "https", hosts)) if !hosts.is_empty()) {
        let given = &new.admin_url;
        return Err(Failure::Usage(format!("invalid admin URL {given}: expected http://HOST:PORT or https://…")));
    }
    let mut values = vec![("brokerServiceUrl", new.url.clone()), ("webServiceUrl", new.admin_url.clone())];
    if let Some(file) = &new.token_file {
        values.push(("authPlugin", "token".to_owned()));
        values.push(("authParams", format!("file://{}", absolute(file)?.replace('%', "%25"))));
    }
    values.extend(new.auth_plugin.clone().map(|plugin| ("authPlugin", plugin)));
    values.extend(new.auth_params.clone().map(|params| ("authParams", params.0)));
    if let Some(file) = &new.trust_cert_file {
        values.push(("tlsTrustCertsFilePath", absolute(file)?));
    }
    let mut conf = ClientConf::default();
    let mut text = String::new();
    for (key, value) in values {
        text.push_str(&format!("{key}={}\n", value.replace('\\', r"\\").replace('\n', r"\n").replace('\r', r"\r")));
        conf.set(key, Some(value));
    }
    conf.options(&url).map_err(ClusterError::Conf)?;
    Ok(text)
}

/// Returns the path by which an existing file is found from any directory. Links stay, because they may be replaced.
fn absolute(file: &Path) -> Result<String, Failure> {
    let path = fs::metadata(file).and_then(|_| std::path::absolute(file)).map_err(failed("read", file))?;
    Ok(path.display().to_string())
}

fn list(contexts: &Contexts, output: Output) -> Result<String, Failure> {
    let in_use = match overriding_variable() {
        Some(variable) => contexts::variable(variable).filter(|_| variable == contexts::VARIABLE),
        None => contexts.current()?,
    };
    let mut items = Vec::new();
    for name in contexts.names() {
        let conf = contexts.read(&name).unwrap_or_else(|error| {
            print_error(&format!("warning: {}", crate::chain(&error)));
            ClientConf::default()
        });
        items.push(json!({
            "name": name,
            "inUse": in_use.as_ref() == Some(&name),
            "url": conf.value("brokerServiceUrl"),
            "adminUrl": conf.value("webServiceUrl").or(conf.value("serviceUrl")),
            "authPlugin": conf.value("authPlugin"),
        }));
    }
    if output == Output::Json {
        return Ok(json!(items).to_string());
    }
    if items.is_empty() {
        return Ok("There are no contexts. `hulse context add --help` shows how to add one.".to_owned());
    }
    let row = |item: &Value| {
        let mark = if item["inUse"] == true { "*" } else { "" };
        let cells = ["name", "url", "adminUrl", "authPlugin"].map(|field| item[field].as_str().unwrap_or("-"));
        [mark].into_iter().chain(cells).map(str::to_owned).collect::<Vec<_>>()
    };
    let head = ["", "NAME", "URL", "ADMIN URL", "AUTHENTICATION"].map(str::to_owned).to_vec();
    Ok(aligned(&[head].into_iter().chain(items.iter().map(row)).collect::<Vec<_>>()))
}

fn switch(contexts: &Contexts, name: &str) -> Result<String, Failure> {
    contexts.read(name)?;
    replace(&contexts.current_file(), &format!("{name}\n"))?;
    warn_if_overridden();
    Ok(format!("The current context is {name}."))
}

fn unset(contexts: &Contexts) -> Result<String, Failure> {
    let path = contexts.current_file();
    if path.exists() {
        fs::remove_file(&path).map_err(failed("delete", &path))?;
    }
    warn_if_overridden();
    Ok("There is no current context.".to_owned())
}

fn remove(contexts: &Contexts, name: &str) -> Result<String, Failure> {
    if !contexts.names().iter().any(|known| known == name) {
        return Err(contexts.unknown(name).into());
    }
    // Otherwise the next command would talk to a cluster that the user has not chosen.
    if contexts.current()?.as_deref() == Some(name) {
        let way_out = "run `hulse context use OTHER` or `hulse context unset` first";
        return Err(Failure::Usage(format!("{} is the current context: {way_out}", shell_word(name))));
    }
    let path = contexts.file(name);
    fs::remove_file(&path).map_err(failed("delete", &path))?;
    Ok(format!("Deleted {}.", path.display()))
}

fn overriding_variable() -> Option<&'static str> {
    [contexts::VARIABLE, FILE_VARIABLE].into_iter().find(|name| contexts::variable(name).is_some())
}

fn warn_if_overridden() {
    if let Some(variable) = overriding_variable() {
        print_error(&format!(
            "warning: ${variable} is set, and takes precedence here until you run `unset {variable}`"
        ));
    }
}

/// Replaces a file in one step, so that no command reads half of it. Only its owner can read it.
fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(failed("write", path))
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    let path = path.display().to_string();
    move |source| Failure::File { doing, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_cannot_change_another_key() {
        let params = "{\"userId\":\"a\\\\b\",\n\"password\":\"x\"\r}";
        let new = Add {
            name: "a".to_owned(),
            url: "pulsar://a".to_owned(),
            admin_url: "http://a:8080\\".to_owned(),
            token_file: None,
            auth_plugin: Some("basic".to_owned()),
            auth_params: Some(Secret(params.to_owned())),
            trust_cert_file: None,
            force: false,
        };
        let conf = ClientConf::parse(file_text(&new).unwrap().as_bytes()).unwrap();
        assert_eq!([conf.value("authPlugin"), conf.value("authParams")], [Some("basic"), Some(params)]);
    }
}
