//! Opens the log directories of a bookie: inspects them all, decides which are *members* of this bookie's `Storage`,
//! opens their logs, and updates every *members file* (the copy of the list of members that each directory holds).

use std::io;
use std::sync::Arc;

use disk::Disk;
use runtime::HashSet;

use super::config::{FoundFolder, LogFolder, OpenStorageError, StorageConfig};
use super::members::{self, MAX_FOLDERS, Members, MembersFile};
use super::reconcile::{FolderContent, FolderDecision, FolderFinding, LostFolder, reconcile};
use crate::error::is_lack_of_descriptors;
use crate::open::{identify_log, random_log_number};
use crate::{Bookie, BookieConfig, OpenError, Recovered};

/// A directory that is in use.
pub(super) struct OpenedFolder {
    /// The number that identifies the directory in the members file.
    pub(super) number: u64,
    pub(super) path: String,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) bookie: Bookie,
    /// Whether the members file could not be updated, so that the directory gets no new ledgers.
    pub(super) refuses_new_ledgers: bool,
}

/// A member directory that is lost and therefore not in use.
#[derive(Clone, Debug)]
pub(super) struct LostMember {
    pub(super) path: String,
    /// The directory held no ledger with this id or a higher one.
    pub(super) below: i64,
}

/// The result of opening all log directories.
pub(super) struct Opened {
    pub(super) members: Members,
    pub(super) folders: Vec<OpenedFolder>,
    pub(super) lost: Vec<LostMember>,
    /// What was found in each directory, for the caller to report.
    pub(super) found: Vec<FoundFolder>,
}

/// How far beyond the highest ledger id the bound in the members files is set, so that few new ledgers have to wait for
/// it to be raised.
pub(super) const IDS_AHEAD: i64 = 1024;

