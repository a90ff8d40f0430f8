//! Columns under construction. Unlike Arrow's builders, they can take back the part of a row that turned out corrupt.

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, BinaryArray, BooleanArray, Decimal128Array, Float32Array, Float64Array, Int32Array, Int64Array,
    ListArray, StringArray, StructArray, UInt64Array,
};
use datafusion::arrow::buffer::{NullBuffer, OffsetBuffer};
use datafusion::arrow::compute::cast;
use datafusion::arrow::compute::kernels::cast_utils::{Parser, string_to_datetime};
use datafusion::arrow::datatypes::{DataType, Date32Type, Field, Fields, Time64NanosecondType, TimeUnit};
use datafusion::arrow::error::ArrowError;

/// The time zone of all timestamps that have one.
pub(crate) const UTC: &str = "+00:00";

/// The type of a column.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Kind {
    Bool,
    Int8,
    Int16,
    Int32,
    Int64,
    UInt64,
    Float32,
    Float64,
    Text,
    Bytes,
    /// Any value as JSON text: maps, unions of several types, and recursive records.
    Json,
    Date,
    Time(TimeUnit),
    Timestamp {
        unit: TimeUnit,
        is_utc: bool,
    },
    Decimal {
        precision: u8,
        scale: i8,
    },
    List(Box<Kind>),
    /// It has at least one field.
    Struct(Arc<[(String, Kind)]>),
}

/// A decoded value that is neither a list nor a record.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scalar<'a> {
    Bool(bool),
    /// In a column of dates or times, it counts the column's unit.
    Int(i64),
    UInt(u64),
    Float(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    /// A time of day or a timestamp.
    Time(i64, TimeUnit),
    Decimal {
        unscaled: i128,
        scale: i8,
    },
}

/// The reason why nothing of a message can be decoded.
pub(crate) type Corrupt = &'static str;

/// What the decoding of one message has come to.
///
/// A few bytes can stand for very many values, such as a long array of empty records. So each message has a budget of
/// cells, which bounds its time and memory. A cell is a value, or eight bytes of text that the payload does not contain.
#[derive(Debug)]
pub(crate) struct Effort {
    budget: usize,
    pub(crate) cells: usize,
    /// The first value that did not fit its column and became NULL.
    pub(crate) mismatch: Option<String>,
}

/// The values of one column so far.
#[derive(Debug)]
pub(crate) struct Column {
    name: String,
    kind: Kind,
    /// The number of cells that a NULL takes.
    width: usize,
    valid: Vec<bool>,
    values: Values,
}

/// `offsets` has one element more than there are rows.
#[derive(Debug)]
enum Values {
    Ints(Vec<i64>),
    Floats(Vec<f64>),
    Decimals(Vec<i128>),
    Bytes {
        offsets: Vec<i32>,
        data: Vec<u8>,
    },
    List {
        offsets: Vec<i32>,
        items: Box<Column>,
    },
    /// A field that the query does not need is `None`.
    Struct(Vec<Option<Column>>),
}

/// About 250 000 years, beyond which dates cannot be printed.
const MAX_DAYS: u64 = 90_000_000;
const DAY_SECONDS: i64 = 86_400;

impl Kind {
    pub(crate) fn data_type(&self) -> DataType {
        match self {
            Kind::Bool => DataType::Boolean,
            Kind::Int8 => DataType::Int8,
            Kind::Int16 => DataType::Int16,
            Kind::Int32 => DataType::Int32,
            Kind::Int64 => DataType::Int64,
            Kind::UInt64 => DataType::UInt64,
            Kind::Float32 => DataType::Float32,
            Kind::Float64 => DataType::Float64,
            Kind::Text | Kind::Json => DataType::Utf8,
            Kind::Bytes => DataType::Binary,
            Kind::Date => DataType::Date32,
            Kind::Time(unit @ (TimeUnit::Second | TimeUnit::Millisecond)) => DataType::Time32(*unit),
            Kind::Time(unit) => DataType::Time64(*unit),
            Kind::Timestamp { unit, is_utc } => DataType::Timestamp(*unit, is_utc.then(|| UTC.into())),
            Kind::Decimal { precision, scale } => DataType::Decimal128(*precision, *scale),
            Kind::List(items) => DataType::new_list(items.data_type(), true),
            Kind::Struct(fields) => DataType::Struct(arrow_fields(fields)),
        }
    }

