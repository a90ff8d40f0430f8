//! `hulse tokens`: creates signing keys, and creates and validates JWTs. Options, output and exit codes match `pulsar
//! tokens`.

mod java;

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, BufRead, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use authentication::signing::{self, SigningKey, VerifyingKey};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::secret::Secret;
use crate::terminal::{print_error, print_line};

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a symmetric secret key, which both signs and verifies tokens
    CreateSecretKey(CreateSecretKey),
    /// Create a key pair: a private key that signs tokens and a public key that verifies them
    CreateKeyPair(CreateKeyPair),
    /// Create a token (JWT)
    Create(Create),
    /// Show the header and claims of a token without validating it
    Show(Token),
    /// Validate a token with a key and show its claims
    Validate(Validate),
}

#[derive(Debug, Args)]
pub struct CreateSecretKey {
    /// Signature algorithm of the key: HS256, HS384 or HS512
    #[arg(short = 'a', long, value_name = "NAME", default_value = "HS256", value_parser = SECRET_KEY_ALGORITHMS)]
    signature_algorithm: String,
    /// Output file, readable only by its owner [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<String>,
    /// Encode the key as base64 text
    #[arg(short, long)]
    base64: bool,
}

const KEY_PAIR_ALGORITHMS: [&str; 9] =
    ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512"];
const SECRET_KEY_ALGORITHMS: [&str; 3] = ["HS256", "HS384", "HS512"];

