//! Decides which of a bookie's log directories accept entries as their disks fill and empty, and when the *storage*
//! (all directories together) is read-only. This module has no I/O and no clock: measurements come in, and admission
//! levels (which adds a directory accepts) and the storage's state come out.

use std::sync::Arc;
use std::time::Duration;

use crate::Admission;

/// The disk usage at which a directory stops accepting entries. Thresholds are fractions of the whole file system, from
/// 0 to 1.
#[derive(Clone, Debug, PartialEq)]
pub struct DiskUseConfig {
    /// Above this usage the directory is full: it accepts only high-priority entries, and only while there is space for
    /// them.
    pub threshold: f64,
    /// Above this usage the directory is reported as nearly full. That has no effect in this crate, but garbage
    /// collection may react to it.
    pub warn_threshold: f64,
    /// A full directory accepts entries again once its usage is below this. `None` means the same as `threshold`.
    pub low_water_mark: Option<f64>,
    /// The interval between disk usage checks.
    pub check_interval: Duration,
    /// A full directory accepts entries of [`Priority::High`](crate::Priority::High) as long as its disk has this many
    /// bytes free.
    pub min_usable_for_high_priority_bytes: u64,
    /// Whether one full directory makes the whole storage read-only.
    pub read_only_on_any_full: bool,
}

impl Default for DiskUseConfig {
    /// BookKeeper's defaults.
    fn default() -> Self {
        DiskUseConfig {
            threshold: 0.95,
            warn_threshold: 0.90,
            low_water_mark: None,
            check_interval: Duration::from_secs(10),
            min_usable_for_high_priority_bytes: (6 << 30) / 5,
            read_only_on_any_full: false,
        }
    }
}

/// An invalid or contradictory disk usage setting.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DiskUseError {
    #[error("disk usage {what} is {given}: expected a fraction above 0 and at most 1")]
    Share { what: &'static str, given: f64 },
    #[error("disk usage {what} is {given}: expected at most the threshold, {threshold}")]
    AboveThreshold { what: &'static str, given: f64, threshold: f64 },
    #[error("the disk check interval is zero: expected a positive duration")]
    Interval,
}

impl DiskUseConfig {
    pub(super) fn check(&self) -> Result<(), DiskUseError> {
        let shares = [
            ("threshold", Some(self.threshold)),
            ("warning threshold", Some(self.warn_threshold)),
            ("low-water mark", self.low_water_mark),
        ];
        for (what, given) in shares {
            let Some(given) = given else { continue };
            if !(given > 0.0 && given <= 1.0) {
                return Err(DiskUseError::Share { what, given });
            }
            if given > self.threshold {
                return Err(DiskUseError::AboveThreshold { what, given, threshold: self.threshold });
            }
        }
        if self.check_interval.is_zero() { Err(DiskUseError::Interval) } else { Ok(()) }
    }
}

/// How full a directory's disk is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum DiskLevel {
    #[default]
    Normal,
    /// Above [`DiskUseConfig::warn_threshold`].
    NearlyFull,
    /// Usage exceeded [`DiskUseConfig::threshold`] and has not fallen below the low-water mark since.
    Full,
}

/// The total and free space of a directory's disk, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskSpace {
    pub total: u64,
    pub usable: u64,
}

impl DiskSpace {
    /// The fraction of the disk that is not available, from 0 to 1.
    pub fn used_share(&self) -> f64 {
        if self.total == 0 { 1.0 } else { 1.0 - self.usable.min(self.total) as f64 / self.total as f64 }
    }
}

/// Which adds a directory currently accepts, and the reason for any restriction.
#[derive(Clone, PartialEq, Debug)]
pub struct FolderState {
    /// The directory's path as configured.
    pub path: String,
    /// The space at the last check, or `None` if the check failed.
    pub space: Option<DiskSpace>,
    pub level: DiskLevel,
    pub admission: Admission,
    /// Why some adds are refused; empty if all are accepted.
    pub reason: Arc<str>,
}

