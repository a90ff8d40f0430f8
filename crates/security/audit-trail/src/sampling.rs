//! Bounds the rate of the records that a client can cause at will, and tells which roles have caused very many.
//!
//! What is not kept is counted, and a count is recorded when it reaches a power of ten. So no timer is needed.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use telemetry::{AuditKind, AuditReport};

const PERIOD: Duration = Duration::from_secs(600);

/// The most different reports that are kept in one period.
const MAX_KEPT: u64 = 1000;

/// The most of them that have the same roles and IP address, so that one client does not hide the others.
const MAX_KEPT_PER_CLIENT: u64 = 100;

const ALLOWANCE_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// The text that a role may add to a stream in that period. One role cannot fill the stored changes with it in a month.
const ALLOWANCE_BYTES: usize = 128 << 10;

/// About the text of a record without the fields of its report.
const RECORD_BYTES: usize = 150;

/// Further roles have no allowance in a period.
const MAX_ROLES: usize = 10_000;

/// The reports of the current period.
#[derive(Default)]
pub(crate) struct Sampler {
    ends: Duration,
    /// How often each kept login or refusal has occurred, by its hash.
    occurrences: BTreeMap<u64, u64>,
    kept_by_client: BTreeMap<u64, u64>,
    kept: u64,
    left_out: u64,
}

/// What each role has used of its allowance in the current period.
#[derive(Default)]
pub(crate) struct Allowances {
    ends: Duration,
    bytes_by_role: BTreeMap<u64, usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    First,
    /// The same report has now occurred this often.
    Repeated(u64),
    /// This many reports have now exceeded a limit.
    LeftOut(u64),
    /// There is nothing to record.
    Counted,
}

impl Sampler {
    pub(crate) fn judge(&mut self, now: Duration, report: &AuditReport<'_>) -> Verdict {
        if now >= self.ends {
            *self = Sampler { ends: now + PERIOD, ..Sampler::default() };
        }
        let client = hash((report.role, report.original, report.from.map(|address| address.ip())));
        let identity = hash((client, report.fields));
        if let Some(occurrences) = self.occurrences.get_mut(&identity) {
            return count(occurrences).map_or(Verdict::Counted, Verdict::Repeated);
        }
        if self.kept == MAX_KEPT || self.kept_by_client.get(&client) == Some(&MAX_KEPT_PER_CLIENT) {
            return count(&mut self.left_out).map_or(Verdict::Counted, Verdict::LeftOut);
        }
        self.kept += 1;
        *self.kept_by_client.entry(client).or_default() += 1;
        // Two changes with the same path may differ in their bodies.
        if report.kind == AuditKind::Access {
            self.occurrences.insert(identity, 1);
        }
        Verdict::First
    }
}

impl Allowances {
    /// Counts a report, and returns whether it is within the allowance of its role.
    pub(crate) fn take(&mut self, now: Duration, report: &AuditReport<'_>) -> bool {
        if now >= self.ends {
            *self = Allowances { ends: now + ALLOWANCE_PERIOD, ..Allowances::default() };
        }
        let role = hash(report.original.or(report.role));
        if self.bytes_by_role.len() == MAX_ROLES && !self.bytes_by_role.contains_key(&role) {
            return false;
        }
        let bytes = report.fields.iter().filter_map(|(_, value)| *value).map(str::len).sum::<usize>();
        let used = self.bytes_by_role.entry(role).or_default();
        *used = used.saturating_add(RECORD_BYTES + bytes);
        *used <= ALLOWANCE_BYTES
    }
}

/// Adds one, and returns the sum if it is a power of ten.
fn count(counter: &mut u64) -> Option<u64> {
    *counter += 1;
    Some(*counter).filter(|sum| *sum == 10_u64.pow(sum.ilog10()))
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Counted, First, LeftOut, Repeated};
    use super::*;

    #[test]
    fn a_flood_is_counted_and_one_client_hides_no_other() {
        let mut sampler = Sampler::default();
        // Each refusal is a host and an object.
        let mut judge = |now, refusals: Vec<(u32, u32)>| {
            let verdicts = refusals.into_iter().zip(1..).map(|((host, object), port)| {
                let object = object.to_string();
                let fields = &[("object", Some(object.as_str()))];
                let from = Some((host.to_be_bytes(), port).into());
                let kind = AuditKind::Access;
                sampler.judge(now, &AuditReport { kind, role: None, original: None, from, status: 403, fields })
            });
            Vec::from_iter(verdicts.filter(|verdict| *verdict != Counted))
        };
        let start = Duration::ZERO;
        assert_eq!(judge(start, vec![(0, 0); 999]), [First, Repeated(10), Repeated(100)]);
        let of_one = judge(start, (1..150).map(|object| (0, object)).collect());
        assert_eq!(of_one, [&[First; 99][..], &[LeftOut(1), LeftOut(10)]].concat());
        let of_many = judge(start, (1..5000).map(|host| (host, 0)).collect());
        assert_eq!(of_many, [&[First; 900][..], &[LeftOut(100), LeftOut(1000)]].concat());
        assert_eq!(judge(PERIOD, vec![(0, 0)]), [First]);
    }

    #[test]
    fn each_role_has_a_new_allowance_every_day() {
        let mut allowances = Allowances::default();
        let mut allowed = |now, role| {
            let kind = AuditKind::Change;
            let report = AuditReport { kind, role: Some(role), original: None, from: None, status: 200, fields: &[] };
            (0..1000).filter(|_| allowances.take(now, &report)).count()
        };
        let found = [(Duration::ZERO, "a"), (PERIOD, "a"), (PERIOD, "b"), (ALLOWANCE_PERIOD, "a")];
        assert_eq!(found.map(|(now, role)| allowed(now, role)), [873, 0, 873, 873]);
    }
}
