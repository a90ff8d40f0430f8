//! The source `file`, which publishes the lines of the files in a directory.
//!
//! The name of an offset is the file's path, and its value is a [`Place`].

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use connector::{
    Config, Connector, Error, InvalidConfig, Key, OutgoingMessage, Output, Role, Source, SourceRecord, Value,
    async_trait, json,
};
use flate2::read::MultiGzDecoder;
use regex::Regex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub(crate) const SOURCE: Connector = Connector {
    name: "file",
    description: "Publishes each line of the files in a directory. A line ends with LF, CR or CRLF. \
        The oldest file comes first, and gzip is unpacked. \
        The key is `NAME_LINE`, and the properties are `file.name`, `file.path` and `file.modified.time`. A file is \
        deleted when its lines are stored, so move only complete files into the directory, or set `keepFile`. Symbolic \
        links are not followed, and zip archives and UTF-16 are left alone. With `keepFile`, a last line without a line \
        break is published when the file has not changed for `pollingInterval`.",
    keys: &[KEYS],
    role: Role::Source(FileSource::make),
};

const ANY: RangeInclusive<i64> = 0..=i64::MAX;

const KEYS: &[Key] = &[
    Key::directory("inputDirectory", "The directory.").required(),
    Key::bool("recurse", "Read the subdirectories too.").default("false"),
    Key::bool("keepFile", "Keep the files, and publish the lines that are appended to them.").default("false"),
    Key::text(
        "processedFileSuffix",
        "Rename a file by appending this text, instead of deleting it. If that name is taken, a number comes first.",
    ),
    Key::text("fileFilter", "A regular expression for the names of the files.").default(r"[^\.].*"),
    Key::text("pathFilter", "A regular expression for the relative paths of the subdirectories whose files are read."),
    Key::bool("ignoreHiddenFiles", "Skip files and directories whose names begin with a dot.").default("true"),
    Key::int("minimumFileAge", ANY, "Skip files that were changed fewer milliseconds ago.").default("0"),
    Key::int("maximumFileAge", ANY, "Skip files that were changed more milliseconds ago."),
    Key::int("minimumSize", ANY, "Skip files with fewer bytes.").default("1"),
    Key::int("maximumSize", ANY, "Skip files with more bytes."),
    Key::int("pollingInterval", 1..=86_400_000, "The milliseconds between two listings.").default("10000"),
    Key::ignored("numWorkers", "Files are read one after the other."),
];

const MAX_LINE_BYTES: u64 = 16 << 20;
/// How much of its beginning identifies a file. A new file can have the name and the inode of a deleted one.
const HEAD_BYTES: u64 = 1024;
const LINES_PER_CHECKPOINT: u64 = 100;

struct FileSource {
    directory: PathBuf,
    is_recursive: bool,
    ignores_hidden: bool,
    file_filter: Regex,
    path_filter: Option<Regex>,
    ages: RangeInclusive<Duration>,
    sizes: RangeInclusive<u64>,
    interval: Duration,
    afterwards: Afterwards,
    /// The files that need not be read again while they have this inode, size and time.
    seen: HashMap<PathBuf, Version>,
}

enum Afterwards {
    Keep,
    Delete,
    Rename(String),
}

type Version = (u64, u64, i64, i64);

/// How far a file has been read.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Place {
    inode: (u64, u64),
    /// The SHA-256 of the first `head_bytes` of the file.
    head: String,
    head_bytes: u64,
    /// The bytes read, after unpacking.
    bytes: u64,
    lines: u64,
}

enum Failure {
    /// Only this file is affected.
    File(io::Error),
    Output(Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Failure::File(error)
    }
}

impl FileSource {
    fn make(config: &Config) -> Result<Box<dyn Source>, InvalidConfig> {
        if config.instance.parallelism > 1 {
            return Err("this source must have a parallelism of 1".into());
        }
        let filter = |name| {
            let whole = Regex::new(&format!("^(?:{})$", config.text(name)));
            whole.map_err(|_| format!("the key `{name}` is not a valid regular expression"))
        };
        let number = |name| config.int(name).unsigned_abs();
        let range = |least, most| number(least)..=if config.is_set(most) { number(most) } else { u64::MAX };
        let ages = range("minimumFileAge", "maximumFileAge");
        Ok(Box::new(FileSource {
            directory: config.text("inputDirectory").into(),
            is_recursive: config.bool("recurse"),
            ignores_hidden: config.bool("ignoreHiddenFiles"),
            file_filter: filter("fileFilter")?,
            path_filter: config.is_set("pathFilter").then(|| filter("pathFilter")).transpose()?,
            ages: Duration::from_millis(*ages.start())..=Duration::from_millis(*ages.end()),
            sizes: range("minimumSize", "maximumSize"),
            interval: config.millis("pollingInterval"),
            afterwards: match (config.bool("keepFile"), config.optional("processedFileSuffix")) {
                (true, None) => Afterwards::Keep,
                (false, None) => Afterwards::Delete,
                (false, Some(suffix)) if !suffix.contains('/') => Afterwards::Rename(suffix.to_owned()),
                _ => {
                    return Err("the key `processedFileSuffix` excludes `keepFile`, and must not have a slash".into());
                }
            },
            seen: HashMap::new(),
        }))
    }