/// Which adds the storage currently accepts.
#[derive(Clone, PartialEq, Debug)]
pub struct StorageState {
    /// Why no directory accepts entries of [`Priority::Normal`](crate::Priority::Normal), or `None` if one does.
    pub read_only: Option<Arc<str>>,
    /// Whether some directory accepts entries of [`Priority::High`](crate::Priority::High).
    pub takes_high_priority: bool,
    /// The directories in configuration order, omitting lost ones.
    pub folders: Vec<FolderState>,
}

impl StorageState {
    /// Whether the two states have the same disk levels and accept the same adds. Free space and reasons are ignored.
    pub(super) fn is_equivalent_to(&self, other: &StorageState) -> bool {
        let summary = |state: &StorageState| {
            let folders = state.folders.iter().map(|folder| (folder.level, folder.admission));
            (state.read_only.is_some(), state.takes_high_priority, folders.collect::<Vec<_>>())
        };
        summary(self) == summary(other)
    }
}

/// The latest known condition of one log directory.
#[derive(Debug, Default)]
struct Folder {
    path: String,
    space: Option<DiskSpace>,
    level: DiskLevel,
    /// Why the last disk usage check failed.
    check_error: Option<Arc<str>>,
    /// Why the log itself refuses entries.
    log_refusal: Option<Arc<str>>,
    /// Whether the directory's list of log directories (`storage.members`) cannot be written.
    refuses_new_ledgers: bool,
}

/// The state machine that derives admission levels from disk usage and the state of each log.
#[derive(Debug)]
pub(super) struct DiskUse {
    config: DiskUseConfig,
    folders: Vec<Folder>,
    is_read_only_by_operator: bool,
}

/// An input to [`DiskUse`].
#[derive(Clone, Debug)]
pub(super) enum Event {
    Measured {
        folder: usize,
        space: Result<DiskSpace, Arc<str>>,
    },
    /// The state of a directory's log: why it refuses entries, and whether it must not get new ledgers.
    Log {
        folder: usize,
        refuses: Option<Arc<str>>,
        refuses_new_ledgers: bool,
    },
    SetReadOnly {
        read_only: bool,
    },
}

impl DiskUse {
    pub(super) fn new(config: DiskUseConfig, paths: impl IntoIterator<Item = String>) -> DiskUse {
        let folders = paths.into_iter().map(|path| Folder { path, ..Folder::default() }).collect();
        DiskUse { config, folders, is_read_only_by_operator: false }
    }

    pub(super) fn on_event(&mut self, event: Event) {
        match event {
            Event::Measured { folder, space: Ok(space) } => {
                let folder = &mut self.folders[folder];
                folder.space = Some(space);
                folder.check_error = None;
                folder.level = level_for(&self.config, folder.level, space.used_share());
            }
            Event::Measured { folder, space: Err(detail) } => {
                let folder = &mut self.folders[folder];
                folder.space = None;
                folder.check_error = Some(detail);
            }
            Event::Log { folder, refuses, refuses_new_ledgers } => {
                let folder = &mut self.folders[folder];
                folder.log_refusal = refuses;
                folder.refuses_new_ledgers = refuses_new_ledgers;
            }
            Event::SetReadOnly { read_only } => self.is_read_only_by_operator = read_only,
        }
    }

    /// The free bytes that the directory's disk must have for the directory to accept entries.
    pub(super) fn threshold_bytes(&self, folder: usize) -> u64 {
        let Folder { space, level, .. } = &self.folders[folder];
        let low_water_mark = self.config.low_water_mark.filter(|_| *level == DiskLevel::Full);
        space.map_or(0, |space| (space.total as f64 * (1.0 - low_water_mark.unwrap_or(self.config.threshold))) as u64)
    }

