//! One value of `numeric`, and its basic arithmetic.

use std::fmt;
use std::ops::{Add, Mul, Neg, Sub};

use datafusion::common::{Result, exec_datafusion_err, exec_err};
use num_bigint::{BigInt, Sign};

/// The limit of the digits on each side of the point. It bounds the work for one row.
pub(super) const MAX_DIGITS: i32 = 2000;

/// The number `digits / 10^scale`. The scale is never negative, and is the number of places that are printed.
#[derive(Clone, Debug, Default)]
pub(super) struct Number {
    pub(super) digits: BigInt,
    pub(super) scale: i32,
}

impl Number {
    pub(super) fn new(digits: impl Into<BigInt>, scale: i32) -> Number {
        let digits = digits.into();
        if scale < 0 { Number { digits: digits * power_of_ten(-scale), scale: 0 } } else { Number { digits, scale } }
    }

    pub(super) fn parse(text: &str) -> Result<Number> {
        let invalid = || exec_datafusion_err!("invalid input \"{text}\" for numeric: NaN and Infinity need float8");
        let (mantissa, exponent) = text.trim().split_once(['e', 'E']).unwrap_or((text.trim(), "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let exponent: i32 = exponent.parse().map_err(|_| invalid())?;
        if mantissa.len() > 3 * MAX_DIGITS as usize || !(-MAX_DIGITS..=MAX_DIGITS).contains(&exponent) {
            return too_long();
        }
        if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(invalid());
        }
        let digits: BigInt = format!("{whole}{fraction}").parse().map_err(|_| invalid())?;
        Ok(Number::new(digits, fraction.len() as i32 - exponent))
    }

    pub(super) fn check_size(&self) -> Result<()> {
        let is_large = self.digits.bits() > MAX_DIGITS as u64 && self.exponent() >= MAX_DIGITS;
        if is_large || self.scale > MAX_DIGITS { too_long() } else { Ok(()) }
    }

    pub(super) fn signum(&self) -> i32 {
        match self.digits.sign() {
            Sign::Minus => -1,
            Sign::NoSign => 0,
            Sign::Plus => 1,
        }
    }

    pub(super) fn abs(&self) -> Number {
        Number::new(self.digits.magnitude().clone(), self.scale)
    }

    /// Returns the power of ten of the first digit, or 0 for zero.
    pub(super) fn exponent(&self) -> i32 {
        match u128::try_from(self.digits.magnitude()) {
            Ok(0) => 0,
            Ok(small) => small.ilog10() as i32 - self.scale,
            Err(_) => self.digits.magnitude().to_string().len() as i32 - 1 - self.scale,
        }
    }

    /// Rounds a half away from zero.
    pub(super) fn rounded(&self, scale: i32) -> Number {
        if scale >= self.scale {
            return self.truncated(scale);
        }
        Number::new(rounded_quotient(&self.digits, &power_of_ten(self.scale - scale)), scale)
    }

    pub(super) fn truncated(&self, scale: i32) -> Number {
        Number::new(self.digits_at(scale), scale)
    }

    /// Returns the next whole number in the direction of `sign`, unless this is one.
    pub(super) fn whole_towards(&self, sign: i32) -> Number {
        let whole = self.truncated(0);
        if (self - &whole).signum() == sign { Number::new(whole.digits + sign, 0) } else { whole }
    }

    /// Removes the zeros at the end of the fraction.
    pub(super) fn trimmed(mut self) -> Number {
        while self.scale > 0 && &self.digits % 10_u32 == BigInt::ZERO {
            self = Number::new(self.digits / 10_u32, self.scale - 1);
        }
        self
    }

    /// A quotient has 16 significant digits or more, which PostgreSQL estimates from groups of four digits.
    pub(super) fn divided(&self, divisor: &Number) -> Result<Number> {
        let [(own_weight, own_group), (weight, group)] = [self, divisor].map(|number| {
            let weight = number.exponent().div_euclid(4);
            (weight, number.digits_at(-4 * weight).into_parts().1)
        });
        let exponent = 4 * (own_weight - weight - i32::from(own_group <= group));
        self.divided_to(divisor, result_scale(exponent, self.scale.max(divisor.scale)))
    }

    pub(super) fn divided_to(&self, divisor: &Number, scale: i32) -> Result<Number> {
        let common = self.scale.max(scale + divisor.scale);
        let quotient = rounded_quotient(&self.digits_at(common), &divisor.nonzero()?.digits_at(common - scale));
        Ok(Number::new(quotient, scale))
    }

    /// Rounds towards zero.
    pub(super) fn whole_quotient(&self, divisor: &Number) -> Result<Number> {
        let scale = self.scale.max(divisor.scale);
        Ok(Number::new(self.digits_at(scale) / divisor.nonzero()?.digits_at(scale), 0))
    }

    pub(super) fn remainder(&self, divisor: &Number) -> Result<Number> {
        Ok(self - &(&self.whole_quotient(divisor)? * divisor))
    }

    /// Returns a text that sorts as the number does, and that starts no other number's key. It has the sign, the
    /// exponent, the digits without zeros at their end, and an end mark. For a negative number, these are inverted.
    pub(super) fn key(&self) -> String {
        let digits = self.magnitude_text();
        let exponent = 5000 + digits.len() as i32 - self.scale;
        let exponent = [1000, 100, 10, 1].map(|unit| b'0' + (exponent / unit % 10) as u8);
        let body = exponent.into_iter().chain(digits.trim_end_matches('0').bytes());
        match self.digits.sign() {
            Sign::Minus => "<".bytes().chain(body.map(|one| b'9' - one + b'0')).chain(*b"~").map(char::from).collect(),
            Sign::NoSign => "=".to_owned(),
            Sign::Plus => ">".bytes().chain(body).chain(*b"!").map(char::from).collect(),
        }
    }

    /// Returns the whole part of the number times `10^scale`.
    pub(super) fn digits_at(&self, scale: i32) -> BigInt {
        match scale - self.scale {
            0 => self.digits.clone(),
            more @ 1.. => &self.digits * power_of_ten(more),
            fewer => &self.digits / power_of_ten(-fewer),
        }
    }

    fn nonzero(&self) -> Result<&Number> {
        if self.signum() == 0 { exec_err!("division by zero") } else { Ok(self) }
    }

    fn magnitude_text(&self) -> String {
        let magnitude = self.digits.magnitude();
        u128::try_from(magnitude).map_or_else(|_| magnitude.to_string(), |small| small.to_string())
    }
}

impl Add for &Number {
    type Output = Number;

