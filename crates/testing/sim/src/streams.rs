//! Independent random streams derived from the seed of a history, which is one simulated execution.

use std::hash::{DefaultHasher, Hash, Hasher};

use rand::SeedableRng;
use rand::rngs::SmallRng;

/// Returns the random stream with this name. Each user has its own stream, so that an additional draw in one does not
/// change the others. The name is part of the seed: changing it changes every history.
pub(crate) fn stream(seed: u64, name: impl Hash) -> SmallRng {
    let mut hasher = DefaultHasher::new();
    (seed, name).hash(&mut hasher);
    SmallRng::seed_from_u64(hasher.finish())
}
