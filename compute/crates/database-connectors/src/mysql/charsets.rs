//! Converts the text in the binlog as the server does in a snapshot.
//!
//! Outside Unicode, each server has tables of its own. They differ from those of the web for `sjis`, `big5`, `greek` and
//! others, and some sets exist nowhere else. So the source asks the server for every character of a set that it meets.

use std::borrow::Cow;
use std::collections::HashMap;
use std::rc::Rc;

use connector::Error;
use encoding_rs::Encoding;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use super::connection::{quote, unavailable};

/// The server's character sets.
#[derive(Clone, Default)]
pub(super) struct Charsets {
    /// The name of the character set for each collation id.
    pub names: HashMap<u16, String>,
    pub conversions: HashMap<String, Rc<Conversion>>,
}

#[derive(Clone, Debug)]
pub(super) enum Charset {
    Binary,
    Utf32,
    Standard(&'static Encoding),
    Server(Rc<Conversion>),
}

/// What a server makes of each character of a set. That is `?` if Unicode has no equivalent.
#[derive(Debug)]
pub(super) struct Conversion {
    /// By their bytes, as a big-endian number.
    characters: HashMap<u32, char>,
    keeps_ascii: bool,
}

impl Charsets {
    /// Whether the set has to be [loaded](Conversion::load) before it is used.
    pub(super) fn lacks(&self, name: &str) -> bool {
        !(name.starts_with("utf") || matches!(name, "ucs2" | "binary") || self.conversions.contains_key(name))
            && self.names.values().any(|known| known == name)
    }

    /// Without the server's conversion, this is the closest standard. Returns `None` if there is none.
    pub(super) fn get(&self, name: &str) -> Option<Charset> {
        let label = match name {
            _ if let Some(conversion) = self.conversions.get(name) => return Some(Charset::Server(conversion.clone())),
            "binary" => return Some(Charset::Binary),
            "utf32" => return Some(Charset::Utf32),
            "utf8mb3" | "utf8mb4" | "ascii" => "utf-8",
            "ucs2" | "utf16" => "utf-16be",
            "utf16le" => "utf-16le",
            "latin7" => "iso-8859-13",
            "koi8r" => "koi8-r",
            "koi8u" => "koi8-u",
            "cp932" => "sjis",
            "ujis" | "eucjpms" => "euc-jp",
            "euckr" => "euc-kr",
            "tis620" => "tis-620",
            "macroman" => "macintosh",
            same => same,
        };
        Encoding::for_label(label.as_bytes()).map(Charset::Standard)
    }
}

impl Charset {
    /// Bytes without a character set are taken as UTF-8.
    pub(super) fn decode<'a>(&self, bytes: &'a [u8]) -> Cow<'a, str> {
        match self {
            Charset::Binary => String::from_utf8_lossy(bytes),
            Charset::Utf32 => {
                let character = |unit: &[u8; 4]| char::from_u32(u32::from_be_bytes(*unit)).unwrap_or('\u{fffd}');
                bytes.as_chunks().0.iter().map(character).collect()
            }
            Charset::Standard(encoding) => encoding.decode_without_bom_handling(bytes).0,
            Charset::Server(conversion) => conversion.decode(bytes),
        }
    }
}

impl Conversion {
    pub(super) fn new(characters: HashMap<u32, char>) -> Conversion {
        let keeps_ascii = (0..0x80_u8).all(|byte| characters.get(&byte.into()) == Some(&byte.into()));
        Conversion { characters, keeps_ascii }
    }