    pub(super) fn state(&self) -> StorageState {
        let own = |folder: &Folder| folder.admission(&self.config);
        let any_full = self.folders.iter().find(|folder| folder.level == DiskLevel::Full);
        let all_refuse = self.folders.iter().all(|folder| own(folder).0 != Admission::Everybody);
        let read_only: Option<Arc<str>> = if self.is_read_only_by_operator {
            Some("set by the operator".into())
        } else if let Some(full) = any_full.filter(|_| self.config.read_only_on_any_full) {
            Some(own(full).1)
        } else if all_refuse {
            let reasons: Vec<String> =
                self.folders.iter().map(|folder| format!("`{}`: {}", folder.path, own(folder).1)).collect();
            Some(reasons.join("; ").into())
        } else {
            None
        };
        let folders: Vec<FolderState> = self
            .folders
            .iter()
            .map(|folder| {
                let (admission, reason) = match (own(folder), &read_only) {
                    ((Admission::Everybody, _), Some(why)) => (folder.while_read_only(&self.config), why.clone()),
                    (own, _) => own,
                };
                FolderState { path: folder.path.clone(), space: folder.space, level: folder.level, admission, reason }
            })
            .collect();
        let takes_high_priority = folders.iter().any(|folder| folder.admission >= Admission::HighPriority);
        StorageState { read_only, takes_high_priority, folders }
    }
}

impl Folder {
    /// Returns the directory's admission level and its reason, ignoring the other directories.
    fn admission(&self, config: &DiskUseConfig) -> (Admission, Arc<str>) {
        if let Some(detail) = &self.log_refusal {
            return (Admission::Nobody, detail.clone());
        }
        if self.refuses_new_ledgers {
            return (Admission::Nobody, "its list of log directories (storage.members) cannot be written".into());
        }
        if let Some(detail) = &self.check_error {
            return (Admission::Nobody, format!("its disk usage cannot be checked: {detail}").into());
        }
        match (self.level, self.space) {
            (DiskLevel::Full, Some(space)) => {
                let (used, limit) = (space.used_share() * 100.0, config.threshold * 100.0);
                let reason = format!("its disk is {used:.1} % full, and the usage threshold is {limit:.1} %");
                (self.while_read_only(config), reason.into())
            }
            (DiskLevel::Full, None) => (Admission::Nobody, "its disk is full".into()),
            (DiskLevel::Normal | DiskLevel::NearlyFull, _) => (Admission::Everybody, "".into()),
        }
    }

    fn while_read_only(&self, config: &DiskUseConfig) -> Admission {
        let has_space = self.space.is_some_and(|space| space.usable >= config.min_usable_for_high_priority_bytes);
        if has_space { Admission::HighPriority } else { Admission::Nobody }
    }
}

