use std::hash::{DefaultHasher, Hash, Hasher};

use rand::SeedableRng;
use rand::rngs::SmallRng;

/// A stream of randomness of its own for one consumer, so that one more draw here does not change what happens there.
pub(crate) fn stream(seed: u64, name: impl Hash) -> SmallRng {
    let mut hasher = DefaultHasher::new();
    (seed, name).hash(&mut hasher);
    SmallRng::seed_from_u64(hasher.finish())
}