    fn add(self, other: &Number) -> Number {
        let (fine, coarse) = if self.scale >= other.scale { (self, other) } else { (other, self) };
        Number::new(coarse.digits_at(fine.scale) + &fine.digits, fine.scale)
    }
}

impl Sub for &Number {
    type Output = Number;

    fn sub(self, other: &Number) -> Number {
        self.add(&other.neg())
    }
}

impl Mul for &Number {
    type Output = Number;

    fn mul(self, other: &Number) -> Number {
        Number::new(&self.digits * &other.digits, self.scale + other.scale)
    }
}

impl Neg for &Number {
    type Output = Number;

    fn neg(self) -> Number {
        Number::new(-&self.digits, self.scale)
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = format!("{:0>1$}", self.magnitude_text(), self.scale as usize + 1);
        let (whole, fraction) = digits.split_at(digits.len() - self.scale as usize);
        let (sign, point) = (if self.signum() < 0 { "-" } else { "" }, if self.scale > 0 { "." } else { "" });
        write!(f, "{sign}{whole}{point}{fraction}")
    }
}

/// Returns the places of an inexact result of about `10^exponent`.
pub(super) fn result_scale(exponent: i32, of_operands: i32) -> i32 {
    16_i32.saturating_sub(exponent).max(of_operands).min(1000)
}

pub(super) fn too_long<T>() -> Result<T> {
    exec_err!("a numeric value has more than {MAX_DIGITS} digits before or after its point: round it, or use float8")
}

fn power_of_ten(exponent: i32) -> BigInt {
    let exponent = exponent.unsigned_abs();
    10_u128.checked_pow(exponent).map_or_else(|| BigInt::from(10).pow(exponent), BigInt::from)
}

fn rounded_quotient(dividend: &BigInt, divisor: &BigInt) -> BigInt {
    let magnitude = ((divisor.magnitude() >> 1_u8) + dividend.magnitude()) / divisor.magnitude();
    BigInt::from_biguint(dividend.sign() * divisor.sign(), magnitude)
}
