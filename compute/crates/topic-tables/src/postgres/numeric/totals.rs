//! Exact sums, averages, variances and standard deviations.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Int64Array};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Int64Type};
use datafusion::common::{Result, ScalarValue};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{Accumulator, AggregateUDFImpl, EmitTo, Expr, GroupsAccumulator, Signature, Volatility};

use super::number::Number;
use super::{numbers, numeric_type, stored};
use crate::postgres::kernel::{each, kernel};

/// An aggregate function that takes any exact numbers.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(in crate::postgres) struct Total {
    name: String,
    kind: Kind,
    signature: Signature,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Sum,
    Average,
    Spread { is_sample: bool, is_root: bool },
}

#[derive(Clone, Debug, Default)]
struct Sums {
    count: i64,
    values: Number,
    squares: Number,
}

#[derive(Debug)]
struct Groups {
    kind: Kind,
    sums: Vec<Sums>,
    /// The size of the digits of the largest sums.
    max_bits: u64,
}

/// The sums of all rows, or of the frame of a window.
#[derive(Debug)]
struct Frame {
    kind: Kind,
    sums: Sums,
    /// How many values have each scale. The sums lose the places of those that have left the frame.
    scales: BTreeMap<i32, usize>,
}

impl Total {
    pub(in crate::postgres) fn named(name: &str) -> Option<Total> {
        let kind = match name {
            "sum" => Kind::Sum,
            "avg" => Kind::Average,
            "variance" | "var_samp" | "var_pop" | "stddev" | "stddev_samp" | "stddev_pop" => {
                Kind::Spread { is_sample: !name.ends_with("pop"), is_root: name.starts_with("stddev") }
            }
            _ => return None,
        };
        Some(Total { name: format!("numeric_{name}"), kind, signature: Signature::any(1, Volatility::Immutable) })
    }

    /// Aggregates the distinct numbers of each list.
    pub(in crate::postgres) fn of_distinct(self, lists: Expr) -> Expr {
        let kind = self.kind;
        let total = move |list: ArrayRef| {
            let (mut sums, mut seen) = (Sums::default(), HashSet::new());
            for value in numbers(&list)?.into_iter().flatten().filter(|value| seen.insert(value.key())) {
                sums.add(&kind.sums_of(value));
            }
            kind.result(&sums)
        };
        kernel(self.name, vec![lists], numeric_type(), move |arrays| {
            let totals: Vec<_> = each(arrays[0].as_list::<i32>().iter(), total)?;
            stored(totals.into_iter().map(Option::flatten).collect())
        })
    }
}

impl Kind {
    fn sums_of(self, value: Number) -> Sums {
        let squares = if let Kind::Spread { .. } = self { &value * &value } else { Number::default() };
        Sums { count: 1, values: value, squares }
    }

    fn result(self, sums: &Sums) -> Result<Option<Number>> {
        let count = Number::new(sums.count, 0);
        Ok(Some(match (self, sums.count) {
            (_, 0) | (Kind::Spread { is_sample: true, .. }, 1) => return Ok(None),
            (Kind::Sum, _) => sums.values.clone(),
            (Kind::Average, _) => sums.values.divided(&count)?,
            (Kind::Spread { is_sample, is_root }, _) => {
                let spread = &(&count * &sums.squares) - &(&sums.values * &sums.values);
                if spread.signum() == 0 {
                    return Ok(Some(Number::default()));
                }
                let variance = spread.divided(&(&count * &Number::new(sums.count - i64::from(is_sample), 0)))?;
                if is_root { variance.sqrt_to(variance.scale)? } else { variance }
            }
        }))
    }

    /// Returns the sums of each single row.
    fn rows(self, values: &ArrayRef, filter: Option<&BooleanArray>) -> Result<impl Iterator<Item = Sums>> {
        let is_chosen = move |row| filter.is_none_or(|filter| filter.is_valid(row) && filter.value(row));
        Ok(numbers(values)?.into_iter().enumerate().map(move |(row, value)| {
            value.filter(|_| is_chosen(row)).map_or_else(Sums::default, |value| self.sums_of(value))
        }))
    }
}

impl Sums {
    fn add(&mut self, more: &Sums) {
        self.count += more.count;
        for (own, more) in [(&mut self.values, &more.values), (&mut self.squares, &more.squares)] {
            if own.scale == more.scale { own.digits += &more.digits } else { *own = &*own + more }
        }
    }
}

impl AggregateUDFImpl for Total {
    fn name(&self) -> &str {
        &self.name
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(numeric_type())
    }

