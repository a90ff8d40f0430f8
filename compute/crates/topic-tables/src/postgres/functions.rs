//! Plans the functions that DataFusion lacks, or that have another meaning there.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use datafusion::arrow::array::{AsArray as _, StringArray};
use datafusion::arrow::compute::kernels::length::length;
use datafusion::arrow::datatypes::DataType::{
    self, Binary, Date32, Decimal128, Duration, Float64, Int32, Int64, Interval, Time32, Time64, Timestamp, Utf8,
};
use datafusion::arrow::datatypes::{Int64Type, IntervalMonthDayNanoType, TimeUnit};
use datafusion::common::{Result, ScalarValue, exec_err, plan_err};
use datafusion::functions::expr_fn as built_in;
use datafusion::logical_expr::{Expr, Operator, cast, lit, when};
use datafusion_postgres::datafusion_pg_catalog::pg_catalog::quote_ident_udf::create_quote_ident_udf;

use super::arithmetic::{age, floats};
use super::casts::{DURATION, INTERVAL, TIME, TIMESTAMP, convert, from_micros, micros, strict, timestamptz};
use super::comparisons::By;
use super::json::Json;
use super::kernel::{each, kernel, pairwise};
use super::numeric::{have_own_scales, is_number, is_numeric, negated, numeric_type};
use super::operators::{Scope, constant, narrow, scale, take};
use super::output::to_text;
use super::patterns::{self, format_number, format_time, parse_time, similar_to};
use super::regexes;
use super::zone::{DAY_MICROS, Zone};
use crate::text::is_text;

/// DataFusion's functions that have a rule here.
#[rustfmt::skip]
pub(super) const ADAPTED: &[&str] = &[
    "abs", "acos", "acosh", "array_agg", "array_append", "array_cat", "array_dims", "array_length", "array_ndims",
    "array_position", "array_prepend", "array_remove", "array_replace", "array_to_string", "asin", "atanh", "avg",
    "cardinality", "coalesce", "concat", "concat_ws", "corr", "covar_pop", "covar_samp", "date_bin", "date_part",
    "date_trunc", "dense_rank", "div", "encode", "exp", "factorial", "greatest", "initcap", "lag", "lead", "least",
    "length", "ln", "log", "log10", "lower", "make_date", "max", "min", "nth_value", "ntile", "nullif",
    "percentile_cont", "pow", "power", "quote_ident", "rank", "regexp_count", "regexp_instr", "regexp_like",
    "regexp_match", "regexp_replace", "regr_avgx", "regr_avgy", "regr_intercept", "regr_r2", "regr_slope", "regr_sxx",
    "regr_sxy", "regr_syy", "round", "row_number", "sign", "sqrt", "stddev", "stddev_pop", "stddev_samp", "string_agg",
    "sum", "to_char", "to_date", "to_hex", "to_timestamp", "trunc", "upper", "var_pop", "var_samp", "width_bucket",
];

/// The functions that exist only here.
pub(super) const ADDED: &[&str] = &["age", "ceiling", "date", "format", "mod", "only_row", "quote_literal", "timezone"];

/// DataFusion's type for a sum of decimals with the 19 digits of `bigint`.
const BIGINT_SUM: DataType = Decimal128(29, 0);

