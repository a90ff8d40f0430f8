//! Decides at start which of the configured folders are used, and what is known of those that are not. No I/O.

use std::sync::Arc;

use super::members::{Mark, MarkFinding, Members};
use crate::open::LogFinding;

/// Why a folder is not used. What was in it is neither served nor called absent, unless it never belonged to the storage.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LostFolder {
    #[error("it cannot be used: {0}")]
    Unusable(Arc<str>),
    #[error("it is empty although it held ledgers: is its disk mounted?")]
    Empty,
    #[error("its log is gone although its list of folders is there")]
    NoLog,
    #[error("it is not in the configuration any more")]
    NotConfigured,
    #[error("it belongs to another storage")]
    OtherStorage,
    #[error("there is a log in it that does not belong to this storage")]
    OtherLog,
    #[error("it was given up as lost before and is no part of the storage any more")]
    GivenUp,
    #[error("it is a second copy of the folder `{0}`")]
    Copy(Arc<str>),
    #[error("its list of folders has format version {0}, which another version of this program wrote")]
    OtherVersion(u32),
}

impl LostFolder {
    /// What an operator can do about it.
    pub fn way_out(&self) -> &'static str {
        match self {
            LostFolder::Unusable(_) | LostFolder::Empty | LostFolder::NoLog => {
                "put the folder back and start again; if it is lost for good, copy its ledgers from other bookies first (recovery of this \
                 bookie), then start once with lost folders accepted"
            }
            LostFolder::NotConfigured => {
                "name it in the configuration again; to take it out of use, copy its ledgers to other bookies first, then start once \
                 with lost folders accepted"
            }
            LostFolder::OtherStorage | LostFolder::OtherLog | LostFolder::Copy(_) => {
                "name the right folder in the configuration, or empty this one if nothing in it is needed"
            }
            LostFolder::GivenUp => "empty it if nothing in it is needed; then it is used as a new one",
            LostFolder::OtherVersion(_) => "use the program that wrote it",
        }
    }
}

/// What was seen of one configured folder.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub(super) path: String,
    pub(super) content: Content,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    Unusable(Arc<str>),
    Found(MarkFinding, LogFinding),
}

impl Finding {
    /// Numbers of storages, folders and logs that are in use.
    pub(super) fn numbers(&self) -> Vec<u64> {
        let mut numbers = Vec::new();
        if let Content::Found(mark, log) = &self.content {
            if let MarkFinding::Sound(Mark { own, all }) = mark {
                numbers.extend([*own, all.storage]);
                numbers.extend(all.members.iter().map(|member| member.number));
            }
            if let LogFinding::Number(number) = log {
                numbers.push(*number);
            }
        }
        numbers
    }

    /// Whether the folder has to be told of this list.
    pub(super) fn knows_less_than(&self, members: &Members) -> bool {
        match &self.content {
            Content::Found(MarkFinding::Sound(mark), _) => mark.all.storage == members.storage && mark.all != *members,
            Content::Found(MarkFinding::Absent | MarkFinding::Damaged, _) => true,
            Content::Found(MarkFinding::OtherVersion(_), _) | Content::Unusable(_) => false,
        }
    }
}

/// What becomes of one configured folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// A member, with its number.
    Use(u64),
    /// New, or a log from before there were lists.
    Join(u64),
    Lost(LostFolder),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Settled {
    /// With those that join, and with marks at those that are lost.
    pub(super) members: Members,
    /// Of each configured folder.
    pub(super) fates: Vec<Fate>,
    /// Numbers of the members that are lost, and why.
    pub(super) lost: Vec<(u64, LostFolder)>,
}

/// Two storages have an equal claim to the configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Mixed;

