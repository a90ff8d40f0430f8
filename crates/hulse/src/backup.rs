//! `hulse backup`: a whole copy of the data folder of `hulse standalone`, of one instant, also while the server runs.
//!
//! A running server copies its data itself, because it alone can cut log and metadata at the same instant and keep the log's segments from
//! being recycled ([`Running`]); it is asked to over the socket in its data folder (`control`). A folder that no server holds is copied by
//! the command. Either way the copy becomes a data folder as the last step (`target`). How to use it: `docs/backup.md`.

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Parser;
use disk::{OpenDiskError, RealDisk};
use hulse_config::memory::ByteSize;
use thiserror::Error;

use crate::control::{self, OrderError};
use crate::data_folder;
use crate::halves;
use crate::process::AnyError;

mod copying;
mod target;
#[cfg(test)]
mod tests;

pub(crate) use self::copying::Running;

#[derive(Debug, Parser)]
#[command(
    after_help = "The copy is a data folder: start it with `hulse standalone --data-dir TARGET`. The server may go on meanwhile."
)]
pub(crate) struct Args {
    /// Data folder of `hulse standalone`
    #[arg(long, value_name = "DIR", default_value = "data/standalone")]
    data_dir: PathBuf,
    /// Folder for the copy: a new one, or an empty one
    target: PathBuf,
}

/// Why there is no copy. What was written of it is removed.
#[derive(Debug, Error)]
pub(crate) enum BackupError {
    #[error("`{}` is no data folder of `hulse standalone`: name it with --data-dir", root.display())]
    NoData { root: PathBuf },
    #[error("cannot copy to `{}`, which is not empty: choose a new or an empty folder", target.display())]
    NotEmpty { target: PathBuf },
    #[error(
        "cannot copy to `{}`: it holds another copy that is not finished; wait for that, or delete it if nobody is at work on it",
        target.display()
    )]
    Unfinished { target: PathBuf },
    #[error("cannot copy to `{}`, because there is no folder `{}`: create it first, or mount its disk", target.display(), parent.display())]
    NoParent { target: PathBuf, parent: PathBuf },
    #[error("cannot copy to `{}`, which lies in the data folder `{}` itself: choose another place", target.display(), root.display())]
    Inside { target: PathBuf, root: PathBuf },
    #[error("cannot copy to `{}`: {needed} must be free on its disk, and {available} are", target.display())]
    NoRoom { target: PathBuf, needed: ByteSize, available: ByteSize },
    #[error(
        "the copy was given up because the disk of `{}` is running full, and it held deleted data there: make room, or take it when less is \
         going on",
        root.display()
    )]
    InTheWay { root: PathBuf },
    #[error("cannot {tried} `{}`", path.display())]
    Io { tried: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot take the metadata of this instant")]
    Metadata(#[from] metadata::MetadataError),
    #[error(transparent)]
    CopyMetadata(#[from] metadata::CopyError),
    #[error(transparent)]
    Disk(#[from] OpenDiskError),
    #[error(transparent)]
    Halves(#[from] halves::OpenError),
}

/// How far a copy is, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) copied: u64,
    pub(crate) total: u64,
}

/// Called about once a megabyte; an error ends the copy.
pub(crate) type Report<'a> = &'a mut dyn FnMut(Progress) -> io::Result<()>;

/// How long a server may take to start, or to end, before it is given up.
const PATIENCE: Duration = Duration::from_secs(10);

pub(crate) fn run(args: &Args) -> Result<(), AnyError> {
    let Args { data_dir: root, target } = args;
    // The server may have another working folder.
    let target = std::path::absolute(target)?;
    if !root.join(crate::halves::STORE_FOLDER).is_dir() {
        return Err(BackupError::NoData { root: root.clone() }.into());
    }
    data_folder::check_format(root)?;
    let began = now();
    let mut meter = Meter { printed: began, is_terminal: io::stderr().is_terminal() };
    let copied = copy(root, &target, &mut meter)?;
    meter.end();
    let seconds = now().duration_since(began).as_secs_f64();
    cli_tools::say(&format!(
        "copied `{}` to `{}`: {} in {seconds:.1} s",
        root.display(),
        target.display(),
        Megabytes(copied)
    ));
    Ok(())
}

fn copy(root: &Path, target: &Path, meter: &mut Meter) -> Result<u64, AnyError> {
    let began = now();
    loop {
        match RealDisk::open(root) {
            Ok(disk) => {
                halves::check_files(root).map_err(BackupError::from)?;
                let report = &mut |progress| {
                    meter.show(progress);
                    Ok(())
                };
                return Ok(copying::copy_stopped(&disk, target, report)?);
            }
            Err(in_use @ OpenDiskError::InUse { .. }) => {
                match control::order_copy(root, target, &mut |progress| meter.show(progress)) {
                    // It is starting, or about to end.
                    Err(OrderError::NobodyListens { .. }) if now().duration_since(began) < PATIENCE => {
                        std::thread::sleep(Duration::from_millis(50));
                    }
                    Err(error @ OrderError::NobodyListens { .. }) => {
                        return Err(format!("{}: {in_use}", cli_tools::chain(&error)).into());
                    }
                    copied => return Ok(copied?),
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the command reads the clock")]
fn now() -> Instant {
    Instant::now()
}

/// For people who watch it grow.
struct Megabytes(u64);

impl fmt::Display for Megabytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} MB", self.0 as f64 / f64::from(1 << 20))
    }
}

/// Tells whoever waits how far it is.
struct Meter {
    printed: Instant,
    is_terminal: bool,
}

impl Meter {
    fn show(&mut self, Progress { copied, total }: Progress) {
        let interval = if self.is_terminal { Duration::from_millis(200) } else { Duration::from_secs(10) };
        let now = now();
        if now.duration_since(self.printed) < interval {
            return;
        }
        self.printed = now;
        let (start, end) = if self.is_terminal { ("\r", "  ") } else { ("", "\n") };
        // Whoever closed it does not want to know.
        let _ = write!(io::stderr(), "{start}copied {} of {}{end}", Megabytes(copied.min(total)), Megabytes(total));
    }

    /// Makes room for what comes next.
    fn end(&self) {
        if self.is_terminal {
            let _ = write!(io::stderr(), "\r{:40}\r", "");
        }
    }
}
