//! A slab of the requests in progress on one connection.

use super::outbox::Token;

/// Requests in progress, addressed by tokens that are never reused.
#[derive(Debug)]
pub(super) struct Slots<T> {
    slots: Vec<Option<(Token, T)>>,
    /// The indexes of the empty slots.
    free: Vec<u32>,
    /// The sequence number of the most recent token.
    next: u32,
}

impl<T> Slots<T> {
    pub(super) fn new() -> Slots<T> {
        Slots { slots: Vec::new(), free: Vec::new(), next: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Stores a value. The token's low half is the slot index; its high half is a sequence number that distinguishes it
    /// from earlier users of the slot.
    pub(super) fn insert(&mut self, value: T) -> Token {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            (self.slots.len() - 1) as u32
        });
        self.next = self.next.wrapping_add(1);
        let token = Token(u64::from(self.next) << 32 | u64::from(index));
        self.slots[index as usize] = Some((token, value));
        token
    }

    pub(super) fn get(&self, token: Token) -> Option<&T> {
        let (found, value) = self.slots.get(token.0 as u32 as usize)?.as_ref()?;
        (*found == token).then_some(value)
    }

    pub(super) fn remove(&mut self, token: Token) -> Option<T> {
        self.get(token)?;
        let index = token.0 as u32;
        self.free.push(index);
        self.slots.get_mut(index as usize)?.take().map(|(_, value)| value)
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = (Token, T)> {
        self.free.clear();
        std::mem::take(&mut self.slots).into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_resolves_only_to_its_own_value() {
        let mut slots = Slots::new();
        let (a, b) = (slots.insert('a'), slots.insert('b'));
        assert_eq!((slots.get(a), slots.get(b), slots.len()), (Some(&'a'), Some(&'b'), 2));
        assert_eq!(slots.remove(a), Some('a'));
        let c = slots.insert('c');
        assert_eq!((slots.remove(a), slots.len()), (None, 2));
        assert_eq!(slots.get(c), Some(&'c'));
        assert_eq!(slots.get(Token(77)), None);
        assert_eq!(slots.drain().map(|(_, value)| value).collect::<String>(), "cb");
        assert!(slots.is_empty());
    }
}
