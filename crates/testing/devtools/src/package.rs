//! Builds the release packages: statically linked binaries in a tar archive, a Debian package, a container image and
//! a Python wheel.
//!
//! The files that accompany them are in `packaging/`. No packaging tool or container engine is needed.

mod debian;
mod image;
mod manual;
mod wheel;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Parser;
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, EntryType, Header};
use xtask::{compute, order};

use crate::run::{self, Failed, failed};

#[derive(Parser)]
pub(crate) struct Args {
    /// Package this binary instead of building one
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Package this `hulse-io` instead of building one
    #[arg(long, value_name = "PATH")]
    io_binary: Option<PathBuf>,
    /// Package this `hulse-sql` instead of building one
    #[arg(long, value_name = "PATH")]
    sql_binary: Option<PathBuf>,
    /// The PEM file with the CA certificates for the container image [default: those of this machine]
    #[arg(long, value_name = "FILE")]
    ca_certificates: Option<PathBuf>,
    /// Build only the Python wheel, which needs neither `hulse-io` nor `hulse-sql`
    #[arg(long, conflicts_with_all = ["io_binary", "sql_binary"])]
    only_wheel: bool,
    /// Output directory [default: `packages` in the build directory]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The name and the content of a program. They are installed in one directory, where `hulse` finds the others.
type Program = (&'static str, Vec<u8>);

/// Links glibc statically. Such a binary is as fast as the dynamic build and uses the same allocator.
const STATIC: (&str, &str) = ("RUSTFLAGS", "-C target-feature=+crt-static");

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The names of Pulsar's tools, which are installed as symlinks to the binary.
const PULSAR_TOOL_NAMES: [&str; 3] = ["pulsar-admin", "pulsar-client", "pulsar-perf"];

pub(crate) fn run(args: &Args) -> Result<(), Failed> {
    let binary = args.binary.clone().map_or_else(static_binary, Ok)?;
    let out = args.out.clone().unwrap_or_else(|| run::target().join("packages"));
    fs::create_dir_all(&out).map_err(failed)?;
    write(&out.join(wheel::file_name()), &wheel::package(&fs::read(&binary).map_err(failed)?)?)?;
    if args.only_wheel {
        return Ok(());
    }
    let authorities = image::ca_certificates(args.ca_certificates.as_deref())?;
    let io_binary = args.io_binary.clone().map_or_else(|| static_companion("hulse-io", "release"), Ok)?;
    let sql_binary = args.sql_binary.clone().map_or_else(|| static_companion("hulse-sql", "sql"), Ok)?;
    let pages = manual::pages(&binary)?;
    let read = |path| fs::read(path).map_err(failed);
    let programs = [("hulse", read(binary)?), ("hulse-io", read(io_binary)?), ("hulse-sql", read(sql_binary)?)];
    for (name, content) in [
        (format!("hulse-{VERSION}-linux-{}.tar.gz", std::env::consts::ARCH), archive(&programs, &pages)?),
        (format!("hulse_{VERSION}_{}.deb", architecture()), debian::package(&programs, &pages)?),
        (format!("hulse-{VERSION}-{}.image.tar", architecture()), image::image(&programs, &authorities)?),
    ] {
        write(&out.join(name), &content)?;
    }
    Ok(())
}

fn write(path: &Path, content: &[u8]) -> Result<(), Failed> {
    fs::write(path, content).map_err(failed)?;
    println!("{} ({:.1} MB)", path.display(), content.len() as f64 / 1e6);
    Ok(())
}

/// Returns the machine's own target. Naming it keeps [`STATIC`] away from build scripts and macros.
fn own_target() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

/// Builds a program of the second workspace.
fn static_companion(name: &str, profile: &str) -> Result<PathBuf, Failed> {
    let target = own_target();
    compute::cargo("build", &["--profile", profile, "--package", name, "--target", &target], &[STATIC])?;
    Ok(Path::new(&compute::target()).join(target).join(profile).join(name))
}

fn static_binary() -> Result<PathBuf, Failed> {
    let target = own_target();
    let binary = run::target().join(&target).join("release/hulse");
    order::build(&binary, &["--locked", "--target", &target], &[STATIC])?;
    Ok(binary)
}

/// Returns the architecture name that Debian and container images use.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Builds a tar.gz archive with a single directory that can be unpacked anywhere.
fn archive(programs: &[Program], pages: &[manual::Page]) -> Result<Vec<u8>, Failed> {
    let mut files = TarBuilder::new(&format!("hulse-{VERSION}/"));
    files.programs("", programs)?;
    for name in PULSAR_TOOL_NAMES {
        files.link(name, "hulse")?;
    }
    for path in ["LICENSE", "README.md", "CHANGELOG.md"] {
        files.copy(path, Path::new(path), 0o644)?;
    }
    for name in [
        "standalone.conf",
        "node.conf",
        "broker.conf",
        "bookkeeper.conf",
        "proxy.conf",
        "compose.yaml",
        "hulse.service",
    ] {
        files.copy(name, &Path::new("packaging").join(name), 0o644)?;
    }
    for (name, text) in pages {
        files.add(&format!("man/man1/{name}"), text.as_bytes(), 0o644)?;
    }
    zipped(&files.end()?)
}

fn zipped(content: &[u8]) -> Result<Vec<u8>, Failed> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content).map_err(failed)?;
    encoder.finish().map_err(failed)
}

/// Builds a tar archive without timestamps, so that the same content gives the same bytes. Regular files belong to
/// root.
struct TarBuilder {
    builder: Builder<Vec<u8>>,
    prefix: String,
}

impl TarBuilder {
    fn new(prefix: &str) -> Self {
        Self { builder: Builder::new(Vec::new()), prefix: prefix.to_owned() }
    }

    fn entry(&mut self, name: &str, kind: EntryType, mode: u32, owner: u64, content: &[u8]) -> Result<(), Failed> {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_gid(owner);
        header.set_mtime(0);
        header.set_size(content.len() as u64);
        self.builder.append_data(&mut header, format!("{}{name}", self.prefix), content).map_err(failed)
    }

    fn add(&mut self, name: &str, content: &[u8], mode: u32) -> Result<(), Failed> {
        self.entry(name, EntryType::Regular, mode, 0, content)
    }

    fn programs(&mut self, folder: &str, programs: &[Program]) -> Result<(), Failed> {
        programs.iter().try_for_each(|(name, content)| self.add(&format!("{folder}{name}"), content, 0o755))
    }

    fn copy(&mut self, name: &str, from: &Path, mode: u32) -> Result<(), Failed> {
        let content = fs::read(from).map_err(|error| Failed(format!("cannot read {}: {error}", from.display())))?;
        self.add(name, &content, mode)
    }

    fn folder(&mut self, name: &str, mode: u32, owner: u64) -> Result<(), Failed> {
        self.entry(name, EntryType::Directory, mode, owner, &[])
    }

    fn link(&mut self, name: &str, to: &str) -> Result<(), Failed> {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Symlink);
        header.set_mode(0o777);
        header.set_mtime(0);
        header.set_size(0);
        self.builder.append_link(&mut header, format!("{}{name}", self.prefix), to).map_err(failed)
    }

    fn end(self) -> Result<Vec<u8>, Failed> {
        self.builder.into_inner().map_err(failed)
    }
}