    /// Returns the files to read, oldest first.
    fn list(&self) -> io::Result<Vec<(PathBuf, Metadata)>> {
        let (mut files, mut directories) = (Vec::new(), vec![self.directory.clone()]);
        while let Some(directory) = directories.pop() {
            let relative = directory.strip_prefix(&self.directory).unwrap_or(&directory).to_string_lossy();
            let is_read =
                relative.is_empty() || self.path_filter.as_ref().is_none_or(|filter| filter.is_match(&relative));
            for entry in fs::read_dir(&directory)? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                // The entry may be gone by now.
                let Ok(metadata) = entry.metadata() else { continue };
                if self.ignores_hidden && name.starts_with('.') {
                    continue;
                } else if metadata.is_dir() && self.is_recursive {
                    directories.push(entry.path());
                } else if metadata.is_file() && is_read && self.is_wanted(&name, &metadata) {
                    files.push((entry.path(), metadata));
                }
            }
        }
        files.sort_by_cached_key(|(path, metadata)| (metadata.modified().ok(), path.clone()));
        Ok(files)
    }

    fn is_wanted(&self, name: &str, metadata: &Metadata) -> bool {
        self.file_filter.is_match(name)
            && self.sizes.contains(&metadata.len())
            && self.ages.contains(&age(metadata))
            && !matches!(&self.afterwards, Afterwards::Rename(suffix) if name.ends_with(suffix))
    }

    /// Publishes the rest of a file. Returns whether nothing is left to do until the file changes.
    async fn process(&self, path: &Path, output: &Output) -> Result<bool, Failure> {
        let (file, offset_name) = (File::open(path)?, path.to_string_lossy());
        let metadata = file.metadata()?;
        let (mut place, mut reader) = resume(file, &metadata, output.offset(&offset_name))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().to_string();
        let properties = [("file.name", &*name), ("file.path", &offset_name), ("file.modified.time", &modified)];
        let properties = properties.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let is_kept = matches!(self.afterwards, Afterwards::Keep);
        let is_complete = loop {
            let mut line = Vec::new();
            let (bytes, has_ended) = read_line(&mut reader.by_ref().take(MAX_LINE_BYTES), &mut line)?;
            if !has_ended && bytes == MAX_LINE_BYTES {
                output.checkpoint(&offset_name, json!(place));
                return Err(io::Error::other(format!("line {} is longer than 16 MiB", place.lines + 1)).into());
            } else if bytes == 0 || (!has_ended && is_kept && age(&fs::metadata(path)?) < self.interval) {
                // The rest of a line may still be written.
                break bytes == 0;
            }
            if place.bytes == 0 {
                remove_byte_order_mark(&mut line)?;
            }
            (place.bytes, place.lines) = (place.bytes + bytes, place.lines + 1);
            let (key, properties) = (Some(format!("{name}_{}", place.lines)), properties.to_vec());
            let message = OutgoingMessage { payload: line.into(), key, properties, ..OutgoingMessage::default() };
            output.send(SourceRecord { message, ..SourceRecord::default() }).await.map_err(Failure::Output)?;
            if place.lines.is_multiple_of(LINES_PER_CHECKPOINT) {
                output.checkpoint(&offset_name, json!(place));
            }
        };
        output.checkpoint(&offset_name, json!(place));
        if is_kept {
            return Ok(is_complete);
        }
        output.flush().await.map_err(Failure::Output)?;
        if version(&fs::metadata(path)?) != version(&metadata) {
            return Ok(false);
        }
        match &self.afterwards {
            Afterwards::Rename(suffix) => {
                let (mut new, mut number) = (path.with_file_name(format!("{name}{suffix}")), 0);
                while fs::exists(&new)? {
                    number += 1;
                    new.set_file_name(format!("{name}.{number}{suffix}"));
                }
                fs::rename(path, new)?;
            }
            Afterwards::Delete | Afterwards::Keep => fs::remove_file(path)?,
        }
        output.checkpoint(&offset_name, Value::Null);
        Ok(false)
    }
}

