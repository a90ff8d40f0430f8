//! Roots, powers and logarithms of `numeric`, rounded to the places that PostgreSQL 16 chooses.

use std::f64::consts::{LN_10, LOG10_E};

use datafusion::common::{Result, exec_err};

use super::number::{MAX_DIGITS, Number, result_scale, too_long};

/// The digits that are computed beyond those of a result.
const GUARD_DIGITS: i32 = 16;

/// Up to this size, a whole power is computed exactly before it is rounded.
const MAX_EXACT_BITS: u64 = 20_000;

impl Number {
    pub(super) fn sqrt(&self) -> Result<Number> {
        self.sqrt_to(result_scale(2 * self.exponent().div_euclid(4) + 1, self.scale))
    }

    pub(super) fn sqrt_to(&self, scale: i32) -> Result<Number> {
        if self.signum() < 0 {
            return exec_err!("cannot take the square root of a negative number");
        }
        Ok(Number::new(self.digits_at(2 * (scale + 1)).sqrt(), scale + 1).rounded(scale))
    }

    pub(super) fn exp(&self) -> Result<Number> {
        self.exp_to(result_scale((self.float() * LOG10_E) as i32, self.scale))
    }

    pub(super) fn ln(&self) -> Result<Number> {
        self.ln_to(result_scale(self.ln_exponent()?, self.scale))
    }

    pub(super) fn log(&self, base: &Number) -> Result<Number> {
        let (own, of_base) = (self.ln_exponent()?, base.ln_exponent()?);
        let scale = result_scale(own - of_base, self.scale.max(base.scale));
        let finer = scale + GUARD_DIGITS + 2 * of_base.abs();
        self.ln_to(finer)?.divided_to(&base.ln_to(finer)?, scale)
    }

    pub(super) fn power(&self, exponent: &Number) -> Result<Number> {
        let whole = Some(exponent.clone().trimmed()).filter(|one| one.scale == 0).map(|one| one.digits);
        let count = whole.as_ref().and_then(|whole| i32::try_from(whole).ok());
        let of_operands = self.scale.max(exponent.scale);
        match (self.signum(), exponent.signum()) {
            (0, -1) => return exec_err!("zero raised to a negative power is undefined"),
            (0, sign) => return Ok(Number::new(1 - sign, 0).rounded(result_scale(0, count.map_or(0, |_| of_operands)))),
            (-1, _) if whole.is_none() => return exec_err!("a power of a negative number needs a whole exponent"),
            _ => {}
        }
        let base = self.abs();
        // The size of the result is estimated from eight digits, which shows if it is a power of ten.
        let size = match count {
            Some(count) => f64::from(count) * base.rough_log10(),
            None => {
                let scale = 8 - base.ln_exponent()?;
                (&base.ln_to(scale)? * exponent).rounded(scale).float() * LOG10_E
            }
        };
        let scale = result_scale(size as i32, of_operands);
        if size.abs() > f64::from(MAX_DIGITS) {
            return if size < 0.0 { Ok(Number::new(0, scale)) } else { too_long() };
        }
        if let Some(count) = count
            && u64::from(count.unsigned_abs()) * self.digits.bits() <= MAX_EXACT_BITS
        {
            let exact = Number::new(self.digits.pow(count.unsigned_abs()), self.scale * count.abs());
            return if count < 0 { Number::new(1, 0).divided_to(&exact, scale) } else { Ok(exact.rounded(scale)) };
        }
        let finer = (scale + size as i32 + exponent.exponent()).max(0) + GUARD_DIGITS;
        let power = (&base.ln_to(finer)? * exponent).exp_to(scale)?;
        Ok(if self.signum() < 0 && whole.is_some_and(|whole| whole.bit(0)) { -&power } else { power })
    }

    /// Halves the argument until the Taylor series converges quickly, and squares the sum as often.
    fn exp_to(&self, scale: i32) -> Result<Number> {
        let rough = self.float();
        let size = (rough * LOG10_E) as i32;
        if size > MAX_DIGITS {
            return too_long();
        } else if size < -scale - 1 {
            return Ok(Number::new(0, scale));
        }
        let halvings = (rough.abs() as u32 + 1).ilog2() + 8;
        let finer = scale + size + GUARD_DIGITS + halvings as i32 / 3;
        let (small, one) = (self.abs().divided_to(&Number::new(1_u64 << halvings, 0), finer)?, Number::new(1, 0));
        let (mut sum, mut term, mut index) = (one.clone(), one.clone(), 0);
        while term.signum() != 0 {
            index += 1;
            term = (&term * &small).divided_to(&Number::new(index, 0), finer)?;
            sum = &sum + &term;
        }
        let power = (0..halvings).fold(sum, |power, _| (&power * &power).truncated(finer));
        Ok(if self.signum() < 0 { one.divided_to(&power, scale + GUARD_DIGITS)? } else { power }.rounded_twice(scale))
    }

    /// Improves a float by Halley's method, each step of which triples the correct places. The number must be positive.
    fn ln_to(&self, scale: i32) -> Result<Number> {
        let (mut guess, mut correct) = (Number::new((self.rough_log10() * LN_10 * 1e13) as i64, 13), 11);
        while correct < scale + GUARD_DIGITS {
            correct = (3 * correct).min(scale + GUARD_DIGITS);
            let power = guess.exp_to((correct + 3 - self.exponent()).max(0))?;
            let half_step = (self - &power).divided_to(&(self + &power), correct + 3)?;
            guess = &guess + &(&half_step + &half_step);
        }
        Ok(guess.rounded_twice(scale))
    }

    /// PostgreSQL computes eight more places than it shows, so it takes what is nearly a half for one.
    fn rounded_twice(&self, scale: i32) -> Number {
        self.rounded(scale + 8).rounded(scale)
    }

    /// Estimates the power of ten of the natural logarithm.
    fn ln_exponent(&self) -> Result<i32> {
        if self.signum() <= 0 {
            return exec_err!("cannot take the logarithm of zero or of a negative number");
        }
        let distance = (self - &Number::new(1, 0)).abs();
        if (&distance - &Number::new(1, 1)).signum() <= 0 {
            return Ok(distance.exponent());
        }
        let first_groups = self.truncated(4 - 4 * self.exponent().div_euclid(4));
        Ok((first_groups.rough_log10() * LN_10).abs().log10() as i32)
    }

    /// Unlike a float of the number, this cannot overflow.
    fn rough_log10(&self) -> f64 {
        let exponent = self.exponent();
        Number::new(self.digits_at(17 - exponent), 17).float().log10() + f64::from(exponent)
    }

    fn float(&self) -> f64 {
        self.to_string().parse().expect("digits with a point are a float")
    }
}
