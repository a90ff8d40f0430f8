//! Opens the directories of a storage: inspects them all, decides which belong to it, opens their logs, and updates
//! every members file.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use disk::Disk;

use super::config::{FoundFolder, LogFolder, OpenStorageError, StorageConfig};
use super::members::{self, MAX_MEMBERS, Mark, Members};
use super::settle::{Content, Fate, Finding, LostFolder, settle};
use crate::open::{draw_log_number, look};
use crate::{Bookie, BookieConfig, OpenError, Recovered};

/// A directory that is in use.
pub(super) struct OpenedFolder {
    pub(super) number: u64,
    pub(super) path: String,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) bookie: Bookie,
    /// Whether the members file could not be updated, so that the directory gets no new ledgers.
    pub(super) is_shut: bool,
}

/// A member directory that is lost and therefore not in use.
#[derive(Clone, Debug)]
pub(super) struct LostMember {
    pub(super) path: String,
    /// The directory held no ledger with this id or a higher one.
    pub(super) below: i64,
}

pub(super) struct Opened {
    pub(super) members: Members,
    pub(super) folders: Vec<OpenedFolder>,
    pub(super) lost: Vec<LostMember>,
    pub(super) found: Vec<FoundFolder>,
}

/// How many ledger ids are announced in advance, so that few new ledgers have to wait.
pub(super) const IDS_AHEAD: i64 = 1024;

pub(super) fn open(
    config: &StorageConfig,
    folders: Vec<LogFolder>,
    sorted: Vec<Option<Arc<dyn Disk>>>,
) -> Result<Opened, OpenStorageError> {
    if folders.is_empty() {
        return Err(OpenStorageError::NoFolder);
    }
    if folders.len() > MAX_MEMBERS / 2 {
        return Err(OpenStorageError::TooManyFolders { given: folders.len() });
    }
    config.disk_use.check()?;
    let mut paths = HashSet::new();
    if let Some(twice) = folders.iter().find(|folder| !paths.insert(&folder.path)) {
        return Err(OpenStorageError::SameFolder { folder: twice.path.clone() });
    }
    let log = config.log_of_one(folders.len());
    let findings = side_by_side(&folders, |folder| inspect(folder, &log));
    let taken: HashSet<u64> = findings.iter().flat_map(Finding::numbers).collect();
    let mut fixed = log.log_number;
    let mut draw = || loop {
        let number = fixed.unwrap_or_else(draw_log_number);
        fixed = fixed.map(|fixed| fixed + 1);
        if !taken.contains(&number) {
            return number;
        }
    };
    let settled = settle(&findings, config.accept_lost_folders, &mut draw).map_err(|_| OpenStorageError::Mixed)?;
    let mut members = settled.members;
    let mut lost = settled.lost;
    let before = members.clone();

    // A joining directory gets its members file before its log is created, because a log without that file would look
    // like another storage's.
    let mut fates = settled.fates;
    for (fate, folder) in fates.iter_mut().zip(&folders) {
        let (Fate::Join(number), Ok(disk)) = (&*fate, &folder.disk) else { continue };
        let number = *number;
        let at = members.members.iter().position(|member| member.number == number).unwrap_or(0);
        members.revision += 1;
        let all = Members { members: members.members[..=at].to_vec(), ..members.clone() };
        if let Err(error) = members::write(&**disk, &Mark { own: number, all }) {
            members.members.remove(at);
            *fate = Fate::Lost(LostFolder::Unusable(chain(&error)));
        }
    }

    let sorted = sorted.into_iter().chain(std::iter::repeat(None));
    let of_folder = folders.iter().zip(&fates).zip(sorted);
    let to_open: Vec<_> = of_folder.map(|((folder, fate), sorted)| (folder, fate, sorted)).collect();
    let opened = side_by_side(&to_open, |(folder, fate, sorted)| match (&folder.disk, fate) {
        (Ok(disk), Fate::Use(number) | Fate::Join(number)) => {
            let log = BookieConfig { log_number: Some(*number), ..log.clone() };
            let log = match sorted {
                None => log,
                // Several logs may have their tiers on one disk.
                Some(_) => {
                    let folder = format!("{}-{number:016x}", log.sorted_folder.display()).into();
                    BookieConfig { sorted_folder: folder, ..log }
                }
            };
            let sorted = sorted.as_ref().unwrap_or(disk);
            Some(Bookie::open_on(log, disk.clone(), sorted.clone()).inspect(|(bookie, _)| {
                // Force the creation of the first segment, so that the log cannot vanish unnoticed. The log reports a
                // failure itself.
                if bookie.end().is_none() {
                    let _ = bookie.force(bookkeeper_proto::LedgerId(0));
                }
            }))
        }
        _ => None,
    });

    let mut used = Vec::new();
    let mut found = Vec::new();
    for ((folder, fate), opened) in folders.into_iter().zip(fates).zip(opened) {
        let LogFolder { path, disk, .. } = folder;
        let outcome: Result<Recovered, LostFolder> = match (fate, opened, disk) {
            (Fate::Use(number) | Fate::Join(number), Some(Ok((bookie, recovered))), Ok(disk)) => {
                used.push(OpenedFolder { number, path: path.clone(), disk, bookie, is_shut: false });
                Ok(recovered)
            }
            (_, Some(Err(error @ (OpenError::SegmentBytes { .. } | OpenError::Thread { .. }))), _) => {
                return Err(OpenStorageError::Log(error));
            }
            (Fate::Use(number) | Fate::Join(number), Some(Err(error)), _) => {
                let why = LostFolder::Unusable(chain(&error));
                lose(&mut members, &mut lost, number, &why, config.accept_lost_folders);
                Err(why)
            }
            (Fate::Lost(why), ..) => Err(why),
            (_, _, Err(detail)) => Err(LostFolder::Unusable(detail)),
            (Fate::Use(_) | Fate::Join(_), None, Ok(_)) => unreachable!("every folder that is used was opened"),
        };
        found.push(FoundFolder { path, found: outcome });
    }
    for (number, why) in &lost {
        let Some(member) = members.get(*number) else { continue };
        if *why == LostFolder::NotConfigured {
            found.push(FoundFolder { path: member.path.clone(), found: Err(why.clone()) });
        }
    }
    report(&found);
    if used.is_empty() {
        let why = |folder: FoundFolder| folder.found.err().map(|why| (folder.path, why));
        return Err(OpenStorageError::NoneUsable { folders: found.into_iter().filter_map(why).collect() });
    }

    for folder in &used {
        if let Some(member) = members.get_mut(folder.number) {
            member.has_begun |= folder.bookie.end().is_some();
        }
    }
    let highest = used.iter().filter_map(|folder| folder.bookie.ledgers().last().copied()).max();
    if let Some(highest) = highest.filter(|highest| highest.0 >= members.ids_below) {
        members.ids_below = highest.0.saturating_add(IDS_AHEAD);
    }
    if members != before || findings.iter().any(|finding| finding.knows_less_than(&members)) {
        members.revision += 1;
        let write = |folder: &OpenedFolder| {
            members::write(&*folder.disk, &Mark { own: folder.number, all: members.clone() }).err()
        };
        let failures = used.iter().enumerate().filter_map(|(i, folder)| Some((i, write(folder)?)));
        let failed: Vec<(usize, io::Error)> = failures.collect();
        if failed.len() == used.len() {
            let why = |(i, error): (usize, io::Error)| (used[i].path.clone(), LostFolder::Unusable(chain(&error)));
            return Err(OpenStorageError::NoneUsable { folders: failed.into_iter().map(why).collect() });
        }
        for (i, error) in failed {
            tracing::error!(folder = used[i].path, %error, "cannot write the list of log directories (storage.members): no new ledgers are placed in this directory");
            used[i].is_shut = true;
        }
    }
    let lost_member = |(number, _): &(u64, LostFolder)| {
        let member = members.get(*number)?;
        Some(LostMember { path: member.path.clone(), below: member.lost_below? })
    };
    let lost = lost.iter().filter_map(lost_member).collect();
    Ok(Opened { members, folders: used, lost, found })
}