    /// Lets the server convert each sequence of bytes that may be one character. `name` is one of its sets.
    pub(super) async fn load(connection: &mut Conn, name: &str) -> Result<Conversion, Error> {
        let query = "SELECT maxlen FROM information_schema.character_sets WHERE character_set_name = ?";
        let max_bytes: Option<u32> = connection.exec_first(query, (name,)).await.map_err(unavailable)?;
        // Each is the number of the candidate `i`. Three bytes are EUC-JP's, and four are GB18030's below U+10000.
        let four = "0x81308130 + (i DIV 12600 << 24) + (i DIV 1260 % 10 << 16) + (i DIV 10 % 126 << 8) + i % 10";
        let (digits, ranges): (u32, &[&str]) = match max_bytes {
            None | Some(1) => (2, &["i"]),
            Some(2) => (4, &["i"]),
            Some(3) => (4, &["i", "0x8f0000 + i"]),
            Some(_) => (4, &["i", four]),
        };
        let digit = (0..16).map(|n| format!("SELECT {n} AS n")).collect::<Vec<_>>().join(" UNION ALL ");
        let tables = (0..digits).map(|place| format!("({digit}) d{place}")).collect::<Vec<_>>().join(", ");
        let sum = (0..digits).map(|place| format!("(d{place}.n << {})", 4 * place)).collect::<Vec<_>>().join(" + ");
        let text = format!("CONVERT(CHAR(code) USING {})", quote(name));
        connection.query_drop("SET sql_big_selects = 1, sql_select_limit = 1000000").await.map_err(unavailable)?;
        let mut characters = HashMap::new();
        for range in ranges {
            let query = format!(
                "SELECT code, ORD(CONVERT({text} USING utf32))
                 FROM (SELECT CAST({range} AS UNSIGNED) AS code FROM (SELECT {sum} AS i FROM {tables}) numbers) codes
                 WHERE CHAR_LENGTH({text}) = 1 AND HEX({text}) = HEX(CHAR(code))"
            );
            let rows: Vec<(u32, Option<u32>)> = connection.query(query).await.map_err(unavailable)?;
            let character = |point: Option<u32>| point.and_then(char::from_u32).unwrap_or('?');
            characters.extend(rows.into_iter().map(|(code, point)| (code, character(point))));
        }
        Ok(Conversion::new(characters))
    }

    fn decode<'a>(&self, mut bytes: &'a [u8]) -> Cow<'a, str> {
        if self.keeps_ascii && bytes.is_ascii() {
            return String::from_utf8_lossy(bytes);
        }
        let mut text = String::with_capacity(bytes.len());
        while let Some(first) = bytes.first() {
            let (character, length) = match first {
                ..0x80 if self.keeps_ascii => ((*first).into(), 1),
                _ => self.first_character(bytes),
            };
            text.push(character);
            bytes = &bytes[length..];
        }
        text.into()
    }

    /// Also returns the number of its bytes. Only a byte above 127 begins a longer character.
    fn first_character(&self, bytes: &[u8]) -> (char, usize) {
        let longest = if bytes[0] < 0x80 { 1 } else { bytes.len().min(4) };
        let code = |length: usize| bytes[..length].iter().fold(0, |code, byte| code << 8 | u32::from(*byte));
        let found = (1..=longest).rev().find_map(|length| Some((*self.characters.get(&code(length))?, length)));
        match (found, bytes) {
            // GB18030 counts the code points from U+10000 on.
            (None | Some(('?', 1)), [a @ 0x81..=0xfe, b @ b'0'..=b'9', c @ 0x81..=0xfe, d @ b'0'..=b'9', ..])
                if self.characters.contains_key(&0x8130_8130) =>
            {
                let [a, b, c, d] = [a - 0x81, b - b'0', c - 0x81, d - b'0'].map(u32::from);
                let point = (((a * 10 + b) * 126 + c) * 10 + d).checked_sub(15 * 12_600);
                (point.and_then(|point| char::from_u32(0x1_0000 + point)).unwrap_or('?'), 4)
            }
            _ => found.unwrap_or(('?', 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::mutate;

    #[test]
    fn the_servers_characters_are_used() {
        let ascii = || (0..0x80_u8).map(|byte| (u32::from(byte), char::from(byte)));
        let own =
            [(0x8160, '〜'), (0x815c, '―'), (0x85ac, '?'), (0xb1, 'ｱ'), (0x8f_a2b7, '~'), (0x8130_8130, '\u{80}')];
        let conversion = Conversion::new(ascii().chain(own).collect());
        for (bytes, expected) in [
            (&b"a\x81\x60\x81\x5c\\\xb1"[..], "a〜―\\ｱ"),
            (b"\x85\xaca\x8f\xa2\xb7", "?a~"),
            (b"\x81\x30\x81\x30\x94\x39\xfc\x36", "\u{80}😀"),
            (b"a\x81", "a?"),
        ] {
            assert_eq!(conversion.decode(bytes), expected);
            mutate(bytes, |bytes| drop(conversion.decode(bytes)));
        }
        assert_eq!(Conversion::new(ascii().chain([(0x5b, 'Ä')]).collect()).decode(b"a["), "aÄ");
    }
}
