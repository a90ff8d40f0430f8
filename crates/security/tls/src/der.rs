//! A minimal DER parser, sufficient for keys and certificates.

/// The tag of an `INTEGER`.
pub const INTEGER: u8 = 0x02;
/// The tag of a `BIT STRING`.
pub const BIT_STRING: u8 = 0x03;
/// The tag of an `OCTET STRING`.
pub const OCTET_STRING: u8 = 0x04;
/// The tag of an `OBJECT IDENTIFIER`.
pub const OBJECT_ID: u8 = 0x06;
/// The tag of a `SEQUENCE`.
pub const SEQUENCE: u8 = 0x30;
/// The tag of a `SET`.
pub const SET: u8 = 0x31;

/// A reader over consecutive DER elements.
#[derive(Clone, Copy)]
pub struct Der<'a>(pub &'a [u8]);

impl<'a> Der<'a> {
    /// Reads the next element and returns its tag and content. Returns `None` at the end of the input or if the element
    /// is malformed.
    pub fn element(&mut self) -> Option<(u8, &'a [u8])> {
        let [tag, first, rest @ ..] = self.0 else { return None };
        // Multi-byte tags and indefinite lengths do not occur in keys and certificates.
        if tag & 0x1f == 0x1f || *first == 0x80 {
            return None;
        }
        let (len, rest) = match *first {
            short @ ..0x80 => (usize::from(short), rest),
            long => {
                let (digits, rest) =
                    rest.split_at_checked(usize::from(long & 0x7f)).filter(|(len, _)| len.len() <= 4)?;
                (digits.iter().fold(0, |len, digit| len << 8 | usize::from(*digit)), rest)
            }
        };
        let (content, rest) = rest.split_at_checked(len)?;
        self.0 = rest;
        Some((*tag, content))
    }

    /// Reads the next element if it has `tag`. Returns its complete encoding, including tag and length, and its
    /// content.
    pub fn expect_with_header(&mut self, tag: u8) -> Option<(&'a [u8], Der<'a>)> {
        let before = self.0;
        let content = self.expect(tag)?;
        Some((&before[..before.len() - self.0.len()], content))
    }

    /// Reads the next element and returns its content if it has `tag`.
    pub fn expect(&mut self, tag: u8) -> Option<Der<'a>> {
        self.element().filter(|(found, _)| *found == tag).map(|(_, content)| Der(content))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements() {
        let long = [&[0x04, 0x81, 0x80][..], &[7; 128]].concat();
        for (bytes, expected) in [
            (vec![2, 1, 5], Some((2, 1))),
            (vec![5, 0], Some((5, 0))),
            (long, Some((4, 128))),
            (vec![], None),
            (vec![2], None),
            (vec![2, 2, 5], None),
            (vec![2, 0x80, 0, 0], None),
            (vec![2, 0x85, 0, 0, 0, 0, 1, 9], None),
            (vec![2, 0x84, 0xff, 0xff, 0xff, 0xff, 1], None),
            (vec![0x1f, 1, 5], None),
        ] {
            assert_eq!(Der(&bytes).element().map(|(tag, content)| (tag, content.len())), expected, "{bytes:?}");
        }
    }
}