/// `draw` gives numbers that nobody has.
pub(super) fn settle(
    findings: &[Finding],
    accept_lost: bool,
    draw: &mut impl FnMut() -> u64,
) -> Result<Settled, Mixed> {
    let mut members = match newest_list(findings)? {
        Some(members) => members,
        None => Members { storage: draw(), revision: 0, ids_below: 0, members: Vec::new() },
    };
    let is_new_storage = members.members.is_empty();
    let mut fates: Vec<Fate> = Vec::new();
    for finding in findings {
        let fate = match identify(finding, &members, is_new_storage) {
            Identity::Member(number) => match fates.iter().position(|fate| *fate == Fate::Use(number)) {
                Some(first) => Fate::Lost(LostFolder::Copy(findings[first].path.as_str().into())),
                None => Fate::Use(number),
            },
            Identity::Nobody => Fate::Join(draw()),
            Identity::Adopted(number) => Fate::Join(number),
            Identity::Not(why) => Fate::Lost(why),
        };
        fates.push(fate);
    }
    // Who is not there, and what its folder says.
    let mut lost = Vec::new();
    for member in &members.members {
        if fates.contains(&Fate::Use(member.number)) {
            continue;
        }
        let at = findings.iter().position(|finding| finding.path == member.path);
        let why = match at.map(|at| &fates[at]) {
            Some(Fate::Lost(why)) => why.clone(),
            // Nothing is in it: either it was emptied, or nothing was ever put into it.
            Some(Fate::Join(_)) => LostFolder::Empty,
            Some(Fate::Use(_)) | None => LostFolder::NotConfigured,
        };
        lost.push((member.number, why));
    }
    // A member whose log never began has lost nothing.
    lost.retain(|(number, _)| members.get(*number).is_some_and(|member| member.has_begun));
    if accept_lost {
        lost.clear();
    }
    let is_lost = |number: u64| lost.iter().any(|(lost, _)| *lost == number);
    let is_used = |number: u64| fates.contains(&Fate::Use(number));
    members.members.retain(|member| is_used(member.number) || is_lost(member.number));
    let ids_below = members.ids_below;
    for member in &mut members.members {
        let was_lost_below = member.lost_below.take();
        if is_lost(member.number) {
            member.lost_below = Some(was_lost_below.unwrap_or(ids_below));
        }
    }
    for (fate, finding) in fates.iter_mut().zip(findings) {
        match fate {
            Fate::Use(number) => {
                if let Some(member) = members.get_mut(*number) {
                    member.path.clone_from(&finding.path);
                }
            }
            // An empty folder where a lost one was may be an empty mount point.
            Fate::Join(_)
                if members.members.iter().any(|member| is_lost(member.number) && member.path == finding.path) =>
            {
                *fate = Fate::Lost(LostFolder::Empty);
            }
            Fate::Join(number) => members.join(*number, &finding.path),
            Fate::Lost(_) => {}
        }
    }
    Ok(Settled { members, fates, lost })
}

enum Identity {
    Member(u64),
    /// Empty.
    Nobody,
    /// A log without a list, and no list anywhere.
    Adopted(u64),
    Not(LostFolder),
}

fn identify(finding: &Finding, members: &Members, is_new_storage: bool) -> Identity {
    let (mark, log) = match &finding.content {
        Content::Unusable(detail) => return Identity::Not(LostFolder::Unusable(detail.clone())),
        Content::Found(mark, log) => (mark, log),
    };
    match (mark, log) {
        (MarkFinding::OtherVersion(version), _) => Identity::Not(LostFolder::OtherVersion(*version)),
        (MarkFinding::Sound(mark), _) if mark.all.storage != members.storage => Identity::Not(LostFolder::OtherStorage),
        (MarkFinding::Sound(Mark { own, .. }), log) => match (members.get(*own), log) {
            (None, LogFinding::Empty) => Identity::Nobody,
            (None, _) => Identity::Not(LostFolder::GivenUp),
            (Some(_), LogFinding::Number(number)) if number != own => Identity::Not(LostFolder::OtherLog),
            (Some(member), LogFinding::Empty) if member.has_begun => Identity::Not(LostFolder::NoLog),
            (Some(_), _) => Identity::Member(*own),
        },
        // The list is lost; the log tells whose it is.
        (MarkFinding::Absent | MarkFinding::Damaged, LogFinding::Number(number)) => match members.get(*number) {
            Some(_) => Identity::Member(*number),
            None if is_new_storage => Identity::Adopted(*number),
            None => Identity::Not(LostFolder::OtherLog),
        },
        (MarkFinding::Absent, LogFinding::Empty) => Identity::Nobody,
        (MarkFinding::Damaged, LogFinding::Empty) => Identity::Not(LostFolder::NoLog),
        (MarkFinding::Absent | MarkFinding::Damaged, LogFinding::Unreadable) => Identity::Not(LostFolder::OtherLog),
    }
}

