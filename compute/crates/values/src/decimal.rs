//! Decimal text, and the unscaled two's complement bytes that Avro and Debezium use for it.

use num_bigint::BigInt;

/// The limits of PostgreSQL's `numeric`, which no other source exceeds. They bound the work of a conversion.
const MAX_BYTES: usize = 61_232;
const MAX_SCALE: u64 = 16_383;

/// Returns `text`, such as `-12.5`, times 10 to the power of `scale`, in the fewest big-endian bytes. The text must be
/// [finite], and have no more than `scale` digits after the point.
pub fn to_unscaled(text: &str, scale: usize) -> Vec<u8> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: Vec<u8> = whole.bytes().chain(fraction.bytes().chain(std::iter::repeat(b'0')).take(scale)).collect();
    BigInt::parse_bytes(&digits, 10).unwrap_or_default().to_signed_bytes_be()
}

/// The inverse of [`to_unscaled`]. Returns `None` if the number has too many digits.
pub fn from_unscaled(bytes: &[u8], scale: i64) -> Option<String> {
    if bytes.len() > MAX_BYTES || scale.unsigned_abs() > MAX_SCALE {
        return None;
    }
    let (number, places) = (BigInt::from_signed_bytes_be(bytes).to_string(), scale.unsigned_abs() as usize);
    if scale <= 0 {
        return finite(&(number + &"0".repeat(places)));
    }
    let (sign, digits) = signed(&number);
    let mut text = format!("{sign}{digits:0>0$}", places + 1);
    text.insert(text.len() - places, '.');
    Some(text)
}

/// Returns a decimal without leading zeros, or `None` if it is NaN, infinite or anything but digits with a point.
pub fn finite(text: &str) -> Option<String> {
    let (sign, digits) = signed(text);
    if !digits.splitn(2, '.').all(|part| !part.is_empty() && part.bytes().all(|digit| digit.is_ascii_digit())) {
        return None;
    }
    let digits = digits.trim_start_matches('0');
    Some(format!("{sign}{}{digits}", if digits.is_empty() || digits.starts_with('.') { "0" } else { "" }))
}

/// Returns how many digits after the point a number needs: 1 for `1.50`, and -2 for `3e2`. Zero and what is no number
/// give `None`.
pub fn scale(text: &str) -> Option<i64> {
    significant(text).filter(|(digits, _)| !digits.is_empty()).map(|(_, scale)| scale)
}

/// Returns whether two texts are numbers of the same magnitude.
pub(crate) fn same(one: &str, other: &str) -> bool {
    significant(one).zip(significant(other)).is_some_and(|((one, scale), (other, other_scale))| {
        let is_digit = u8::is_ascii_digit;
        scale == other_scale && one.bytes().filter(is_digit).eq(other.bytes().filter(is_digit))
    })
}

pub(crate) fn integer(text: &str) -> Option<i128> {
    scaled_integer(text, 0)
}

/// Returns a number times 10 to the power of `places`, if that has no fraction.
pub fn scaled_integer(text: &str, places: i64) -> Option<i128> {
    let (digits, scale) = significant(text)?;
    let append = |number: i128, digit: u8| number.checked_mul(10)?.checked_add((digit - b'0').into());
    let number = digits.bytes().filter(u8::is_ascii_digit).try_fold(0, append)?;
    let number = number.checked_mul(10_i128.checked_pow(u32::try_from(places - scale).ok()?)?)?;
    Some(if text.starts_with('-') { -number } else { number })
}

fn signed(text: &str) -> (&str, &str) {
    text.split_at(usize::from(text.starts_with('-')))
}

/// Returns the text from the first to the last digit that is not zero, and the place of the last after the point.
fn significant(text: &str) -> Option<(&str, i64)> {
    let text = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (number, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.len() + fraction.len() == 0 || !whole.bytes().chain(fraction.bytes()).all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let kept = number.trim_end_matches(['0', '.']);
    let scale = kept.len() as i64 - whole.len() as i64 - i64::from(kept.len() > whole.len());
    let scale = scale - i64::from(exponent.parse::<i32>().ok()?);
    Some((kept.trim_start_matches(['0', '.']), if kept.is_empty() { 0 } else { scale }))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::hex;

    #[test]
    fn the_bytes_are_those_of_a_java_big_integer() {
        let cases = [("0", 0, "00"), ("1.27", 2, "7f"), ("1.28", 2, "0080"), ("-1.28", 2, "80"), ("-0.129", 3, "ff7f")];
        for (text, scale, bytes) in cases {
            assert_eq!(hex::encode(&to_unscaled(text, scale)), bytes, "{text}");
            assert_eq!(from_unscaled(&hex::decode(bytes).unwrap(), scale as i64).unwrap(), text);
        }
        assert_eq!(to_unscaled("0012.5", 2), [4, 0xe2]);
        assert_eq!((from_unscaled(&[7], -2).as_deref(), from_unscaled(&[7], i64::MIN)), (Some("700"), None));
    }

    #[test]
    fn both_directions_agree_with_i128() {
        let mut random = SmallRng::seed_from_u64(1);
        for _ in 0..2000 {
            let (number, scale) = (random.random::<i128>() >> random.random_range(0..128), random.random_range(0..45));
            let text = from_unscaled(&number.to_be_bytes(), scale as i64).unwrap();
            assert_eq!(integer(&format!("{text}e{scale}")), Some(number));
            assert!(number.to_be_bytes().ends_with(&to_unscaled(&text, scale)), "{text}");
            assert_eq!(from_unscaled(&to_unscaled(&text, scale), scale as i64).unwrap(), text);
        }
    }

    #[test]
    fn only_significant_digits_count_for_the_scale() {
        let found = ["1.50", "-300.0", "1.5e-3", "10.01", "0.00", "NaN"].map(scale);
        assert_eq!(found, [Some(1), Some(-2), Some(4), Some(2), None, None]);
    }
}