#[derive(Debug, Args)]
pub struct CreateKeyPair {
    /// Signature algorithm of the keys
    #[arg(short = 'a', long, value_name = "NAME", default_value = "RS256", value_parser = KEY_PAIR_ALGORITHMS)]
    signature_algorithm: String,
    /// Output file for the private key, readable only by its owner
    #[arg(long, value_name = "FILE")]
    output_private_key: String,
    /// Output file for the public key, which servers use as tokenPublicKey
    #[arg(long, value_name = "FILE")]
    output_public_key: String,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  hulse tokens create-secret-key --output secret.key
  hulse tokens create --secret-key file:///path/secret.key --subject alice --expiry-time 30d > alice.token")]
pub struct Create {
    /// Signature algorithm [default: derived from the type and length of the key]
    #[arg(short = 'a', long, value_name = "NAME", value_parser = PossibleValuesParser::new(SECRET_KEY_ALGORITHMS.iter().chain(&KEY_PAIR_ALGORITHMS)))]
    signature_algorithm: Option<String>,
    /// Subject of the token: the role that it authenticates
    #[arg(short, long, value_name = "ROLE")]
    subject: String,
    /// Lifetime of the token, such as 90s, 30m, 1h, 3d, 2w or 10y [default: no expiry]
    #[arg(short, long, value_name = "TIME", value_parser = relative_time)]
    expiry_time: Option<Duration>,
    /// Add the current time as the claim `iat`, which a token needs once its role's earlier tokens are revoked
    #[arg(long)]
    issued_at: bool,
    /// Secret key for signing: a file path, file:///PATH, data:;base64,TEXT, or base64 text. Inline keys are visible to
    /// other users in the process list
    #[arg(long, value_name = "KEY")]
    secret_key: Option<Secret>,
    /// Private key for signing, in any form that --secret-key accepts
    #[arg(long, value_name = "KEY")]
    private_key: Option<Secret>,
    /// Additional token header, such as kid=KEY; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = header)]
    headers: Vec<(String, String)>,
}

#[derive(Debug, Args)]
pub struct Token {
    /// The token. It is visible to other users in the process list; use --token-file or the TOKEN variable to avoid
    /// that
    #[arg(value_name = "TOKEN")]
    token: Option<Secret>,
    /// Read the token from standard input
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Read the token from a file
    #[arg(short = 'f', long, value_name = "FILE")]
    token_file: Option<String>,
}

#[derive(Debug, Args)]
pub struct Validate {
    /// Signature algorithm that the key must support
    #[arg(short = 'a', long, value_name = "NAME", value_parser = PossibleValuesParser::new(SECRET_KEY_ALGORITHMS.iter().chain(&KEY_PAIR_ALGORITHMS)))]
    signature_algorithm: Option<String>,
    #[command(flatten)]
    token: Token,
    /// Secret key, in any form that `create` accepts
    #[arg(long, value_name = "KEY")]
    secret_key: Option<Secret>,
    /// Public key, in any form that `create` accepts
    #[arg(long, value_name = "KEY")]
    public_key: Option<Secret>,
}

/// Runs `hulse tokens`. The exit code is 0 on success, or 1 with the reason on standard error.
pub fn run(command: &Command) -> ExitCode {
    let done = match command {
        Command::CreateSecretKey(arguments) => create_secret_key(arguments),
        Command::CreateKeyPair(arguments) => create_key_pair(arguments),
        Command::Create(arguments) => create(arguments),
        Command::Show(token) => show(token),
        Command::Validate(arguments) => validate(arguments),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        // Like `pulsar tokens`, print usage errors without a prefix.
        Err(Failure::Usage(text)) => {
            print_error(&text);
            ExitCode::FAILURE
        }
        Err(failure) => {
            print_error(&format!("hulse tokens: {}", failure.explain()));
            ExitCode::FAILURE
        }
    }
}

fn create_secret_key(arguments: &CreateSecretKey) -> Result<(), Failure> {
    let mut key = signing::new_secret_key(&arguments.signature_algorithm)?;
    if arguments.base64 {
        key = BASE64_STANDARD.encode(key).into_bytes();
    }
    match &arguments.output {
        Some(path) => write_secret(path, &key),
        None => {
            let mut out = io::stdout().lock();
            out.write_all(&key).and_then(|()| out.flush()).map_err(file("write to", "standard output"))
        }
    }
}

fn create_key_pair(arguments: &CreateKeyPair) -> Result<(), Failure> {
    let pair = signing::new_key_pair(&arguments.signature_algorithm)?;
    let path = &arguments.output_public_key;
    fs::write(path, pair.public).map_err(file("write", path))?;
    write_secret(&arguments.output_private_key, &pair.private)
}

fn create(arguments: &Create) -> Result<(), Failure> {
    let key = match (&arguments.secret_key, &arguments.private_key) {
        (Some(Secret(key)), None) => SigningKey::secret(key)?,
        (None, Some(Secret(key))) => SigningKey::private(key)?,
        (None, None) => {
            return Err(usage("Either --secret-key or --private-key needs to be passed for signing a token"));
        }
        (Some(_), Some(_)) => {
            return Err(usage("Only one of --secret-key and --private-key needs to be passed for signing a token"));
        }
    };
    warn(key.warning());
    let key = match &arguments.signature_algorithm {
        Some(algorithm) => key.with_algorithm(algorithm)?,
        None => key,
    };
    let expires = match arguments.expiry_time {
        Some(time) => Some(now().checked_add(time).ok_or_else(|| usage("--expiry-time is too far away"))?),
        None => None,
    };
    print_line(&key.sign_issued(&arguments.subject, arguments.issued_at.then(now), expires, &arguments.headers)?);
    Ok(())
}

fn show(token: &Token) -> Result<(), Failure> {
    let token = token.read()?;
    let parts: Vec<&str> = token.split('.').collect();
    let [header, claims, ..] = parts[..] else {
        return Err(usage("the token has no parts: expected HEADER.CLAIMS.SIGNATURE"));
    };
    let text = |part: &str| {
        let bytes = signing::decoded(part).ok_or_else(|| usage("the token cannot be read: expected base64 text"))?;
        Ok::<_, Failure>(String::from_utf8_lossy(&bytes).into_owned())
    };
    print_line(&format!("{}\n---\n{}", text(header)?, text(claims)?));
    Ok(())
}

fn validate(arguments: &Validate) -> Result<(), Failure> {
    let key = match (&arguments.secret_key, &arguments.public_key) {
        (Some(Secret(key)), None) => VerifyingKey::secret(key)?,
        (None, Some(Secret(key))) => VerifyingKey::public(key)?,
        (None, None) => {
            return Err(usage("Either --secret-key or --public-key needs to be passed for signing a token"));
        }
        (Some(_), Some(_)) => {
            return Err(usage("Only one of --secret-key and --public-key needs to be passed for signing a token"));
        }
    };
    warn(key.warning());
    if let Some(algorithm) = arguments.signature_algorithm.as_ref().filter(|algorithm| !key.fits(algorithm)) {
        return Err(usage(&format!(
            "{algorithm} does not fit the key: name another key, or leave --signature-algorithm out"
        )));
    }
    let claims =
        key.claims(&arguments.token.read()?, now()).map_err(|refused| usage(&format!("not valid: {refused}")))?;
    print_line(&java::text(&claims).unwrap_or_else(|| String::from_utf8_lossy(&claims).into_owned()));
    Ok(())
}

impl Token {
    fn read(&self) -> Result<String, Failure> {
        let token = if let Some(Secret(token)) = &self.token {
            token.clone()
        } else if self.stdin {
            let mut line = String::new();
            io::stdin().lock().read_line(&mut line).map_err(file("read", "standard input"))?;
            java_properties::text(line.as_bytes())
        } else if let Some(path) = &self.token_file {
            fs::read(path).and_then(|bytes| java_properties::whole_text(&bytes)).map_err(file("read", path))?
        } else if let Ok(token) = std::env::var("TOKEN") {
            token
        } else {
            return Err(usage(
                "Token needs to be either passed as an argument or through `--stdin`, `--token-file` or by the `TOKEN` environment \
                 variable",
            ));
        };
        Ok(token.trim().to_owned())
    }
}

/// Writes a file that only its owner can read, even if the file already existed.
fn write_secret(path: &str, bytes: &[u8]) -> Result<(), Failure> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        // Do not change the permissions of a device such as /dev/stdout.
        if file.metadata()?.is_file() {
            file.set_permissions(Permissions::from_mode(0o600))?;
        }
        file.write_all(bytes)
    };
    write().map_err(file("write", path))
}

