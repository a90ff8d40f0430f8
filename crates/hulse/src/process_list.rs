//! Hides secrets in this process's command line from other users, as seen with `ps`.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::FileExt as _;

use hulse_config::is_secret;

/// Returns the arguments and masks the secret ones in the process list. Call this once, before a second thread exists.
/// Afterwards [`std::env::args`] returns the masked values.
pub(crate) fn take_arguments() -> Vec<OsString> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let given: Vec<&[u8]> = arguments.iter().map(|argument| argument.as_encoded_bytes()).collect();
    let (given, masked) = (given.join(&0), masked(&given).join(&0));
    if masked != given {
        // If the system does not allow this, the secrets stay visible, as they were for the first millisecond anyway.
        // Files are the safe place for secrets.
        let _ = overwrite(&given, &masked);
    }
    arguments
}

/// Replaces each byte of a secret value with `*` in `KEY=VALUE`, `--option=VALUE` and `--option VALUE`.
fn masked(arguments: &[&[u8]]) -> Vec<Vec<u8>> {
    let names_secret = |name: &[u8]| matches!(name, b"-sk" | b"-pk") || is_secret(&String::from_utf8_lossy(name));
    let mut is_value = false;
    let mask = |argument: &&[u8]| {
        let pair = argument.strip_prefix(b"--set=").unwrap_or(argument);
        let equals_at = pair.iter().position(|byte| *byte == b'=');
        let hidden = match equals_at {
            _ if is_value => argument.len(),
            Some(equals_at) if names_secret(&pair[..equals_at]) => pair.len() - equals_at - 1,
            _ => 0,
        };
        is_value = equals_at.is_none() && argument.starts_with(b"-") && names_secret(argument);
        [&argument[..argument.len() - hidden], &vec![b'*'; hidden]].concat()
    };
    arguments.iter().map(mask).collect()
}

/// Overwrites the command line that the kernel shows. It is in the process's own memory, at the address in field 48 of
/// `/proc/self/stat`.
fn overwrite(given: &[u8], masked: &[u8]) -> io::Result<()> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    // Field 2 is the name in parentheses, which may have spaces.
    let start = stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(48 - 3)?.parse().ok());
    let start = start.ok_or(io::ErrorKind::Unsupported)?;
    let memory = std::fs::File::options().read(true).write(true).open("/proc/self/mem")?;
    let mut current = vec![0; given.len()];
    memory.read_exact_at(&mut current, start)?;
    // Only the expected bytes are replaced, by the same number of bytes, and nothing borrows them because the arguments
    // were copied.
    if current == given { memory.write_all_at(masked, start) } else { Err(io::ErrorKind::Unsupported.into()) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn secret_values_are_masked() {
        for (given, expected) in [
            (
                "standalone --set tokenSecretKey=a=b --set clusterName=a",
                "standalone --set tokenSecretKey=*** --set clusterName=a",
            ),
            ("--set=basicAuthConf=ab --set=tlsKeyFilePath=/k", "--set=basicAuthConf=** --set=tlsKeyFilePath=/k"),
            ("client --auth-params token:a produce", "client --auth-params ******* produce"),
            ("--auth-params=ab consume", "--auth-params=** consume"),
            ("tokens create -sk ab -s me", "tokens create -sk ** -s me"),
        ] {
            let arguments: Vec<&[u8]> = given.split(' ').map(str::as_bytes).collect();
            assert_eq!(String::from_utf8(super::masked(&arguments).join(&b' ')).unwrap(), expected);
        }
    }
}
