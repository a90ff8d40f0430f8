//! APR1, Apache's variant of the MD5-based password hash of BSD.

use md5::{Digest as _, Md5};

use super::ALPHABET;

const PREFIX: &str = "$apr1$";

/// Hashes `password` with `salt`, and returns the result as `htpasswd` stores it: `$apr1$SALT$HASH`.
pub(super) fn hash(password: &[u8], salt: &str) -> String {
    let salt = salt.as_bytes();
    let digest = |parts: &[&[u8]]| -> [u8; 16] {
        let mut md5 = Md5::new();
        parts.iter().for_each(|part| md5.update(part));
        md5.finalize().into()
    };

    let inner = digest(&[password, salt, password]);
    let mut first = [password, PREFIX.as_bytes(), salt].concat();
    first.extend(inner.iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        // Each bit of the password's length adds a zero byte or the password's first byte. An empty password never gets
        // here.
        first.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }

    let mut sum = digest(&[&first]);
    for round in 0..1000 {
        let (begin, end): (&[u8], &[u8]) = if round % 2 == 1 { (password, &sum) } else { (&sum, password) };
        let salt = if round % 3 == 0 { &[] } else { salt };
        let again = if round % 7 == 0 { &[] } else { password };
        sum = digest(&[begin, salt, again, end]);
    }

    let mut text = format!("{PREFIX}{}$", String::from_utf8_lossy(salt));
    let mut write = |high: u8, middle: u8, low: u8, chars: usize| {
        let bits = u32::from(high) << 16 | u32::from(middle) << 8 | u32::from(low);
        text.extend((0..chars).map(|at| char::from(ALPHABET[(bits >> (6 * at)) as usize & 63])));
    };
    for [high, middle, low] in [[0, 6, 12], [1, 7, 13], [2, 8, 14], [3, 9, 15], [4, 10, 5]] {
        write(sum[high], sum[middle], sum[low], 4);
    }
    write(0, 0, sum[11], 2);
    text
}
