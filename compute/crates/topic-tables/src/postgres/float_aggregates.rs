//! The aggregates of floats in which DataFusion loses digits or infinities.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Float64Array};
use datafusion::arrow::compute::binary;
use datafusion::arrow::datatypes::DataType::{Float64, Int16, Int64};
use datafusion::arrow::datatypes::{Float64Type, Int16Type, Int64Type};
use datafusion::common::{Result, ScalarValue, exec_err, internal_err};
use datafusion::logical_expr::{Accumulator, AggregateUDF, Expr, Volatility, create_udaf};

use super::casts::strict;
use super::kernel::{kernel, pairwise};

/// A sum or variance over a moving frame. DataFusion subtracts a value that leaves the frame, so one huge value or NaN
/// would spoil all later rows.
#[derive(Debug)]
struct Moving {
    result: fn(Summary) -> Option<f64>,
    /// For each of the older values, the summary of it and the later ones among them. The oldest is last.
    older: Vec<Summary>,
    newer: Vec<f64>,
    of_newer: Summary,
}

#[derive(Clone, Copy, Debug, Default)]
struct Summary {
    count: f64,
    sum: f64,
    mean: f64,
    /// The sum of the squared distances from the mean.
    squares: f64,
}

/// Returns the function for a moving frame, if `name` has one.
pub(super) fn moving(name: &str) -> Option<Arc<AggregateUDF>> {
    let result: fn(Summary) -> Option<f64> = match name {
        "sum" => |all| Some(all.sum),
        "avg" => |all| Some(all.sum / all.count),
        "var_pop" => |all| Some(all.squares / all.count),
        "stddev_pop" => |all| Some((all.squares / all.count).sqrt()),
        "var_samp" | "variance" => Summary::sample_variance,
        "stddev" | "stddev_samp" => |all| all.sample_variance().map(f64::sqrt),
        _ => return None,
    };
    let empty = move || Moving { result, older: Vec::new(), newer: Vec::new(), of_newer: Summary::default() };
    Some(Arc::new(create_udaf(
        &format!("moving_{name}"),
        vec![Float64],
        Arc::new(Float64),
        Volatility::Immutable,
        Arc::new(move |_| Ok(Box::new(empty()))),
        Arc::default(),
    )))
}

/// Makes an overflow in an aggregate of one or two `values` an error. `max` aggregates the same rows, to tell an
/// overflow from an infinite input.
pub(super) fn checked(result: Expr, values: Vec<Expr>, max: impl FnOnce(Expr) -> Expr) -> Expr {
    /// The biased exponents of the finite floats whose squares can add up to infinity.
    const HUGE: std::ops::Range<i16> = 1023 + 490..2047;
    // A statistic of pairs divides by the sums, so it can be finite after an overflow.
    let is_of_pairs = values.len() > 1;
    let exponents = kernel("float_exponent", values, Int16, |arrays| {
        let exponent = |float: f64| (float.to_bits() >> 52) as i16 & 2047;
        let [x, y] = [0, arrays.len() - 1].map(|index| arrays[index].as_primitive::<Float64Type>());
        Ok(Arc::new(binary::<_, _, _, Int16Type>(x, y, |x, y| exponent(x).max(exponent(y)))?))
    });
    kernel("checked", vec![result, max(exponents)], Float64, move |arrays| {
        let (results, exponents) = (strict(&arrays[0], &Float64)?, strict(&arrays[1], &Int16)?);
        let check = |result: f64, exponent: i16| match HUGE.contains(&exponent) {
            true if is_of_pairs || !result.is_finite() => {
                exec_err!("an aggregate of floats is out of range: divide the values by a constant")
            }
            _ => Ok(if result.is_nan() { f64::NAN } else { result }),
        };
        let results: Float64Array =
            pairwise(results.as_primitive::<Float64Type>(), exponents.as_primitive::<Int16Type>(), check)?;
        Ok(Arc::new(results))
    })
}

