//! The integration tests of the `bookie` crate. They form one program, so that they are linked once.

#![allow(clippy::disallowed_methods, reason = "tests are not simulated")]

mod backups;
mod catch_up;
mod common;
mod compaction;
mod corruption;
mod crashes;
mod inline_commits;
mod inspect;
mod interrupted_reads;
mod long_tables;
mod many_ledgers;
mod many_segments;
mod reclaiming;
mod rules;
mod scrub;
mod sorting;
mod storage;
mod storage_crashes;
mod write_cache;