fn level_for(config: &DiskUseConfig, before: DiskLevel, used: f64) -> DiskLevel {
    let low_water_mark = config.low_water_mark.unwrap_or(config.threshold);
    let stays_full = before == DiskLevel::Full && used >= low_water_mark;
    if used > config.threshold || stays_full {
        DiskLevel::Full
    } else if used > config.warn_threshold {
        DiskLevel::NearlyFull
    } else {
        DiskLevel::Normal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn config() -> DiskUseConfig {
        DiskUseConfig {
            low_water_mark: Some(0.80),
            min_usable_for_high_priority_bytes: GIB,
            ..DiskUseConfig::default()
        }
    }

    fn disk_use(config: DiskUseConfig, folders: usize) -> DiskUse {
        let mut disk_use = DiskUse::new(config, (0..folders).map(|i| format!("/d{i}")));
        for folder in 0..folders {
            disk_use.on_event(measured(folder, 10));
        }
        disk_use
    }

    /// A measurement of a 100 GiB disk with this usage in percent.
    fn measured(folder: usize, percent: u64) -> Event {
        let space = DiskSpace { total: 100 * GIB, usable: (100 - percent) * GIB };
        Event::Measured { folder, space: Ok(space) }
    }

    /// One letter per directory (`E`verybody, `H`igh priority, `N`obody), followed by `R` if the storage is read-only.
    fn show(disk_use: &DiskUse) -> String {
        let state = disk_use.state();
        assert_eq!(
            state.takes_high_priority,
            state.folders.iter().any(|folder| folder.admission != Admission::Nobody),
            "{state:?}"
        );
        for folder in &state.folders {
            assert_eq!(folder.reason.is_empty(), folder.admission == Admission::Everybody, "{state:?}");
        }
        let letter = |folder: &FolderState| match folder.admission {
            Admission::Everybody => 'E',
            Admission::HighPriority => 'H',
            Admission::Nobody => 'N',
        };
        let folders: String = state.folders.iter().map(letter).collect();
        if state.read_only.is_some() { format!("{folders} R") } else { folders }
    }

    #[test]
    fn a_folder_fills_up_and_empties() {
        let cases = [
            (10, DiskLevel::Normal, "E"),
            (90, DiskLevel::Normal, "E"),
            (91, DiskLevel::NearlyFull, "E"),
            (95, DiskLevel::NearlyFull, "E"),
            (96, DiskLevel::Full, "H R"),
            (100, DiskLevel::Full, "N R"),
            (95, DiskLevel::Full, "H R"),
            (81, DiskLevel::Full, "H R"),
            (80, DiskLevel::Full, "H R"),
            (79, DiskLevel::Normal, "E"),
            (94, DiskLevel::NearlyFull, "E"),
            (79, DiskLevel::Normal, "E"),
        ];
        let mut disk_use = disk_use(config(), 1);
        for (step, (percent, level, expected)) in cases.into_iter().enumerate() {
            disk_use.on_event(measured(0, percent));
            assert_eq!(disk_use.state().folders[0].level, level, "step {step}");
            assert_eq!(show(&disk_use), expected, "step {step}");
        }
    }

    #[test]
    fn compaction_is_told_how_much_must_be_free() {
        let mut disk_use = disk_use(config(), 1);
        for (percent, expected_gib) in [(94, 5.0), (96, 20.0), (85, 20.0), (79, 5.0)] {
            disk_use.on_event(measured(0, percent));
            assert_eq!((disk_use.threshold_bytes(0) as f64 / GIB as f64).round(), expected_gib, "{percent}");
        }
    }

    #[test]
    fn several_folders_are_read_only_together_when_none_is_left() {
        let mut all = disk_use(config(), 2);
        all.on_event(measured(0, 97));
        assert_eq!(show(&all), "HE");
        all.on_event(Event::Log { folder: 1, refuses: Some("the disk fails".into()), refuses_new_ledgers: false });
        assert_eq!(show(&all), "HN R");
        let reason = all.state().read_only.unwrap();
        assert!(reason.contains("/d0") && reason.contains("97.0 %") && reason.contains("the disk fails"), "{reason}");
        all.on_event(measured(0, 50));
        assert_eq!(show(&all), "EN");
        all.on_event(Event::Log { folder: 1, refuses: None, refuses_new_ledgers: true });
        assert_eq!(show(&all), "EN");
        all.on_event(Event::Log { folder: 1, refuses: None, refuses_new_ledgers: false });
        assert_eq!(show(&all), "EE");
        all.on_event(Event::Measured { folder: 0, space: Err("input/output error".into()) });
        assert_eq!(show(&all), "NE");
        all.on_event(measured(0, 10));
        all.on_event(Event::SetReadOnly { read_only: true });
        assert_eq!(show(&all), "HH R");
        all.on_event(Event::SetReadOnly { read_only: false });
        assert_eq!(show(&all), "EE");
        let mut any = disk_use(DiskUseConfig { read_only_on_any_full: true, ..config() }, 2);
        any.on_event(measured(1, 96));
        assert_eq!(show(&any), "HH R");
        any.on_event(measured(1, 70));
        assert_eq!(show(&any), "EE");
    }

    #[test]
    fn settings_that_contradict_each_other_are_refused() {
        assert_eq!(DiskUseConfig::default().check(), Ok(()));
        let with = |threshold, warn_threshold, low_water_mark| DiskUseConfig {
            threshold,
            warn_threshold,
            low_water_mark,
            ..DiskUseConfig::default()
        };
        assert_eq!(with(1.0, 1.0, Some(1.0)).check(), Ok(()));
        let bad = [with(0.0, 0.5, None), with(1.2, 0.5, None), with(0.9, 0.95, None), with(0.9, 0.5, Some(0.95))];
        for config in bad {
            assert!(config.check().is_err(), "{config:?}");
        }
        assert!(with(0.95, f64::NAN, None).check().is_err());
    }
}