/// Applies `min` or `max` to integers that have the order of the floats, in which NaN is the greatest.
pub(super) fn extreme(value: Expr, aggregate: impl FnOnce(Expr) -> Expr) -> Expr {
    let flipped = |bits: i64| if bits < 0 { bits ^ i64::MAX } else { bits };
    let rank = kernel("float_rank", vec![value], Int64, move |arrays| {
        let rank = |one: f64| flipped(if one.is_nan() { f64::NAN } else { one }.to_bits().cast_signed());
        Ok(Arc::new(arrays[0].as_primitive::<Float64Type>().unary::<_, Int64Type>(rank)))
    });
    kernel("ranked_float", vec![aggregate(rank)], Float64, move |arrays| {
        let float = |rank| f64::from_bits(flipped(rank).cast_unsigned());
        Ok(Arc::new(arrays[0].as_primitive::<Int64Type>().unary::<_, Float64Type>(float)))
    })
}

/// Interpolates in a list of all values. DataFusion would cut the weight to six places.
pub(super) fn percentile(values: Expr, fraction: Expr, ascends: bool) -> Expr {
    let compute = move |values: ArrayRef, fraction: f64| {
        if !(0.0..=1.0).contains(&fraction) {
            return exec_err!("the percentile {fraction} is not between 0 and 1");
        }
        let mut values: Vec<f64> = values.as_primitive::<Float64Type>().iter().flatten().collect();
        values.sort_unstable_by(|a, b| if ascends { a.total_cmp(b) } else { b.total_cmp(a) });
        Ok(values.len().checked_sub(1).map(|last| {
            let at = fraction * last as f64;
            let (low, high) = (values[at as usize], values[at.ceil() as usize]);
            if at.fract() == 0.0 { low } else { low + at.fract() * (high - low) }
        }))
    };
    kernel(format!("percentile[{ascends}]"), vec![values, fraction], Float64, move |arrays| {
        let found: Vec<_> =
            pairwise(arrays[0].as_list::<i32>().iter(), arrays[1].as_primitive::<Float64Type>(), compute)?;
        Ok(Arc::new(found.into_iter().map(Option::flatten).collect::<Float64Array>()))
    })
}

impl Summary {
    fn of(value: f64) -> Summary {
        Summary { count: 1.0, sum: value, mean: value, squares: if value.is_finite() { 0.0 } else { f64::NAN } }
    }

    fn and(self, other: Summary) -> Summary {
        if self.count == 0.0 || other.count == 0.0 {
            return if self.count == 0.0 { other } else { self };
        }
        let (count, distance) = (self.count + other.count, other.mean - self.mean);
        let squares = self.squares + other.squares + distance * distance * self.count * other.count / count;
        Summary { count, sum: self.sum + other.sum, mean: self.mean + distance * other.count / count, squares }
    }

    fn sample_variance(self) -> Option<f64> {
        (self.count > 1.0).then(|| self.squares / (self.count - 1.0))
    }
}

impl Moving {
    fn of_older(&self) -> Summary {
        self.older.last().copied().unwrap_or_default()
    }
}

impl Accumulator for Moving {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in values[0].as_primitive::<Float64Type>().iter().flatten() {
            self.newer.push(value);
            self.of_newer = self.of_newer.and(Summary::of(value));
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for _ in values[0].null_count()..values[0].len() {
            if self.older.is_empty() {
                while let Some(value) = self.newer.pop() {
                    self.older.push(Summary::of(value).and(self.of_older()));
                }
                self.of_newer = Summary::default();
            }
            self.older.pop();
        }
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let all = self.of_older().and(self.of_newer);
        Ok((self.result)(all).filter(|_| all.count > 0.0).into())
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.older.capacity() * size_of::<Summary>() + self.newer.capacity() * size_of::<f64>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        internal_err!("a window has no partial results")
    }

    fn merge_batch(&mut self, _: &[ArrayRef]) -> Result<()> {
        internal_err!("a window has no partial results")
    }
}