    /// Returns the fields of a struct, and none for other kinds.
    pub(crate) fn fields(&self) -> &[(String, Kind)] {
        match self {
            Kind::Struct(fields) => fields,
            _ => &[],
        }
    }
}

fn arrow_fields(fields: &[(String, Kind)]) -> Fields {
    fields.iter().map(|(name, kind)| Field::new(name, kind.data_type(), true)).collect()
}

impl Effort {
    pub(crate) fn new(payload_bytes: usize) -> Self {
        Effort { budget: (payload_bytes * 16 + 100_000).min(8 << 20), cells: 0, mismatch: None }
    }

    #[inline]
    pub(crate) fn spend(&mut self, cells: usize) -> Result<(), Corrupt> {
        self.cells += cells;
        if self.cells > self.budget { Err("the message expands to too many values") } else { Ok(()) }
    }
}

impl Column {
    pub(crate) fn new(name: &str, kind: &Kind) -> Self {
        Self::with_fields(name, kind, |_| true)
    }

    /// Creates a column that, if it is a struct, keeps only the fields whose index `is_wanted`.
    pub(crate) fn with_fields(name: &str, kind: &Kind, is_wanted: impl Fn(usize) -> bool) -> Self {
        let mut width = 1;
        let values = match kind {
            Kind::Float32 | Kind::Float64 => Values::Floats(Vec::new()),
            Kind::Decimal { .. } => Values::Decimals(Vec::new()),
            Kind::Text | Kind::Json | Kind::Bytes => Values::Bytes { offsets: vec![0], data: Vec::new() },
            Kind::List(items) => Values::List { offsets: vec![0], items: Box::new(Column::new(name, items)) },
            Kind::Struct(fields) => {
                let column =
                    |(index, (name, kind)): (usize, &(String, Kind))| is_wanted(index).then(|| Column::new(name, kind));
                let columns: Vec<Option<Column>> = fields.iter().enumerate().map(column).collect();
                width += columns.iter().flatten().map(|column| column.width).sum::<usize>();
                Values::Struct(columns)
            }
            _ => Values::Ints(Vec::new()),
        };
        Column { name: name.to_owned(), kind: kind.clone(), width, valid: Vec::new(), values }
    }

    pub(crate) fn kind(&self) -> &Kind {
        &self.kind
    }

    pub(crate) fn len(&self) -> usize {
        self.valid.len()
    }

    pub(crate) fn width(&self) -> usize {
        self.width
    }

    pub(crate) fn push_null(&mut self) {
        self.valid.push(false);
        match &mut self.values {
            Values::Ints(values) => values.push(0),
            Values::Floats(values) => values.push(0.0),
            Values::Decimals(values) => values.push(0),
            Values::Bytes { offsets, .. } | Values::List { offsets, .. } => offsets.push(offsets[offsets.len() - 1]),
            Values::Struct(fields) => fields.iter_mut().flatten().for_each(Column::push_null),
        }
    }

    /// Appends NULL for a value that does not fit the column.
    #[cold]
    pub(crate) fn push_mismatch(&mut self, effort: &mut Effort) {
        self.push_null();
        effort.mismatch.get_or_insert_with(|| match &self.kind {
            Kind::List(_) => format!("{} is not a valid list", self.name),
            Kind::Struct(_) => format!("{} is not a valid record", self.name),
            scalar => format!("{} is not a valid {}", self.name, scalar.data_type()),
        });
    }

    /// Appends a value, or NULL if it cannot be converted to the column's type.
    #[inline]
    pub(crate) fn push(&mut self, value: Scalar<'_>, effort: &mut Effort) {
        let pushed = match (&mut self.values, value) {
            (Values::Ints(values), _) => integer(&self.kind, value).map(|number| values.push(number)),
            (Values::Floats(values), _) => float(value).map(|number| values.push(number)),
            (Values::Decimals(values), _) => decimal(&self.kind, value).map(|number| values.push(number)),
            (Values::Bytes { offsets, data }, Scalar::Text(text)) => append(offsets, data, text.as_bytes()),
            (Values::Bytes { offsets, data }, Scalar::Bytes(bytes)) => {
                let fits = matches!(self.kind, Kind::Bytes) || std::str::from_utf8(bytes).is_ok();
                if fits { append(offsets, data, bytes) } else { None }
            }
            (Values::Bytes { .. } | Values::List { .. } | Values::Struct(_), _) => None,
        };
        match pushed {
            Some(()) => self.valid.push(true),
            None => self.push_mismatch(effort),
        }
    }

