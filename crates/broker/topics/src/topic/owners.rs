//! Who in a topic has asked the managed ledger for something, as the token says with which it asked.

/// What a token is given out for. Answers find their way by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// A publish.
    Publishing,
    /// What stands in [`super::Waiting`], and what nobody waits for.
    Requests,
    /// Entries for consumers.
    Dispatch,
    /// Entries that somebody wants to see.
    Looks,
    Deduplication,
    Compaction,
    Transactions,
}

const OWNERS: [Owner; 7] = [
    Owner::Publishing,
    Owner::Requests,
    Owner::Dispatch,
    Owner::Looks,
    Owner::Deduplication,
    Owner::Compaction,
    Owner::Transactions,
];

/// The owner's number stands above the count.
const COUNT_BITS: u32 = 56;

impl Owner {
    pub(super) fn of(token: u64) -> Owner {
        OWNERS[(token >> COUNT_BITS) as usize]
    }
}

/// Gives out tokens, and numbers of readers. Those of one owner rise.
#[derive(Default)]
pub(super) struct Tokens {
    last: u64,
}

impl Tokens {
    pub(super) fn next(&mut self, owner: Owner) -> u64 {
        self.last += 1;
        (owner as u64) << COUNT_BITS | self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_names_its_owner() {
        let mut tokens = Tokens::default();
        let given: Vec<(Owner, u64)> =
            OWNERS.iter().chain(&OWNERS).map(|owner| (*owner, tokens.next(*owner))).collect();
        for (owner, token) in &given {
            assert_eq!(Owner::of(*token), *owner);
        }
        let (first, second) = given.split_at(OWNERS.len());
        assert!(first.iter().zip(second).all(|((_, earlier), (_, later))| earlier < later), "{given:?}");
    }
}