fn lose(members: &mut Members, lost: &mut Vec<(u64, LostFolder)>, number: u64, why: &LostFolder, is_accepted: bool) {
    let ids_below = members.ids_below;
    match members.get_mut(number) {
        Some(member) if member.has_begun && !is_accepted => {
            member.lost_below = Some(ids_below);
            lost.push((number, why.clone()));
        }
        _ => members.members.retain(|member| member.number != number),
    }
}

fn report(found: &[FoundFolder]) {
    for folder in found {
        if let Err(why) = &folder.found {
            tracing::error!(
                folder = folder.path,
                reason = %why,
                way_out = why.way_out(),
                "log directory is not used: requests for ledgers that may have been in it fail with `unknown ledger state`; the other directories are served"
            );
        }
    }
}

fn inspect(folder: &LogFolder, log: &BookieConfig) -> Finding {
    let content = match &folder.disk {
        Err(detail) => Content::Unusable(detail.clone()),
        Ok(disk) => match (members::read(&**disk), look(&**disk, &log.folder)) {
            (Ok(mark), Ok(log)) => Content::Found(mark, log),
            (Err(error), _) | (_, Err(error)) => Content::Unusable(chain(&error)),
        },
    };
    Finding { path: folder.path.clone(), content }
}

/// Runs `task` for each element, in parallel.
fn side_by_side<T: Sync, R: Send>(all: &[T], task: impl Fn(&T) -> R + Sync) -> Vec<R> {
    if let [one] = all {
        return vec![task(one)];
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = all.iter().map(|one| scope.spawn(|| task(one))).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, R>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().map(join).collect()
    })
}

fn chain(error: &dyn std::error::Error) -> Arc<str> {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(error) = next {
        text = format!("{text}: {error}");
        next = error.source();
    }
    text.into()
}
