//! Lets the images take the commands that were written for Pulsar's image.
//!
//! That image has no entry point, so its commands begin with a shell or a path, which `hulse` then runs in its own place.
//! The programs in `/pulsar/bin` are links to `hulse`, which behaves according to the name that it was called by.

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use super::{PULSAR_HOME, VOLUME_VARIABLE, volume};
use crate::process::AnyError;

/// The servers of `bin/pulsar`, each with the variable that names its configuration file, and the default in `conf`.
const SERVERS: [(&str, &str, &str); 6] = [
    ("standalone", "PULSAR_STANDALONE_CONF", "standalone.conf"),
    ("broker", "PULSAR_BROKER_CONF", "broker.conf"),
    ("proxy", "PULSAR_PROXY_CONF", "proxy.conf"),
    ("bookie", "PULSAR_BOOKKEEPER_CONF", "bookkeeper.conf"),
    ("autorecovery", "PULSAR_BOOKKEEPER_CONF", "bookkeeper.conf"),
    ("functions-worker", "PULSAR_WORKER_CONF", "functions_worker.yml"),
];

/// The keys of `client.conf` that a variable of the same name sets.
const CLIENT_KEYS: [&str; 9] = [
    "webServiceUrl",
    "brokerServiceUrl",
    "authPlugin",
    "authParams",
    "tlsAllowInsecureConnection",
    "tlsEnableHostnameVerification",
    "tlsTrustCertsFilePath",
    "tlsCertificateFilePath",
    "tlsKeyFilePath",
];

const ADVERTISED_ADDRESS: &str = "PULSAR_PREFIX_advertisedAddress";

/// Runs a command line of Pulsar's image. Returns `None` outside the images, and for a command of `hulse`.
pub(crate) fn run(words: &[OsString]) -> Option<Result<(), AnyError>> {
    let volume = volume()?;
    let (program, arguments) = words.split_first()?;
    match Path::new(program).file_name()?.to_str()? {
        "pulsar" => Some(pulsar(arguments).and_then(replace_process)),
        "apply-config-from-env.py" => Some(apply_variables(arguments)),
        "hulse" if is_program(arguments.first()?.to_str()?) => {
            let mut command = Command::new(&arguments[0]);
            command.args(&arguments[1..]);
            if env::current_dir().is_ok_and(|current| current == volume) {
                command.current_dir(PULSAR_HOME);
            }
            Some(replace_process(command))
        }
        _ => None,
    }
}

fn is_program(word: &str) -> bool {
    ["sh", "bash"].contains(&word) || word.contains('/') && !word.starts_with('-')
}

fn replace_process(mut command: Command) -> Result<(), AnyError> {
    let error = command.exec();
    Err(format!("cannot run {}: {error}", command.get_program().display()).into())
}

/// Returns the command of `hulse` that `bin/pulsar` stands for.
fn pulsar(arguments: &[OsString]) -> Result<Command, AnyError> {
    let mut command = Command::new(env::current_exe()?);
    command.arg0("hulse").args(arguments);
    if let Some(file) = configuration_file(arguments) {
        command.arg("--conf").arg(file);
    }
    // The image's value would override the file, and the variable without a prefix.
    if env::var_os(ADVERTISED_ADDRESS).is_some_and(|host| host == "localhost") {
        command.env_remove(ADVERTISED_ADDRESS);
    }
    let data = Path::new(PULSAR_HOME).join("data");
    if is_mounted(&data) {
        command.env(VOLUME_VARIABLE, data);
    }
    Ok(command)
}

/// Returns the file that Pulsar would read, unless the arguments name one.
fn configuration_file(arguments: &[OsString]) -> Option<PathBuf> {
    let (server, options) = arguments.split_first()?;
    let (_, variable, name) = SERVERS.iter().find(|(name, ..)| server == name)?;
    let names_file = |word: &str| ["-c", "--conf", "--config", "--broker-conf"].contains(&word);
    if options.iter().filter_map(|word| word.to_str()?.split('=').next()).any(names_file) {
        return None;
    }
    // A file that cannot be inspected is an error of the server, because it may switch authentication on.
    let usual = Some(Path::new(PULSAR_HOME).join("conf").join(name)).filter(|file| file.try_exists().unwrap_or(true));
    env::var_os(variable).filter(|file| !file.is_empty()).map(PathBuf::from).or(usual)
}

fn is_mounted(folder: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    device(folder).is_some_and(|own| Some(own) != folder.parent().and_then(device))
}

/// Servers read the variables themselves, so only the file of the tools is changed.
fn apply_variables(arguments: &[OsString]) -> Result<(), AnyError> {
    if arguments.iter().any(|word| word.as_encoded_bytes().starts_with(b"-")) {
        return Err("apply-config-from-env.py takes no options here: name the variables PULSAR_PREFIX_<key>".into());
    }
    let line = |key: &str| {
        let value = env::var(format!("PULSAR_PREFIX_{key}")).or_else(|_| env::var(key)).ok()?;
        Some(format!("\n{key}={}\n", value.trim()))
    };
    let lines = String::from_iter(CLIENT_KEYS.into_iter().filter_map(line));
    for path in arguments.iter().map(Path::new).filter(|path| path.file_name() == Some(OsStr::new("client.conf"))) {
        let file = fs::File::options().append(true).create(true).open(path);
        let written = file.and_then(|mut file| file.write_all(lines.as_bytes()));
        written.map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    }
    Ok(())
}
