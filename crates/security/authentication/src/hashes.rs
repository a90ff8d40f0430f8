//! The password hashes that `htpasswd` writes. Pulsar supports only APR1 and DES, which are weak by today's standards.

mod apr1;
mod des;

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN, digest};
use sha_crypt::{PasswordVerifier as _, ShaCrypt};

use crate::source;

/// A password hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    /// `$apr1$SALT$…`, the default of `htpasswd`.
    Apr1(String),
    /// Traditional `crypt(3)`: two characters of salt and eleven of hash; `htpasswd -d`.
    Des(String),
    /// `$2y$COST$…`; `htpasswd -B`.
    Bcrypt(String),
    /// `$5$SALT$…` and `$6$SALT$…`; `htpasswd -2` and `-5`.
    Sha2(String),
    /// `{SHA}…`, without salt; `htpasswd -s`.
    Sha1(Vec<u8>),
}

impl Hash {
    /// Parses a hash. Returns `None` if its format is not supported.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if let Some(digest) = text.strip_prefix("{SHA}") {
            return source::decode(digest).filter(|digest| digest.len() == SHA1_OUTPUT_LEN).map(Self::Sha1);
        }
        let is_hash = |hash: &str, len| hash.len() == len && hash.bytes().all(|char| des::value(char).is_some());
        let kind = match text.split('$').collect::<Vec<_>>()[..] {
            ["", "apr1", salt, _] if salt.len() <= 8 => Self::Apr1,
            ["", "2a" | "2b" | "2y", _, hash] if is_hash(hash, 53) => Self::Bcrypt,
            ["", "5", _, .., hash] if is_hash(hash, 43) => Self::Sha2,
            ["", "6", _, .., hash] if is_hash(hash, 86) => Self::Sha2,
            [hash] if is_hash(hash, 13) => Self::Des,
            _ => return None,
        };
        Some(kind(text.to_owned()))
    }

    /// Returns whether `password` matches this hash. It is slow by design. The comparison need not be constant-time,
    /// because its timing reveals only something about the hash, which cannot be reversed.
    pub(crate) fn matches(&self, password: &[u8]) -> bool {
        match self {
            Self::Apr1(stored) => *stored == apr1::hash(password, stored.split('$').nth(2).unwrap_or_default()),
            Self::Des(stored) => *stored == des::hash(password, stored),
            Self::Bcrypt(stored) => bcrypt::verify(password, stored).unwrap_or(false),
            Self::Sha2(stored) => ShaCrypt::default().verify_password(password, stored.as_str()).is_ok(),
            Self::Sha1(stored) => stored == digest(&SHA1_FOR_LEGACY_USE_ONLY, password).as_ref(),
        }
    }
}

/// The base64 alphabet of `crypt(3)`, which encodes six bits per character.
const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes were produced by commons-codec, the library that Pulsar uses.
    #[test]
    fn hashes_of_pulsar() {
        for (password, hash) in [
            ("secret", "abNANd1rDfiNc"),
            ("", "abmF1QH4PEr.E"),
            ("x", "./7H4fGCYxIHQ"),
            ("pässwörd", "zZw8laZTywrOQ"),
            ("12345678", "00nGDmsyQv3qU"),
            ("123456789", "00nGDmsyQv3qU"),
            ("correct horse battery staple", "q7TAS9beSzvdI"),
            ("secret", "$apr1$saltsalt$LrttParrLPdxvgutaSXWJ0"),
            ("", "$apr1$saltsalt$a8ml/vK5HEjiZ5oypDWA7/"),
            ("x", "$apr1$a$CwOs8ZUV1Vmp.iAwImfTn1"),
            ("pässwörd", "$apr1$./09azAZ$/QdPT3cMseY9zTNsEVe5G."),
            ("0123456789abcdef", "$apr1$12$75lbnqjVi0uPF5F5iVnOg."),
            ("0123456789abcdefg", "$apr1$12$2ikKh00LCFRSs796.CdyL."),
            (
                "correct horse battery staple, and much more of it than anybody types",
                "$apr1$q7q7$5sR2IdKtlyjxJ.TlWmCcz/",
            ),
        ] {
            let kept = Hash::parse(hash).unwrap();
            assert!(kept.matches(password.as_bytes()), "{password} {hash}");
            assert!(!kept.matches(format!("!{password}").as_bytes()), "{password} {hash}");
        }
    }

    /// The hashes were written by `htpasswd` 2.4 with `-B`, `-2`, `-5`, `-5 -r 1000` and `-s`.
    #[test]
    fn further_hashes_of_htpasswd() {
        for hash in [
            "$2y$05$W9z9a/eNT3xbQi.Bvc5YtudYbgM0DMQoUXS3qCDtHamFIANrFgj4K",
            "$5$jcpKKIuYBn/ReJCj$wnF6vjyYbXOCIQgJs4xtI3N5VouH74DWahY6nw4waU5",
            "$6$Vop5Mn5RIbo8Clig$UCv3hxtXK/Y.PASA0Am8z77kcHBWCBMM2P685WVdix6uMWJl/oXgXNc54O/di7F0mKpXUnLLQPCRs3YwcpeWw/",
            "$6$rounds=1000$da2AhVQAEURlnJxx$gOZO/hXwZLmH8XmmP8Q828GAw3SI1shkbB7CltWkWOuc7S871hXI3VIH6fSSXeFFvuZQw7BH8jqV8mxfur9rx/",
            "{SHA}9Rfd8dMqES/xrVXGbRsSyzjn6Pc=",
        ] {
            let kept = Hash::parse(hash).unwrap();
            assert!(kept.matches("pässwörd".as_bytes()) && !kept.matches(b"password"), "{hash}");
        }
    }

    #[test]
    fn unsupported_hashes_are_not_parsed() {
        for text in
            ["", "secret", "{SHA}5en6", "$2y$05$abc", "$5$salt$x", "$apr1$x", "$apr1$123456789$x", "$1$saltsalt$x"]
        {
            assert_eq!(Hash::parse(text), None, "{text}");
        }
    }
}
