//! Random values. They come from a cryptographic generator that the operating system seeds, and in a simulation from
//! its seed.

use std::convert::Infallible;

use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng, TryRng};
use uuid::Uuid;

/// Draws any value of a type.
pub fn value<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    Source.random()
}

/// Draws a UUID of version 4.
pub fn uuid() -> Uuid {
    uuid::Builder::from_random_bytes(value::<u128>().to_le_bytes()).into_uuid()
}

/// Returns a new generator for a state machine to keep.
pub fn generator() -> StdRng {
    StdRng::from_rng(&mut Source)
}

/// The generator of the calling thread.
#[derive(Clone, Copy, Debug)]
pub struct Source;

impl TryRng for Source {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.next_u64() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        return_if_simulated!(world => world.values.lock().try_next_u64());
        rand::rng().try_next_u64()
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        return_if_simulated!(world => world.values.lock().try_fill_bytes(bytes));
        rand::rng().try_fill_bytes(bytes)
    }
}

/// Draws the first branch for [`select!`](crate::select), which takes it modulo the number of branches.
#[cfg(simulation)]
#[doc(hidden)]
pub fn first_branch() -> u32 {
    Source.next_u32() >> 1
}
