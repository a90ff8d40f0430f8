//! Decides which manifests a commit merges into one. No I/O.
//!
//! The table's properties say when, and up to which size. Iceberg's Java library then merges all that fit, so that each
//! merge rewrites more than the last. Here a manifest takes part only if it is not much larger than the smaller ones
//! together, so that an entry is rewritten a logarithmic number of times.

use std::collections::BTreeMap;

use web_connectors::transport::MAX_REPLY_BYTES;

pub(crate) struct Merging {
    is_enabled: bool,
    min_count: usize,
    target_bytes: usize,
}

/// A manifest of the parent snapshot that could be merged.
#[derive(Clone, Copy)]
pub(crate) struct Candidate {
    /// Its place in the manifest list.
    pub index: usize,
    pub files: usize,
    pub bytes: usize,
}

impl Merging {
    pub(crate) fn new(properties: &BTreeMap<String, String>) -> Self {
        let get = |name: &str| properties.get(name).map(|value| value.trim());
        let number = |name, default: usize| get(name).and_then(|value| value.parse().ok()).unwrap_or(default);
        Merging {
            is_enabled: get("commit.manifest-merge.enabled").is_none_or(|value| value.eq_ignore_ascii_case("true")),
            min_count: number("commit.manifest.min-count-to-merge", 100),
            // The sink must be able to read a candidate.
            target_bytes: number("commit.manifest.target-size-bytes", 8 << 20).min(MAX_REPLY_BYTES),
        }
    }

    /// Returns none of the candidates, or at least two. The commit's own manifest counts, but is not merged.
    pub(crate) fn choose(&self, mut candidates: Vec<Candidate>) -> Vec<Candidate> {
        candidates.retain(|one| self.is_enabled && one.bytes <= self.target_bytes / 2);
        if candidates.len() < self.min_count.saturating_sub(1).max(2) {
            return Vec::new();
        }
        candidates.sort_by_key(|one| one.files);
        let (mut chosen, mut files, mut bytes) = (Vec::new(), 0_usize, 0);
        for one in candidates {
            if chosen.len() >= 2 && (one.files / 2 > files || bytes + one.bytes > self.target_bytes) {
                break;
            }
            (files, bytes) = (files.saturating_add(one.files), bytes + one.bytes);
            chosen.push(one);
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A commit reads and writes the manifest list, and the manifests that it merges. The sizes are those of a table with
    /// about 20 columns.
    #[test]
    fn commits_after_ten_thousand_move_at_most_twice_the_bytes_of_the_first_hundreds() {
        let manifest = |files: usize| Candidate { index: 0, files, bytes: 6000 + 150 * files };
        let (merging, mut list, mut costs) = (Merging::new(&BTreeMap::new()), Vec::<Candidate>::new(), Vec::new());
        for _ in 0..11_000 {
            list.iter_mut().enumerate().for_each(|(index, one)| one.index = index);
            let chosen = merging.choose(list.clone());
            let mut cost = 2 * (4000 + 60 * list.len()) + manifest(1).bytes;
            if !chosen.is_empty() {
                let merged = manifest(chosen.iter().map(|one| one.files).sum());
                cost += chosen.iter().map(|one| one.bytes).sum::<usize>() + merged.bytes;
                list.retain(|one| chosen.iter().all(|other| other.index != one.index));
                list.push(merged);
            }
            list.push(manifest(1));
            assert!(list.len() < 100);
            costs.push(cost);
        }
        assert_eq!(list.iter().map(|one| one.files).sum::<usize>(), 11_000);
        let mean = |costs: &[usize]| costs.iter().sum::<usize>() / costs.len();
        assert!(mean(&costs[10_000..]) <= 2 * mean(&costs[..100]));
    }
}