fn file(doing: &'static str, path: &str) -> impl FnOnce(io::Error) -> Failure {
    let path = path.to_owned();
    move |source| Failure::File { doing, path, source }
}

fn warn(warning: Option<&str>) {
    if let Some(warning) = warning {
        print_error(&format!("warning: {warning}"));
    }
}

fn usage(text: &str) -> Failure {
    Failure::Usage(text.to_owned())
}

/// Parses a number with a time unit. Without a unit, the number is in seconds.
fn relative_time(text: &str) -> Result<Duration, String> {
    let expected = || format!("expected a number and s, m, h, d, w or y, such as 30d, not `{text}`");
    let digits = text.trim_end_matches(|char: char| char.is_ascii_alphabetic());
    let seconds = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        "w" => 7 * 86_400,
        "y" => 365 * 86_400,
        _ => return Err(expected()),
    };
    let count: u64 = digits.parse().map_err(|_| expected())?;
    count.checked_mul(seconds).map(Duration::from_secs).ok_or_else(expected)
}

fn header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

#[expect(clippy::disallowed_methods, reason = "token expiry is a wall-clock time")]
fn now() -> SystemTime {
    SystemTime::now()
}

/// Returns the role that an `Authorization` header most likely has: the user's name, or the subject of a JWT. Nothing is
/// verified.
pub fn claimed_role(authorization: &str) -> Option<String> {
    if let Some(login) = authorization.strip_prefix("Basic ") {
        return Some(String::from_utf8(BASE64_STANDARD.decode(login).ok()?).ok()?.split_once(':')?.0.to_owned());
    }
    let claims = BASE64_URL_SAFE_NO_PAD.decode(authorization.strip_prefix("Bearer ")?.split('.').nth(1)?).ok()?;
    Some(serde_json::from_slice::<serde_json::Value>(&claims).ok()?["sub"].as_str()?.to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::relative_time;

    #[test]
    fn relative_times_are_parsed_like_pulsar() {
        for (text, seconds) in [
            ("90", Some(90)),
            ("90s", Some(90)),
            ("5m", Some(300)),
            ("1H", Some(3600)),
            ("3d", Some(259_200)),
            ("2w", Some(1_209_600)),
            ("10y", Some(315_360_000)),
            ("", None),
            ("h", None),
            ("5x", None),
            ("5hh", None),
            ("-1h", None),
            ("99999999999999999y", None),
        ] {
            assert_eq!(relative_time(text).ok(), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
