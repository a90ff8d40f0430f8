//! Builds a Debian package: an `ar` archive with the format version, the control files and the installed files.

use std::fs;
use std::path::Path;

use super::manual::Page;
use super::{PULSAR_TOOL_NAMES, Program, TarBuilder, VERSION, architecture, zipped};
use crate::run::{Failed, failed};

pub(super) fn package(programs: &[Program], pages: &[Page]) -> Result<Vec<u8>, Failed> {
    let packaging = Path::new("packaging");
    let mut files = TarBuilder::new("./");
    for folder in ["usr/", "usr/bin/", "usr/lib/", "usr/lib/systemd/", "usr/lib/systemd/system/", "usr/share/"] {
        files.folder(folder, 0o755, 0)?;
    }
    files.programs("usr/bin/", programs)?;
    files.copy("usr/bin/hulse-new-cluster", &packaging.join("hulse-new-cluster"), 0o755)?;
    for name in PULSAR_TOOL_NAMES {
        files.link(&format!("usr/bin/{name}"), "hulse")?;
    }
    for name in
        ["hulse.service", "hulse-node.service", "hulse-broker.service", "hulse-bookie.service", "hulse-proxy.service"]
    {
        files.copy(&format!("usr/lib/systemd/system/{name}"), &packaging.join(name), 0o644)?;
    }
    files.folder("usr/share/doc/", 0o755, 0)?;
    files.folder("usr/share/doc/hulse/", 0o755, 0)?;
    files.copy("usr/share/doc/hulse/copyright", Path::new("LICENSE"), 0o644)?;
    files.folder("usr/share/man/", 0o755, 0)?;
    files.folder("usr/share/man/man1/", 0o755, 0)?;
    for (name, text) in pages {
        files.add(&format!("usr/share/man/man1/{name}.gz"), &zipped(text.as_bytes())?, 0o644)?;
    }
    files.folder("etc/", 0o755, 0)?;
    files.folder("etc/hulse/", 0o755, 0)?;
    for name in ["standalone.conf", "node.conf", "broker.conf", "bookkeeper.conf", "proxy.conf"] {
        files.copy(&format!("etc/hulse/{name}"), &packaging.join(name), 0o644)?;
    }

    let mut control = TarBuilder::new("./");
    let text = fs::read_to_string(packaging.join("debian/control")).map_err(failed)?;
    let text = text
        .replace("@VERSION@", VERSION)
        .replace("@ARCHITECTURE@", architecture())
        .replace("@KILOBYTES@", &(programs.iter().map(|(_, content)| content.len()).sum::<usize>() / 1024).to_string());
    control.add("control", text.as_bytes(), 0o644)?;
    for (name, mode) in [("conffiles", 0o644), ("postinst", 0o755), ("prerm", 0o755)] {
        control.copy(name, &packaging.join("debian").join(name), mode)?;
    }

    let mut package = b"!<arch>\n".to_vec();
    add(&mut package, "debian-binary", b"2.0\n");
    add(&mut package, "control.tar.gz", &zipped(&control.end()?)?);
    add(&mut package, "data.tar.gz", &zipped(&files.end()?)?);
    Ok(package)
}

/// Appends a member to an `ar` archive, with padding so that the next member starts at an even offset.
fn add(archive: &mut Vec<u8>, name: &str, content: &[u8]) {
    let header = format!("{name:<16}{:<12}{:<6}{:<6}{:<8}{:<10}`\n", 0, 0, 0, 100_644, content.len());
    archive.extend_from_slice(header.as_bytes());
    archive.extend_from_slice(content);
    if archive.len() % 2 == 1 {
        archive.push(b'\n');
    }
}