#[async_trait(?Send)]
impl Source for FileSource {
    async fn run(&mut self, output: &Output) -> Result<(), Error> {
        loop {
            let listing = self.list();
            let files = listing
                .map_err(|error| Error::unavailable(&format!("cannot list {}", self.directory.display()), &error))?;
            output.connected();
            for name in output.offsets().keys().filter(|name| matches!(fs::exists(name), Ok(false))) {
                output.checkpoint(name, Value::Null);
            }
            let mut seen = HashMap::new();
            for (path, metadata) in files {
                let version = version(&metadata);
                if self.seen.get(&path) == Some(&version) {
                    seen.insert(path, version);
                    continue;
                }
                match self.process(&path, output).await {
                    Ok(false) => continue,
                    Ok(true) => {}
                    Err(Failure::Output(error)) => return Err(error),
                    Err(Failure::File(error)) => {
                        output.warn(&format!("{} is left alone until it changes: {error}", path.display()));
                    }
                }
                seen.insert(path, version);
            }
            self.seen = seen;
            tokio::time::sleep(self.interval).await;
        }
    }
}

/// Returns where to go on in a file, which is its beginning unless `stored` is a place in it, and a reader from there.
fn resume(mut file: File, metadata: &Metadata, stored: Option<Value>) -> io::Result<(Place, Box<dyn BufRead>)> {
    let mut head = vec![0; metadata.len().min(HEAD_BYTES) as usize];
    file.read_exact_at(&mut head, 0)?;
    if head.starts_with(b"PK\x03\x04") {
        return Err(io::Error::other("zip archives are not supported: use gzip"));
    }
    let is_gzip = head.starts_with(b"\x1f\x8b");
    let hash = |bytes: &[u8]| String::from_iter(Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")));
    let inode = identity(metadata);
    let stored = stored.and_then(|stored| serde_json::from_value::<Place>(stored).ok()).filter(|place| {
        place.inode == inode
            && (is_gzip || place.bytes <= metadata.len())
            && head.get(..place.head_bytes as usize).is_some_and(|head| hash(head) == place.head)
    });
    let place = Place { inode, head: hash(&head), head_bytes: head.len() as u64, ..stored.unwrap_or_default() };
    if !is_gzip {
        file.seek(SeekFrom::Start(place.bytes))?;
        return Ok((place, Box::new(BufReader::new(file))));
    }
    let mut reader = BufReader::new(MultiGzDecoder::new(file));
    io::copy(&mut reader.by_ref().take(place.bytes), &mut io::sink())?;
    Ok((place, Box::new(reader)))
}

/// Reads a line without its break. Returns the bytes read, and whether the break is complete: an LF may still follow a CR
/// at the end of the input.
fn read_line(reader: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<(u64, bool)> {
    let end = loop {
        let buffer = reader.fill_buf()?;
        if buffer.is_empty() {
            return Ok((line.len() as u64, false));
        }
        let length = buffer.iter().position(|byte| matches!(byte, b'\n' | b'\r')).unwrap_or(buffer.len());
        let end = buffer.get(length).copied();
        line.extend_from_slice(&buffer[..length]);
        reader.consume(length + usize::from(end.is_some()));
        if let Some(end) = end {
            break end;
        }
    };
    let next = if end == b'\r' { reader.fill_buf()?.first().copied() } else { None };
    let is_pair = next == Some(b'\n');
    reader.consume(is_pair.into());
    Ok((line.len() as u64 + 1 + u64::from(is_pair), end == b'\n' || next.is_some()))
}

/// In UTF-16 a line break has two bytes, and other characters contain its byte, so the lines would be garbled.
fn remove_byte_order_mark(first_line: &mut Vec<u8>) -> io::Result<()> {
    match first_line[..] {
        [0xef, 0xbb, 0xbf, ..] => drop(first_line.drain(..3)),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => return Err(io::Error::other("UTF-16 is not supported: use UTF-8")),
        _ => {}
    }
    Ok(())
}

/// Returns the inode and, where the file system has it, the time of creation in nanoseconds.
fn identity(metadata: &Metadata) -> (u64, u64) {
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    (metadata.ino(), created.unwrap_or_default().as_nanos() as u64)
}

/// The time of the last change also shows new permissions.
fn version(metadata: &Metadata) -> Version {
    (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
}

fn age(metadata: &Metadata) -> Duration {
    metadata.modified().ok().and_then(|time| time.elapsed().ok()).unwrap_or_default()
}