impl Scope<'_> {
    /// Returns `None` if the call stays, possibly with other arguments.
    pub(super) fn function(&self, name: &str, arguments: &mut [Expr]) -> Result<Option<Expr>> {
        let types = arguments.iter().map(|argument| self.type_of(argument)).collect::<Result<Vec<_>>>()?;
        let to = |argument: &mut Expr, to: &DataType| self.cast(take(argument), to);
        if let Some(result) = self.numeric_function(name, arguments, &types)? {
            return Ok(Some(result));
        }
        Ok(Some(match (name, &mut *arguments) {
            ("greatest" | "least", all) => return self.extreme(name, all),
            ("nullif", [value, other]) => {
                if scale(&types[1]) > scale(&types[0]) && types[0] != DataType::Float32 {
                    self.unify_choices(&mut [&mut *value, &mut *other])?;
                } else if types[0] != DataType::Float32 {
                    self.unify(&mut [&mut *value, &mut *other])?;
                }
                if types[0] != DataType::Float32 && !self.needs_key(By::Equality, value) {
                    return Ok(None);
                }
                when(self.binary(value.clone(), Operator::IsDistinctFrom, take(other))?, take(value)).end()?
            }
            (_, [value]) if let Some(json) = Json::named(name) => to(value, &json.data_type())?,
            ("negate", [x]) if is_numeric(&types[0]) => negated(take(x)),
            ("negate", [x]) => Expr::Negative(Box::new(take(x))),
            ("recursive", [x, _]) if types[1].is_decimal() || is_numeric(&types[1]) => to(x, &numeric_type())?,
            ("recursive", [x, _]) if types[1].is_floating() => to(x, &types[1])?,
            ("recursive", [x, ..]) if types[0].is_decimal() => to(x, &numeric_type())?,
            ("first" | "recursive", [first, ..]) => take(first),
            ("only_row", [value, count]) => kernel(name, vec![take(value), take(count)], types[0].clone(), |arrays| {
                match arrays[1].as_primitive::<Int64Type>().iter().any(|count| count > Some(1)) {
                    true => exec_err!("more than one row returned by a subquery used as an expression"),
                    false => Ok(arrays[0].clone()),
                }
            }),
            ("constant_array", _) if !have_own_scales(&types) && !types.iter().any(is_numeric) => return Ok(None),
            ("array" | "constant_array" | "coalesce", all) => {
                return self.unify_choices(&mut all.iter_mut().collect::<Vec<_>>()).map(|()| None);
            }

            ("sum_result", [sum]) => {
                let is_decimal = |column| self.type_of(&Expr::Column(column)).is_ok_and(|of| of.is_decimal());
                let has_decimals = sum.column_refs().into_iter().cloned().any(is_decimal);
                if types[0] == BIGINT_SUM && !has_decimals { to(sum, &Int64)? } else { take(sum) }
            }
            ("mod", [a, b]) => self.binary(take(a), Operator::Modulo, take(b))?,
            ("round", [x]) if types[0].is_floating() => floats("round", vec![take(x)], |x, _| x.round_ties_even()),
            ("round" | "trunc", [x]) if types[0].is_integer() => to(x, &Float64)?,
            ("round" | "trunc", [x, places @ ..]) if scale(&types[0]).is_some() => {
                let places = match places {
                    [] => 0,
                    [Expr::Literal(ScalarValue::Int64(Some(places @ 0..=38)), _)] => *places,
                    _ => return Ok(None),
                };
                let is_cut = name == "trunc" && types[0].is_decimal();
                let x = if is_cut { built_in::trunc(vec![take(x), lit(places)]) } else { take(x) };
                self.cast(x, &Decimal128(38, places as i8))?
            }
            ("ceiling" | "floor", [x]) => {
                let whole = if name == "floor" { built_in::floor(take(x)) } else { built_in::ceil(take(x)) };
                if types[0].is_decimal() { self.cast(whole, &Decimal128(38, 0))? } else { whole }
            }
            ("acos", [x]) => floats("acos", vec![to(x, &Float64)?], |x, _| x.acos()),
            ("asin", [x]) => floats("asin", vec![to(x, &Float64)?], |x, _| x.asin()),
            ("acosh", [x]) => floats("acosh", vec![to(x, &Float64)?], |x, _| x.acosh()),
            ("atanh", [x]) => floats("atanh", vec![to(x, &Float64)?], |x, _| x.atanh()),
            ("exp", [x]) => floats("exp", vec![to(x, &Float64)?], |x, _| x.exp()),
            ("ln", [x]) => floats("ln", vec![to(x, &Float64)?], |x, _| x.ln()),
            ("log" | "log10", [x]) => floats("log10", vec![to(x, &Float64)?], |x, _| x.log10()),
            ("log", [base, x]) => {
                floats("log", vec![to(base, &Float64)?, to(x, &Float64)?], |base, x| x.log10() / base.log10())
            }
            ("pow" | "power", [x, exponent]) => {
                floats("power", vec![to(x, &Float64)?, to(exponent, &Float64)?], f64::powf)
            }
            ("width_bucket", [value, start, end, _]) => return self.unify(&mut [value, start, end]).map(|()| None),
            _ => return self.text_function(name, arguments, &types),
        }))
    }

    fn text_function(&self, name: &str, arguments: &mut [Expr], types: &[DataType]) -> Result<Option<Expr>> {
        let to = |argument: &mut Expr, to: &DataType| self.cast(take(argument), to);
        Ok(Some(match (name, &mut *arguments) {
            ("concat" | "concat_ws", all) => {
                for (argument, of) in all.iter_mut().zip(types) {
                    *argument = if is_text(of) { take(argument) } else { self.printed(take(argument)) };
                }
                return Ok(None);
            }
            ("format", [pattern, values @ ..]) if let Some(pattern) = constant(pattern) => {
                self.format(pattern, values)?
            }
            ("quote_literal", [text]) => map_text(name, to(text, &Utf8)?, |text| {
                let prefix = if text.contains('\\') { "E" } else { "" };
                Ok(format!("{prefix}'{}'", text.replace('\'', "''").replace('\\', "\\\\")))
            }),
            ("quote_ident", [text]) => {
                let quoted = map_text("quoted", text.clone(), |text| Ok(format!("\"{}\"", text.replace('"', "\"\""))));
                let has_capitals = built_in::lower(text.clone()).not_eq(text.clone());
                when(has_capitals, quoted).otherwise(create_quote_ident_udf().call(vec![take(text)]))?
            }
            ("length", [bytes]) if types[0].is_binary() => {
                kernel("bytes", vec![take(bytes)], Int32, |arrays| strict(&length(&arrays[0])?, &Int32))
            }
            ("to_hex", [number]) => {
                narrow(number);
                let mask = if self.type_of(number)? == Int32 { i64::from(u32::MAX) } else { -1 };
                built_in::to_hex(to(number, &Int64)? & lit(mask))
            }
            ("like_escape", [pattern, escape]) => {
                let escape = constant(escape).and_then(|text| text.chars().next());
                map_text(&format!("like[{escape:?}]"), take(pattern), move |text| Ok(patterns::like(text, escape)))
            }
            ("regex", [pattern]) => regexes::translated(vec![take(pattern), lit("")]),
            (_, all) if name.starts_with("regexp_") => self.regex_function(name, all, types)?,
            ("similar_to", [pattern]) => map_text(name, take(pattern), |pattern| Ok(similar_to(pattern))),
            ("substring", all @ [_, _]) if is_text(&types[1]) => self.regex_function(name, all, types)?,
            ("upper", [text]) => map_text(name, to(text, &Utf8)?, |text| Ok(text.chars().map(upper).collect())),
            ("lower", [text]) => map_text(name, to(text, &Utf8)?, |text| Ok(text.chars().map(lower).collect())),
            ("initcap", [text]) => map_text(name, to(text, &Utf8)?, |text| {
                let pairs = text.chars().zip(" ".chars().chain(text.chars()));
                Ok(pairs.map(|(one, before)| if before.is_alphanumeric() { lower(one) } else { upper(one) }).collect())
            }),
            ("encode", [bytes, format]) if constant(format) == Some("base64") => {
                kernel("base64", vec![take(bytes)], Utf8, |arrays| {
                    let lines = |bytes: &[u8]| {
                        let line =
                            |part: &[u8]| BASE64_STANDARD.encode(part) + if part.len() == 57 { "\n" } else { "" };
                        Ok(bytes.chunks(57).map(line).collect::<String>())
                    };
                    Ok(Arc::new(each::<_, _, StringArray>(strict(&arrays[0], &Binary)?.as_binary::<i32>(), lines)?))
                })
            }
            ("to_char", [number, pattern])
                if is_number(&types[0])
                    && let Some(pattern) = constant(pattern) =>
            {
                let pattern = pattern.to_ascii_uppercase();
                let places = pattern.split_once(['.', 'D']).map_or(0, |(_, places)| places.len().min(38));
                let number = match types[0].is_floating() {
                    true => map_text(&format!("places[{places}]"), to(number, &Float64)?, move |text| {
                        Ok(format!("{:.places$}", text.parse().unwrap_or(f64::NAN)))
                    }),
                    false => to(number, &Decimal128(38, places as i8))?,
                };
                map_text(&format!("to_char[{pattern}]"), number, move |number| format_number(number, &pattern))
            }
            _ => return self.array_function(name, arguments, types),
        }))
    }

    pub(super) fn time_function(&self, name: &str, arguments: &mut [Expr], types: &[DataType]) -> Result<Option<Expr>> {
        let to = |argument: &mut Expr, to: &DataType| self.cast(take(argument), to);
        let within = |zone: &str| Zone::parse_in_expression(zone).map(|zone| Scope { schema: self.schema, zone });
        let is_strftime = |pattern: &Expr| constant(pattern).is_some_and(|pattern| pattern.contains('%'));
        let zone = self.zone.clone();
        Ok(Some(match (name, arguments) {
            ("date", [time]) => to(time, &Date32)?,
            ("make_date", [year, month, day]) => {
                // The year before 1 is -1 for PostgreSQL, and 0 for Arrow.
                let mut year = floats("make_date", vec![to(year, &Int32)?], |year, _| match year {
                    0.0 => f64::NAN,
                    ..0.0 => year + 1.0,
                    _ => year,
                });
                built_in::make_date(to(&mut year, &Int32)?, to(month, &Int32)?, to(day, &Int32)?)
            }
            ("age", [end, start]) => age(to(end, &TIMESTAMP)?, to(start, &TIMESTAMP)?),
            ("age", [start]) => age(self.cast(built_in::now(), &Date32)?, to(start, &TIMESTAMP)?),
            ("precision", [time, Expr::Literal(ScalarValue::Int64(Some(places)), _)]) => {
                let (unit, of) = (10_i64.pow(6 - (*places).clamp(0, 6) as u32), types[0].clone());
                if !matches!(of, TIME | Timestamp(TimeUnit::Microsecond, _)) {
                    return Ok(Some(take(time)));
                }
                kernel(format!("precision[{places}]"), vec![take(time)], of.clone(), move |arrays| {
                    let rounded = |time: i64| time.saturating_add(unit / 2).div_euclid(unit).saturating_mul(unit);
                    from_micros(micros(&arrays[0])?.unary(rounded), &of)
                })
            }
            ("timezone", [zone, time]) => {
                let is_local = matches!(types[1], Timestamp(_, None));
                let (from, of) = if is_local { (TIMESTAMP, timestamptz()) } else { (timestamptz(), TIMESTAMP) };
                if let Some(zone) = constant(zone) {
                    return within(zone)?.cast(to(time, &from)?, &of).map(Some);
                } else if types[0].is_temporal() {
                    return plan_err!("a time zone must be a name such as 'Europe/Berlin'");
                }
                let shift = if is_local { Zone::instant } else { Zone::local };
                kernel(name, vec![to(zone, &Utf8)?, to(time, &from)?], of.clone(), move |arrays| {
                    let (zones, times) = (strict(&arrays[0], &Utf8)?, micros(&arrays[1])?);
                    let shifted = |zone, time| shift(&Zone::parse_in_expression(zone)?, time);
                    from_micros(pairwise(zones.as_string::<i32>(), &times, shifted)?, &of)
                })
            }
            ("date_trunc", [unit, time]) if matches!(types[1], Date32 | Timestamp(_, Some(_))) => {
                self.truncated(take(unit), to(time, &timestamptz())?)?
            }
            ("date_trunc", [unit, time, zone]) if let Some(zone) = constant(zone) => {
                within(zone)?.truncated(take(unit), to(time, &timestamptz())?)?
            }
            ("date_bin", [_, time, origin]) => return self.unify(&mut [time, origin]).map(|()| None),
            ("extract" | "date_part", [field, time]) if types[1].is_temporal() => {
                let Some(field) = constant(field) else { return plan_err!("the field of {name} must be a constant") };
                let value = self.extract(field.to_ascii_lowercase().trim_matches('\''), take(time), &types[1])?;
                if name == "extract" { value } else { self.cast(value, &Float64)? }
            }
            ("to_char" | "to_date" | "to_timestamp", [_, pattern]) if is_strftime(pattern) => return Ok(None),
            ("to_char", [_, pattern]) if constant(pattern) == Some("") => lit(ScalarValue::Utf8(None)),
            ("to_char", [time, pattern]) if matches!(types[0], Date32 | Timestamp(..) | DataType::Null) => {
                let zone = if let Timestamp(_, None) = types[0] { Zone::default() } else { zone };
                let time = if let Timestamp(..) = types[0] { take(time) } else { to(time, &timestamptz())? };
                kernel(name, vec![time, take(pattern)], Utf8, move |arrays| {
                    let (times, patterns) = (micros(&arrays[0])?, strict(&arrays[1], &Utf8)?);
                    let text = |time, pattern| format_time(zone.local(time)?, zone.offset(time)?, pattern);
                    Ok(Arc::new(pairwise::<_, _, _, StringArray>(&times, patterns.as_string::<i32>(), text)?))
                })
            }
            ("to_char", _) => {
                return plan_err!("to_char takes a date, a timestamp, or a number and a constant pattern");
            }
            ("to_date" | "to_timestamp", [text, pattern]) => {
                let of = if name == "to_date" { Date32 } else { timestamptz() };
                kernel(name, vec![take(text), take(pattern)], of.clone(), move |arrays| {
                    let (texts, patterns) = (strict(&arrays[0], &Utf8)?, strict(&arrays[1], &Utf8)?);
                    let times = pairwise(texts.as_string::<i32>(), patterns.as_string::<i32>(), parse_time)?;
                    convert(&from_micros(times, &TIMESTAMP)?, &of, &zone)
                })
            }
            ("to_timestamp", [seconds]) if is_number(&types[0]) => {
                cast(self.cast(to(seconds, &Float64)? * lit(1e6), &Int64)?, timestamptz())
            }
            _ if ADDED.contains(&name) => return plan_err!("{name} is not supported with these arguments"),
            _ => return Ok(None),
        }))
    }

    /// Below a day, the result keeps the offset of `time`, so the two hours at the end of summer time stay apart.
    fn truncated(&self, unit: Expr, time: Expr) -> Result<Expr> {
        if self.zone.is_utc() {
            return Ok(built_in::date_trunc(unit, time));
        }
        let (unit, zone) = (self.cast(unit, &Utf8)?, self.zone.clone());
        let local = built_in::date_trunc(unit.clone(), self.cast(time.clone(), &TIMESTAMP)?);
        Ok(kernel("truncated", vec![unit, time, local], timestamptz(), move |arrays| {
            // DataFusion accepts only a constant unit.
            let units = strict(&arrays[0], &Utf8)?;
            let unit = units.as_string::<i32>().iter().flatten().next().unwrap_or_default().to_ascii_lowercase();
            let is_short = ["second", "minute", "hour"].iter().any(|short| unit.contains(short));
            let instant =
                |time, local: i64| if is_short { Ok(local - zone.offset(time)?) } else { zone.instant(local) };
            from_micros(pairwise(&micros(&arrays[1])?, &micros(&arrays[2])?, instant)?, &timestamptz())
        }))
    }

    fn extract(&self, field: &str, time: Expr, of: &DataType) -> Result<Expr> {
        let (with_fields, with_count) = match of {
            Interval(_) | Duration(_) => (INTERVAL, DURATION),
            Time32(_) | Time64(_) => (TIME, TIME),
            Timestamp(_, Some(_)) => (TIMESTAMP, timestamptz()),
            _ => (TIMESTAMP, TIMESTAMP),
        };
        let part =
            |field: &str| self.cast(time.clone(), &with_fields).map(|time| built_in::date_part(lit(field), time));
        let of_minute = || match with_fields {
            INTERVAL => Ok(kernel("microseconds", vec![self.cast(time.clone(), &INTERVAL)?], Int64, |arrays| {
                let intervals = arrays[0].as_primitive::<IntervalMonthDayNanoType>();
                Ok(Arc::new(intervals.unary::<_, Int64Type>(|one| one.nanoseconds / 1000 % 60_000_000)))
            })),
            _ => part("microsecond"),
        };
        let (count, places) = match field {
            "epoch" if *of == Date32 => (cast(cast(time.clone(), Int32), Int64) * lit(86_400_i64), 0),
            "epoch" => {
                let count = cast(self.cast(time.clone(), &with_count)?, Int64);
                // A year counts as 365.25 days here, which is 5.25 more than twelve months.
                (if let Interval(_) = of { count + part("year")? * lit(DAY_MICROS * 21 / 4) } else { count }, 6)
            }
            "second" | "seconds" | "sec" | "secs" | "s" => (of_minute()?, 6),
            "millisecond" | "milliseconds" | "msec" | "ms" => (of_minute()?, 3),
            "microsecond" | "microseconds" | "usec" | "us" => (of_minute()?, 0),
            "year" | "isoyear" if with_fields == TIMESTAMP => {
                let year = floats("year", vec![part(field)?], |year, _| if year > 0.0 { year } else { year - 1.0 });
                return self.cast(cast(year, Int32), &Decimal128(10, 0));
            }
            _ => return self.cast(part(field)?, &Decimal128(10, 0)),
        };
        self.binary(count, Operator::Multiply, lit(ScalarValue::Decimal128(Some(1), 6, places)))
    }

    fn format(&self, mut pattern: &str, values: &mut [Expr]) -> Result<Expr> {
        let (mut parts, mut values) = (Vec::new(), values.iter_mut());
        while let Some((plain, rest)) = pattern.split_once('%') {
            let value = match rest.chars().next() {
                Some('%') => lit("%"),
                Some('s') if let Some(value) = values.next() => self.printed(take(value)),
                _ => return plan_err!("format supports only %% and %s, and needs a value for each %s"),
            };
            parts.extend([lit(plain), value]);
            pattern = &rest[1..];
        }
        parts.push(lit(pattern));
        Ok(built_in::concat(parts))
    }

    /// Unlike a cast to text, this gives `t` and `f` for booleans.
    fn printed(&self, value: Expr) -> Expr {
        let zone = self.zone.clone();
        kernel("printed", vec![value], Utf8, move |arrays| Ok(Arc::new(to_text(&arrays[0], &zone)?)))
    }
}

/// A letter stays one letter, so `ß` has no capital.
fn upper(letter: char) -> char {
    Some(letter.to_uppercase()).filter(|all| all.len() == 1).and_then(|mut all| all.next()).unwrap_or(letter)
}

fn lower(letter: char) -> char {
    letter.to_lowercase().next().unwrap_or(letter)
}

fn map_text(name: &str, text: Expr, compute: impl Fn(&str) -> Result<String> + Send + Sync + 'static) -> Expr {
    kernel(name, vec![text], Utf8, move |arrays| {
        Ok(Arc::new(each::<_, _, StringArray>(strict(&arrays[0], &Utf8)?.as_string::<i32>(), &compute)?))
    })
}
