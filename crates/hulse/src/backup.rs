//! `hulse backup`: a consistent point-in-time copy of the data directory of `hulse standalone`, even while the server
//! runs.
//!
//! A running server copies its own data ([`RunningServer`]), because only it can snapshot the log and the metadata at
//! the same instant and keep segments from being recycled. The command asks for the copy over the socket in the data
//! directory (module `control`). If no server holds the directory, the command copies it itself. In both cases the copy
//! becomes a valid data directory only in the last step (module `target`). See `docs/operating/backup.md` for usage.

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Parser;
use cli_common::terminal::print_line;
use disk::{OpenDiskError, RealDisk};
use hulse_config::memory::ByteSize;
use runtime::clock;
use thiserror::Error;

use crate::consistency;
use crate::control::{self, ControlError};
use crate::data_folder;
use crate::process::AnyError;

mod copying;
mod target;
#[cfg(test)]
mod tests;

pub(crate) use self::copying::RunningServer;

#[derive(Debug, Parser)]
#[command(
    after_help = "The backup is a data directory: start it with `hulse standalone --data-dir TARGET`. That server is a copy, which changes nothing outside itself until `hulse admin copy promote`. The server can keep running during the backup. Ledgers that were offloaded to tiered storage are not copied: the backup refers to their objects."
)]
pub(crate) struct Args {
    /// Data directory of `hulse standalone`
    #[arg(long, value_name = "DIR", default_value_os_t = crate::container::default_data_dir("standalone"))]
    data_dir: PathBuf,
    /// Directory for the backup; must be new or empty
    target: PathBuf,
}

/// The reason why a backup failed. Any partial copy is removed.
#[derive(Debug, Error)]
pub(crate) enum BackupError {
    #[error("`{}` is not a data directory of `hulse standalone`: specify one with --data-dir", root.display())]
    NoData { root: PathBuf },
    #[error("cannot copy to `{}`, which is not empty: choose a new or empty directory", target.display())]
    NotEmpty { target: PathBuf },
    #[error(
        "cannot copy to `{}`: it holds another backup that is not finished; wait for that backup, or delete it if it is no longer running",
        target.display()
    )]
    Unfinished { target: PathBuf },
    #[error("cannot copy to `{}`, because the directory `{}` does not exist: create it first, or mount its disk", target.display(), parent.display())]
    NoParent { target: PathBuf, parent: PathBuf },
    #[error("cannot copy to `{}`, which is inside the data directory `{}`: choose another target", target.display(), root.display())]
    Inside { target: PathBuf, root: PathBuf },
    #[error("cannot copy to `{}`: {needed} of free disk space is needed, but only {available} is available", target.display())]
    NoSpace { target: PathBuf, needed: ByteSize, available: ByteSize },
    #[error(
        "backup aborted because the disk of `{}` is nearly full and the backup kept deleted data from being freed: free some space, or retry under less load",
        root.display()
    )]
    SourceDiskFull { root: PathBuf },
    #[error("cannot {tried} `{}`", path.display())]
    Io { tried: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot take a snapshot of the metadata")]
    Metadata(#[from] metadata::MetadataError),
    #[error(transparent)]
    CopyMetadata(#[from] metadata::CopyError),
    #[error(transparent)]
    Disk(#[from] OpenDiskError),
    #[error(transparent)]
    Consistency(#[from] consistency::OpenError),
    #[error(transparent)]
    AddedDisks(#[from] crate::added_disks::DisksError),
}

/// The progress of a backup, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) copied: u64,
    pub(crate) total: u64,
}

/// A progress callback, called about once per megabyte. Returning an error aborts the backup.
pub(crate) type ProgressCallback<'a> = &'a mut dyn FnMut(Progress) -> io::Result<()>;

/// How long the command waits for a server that is starting or stopping before it gives up.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn run(args: &Args) -> Result<(), AnyError> {
    let Args { data_dir: root, target } = args;
    // The server may have a different working directory.
    let target = std::path::absolute(target)?;
    if !root.join(crate::consistency::STORE_FOLDER).is_dir() {
        return Err(BackupError::NoData { root: root.clone() }.into());
    }
    data_folder::check_format(root)?;
    let began = now();
    let mut meter = ProgressMeter { printed: began, is_terminal: io::stderr().is_terminal() };
    let copied = copy(root, &target, &mut meter)?;
    meter.end();
    let seconds = now().duration_since(began).as_secs_f64();
    print_line(&format!(
        "copied `{}` to `{}`: {} in {seconds:.1} s\n\
         not copied: objects in tiered storage, if any ledgers were offloaded",
        root.display(),
        target.display(),
        Megabytes(copied)
    ));
    Ok(())
}

fn copy(root: &Path, target: &Path, meter: &mut ProgressMeter) -> Result<u64, AnyError> {
    let began = now();
    loop {
        match RealDisk::open(root) {
            Ok(disk) => {
                consistency::check_files(root).map_err(BackupError::from)?;
                let report = &mut |progress| {
                    meter.show(progress);
                    Ok(())
                };
                return Ok(copying::copy_stopped(&disk, target, report)?);
            }
            Err(in_use @ OpenDiskError::InUse { .. }) => {
                match control::request_copy(root, target, &mut |progress| meter.show(progress)) {
                    // The server is starting or about to exit.
                    Err(ControlError::Unreachable { .. }) if now().duration_since(began) < SERVER_TIMEOUT => {
                        std::thread::sleep(Duration::from_millis(50));
                    }
                    Err(error @ ControlError::Unreachable { .. }) => {
                        return Err(format!("{}: {in_use}", cli_common::chain(&error)).into());
                    }
                    copied => return Ok(copied?),
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn now() -> Instant {
    clock::now()
}

/// A byte count that is displayed in megabytes.
struct Megabytes(u64);

impl fmt::Display for Megabytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} MB", self.0 as f64 / f64::from(1 << 20))
    }
}

/// Prints the progress of a backup to stderr.
struct ProgressMeter {
    /// The time at which progress was last printed.
    printed: Instant,
    is_terminal: bool,
}

impl ProgressMeter {
    fn show(&mut self, Progress { copied, total }: Progress) {
        let interval = if self.is_terminal { Duration::from_millis(200) } else { Duration::from_secs(10) };
        let now = now();
        if now.duration_since(self.printed) < interval {
            return;
        }
        self.printed = now;
        let (start, end) = if self.is_terminal { ("\r", "  ") } else { ("", "\n") };
        // A closed stderr is not a reason to abort the backup.
        let _ = write!(io::stderr(), "{start}copied {} of {}{end}", Megabytes(copied.min(total)), Megabytes(total));
    }

    /// Clears the progress line on a terminal.
    fn end(&self) {
        if self.is_terminal {
            let _ = write!(io::stderr(), "\r{:40}\r", "");
        }
    }
}
