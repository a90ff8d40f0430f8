//! Builds the Python wheel: the package in `packaging/python`, with the program `hulse` inside it.
//!
//! Source: the Python Packaging User Guide, "Binary distribution format".

use std::fs;
use std::io::{Cursor, Write};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use sha2::{Digest, Sha256};
use zip::ZipWriter;
use zip::write::SimpleFileOptions;

use super::VERSION;
use crate::run::{Failed, failed};

const SOURCES: [&str; 4] = ["__init__.py", "__main__.py", "pytest_plugin.py", "py.typed"];

const ENTRY_POINTS: &str =
    "[console_scripts]\nhulse = hulse.__main__:main\n\n[pytest11]\nhulse = hulse.pytest_plugin\n";

pub(super) fn file_name() -> String {
    format!("hulse-{VERSION}-py3-none-{}.whl", platforms().join("."))
}

pub(super) fn package(binary: &[u8]) -> Result<Vec<u8>, Failed> {
    let info = format!("hulse-{VERSION}.dist-info");
    let metadata = format!(
        "Metadata-Version: 2.1\nName: hulse\nVersion: {VERSION}\n\
         Summary: A Pulsar, Kafka, MQTT, AMQP and RocketMQ server for tests\n\
         License: {}\nClassifier: Framework :: Pytest\nRequires-Python: >=3.14\n",
        env!("CARGO_PKG_LICENSE")
    );
    let tags = platforms().map(|platform| format!("Tag: py3-none-{platform}\n")).concat();
    let wheel = format!("Wheel-Version: 1.0\nGenerator: hulse\nRoot-Is-Purelib: false\n{tags}");

    // Without timestamps, the same content gives the same bytes.
    let options = SimpleFileOptions::default().last_modified_time(zip::DateTime::default());
    let mut archive = ZipWriter::new(Cursor::new(Vec::new()));
    let mut record = String::new();
    let mut add = |name: &str, content: &[u8], mode: u32| {
        let digest = BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(content));
        record += &format!("{name},sha256={digest},{}\n", content.len());
        archive.start_file(name, options.unix_permissions(mode)).map_err(failed)?;
        archive.write_all(content).map_err(failed)
    };
    let read = |path: &str| fs::read(path).map_err(|error| Failed(format!("cannot read {path}: {error}")));
    for name in SOURCES {
        add(&format!("hulse/{name}"), &read(&format!("packaging/python/hulse/{name}"))?, 0o644)?;
    }
    add("hulse/bin/hulse", binary, 0o755)?;
    add(&format!("{info}/LICENSE"), &read("LICENSE")?, 0o644)?;
    for (name, text) in [("METADATA", &*metadata), ("WHEEL", &*wheel), ("entry_points.txt", ENTRY_POINTS)] {
        add(&format!("{info}/{name}"), text.as_bytes(), 0o644)?;
    }
    archive.start_file(format!("{info}/RECORD"), options.unix_permissions(0o644)).map_err(failed)?;
    writeln!(archive, "{record}{info}/RECORD,,").map_err(failed)?;
    Ok(archive.finish().map_err(failed)?.into_inner())
}

/// Returns the platform tags. A statically linked program runs beside either C library.
fn platforms() -> [String; 2] {
    ["manylinux_2_17", "musllinux_1_1"].map(|system| format!("{system}_{}", std::env::consts::ARCH))
}
