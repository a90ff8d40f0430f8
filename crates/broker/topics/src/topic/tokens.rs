//! Tokens for managed ledger requests. A token is a number that comes back with the request's result, and it encodes
//! which part of the topic made the request.

/// The part of a topic that a token belongs to. Results are routed by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenOwner {
    /// A publish.
    Publishing,
    /// Operations recorded as a [`super::PendingOperation`], and those whose result is ignored.
    Requests,
    /// Reads for consumers.
    Dispatch,
    /// Reads for peeks.
    Peeks,
    /// Reads by offset.
    Fetching,
    /// This owner and all after it are followers.
    Deduplication,
    Idempotence,
    Compaction,
    Replication,
    TimeIndex,
    Transactions,
}

const OWNERS: [TokenOwner; 11] = [
    TokenOwner::Publishing,
    TokenOwner::Requests,
    TokenOwner::Dispatch,
    TokenOwner::Peeks,
    TokenOwner::Fetching,
    TokenOwner::Deduplication,
    TokenOwner::Idempotence,
    TokenOwner::Compaction,
    TokenOwner::Replication,
    TokenOwner::TimeIndex,
    TokenOwner::Transactions,
];

/// The low bits of a token are a counter; the bits above them hold the owner.
const COUNT_BITS: u32 = 56;

impl TokenOwner {
    pub(super) fn of(token: u64) -> TokenOwner {
        OWNERS[(token >> COUNT_BITS) as usize]
    }

    /// The owner of a token, if that is a follower.
    pub(super) fn follower_of(token: u64) -> Option<TokenOwner> {
        (token >> COUNT_BITS >= TokenOwner::Deduplication as u64).then(|| Self::of(token))
    }
}

/// Generates tokens and reader ids. The tokens of one owner increase.
#[derive(Default)]
pub(super) struct Tokens {
    last: u64,
}

impl Tokens {
    pub(super) fn next(&mut self, owner: TokenOwner) -> u64 {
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
        let given: Vec<(TokenOwner, u64)> =
            OWNERS.iter().chain(&OWNERS).map(|owner| (*owner, tokens.next(*owner))).collect();
        for (owner, token) in &given {
            assert_eq!(TokenOwner::of(*token), *owner);
        }
        let (first, second) = given.split_at(OWNERS.len());
        assert!(first.iter().zip(second).all(|((_, earlier), (_, later))| earlier < later), "{given:?}");
    }
}