    /// Returns the column of a list's items, to which the caller appends before it calls [`close`](Self::close).
    pub(crate) fn items(&mut self) -> Option<&mut Column> {
        match &mut self.values {
            Values::List { items, .. } => Some(items),
            _ => None,
        }
    }

    /// Returns the column of a struct's field, if the query needs it.
    #[inline]
    pub(crate) fn field(&mut self, index: usize) -> Option<&mut Column> {
        match &mut self.values {
            Values::Struct(fields) => fields.get_mut(index)?.as_mut(),
            _ => None,
        }
    }

    /// Completes the current list or struct. Fields that got no value become NULL.
    #[inline]
    pub(crate) fn close(&mut self) {
        self.valid.push(true);
        match &mut self.values {
            // The budgets keep a batch far below 2^31 items.
            Values::List { offsets, items } => offsets.push(items.len() as i32),
            Values::Struct(fields) => {
                let rows = self.valid.len();
                fields.iter_mut().flatten().filter(|field| field.len() < rows).for_each(Column::push_null);
            }
            _ => unreachable!("only lists and structs are closed"),
        }
    }

    /// Removes everything after the first `rows` rows, including an incomplete one.
    pub(crate) fn truncate(&mut self, rows: usize) {
        self.valid.truncate(rows);
        match &mut self.values {
            Values::Ints(values) => values.truncate(rows),
            Values::Floats(values) => values.truncate(rows),
            Values::Decimals(values) => values.truncate(rows),
            Values::Bytes { offsets, data } => {
                offsets.truncate(rows + 1);
                data.truncate(offsets[offsets.len() - 1] as usize);
            }
            Values::List { offsets, items } => {
                offsets.truncate(rows + 1);
                items.truncate(offsets[offsets.len() - 1] as usize);
            }
            Values::Struct(fields) => fields.iter_mut().flatten().for_each(|field| field.truncate(rows)),
        }
    }

    /// Takes the rows as an array. A struct must have all its fields.
    pub(crate) fn finish(&mut self) -> Result<ArrayRef, ArrowError> {
        let nulls = self.valid.contains(&false).then(|| NullBuffer::from(self.valid.as_slice()));
        self.valid.clear();
        let take_offsets = |offsets: &mut Vec<i32>| OffsetBuffer::new(std::mem::replace(offsets, vec![0]).into());
        let data_type = self.kind.data_type();
        Ok(match (&mut self.values, &self.kind) {
            (Values::Ints(values), Kind::Bool) => {
                Arc::new(BooleanArray::new(values.drain(..).map(|value| value != 0).collect(), nulls))
            }
            (Values::Ints(values), Kind::UInt64) => {
                Arc::new(UInt64Array::new(values.drain(..).map(i64::cast_unsigned).collect(), nulls))
            }
            (Values::Ints(values), _) if data_type.primitive_width() == Some(8) => {
                cast(&Int64Array::new(std::mem::take(values).into(), nulls), &data_type)?
            }
            (Values::Ints(values), _) => {
                cast(&Int32Array::new(values.drain(..).map(|value| value as i32).collect(), nulls), &data_type)?
            }
            (Values::Floats(values), Kind::Float32) => {
                Arc::new(Float32Array::new(values.drain(..).map(|value| value as f32).collect(), nulls))
            }
            (Values::Floats(values), _) => Arc::new(Float64Array::new(std::mem::take(values).into(), nulls)),
            (Values::Decimals(values), _) => {
                Arc::new(Decimal128Array::new(std::mem::take(values).into(), nulls).with_data_type(data_type))
            }
            (Values::Bytes { offsets, data }, Kind::Bytes) => {
                Arc::new(BinaryArray::try_new(take_offsets(offsets), std::mem::take(data).into(), nulls)?)
            }
            (Values::Bytes { offsets, data }, _) => {
                Arc::new(StringArray::try_new(take_offsets(offsets), std::mem::take(data).into(), nulls)?)
            }
            (Values::List { offsets, items }, _) => {
                let field = Arc::new(Field::new_list_field(items.kind.data_type(), true));
                Arc::new(ListArray::try_new(field, take_offsets(offsets), items.finish()?, nulls)?)
            }
            (Values::Struct(fields), kind) => {
                let arrays = fields.iter_mut().flatten().map(Column::finish).collect::<Result<_, _>>()?;
                Arc::new(StructArray::try_new(arrow_fields(kind.fields()), arrays, nulls)?)
            }
        })
    }