/// The newest list of the storage that most of the folders belong to; among equals, of the one that knows most of the configured paths.
fn newest_list(findings: &[Finding]) -> Result<Option<Members>, Mixed> {
    let marks: Vec<&Mark> = findings
        .iter()
        .filter_map(|finding| match &finding.content {
            Content::Found(MarkFinding::Sound(mark), _) => Some(mark),
            _ => None,
        })
        .collect();
    let newest_of = |storage: u64| {
        let of_it = marks.iter().filter(|mark| mark.all.storage == storage);
        of_it.max_by_key(|mark| mark.all.revision).map(|mark| &mark.all)
    };
    let claim = |storage: u64| {
        let folders = marks.iter().filter(|mark| mark.all.storage == storage).count();
        let is_named = |finding: &&Finding| {
            newest_of(storage).is_some_and(|all| all.members.iter().any(|member| member.path == finding.path))
        };
        (folders, findings.iter().filter(is_named).count())
    };
    let mut storages: Vec<u64> = marks.iter().map(|mark| mark.all.storage).collect();
    storages.sort_unstable();
    storages.dedup();
    storages.sort_by_key(|storage| std::cmp::Reverse(claim(*storage)));
    match storages.as_slice() {
        [first, second, ..] if claim(*first) == claim(*second) => Err(Mixed),
        [first, ..] => {
            let mut newest = newest_of(*first).cloned();
            // A folder may have heard of a higher bound before the others.
            let ids_below = marks.iter().filter(|mark| mark.all.storage == *first).map(|mark| mark.all.ids_below).max();
            if let (Some(newest), Some(ids_below)) = (&mut newest, ids_below) {
                newest.ids_below = ids_below;
            }
            Ok(newest)
        }
        [] => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::members::Member;

    fn list(storage: u64, members: &[(u64, &str)]) -> Members {
        let member = |(number, path): &(u64, &str)| Member {
            number: *number,
            has_begun: true,
            lost_below: None,
            path: (*path).to_owned(),
        };
        Members { storage, revision: 5, ids_below: 1000, members: members.iter().map(member).collect() }
    }

    fn sound(path: &str, own: u64, all: &Members) -> Finding {
        let mark = MarkFinding::Sound(Mark { own, all: all.clone() });
        found(path, mark, LogFinding::Number(own))
    }

    fn found(path: &str, mark: MarkFinding, log: LogFinding) -> Finding {
        Finding { path: path.to_owned(), content: Content::Found(mark, log) }
    }

    fn empty(path: &str) -> Finding {
        found(path, MarkFinding::Absent, LogFinding::Empty)
    }

    fn unusable(path: &str) -> Finding {
        Finding { path: path.to_owned(), content: Content::Unusable("input/output error".into()) }
    }

    /// What becomes of the folders, which members are lost, and how many there are afterwards.
    fn check(findings: &[Finding], accept: bool, fates: &[Fate], lost: &[(u64, LostFolder)], members: &[u64]) {
        let mut next = 900;
        let mut draw = || {
            next += 1;
            next
        };
        let settled = settle(findings, accept, &mut draw).unwrap();
        assert_eq!(settled.fates, fates, "{findings:#?}");
        assert_eq!(settled.lost, lost, "{findings:#?}");
        assert_eq!(settled.members.members.iter().map(|member| member.number).collect::<Vec<_>>(), members);
        for (number, _) in lost {
            assert_eq!(settled.members.get(*number).unwrap().lost_below, Some(1000));
        }
    }

    #[test]
    fn what_becomes_of_folders_at_start() {
        use Fate::*;
        use LostFolder::*;
        let both = list(1, &[(10, "/a"), (20, "/b")]);
        let (a, b) = (sound("/a", 10, &both), sound("/b", 20, &both));
        let io = Unusable("input/output error".into());
        // The first start.
        check(&[empty("/a"), empty("/b")], false, &[Join(902), Join(903)], &[], &[902, 903]);
        // A log from before there were lists.
        let plain = found("/a", MarkFinding::Absent, LogFinding::Number(7));
        check(&[plain.clone(), empty("/b")], false, &[Join(7), Join(902)], &[], &[7, 902]);
        check(&[a.clone(), b.clone()], false, &[Use(10), Use(20)], &[], &[10, 20]);
        // Disks that changed places.
        let (c, d) = (sound("/b", 10, &both), sound("/a", 20, &both));
        check(&[c, d], false, &[Use(10), Use(20)], &[], &[10, 20]);
        check(&[a.clone(), b.clone(), empty("/c")], false, &[Use(10), Use(20), Join(901)], &[], &[10, 20, 901]);
        // Unreadable, wiped, forgotten.
        check(&[a.clone(), unusable("/b")], false, &[Use(10), Lost(io.clone())], &[(20, io.clone())], &[10, 20]);
        check(&[a.clone(), empty("/b")], false, &[Use(10), Lost(Empty)], &[(20, Empty)], &[10, 20]);
        check(std::slice::from_ref(&a), false, &[Use(10)], &[(20, NotConfigured)], &[10, 20]);
        check(&[a.clone(), empty("/c")], false, &[Use(10), Join(901)], &[(20, NotConfigured)], &[10, 20, 901]);
        // Given up.
        check(&[a.clone(), unusable("/b")], true, &[Use(10), Lost(io)], &[], &[10]);
        check(&[a.clone(), empty("/b")], true, &[Use(10), Join(901)], &[], &[10, 901]);
        check(std::slice::from_ref(&a), true, &[Use(10)], &[], &[10]);
        let without_b = Members { revision: 6, ..list(1, &[(10, "/a")]) };
        check(&[sound("/a", 10, &without_b), b.clone()], false, &[Use(10), Lost(GivenUp)], &[], &[10]);
        // The list is gone or damaged, the log is not; and the other way round.
        for mark in [MarkFinding::Absent, MarkFinding::Damaged] {
            let unmarked = found("/b", mark, LogFinding::Number(20));
            check(&[a.clone(), unmarked], false, &[Use(10), Use(20)], &[], &[10, 20]);
        }
        let mark = MarkFinding::Sound(Mark { own: 20, all: both.clone() });
        let no_log = found("/b", mark.clone(), LogFinding::Empty);
        check(&[a.clone(), no_log], false, &[Use(10), Lost(NoLog)], &[(20, NoLog)], &[10, 20]);
        let other_log = found("/b", mark.clone(), LogFinding::Number(21));
        check(&[a.clone(), other_log], false, &[Use(10), Lost(OtherLog)], &[(20, OtherLog)], &[10, 20]);
        let headless = found("/b", mark, LogFinding::Unreadable);
        check(&[a.clone(), headless], false, &[Use(10), Use(20)], &[], &[10, 20]);
        // Of somebody else.
        let foreign = sound("/b", 30, &list(2, &[(30, "/x")]));
        check(&[a.clone(), foreign], false, &[Use(10), Lost(OtherStorage)], &[(20, OtherStorage)], &[10, 20]);
        let stranger = found("/b", MarkFinding::Absent, LogFinding::Number(99));
        check(&[a.clone(), stranger], false, &[Use(10), Lost(OtherLog)], &[(20, OtherLog)], &[10, 20]);
        let copy = sound("/c", 10, &both);
        let second = Lost(Copy("/a".into()));
        check(&[a.clone(), b.clone(), copy], false, &[Use(10), Use(20), second], &[], &[10, 20]);
        let newer = found("/b", MarkFinding::OtherVersion(9), LogFinding::Number(20));
        check(&[a, newer], false, &[Use(10), Lost(OtherVersion(9))], &[(20, OtherVersion(9))], &[10, 20]);
    }

    #[test]
    fn two_storages_with_an_equal_claim_are_refused() {
        let (one, two) = (list(1, &[(10, "/a")]), list(2, &[(20, "/b")]));
        let findings = [sound("/a", 10, &one), sound("/b", 20, &two)];
        assert_eq!(settle(&findings, true, &mut || 0), Err(Mixed));
    }

    #[test]
    fn a_folder_that_returns_is_no_longer_lost() {
        let mut all = list(1, &[(10, "/a"), (20, "/b")]);
        let before = Members { revision: 4, ids_below: 500, ..all.clone() };
        all.members[1].lost_below = Some(700);
        let (a, b) = (sound("/a", 10, &all), sound("/b", 20, &before));
        let settled = settle(&[a.clone(), b], false, &mut || 0).unwrap();
        assert_eq!((settled.members.members[1].lost_below, settled.members.ids_below), (None, 1000));
        let still = settle(&[a, unusable("/b")], false, &mut || 0).unwrap();
        assert_eq!(still.members.members[1].lost_below, Some(700), "as it was when the folder was lost");
    }
}