pub(super) fn open(
    config: &StorageConfig,
    folders: Vec<LogFolder>,
    sorted: Vec<Option<Arc<dyn Disk>>>,
) -> Result<Opened, OpenStorageError> {
    if folders.is_empty() {
        return Err(OpenStorageError::NoFolder);
    }
    if folders.len() > MAX_FOLDERS {
        return Err(OpenStorageError::TooManyFolders { given: folders.len() });
    }
    config.disk_use.check()?;
    let mut paths = HashSet::default();
    if let Some(twice) = folders.iter().find(|folder| !paths.insert(&folder.path)) {
        return Err(OpenStorageError::SameFolder { folder: twice.path.clone() });
    }
    let log = config.per_folder_log_config(folders.len());
    let findings = map_in_parallel(&folders, |folder| inspect(folder, &log));
    // A directory must not count as lost, and perhaps be given up, because of a limit of this process.
    for finding in &findings {
        if let FolderContent::Unusable(detail) = &finding.content
            && is_lack_of_descriptors(detail)
        {
            return Err(OpenStorageError::Log(OpenError::Descriptors { detail: detail.clone() }));
        }
    }
    let taken: HashSet<u64> = findings.iter().flat_map(FolderFinding::numbers).collect();
    let mut fixed = log.log_number;
    let mut new_number = || loop {
        let number = fixed.unwrap_or_else(random_log_number);
        fixed = fixed.map(|fixed| fixed + 1);
        if !taken.contains(&number) {
            return number;
        }
    };
    let reconciled =
        reconcile(&findings, config.accept_lost_folders, &mut new_number).map_err(|_| OpenStorageError::Mixed)?;
    let mut members = reconciled.members;
    let mut lost = reconciled.lost;
    let before = members.clone();

    // A joining directory gets its members file before its log is created, because a log without that file would look
    // like another storage's.
    let mut decisions = reconciled.decisions;
    for (decision, folder) in decisions.iter_mut().zip(&folders) {
        let (FolderDecision::Join(number), Ok(disk)) = (&*decision, &folder.disk) else { continue };
        let number = *number;
        let at = members.members.iter().position(|member| member.number == number).unwrap_or(0);
        members.revision += 1;
        // For the same reason, the first file already lists every log that exists.
        let listed =
            members.members.iter().enumerate().filter(|(i, member)| *i <= at || taken.contains(&member.number));
        let all = Members { members: listed.map(|(_, member)| member.clone()).collect(), ..members.clone() };
        if let Err(error) = members::write(&**disk, &MembersFile { own: number, all }) {
            members.members.remove(at);
            *decision = FolderDecision::Lost(LostFolder::Unusable(error_chain(&error)));
        }
    }

    let sorted = sorted.into_iter().chain(std::iter::repeat(None));
    let of_folder = folders.iter().zip(&decisions).zip(sorted);
    let to_open: Vec<_> = of_folder.map(|((folder, decision), sorted)| (folder, decision, sorted)).collect();
    let opened = map_in_parallel(&to_open, |(folder, decision, sorted)| match (&folder.disk, decision) {
        (Ok(disk), FolderDecision::Use(number) | FolderDecision::Join(number)) => {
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
            Some(Bookie::open_with_segment(log, disk.clone(), sorted.clone()))
        }
        _ => None,
    });

    let mut used = Vec::new();
    let mut found = Vec::new();
    for ((folder, decision), opened) in folders.into_iter().zip(decisions).zip(opened) {
        let LogFolder { path, disk, .. } = folder;
        let outcome: Result<Recovered, LostFolder> = match (decision, opened, disk) {
            (FolderDecision::Use(number) | FolderDecision::Join(number), Some(Ok((bookie, recovered))), Ok(disk)) => {
                used.push(OpenedFolder { number, path: path.clone(), disk, bookie, refuses_new_ledgers: false });
                Ok(recovered)
            }
            (_, Some(Err(error)), _) if !error.concerns_the_directory() => {
                return Err(OpenStorageError::Log(error));
            }
            (FolderDecision::Use(number) | FolderDecision::Join(number), Some(Err(error)), _) => {
                let why = LostFolder::Unusable(error_chain(&error));
                mark_lost(&mut members, &mut lost, number, &why, config.accept_lost_folders);
                Err(why)
            }
            (FolderDecision::Lost(why), ..) => Err(why),
            (_, _, Err(detail)) => Err(LostFolder::Unusable(detail)),
            (FolderDecision::Use(_) | FolderDecision::Join(_), None, Ok(_)) => {
                unreachable!("every folder that is used was opened")
            }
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
            member.has_had_segment |= folder.bookie.end().is_some();
        }
    }
    let highest = used.iter().filter_map(|folder| folder.bookie.ledgers().last().copied()).max();
    if let Some(highest) = highest.filter(|highest| highest.0 >= members.ids_below) {
        members.ids_below = highest.0.saturating_add(IDS_AHEAD);
    }
    if members != before || findings.iter().any(|finding| finding.needs_members_update(&members)) {
        members.revision += 1;
        let write = |folder: &OpenedFolder| {
            members::write(&*folder.disk, &MembersFile { own: folder.number, all: members.clone() }).err()
        };
        let failures = used.iter().enumerate().filter_map(|(i, folder)| Some((i, write(folder)?)));
        let failed: Vec<(usize, io::Error)> = failures.collect();
        if failed.len() == used.len() {
            let why =
                |(i, error): (usize, io::Error)| (used[i].path.clone(), LostFolder::Unusable(error_chain(&error)));
            return Err(OpenStorageError::NoneUsable { folders: failed.into_iter().map(why).collect() });
        }
        for (i, error) in failed {
            tracing::error!(folder = used[i].path, %error, "cannot write the list of log directories (storage.members): no new ledgers are placed in this directory");
            used[i].refuses_new_ledgers = true;
        }
    }
    let lost_member = |(number, _): &(u64, LostFolder)| {
        let member = members.get(*number)?;
        Some(LostMember { path: member.path.clone(), below: member.lost_below? })
    };
    let lost = lost.iter().filter_map(lost_member).collect();
    Ok(Opened { members, folders: used, lost, found })
}

fn mark_lost(
    members: &mut Members,
    lost: &mut Vec<(u64, LostFolder)>,
    number: u64,
    why: &LostFolder,
    is_accepted: bool,
) {
    let ids_below = members.ids_below;
    match members.get_mut(number) {
        Some(member) if member.has_had_segment && !is_accepted => {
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
                way_out = why.remedy(),
                "log directory is not used: requests for ledgers that may have been in it fail with `unknown ledger state`; the other directories are served"
            );
        }
    }
}

fn inspect(folder: &LogFolder, log: &BookieConfig) -> FolderFinding {
    let content = match &folder.disk {
        Err(detail) => FolderContent::Unusable(detail.clone()),
        Ok(disk) => match (members::read(&**disk), identify_log(&**disk, &log.folder)) {
            (Ok(members_file), Ok(log)) => FolderContent::Found(members_file, log),
            (Err(error), _) | (_, Err(error)) => FolderContent::Unusable(error_chain(&error)),
        },
    };
    FolderFinding { path: folder.path.clone(), content }
}

/// Runs `task` for each element, in parallel.
fn map_in_parallel<T: Sync, R: Send>(all: &[T], task: impl Fn(&T) -> R + Sync) -> Vec<R> {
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

fn error_chain(error: &dyn std::error::Error) -> Arc<str> {
    runtime::ErrorChain(error).to_string().into()
}