    /// Takes the rows of a struct as one array for each field that is wanted.
    pub(crate) fn finish_fields(&mut self) -> Result<Vec<Option<ArrayRef>>, ArrowError> {
        self.valid.clear();
        let Values::Struct(fields) = &mut self.values else { return Ok(Vec::new()) };
        fields.iter_mut().map(|field| field.as_mut().map(Column::finish).transpose()).collect()
    }
}

fn append(offsets: &mut Vec<i32>, data: &mut Vec<u8>, bytes: &[u8]) -> Option<()> {
    offsets.push(i32::try_from(data.len() + bytes.len()).ok()?);
    data.extend_from_slice(bytes);
    Some(())
}

pub(crate) fn per_second(unit: TimeUnit) -> i64 {
    match unit {
        TimeUnit::Second => 1,
        TimeUnit::Millisecond => 1_000,
        TimeUnit::Microsecond => 1_000_000,
        TimeUnit::Nanosecond => 1_000_000_000,
    }
}

fn rescale(value: i64, from: TimeUnit, to: TimeUnit) -> Option<i64> {
    match (per_second(from), per_second(to)) {
        (from, to) if from > to => Some(value.div_euclid(from / to)),
        (from, to) => value.checked_mul(to / from),
    }
}

/// Converts a value for any column that is stored as integers.
#[inline]
fn integer(kind: &Kind, value: Scalar<'_>) -> Option<i64> {
    let number = match (kind, value) {
        (Kind::Bool, Scalar::Bool(flag)) => flag.into(),
        (Kind::Bool, _) => return None,
        (Kind::UInt64, Scalar::UInt(number)) => return Some(number.cast_signed()),
        (_, Scalar::Int(number)) => number,
        (Kind::Time(to) | Kind::Timestamp { unit: to, .. }, Scalar::Time(number, from)) => rescale(number, from, *to)?,
        (_, Scalar::Time(number, _)) => number,
        (_, Scalar::Float(number)) if number.fract() == 0.0 && number.abs() < 9e15 => number as i64,
        (Kind::Date, Scalar::Text(text)) => Date32Type::parse(text)?.into(),
        (Kind::Time(unit), Scalar::Text(text)) => {
            rescale(Time64NanosecondType::parse(text)?, TimeUnit::Nanosecond, *unit)?
        }
        (Kind::Timestamp { unit, .. }, Scalar::Text(text)) => {
            let zone: datafusion::arrow::array::timezone::Tz = UTC.parse().ok()?;
            let at = string_to_datetime(&zone, text).ok()?;
            match unit {
                TimeUnit::Nanosecond => at.timestamp_nanos_opt()?,
                coarser => rescale(at.timestamp_micros(), TimeUnit::Microsecond, *coarser)?,
            }
        }
        _ => return None,
    };
    let fits = match kind {
        Kind::Int8 => i8::try_from(number).is_ok(),
        Kind::Int16 => i16::try_from(number).is_ok(),
        Kind::Int32 => i32::try_from(number).is_ok(),
        Kind::UInt64 => number >= 0,
        Kind::Date => number.unsigned_abs() < MAX_DAYS,
        Kind::Time(unit) => (0..DAY_SECONDS * per_second(*unit)).contains(&number),
        Kind::Timestamp { unit, .. } => (number / per_second(*unit) / DAY_SECONDS).unsigned_abs() < MAX_DAYS,
        _ => true,
    };
    fits.then_some(number)
}

#[inline]
fn float(value: Scalar<'_>) -> Option<f64> {
    match value {
        Scalar::Float(number) => Some(number),
        Scalar::Int(number) => Some(number as f64),
        // Java writes these as strings in JSON.
        Scalar::Text(text @ ("NaN" | "Infinity" | "-Infinity")) => text.parse().ok(),
        _ => None,
    }
}

fn decimal(kind: &Kind, value: Scalar<'_>) -> Option<i128> {
    let &Kind::Decimal { precision, scale } = kind else { return None };
    let (unscaled, from) = match value {
        Scalar::Decimal { unscaled, scale } => (unscaled, scale),
        Scalar::Int(number) => (number.into(), 0),
        Scalar::Text(text) => (values::decimal::scaled_integer(text, scale.into())?, scale),
        _ => return None,
    };
    let factor = 10_i128.checked_pow(scale.abs_diff(from).into())?;
    let number = if from <= scale {
        unscaled.checked_mul(factor)?
    } else {
        (unscaled % factor == 0).then(|| unscaled / factor)?
    };
    (number.unsigned_abs() < 10_u128.pow(precision.into())).then_some(number)
}
