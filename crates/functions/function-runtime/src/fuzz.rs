//! Fuzz targets for what strangers control: the control messages of instances, and the archives of packages.

use std::io::{Cursor, Write as _};

use crate::control::Message;
use crate::runtimes::wheels::{self, Tags};
use crate::status::History;

/// One control message of each kind.
pub const CONTROL_MESSAGES: [&str; 8] = [
    r#"{"type":"ready","later":1}"#,
    r#"{"type":"later","key":[]}"#,
    r#"{"type":"stats","received":9,"latencyMs":{"count":8,"sum":2},"userMetrics":{"m":{"count":2,"sum":3.0}},"newUserExceptions":[{"text":"no","timeMs":1}]}"#,
    r#"{"type":"state","id":1,"op":"increment","key":"c","amount":2}"#,
    r#"{"type":"state","id":2,"op":"put","key":"k","value":"aGk="}"#,
    r#"{"type":"state","id":3,"op":"get","key":"k"}"#,
    r#"{"type":"state","id":4,"op":"delete","key":"k"}"#,
    r#"{"type":"failed","error":"no"}"#,
];

/// Reads control messages, and adds up their numbers as if each came from a new process.
pub fn control_messages(input: &[u8]) {
    let mut history = History::new(crate::now());
    for line in input.split(|byte| *byte == b'\n') {
        if let Ok(Message::Stats(stats)) = serde_json::from_slice(line) {
            history.record(crate::now(), stats);
            history.end(String::new());
        }
    }
    assert!(history.snapshot(crate::now()).user_exceptions.len() <= 10);
}

/// Checks an archive, and chooses among its entries as among wheels. No name that passes may lead out of a directory.
pub fn archive(input: &[u8]) {
    let names = crate::archive::names(Cursor::new(input)).unwrap_or_default();
    for name in names.iter().cloned().chain(names.iter().map(|name| wheels::destination(name))) {
        assert!(
            std::path::Path::new(&name)
                .components()
                .all(|part| { matches!(part, std::path::Component::Normal(_) | std::path::Component::CurDir) })
        );
    }
    assert_eq!(wheels::select(names.iter().map(String::as_str), &sample_tags()).wheels.is_empty(), names.is_empty());
}

/// Some tags of CPython 3.11.
pub(crate) fn sample_tags() -> Tags {
    let list = |tags: &str| tags.split(' ').map(str::to_owned).collect();
    Tags {
        interpreters: list("cp311-cp311 cp311-abi3 cp39-abi3 py3-none"),
        platforms: list("manylinux_2_17_x86_64 linux_x86_64 any"),
    }
}

/// Returns a ZIP archive of these files.
pub fn sample_archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut writer = zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (name, content) in files {
        writer.start_file(*name, zip::write::SimpleFileOptions::default()).expect("the names differ");
        writer.write_all(content).expect("the archive is in memory");
    }
    writer.finish().expect("the archive is in memory").into_inner()
}
