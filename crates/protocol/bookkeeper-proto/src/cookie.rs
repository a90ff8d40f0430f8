//! A bookie's cookie, which records the directories that belong to a bookie and the cluster that the bookie belongs to.
//!
//! The same text is stored in the metadata store and in each of the bookie's directories, so that a bookie notices when
//! a directory was wiped, swapped or omitted. The first line is the layout version. Version 3 continues with one line
//! each for the bookie id, the journal directories and the ledger directories. From version 4 on, a protobuf message in
//! text format follows. Hulse writes version 5.

use crate::BookieId;
use crate::text_format::{Reader, TextError, write_string};

/// The version that is written.
pub const COOKIE_VERSION: u32 = 5;

/// The oldest version that can be read. BookKeeper does not read older ones either.
const OLDEST_VERSION: u32 = 3;

/// Separates the fields of a list of ledger or index directories: their count, then each path.
const SEPARATOR: char = '\t';

/// The identity of a bookie: its id, its directories and its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cookie {
    pub bookie: BookieId,
    /// The journal directories in configuration order, which is significant.
    pub journal_folders: Vec<String>,
    /// The ledger directories in configuration order, which is significant.
    pub ledger_folders: Vec<String>,
    /// The index directories, or `None` if none are configured and the ledger directories hold the indexes too.
    pub index_folders: Option<Vec<String>>,
    /// The cluster's instance id, or `None` if the cluster had none when the cookie was created.
    pub instance_id: Option<String>,
}

/// Why some bytes are not a cookie.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CookieError {
    #[error("the cookie is not valid UTF-8 text")]
    NotText,
    #[error("a valid cookie starts with the version of its layout, but this one starts with `{}`", found.escape_debug())]
    NoVersion { found: String },
    #[error("the cookie has layout version {found}: expected {OLDEST_VERSION} or later")]
    TooOld { found: u32 },
    #[error("the cookie cannot be read: {reason}")]
    Malformed { reason: String },
}

impl From<TextError> for CookieError {
    fn from(error: TextError) -> Self {
        malformed(error)
    }
}

fn malformed(reason: impl ToString) -> CookieError {
    CookieError::Malformed { reason: reason.to_string() }
}

impl Cookie {
    /// Encodes version 5, byte for byte as BookKeeper writes it.
    pub fn encode(&self) -> String {
        let mut text = format!("{COOKIE_VERSION}\n");
        write_string(&mut text, "bookieHost", &self.bookie.0);
        write_string(&mut text, "journalDir", &self.journal_folders.join(","));
        write_string(&mut text, "ledgerDirs", &joined(&self.ledger_folders));
        if let Some(instance_id) = &self.instance_id {
            write_string(&mut text, "instanceId", instance_id);
        }
        if let Some(index_folders) = &self.index_folders {
            write_string(&mut text, "indexDirs", &joined(index_folders));
        }
        text
    }

    /// Reads versions from 3 on.
    pub fn decode(bytes: &[u8]) -> Result<Cookie, CookieError> {
        let text = std::str::from_utf8(bytes).map_err(|_| CookieError::NotText)?;
        let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
        let version = first.trim().parse::<u32>();
        let version = version.map_err(|_| CookieError::NoVersion { found: first.chars().take(40).collect() })?;
        match version {
            ..OLDEST_VERSION => Err(CookieError::TooOld { found: version }),
            OLDEST_VERSION => decode_lines(rest),
            _ => decode_message(rest),
        }
    }

    /// The directories that hold indexes: the index directories if any are configured, otherwise the ledger
    /// directories.
    pub fn index_folders(&self) -> &[String] {
        self.index_folders.as_deref().unwrap_or(&self.ledger_folders)
    }
}

fn decode_lines(text: &str) -> Result<Cookie, CookieError> {
    let mut lines = text.lines();
    let mut line = |name| lines.next().ok_or_else(|| malformed(format!("it has no line for its {name}")));
    Ok(Cookie {
        bookie: BookieId::from(line("bookie")?),
        journal_folders: split_journals(line("journal directories")?),
        ledger_folders: split(line("ledger directories")?)?,
        index_folders: None,
        instance_id: None,
    })
}

fn decode_message(text: &str) -> Result<Cookie, CookieError> {
    let (mut bookie, mut journals, mut ledgers, mut instance_id, mut indexes) = (None, None, None, None, None);
    let mut reader = Reader::new(text);
    while let Some(field) = reader.field()? {
        let target = match field {
            "bookieHost" => &mut bookie,
            "journalDir" => &mut journals,
            "ledgerDirs" => &mut ledgers,
            "instanceId" => &mut instance_id,
            "indexDirs" => &mut indexes,
            other => return Err(malformed(format!("unknown field `{other}`"))),
        };
        *target = Some(reader.utf8()?);
    }
    let missing = |name| move || malformed(format!("it has no field `{name}`"));
    let not_empty = |value: Option<String>| value.filter(|value| !value.is_empty());
    Ok(Cookie {
        bookie: BookieId(bookie.ok_or_else(missing("bookieHost"))?),
        journal_folders: split_journals(&journals.ok_or_else(missing("journalDir"))?),
        ledger_folders: split(&ledgers.ok_or_else(missing("ledgerDirs"))?)?,
        index_folders: not_empty(indexes).map(|indexes| split(&indexes)).transpose()?,
        instance_id: not_empty(instance_id),
    })
}

fn joined(folders: &[String]) -> String {
    let mut text = folders.len().to_string();
    for folder in folders {
        text.push(SEPARATOR);
        text.push_str(folder);
    }
    text
}

fn split_journals(text: &str) -> Vec<String> {
    text.split(',').map(str::to_owned).collect()
}

/// The inverse of [`joined`].
fn split(text: &str) -> Result<Vec<String>, CookieError> {
    let mut parts = text.split(SEPARATOR);
    let count = parts.next().unwrap_or_default();
    let folders: Vec<String> = parts.map(str::to_owned).collect();
    if count.parse() == Ok(folders.len()) {
        return Ok(folders);
    }
    let found = text.escape_debug();
    Err(malformed(format!("`{found}`: expected the number of directories followed by each path, separated by tabs")))
}