    fn state_fields(&self, call: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let parts = [("count", DataType::Int64), ("values", numeric_type()), ("squares", numeric_type())];
        Ok(parts.map(|(part, of)| Arc::new(Field::new(format!("{}[{part}]", call.name), of, true))).into())
    }

    fn accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        Ok(Box::new(Frame { kind: self.kind, sums: Sums::default(), scales: BTreeMap::new() }))
    }

    fn groups_accumulator_supported(&self, _: AccumulatorArgs) -> bool {
        true
    }

    fn create_groups_accumulator(&self, _: AccumulatorArgs) -> Result<Box<dyn GroupsAccumulator>> {
        Ok(Box::new(Groups { kind: self.kind, sums: Vec::new(), max_bits: 0 }))
    }
}

impl Groups {
    fn add(&mut self, rows: impl Iterator<Item = Sums>, groups: &[usize], group_count: usize) {
        self.sums.resize(group_count, Sums::default());
        for (row, group) in rows.zip(groups) {
            let sums = &mut self.sums[*group];
            sums.add(&row);
            self.max_bits = self.max_bits.max(sums.values.digits.bits() + sums.squares.digits.bits());
        }
    }
}

impl GroupsAccumulator for Groups {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        groups: &[usize],
        filter: Option<&BooleanArray>,
        group_count: usize,
    ) -> Result<()> {
        self.add(self.kind.rows(&values[0], filter)?, groups, group_count);
        Ok(())
    }

    fn merge_batch(&mut self, state: &[ArrayRef], groups: &[usize], group_count: usize) -> Result<()> {
        self.add(from_state(state)?, groups, group_count);
        Ok(())
    }

    fn evaluate(&mut self, which: EmitTo) -> Result<ArrayRef> {
        stored(which.take_needed(&mut self.sums).iter().map(|sums| self.kind.result(sums)).collect::<Result<_>>()?)
    }

    fn state(&mut self, which: EmitTo) -> Result<Vec<ArrayRef>> {
        to_state(which.take_needed(&mut self.sums))
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        to_state(self.kind.rows(&values[0], filter)?)
    }

    fn size(&self) -> usize {
        self.sums.capacity() * size_of::<Sums>() + self.sums.len() * self.max_bits as usize / 8
    }
}

impl Accumulator for Frame {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in numbers(&values[0])?.into_iter().flatten() {
            *self.scales.entry(value.scale).or_default() += 1;
            self.sums.add(&self.kind.sums_of(value));
        }
        Ok(())
    }

    fn retract_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        for value in numbers(&values[0])?.into_iter().flatten() {
            self.scales.entry(value.scale).and_modify(|count| *count -= 1);
            let Sums { count, values, squares } = self.kind.sums_of(value);
            self.sums.add(&Sums { count: -count, values: -&values, squares: -&squares });
        }
        let scale = self.scales.iter().rfind(|(_, count)| **count > 0).map_or(0, |(scale, _)| *scale);
        self.sums.values = self.sums.values.truncated(scale);
        self.sums.squares = self.sums.squares.truncated(2 * scale);
        Ok(())
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn merge_batch(&mut self, state: &[ArrayRef]) -> Result<()> {
        from_state(state)?.for_each(|sums| self.sums.add(&sums));
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        ScalarValue::try_from_array(&stored(vec![self.kind.result(&self.sums)?])?, 0)
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        to_state([self.sums.clone()])?.iter().map(|part| ScalarValue::try_from_array(part, 0)).collect()
    }

    fn size(&self) -> usize {
        size_of::<Self>()
    }
}

fn to_state(all: impl IntoIterator<Item = Sums>) -> Result<Vec<ArrayRef>> {
    let (counts, values, squares): (Vec<_>, Vec<_>, Vec<_>) =
        all.into_iter().map(|sums| (sums.count, Some(sums.values), Some(sums.squares))).collect();
    Ok(vec![Arc::new(Int64Array::from(counts)), stored(values)?, stored(squares)?])
}

fn from_state(state: &[ArrayRef]) -> Result<impl Iterator<Item = Sums>> {
    let rows = state[0].as_primitive::<Int64Type>().iter().zip(numbers(&state[1])?).zip(numbers(&state[2])?);
    Ok(rows.map(|((count, values), squares)| Sums {
        count: count.unwrap_or_default(),
        values: values.unwrap_or_default(),
        squares: squares.unwrap_or_default(),
    }))
}
