//! Parses the `--target` option of the bookie benchmark.

use std::str::FromStr;

/// A bookie to benchmark: its address and the processes whose resource use is measured.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) label: String,
    /// The address as `host:port`.
    pub(super) address: String,
    pub(super) pids: Vec<u32>,
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (label, rest) = text.split_once('=')?;
            let (address, pids) = rest.rsplit_once('@')?;
            let (host, port) = address.rsplit_once(':')?;
            port.parse::<u16>().ok()?;
            let pids: Option<Vec<u32>> = pids.split(',').map(|pid| pid.parse().ok().filter(|pid| *pid > 0)).collect();
            let is_valid = !label.is_empty() && !host.is_empty() && !host.contains('/');
            is_valid.then_some(Target { label: label.to_owned(), address: address.to_owned(), pids: pids? })
        };
        parse().ok_or_else(|| format!("cannot parse target `{text}`: expected LABEL=HOST:PORT@PID[,PID]"))
    }
}

#[cfg(test)]
mod tests {
    use super::Target;

    #[test]
    fn targets_name_a_label_an_address_and_processes() {
        let expected = Target { label: "new".to_owned(), address: "127.0.0.1:3181".to_owned(), pids: vec![17, 18] };
        assert_eq!("new=127.0.0.1:3181@17,18".parse(), Ok(expected));
        for bad in ["", "a", "=h:1@1", "a=h:1", "a=h@1", "a=:1@1", "a=h:1@0", "a=h:70000@1", "a=pulsar://h:1@1"] {
            assert!(bad.parse::<Target>().unwrap_err().contains("LABEL=HOST:PORT@PID"), "{bad}");
        }
    }
}
