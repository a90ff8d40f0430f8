//! Converts results into the types and rows of the PostgreSQL protocol.

use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use datafusion::arrow::array::{Array as _, ArrayRef, AsArray as _, BinaryArray, RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion_postgres::arrow_pg::datatypes::field_into_pg_type;
use datafusion_postgres::arrow_pg::row_encoder::RowEncoder;
use datafusion_postgres::pgwire::api::Type;
use datafusion_postgres::pgwire::api::results::{FieldFormat, FieldInfo};
use datafusion_postgres::pgwire::messages::PgWireBackendMessage as Response;
use datafusion_postgres::pgwire::messages::data::{DataRow, RowDescription};
use topic_tables::postgres::{Zone, convert, sent_type, textual_type, to_text};
use topic_tables::text;

use super::error::Refusal;
use super::wire::Formats;

/// The columns of a result as the client gets them.
pub(super) struct ResultColumns {
    schema: SchemaRef,
    fields: Vec<FieldInfo>,
}

/// The values of one column of a batch.
enum Values {
    Encoded(BinaryArray),
    Binary(ArrayRef, Box<RowEncoder>),
}

impl ResultColumns {
    pub(super) fn new(planned: &Schema, formats: &Formats) -> Result<Self, Refusal> {
        if !formats.fits(planned.fields().len()) {
            return Err(Refusal::protocol("the number of result formats is not the number of columns"));
        }
        let sendable =
            |field: &FieldRef| Field::clone(field).with_data_type(sent_type(field.data_type())).with_nullable(true);
        let schema = Arc::new(Schema::new(planned.fields().iter().map(sendable).collect::<Vec<_>>()));
        let info = |(index, field): (usize, &FieldRef)| {
            let format = if formats.is_binary(index) { FieldFormat::Binary } else { FieldFormat::Text };
            let of = match textual_type(planned.field(index).data_type()) {
                Some(of) if format == FieldFormat::Text || [Type::JSON, Type::JSONB].contains(&of) => of,
                Some(of) => return Err(Refusal::new("0A000", format!("{of} has no binary format: cast it to text"))),
                None => field_into_pg_type(field)?,
            };
            Ok(FieldInfo::new(field.name().replace('\0', ""), None, None, of, format))
        };
        let fields = schema.fields().iter().enumerate().map(info).collect::<Result<_, Refusal>>()?;
        Ok(ResultColumns { schema, fields })
    }

    pub(super) fn description(&self) -> Response {
        Response::RowDescription(RowDescription::new(self.fields.iter().map(Into::into).collect()))
    }

    pub(super) fn rows(
        &self,
        batch: &RecordBatch,
        zone: &Zone,
    ) -> Result<impl Iterator<Item = Result<DataRow, Refusal>> + use<>, Refusal> {
        let columns = batch.columns().iter().enumerate().map(|(index, array)| self.values(index, array, zone));
        let mut columns = columns.collect::<Result<Vec<_>, _>>()?;
        Ok((0..batch.num_rows()).map(move |row| {
            let mut data = BytesMut::with_capacity(16 * columns.len());
            for column in &mut columns {
                match column {
                    Values::Encoded(values) if values.is_null(row) => data.put_i32(-1),
                    Values::Encoded(values) => {
                        data.put_i32(values.value_length(row));
                        data.put_slice(values.value(row));
                    }
                    Values::Binary(values, encoder) => {
                        let encoded = encoder.next_row().expect("it has the batch's rows")?;
                        // The encoder sends a NULL interval as zero.
                        if values.is_null(row) { data.put_i32(-1) } else { data.put(encoded.data) }
                    }
                }
            }
            Ok(DataRow::new(data, columns.len() as i16))
        }))
    }

    fn values(&self, index: usize, array: &ArrayRef, zone: &Zone) -> Result<Values, Refusal> {
        let (field, info) = (self.schema.field(index), &self.fields[index]);
        Ok(Values::Encoded(match (field.data_type(), info.format()) {
            // The first byte is the version of the format.
            (_, FieldFormat::Binary) if *info.datatype() == Type::JSONB => {
                to_text(array, zone)?.iter().map(|text| text.map(|text| format!("\x01{text}"))).collect()
            }
            (DataType::Utf8, _) if array.data_type().is_nested() && *info.datatype() == Type::TEXT => {
                text::to_text(array)?.into()
            }
            (DataType::Utf8, _) | (_, FieldFormat::Text) => to_text(array, zone)?.into(),
            // The encoder has only 28 digits.
            (DataType::Decimal128(..), _) => to_text(array, zone)?.iter().map(|text| text.map(numeric)).collect(),
            _ if *info.datatype() == Type::NUMERIC_ARRAY => {
                let lists = convert(array, &DataType::new_list(DataType::Utf8, true), zone)?;
                lists.as_list::<i32>().iter().map(|list| list.map(|texts| numeric_array(texts.as_string()))).collect()
            }
            (sent, _) => {
                let schema = Arc::new(Schema::new(vec![field.clone()]));
                let batch = RecordBatch::try_new(schema, vec![convert(array, sent, zone)?])?;
                return Ok(Values::Binary(
                    batch.column(0).clone(),
                    Box::new(RowEncoder::new(batch, Arc::new(vec![info.clone()]))),
                ));
            }
        }))
    }
}

/// Returns the number of dimensions, whether an element is NULL, the elements' type, the length and lower bound of each
/// dimension, and each element after its size.
fn numeric_array(texts: &StringArray) -> Vec<u8> {
    let head =
        [u32::from(!texts.is_empty()), u32::from(texts.null_count() > 0), Type::NUMERIC.oid(), texts.len() as u32, 1];
    let mut bytes: Vec<u8> = head[..3 + 2 * head[0] as usize].iter().flat_map(|word| word.to_be_bytes()).collect();
    for element in texts.iter().map(|text| text.map(numeric)) {
        bytes.put_i32(element.as_ref().map_or(-1, |element| element.len() as i32));
        bytes.extend(element.unwrap_or_default());
    }
    bytes
}

/// Returns a binary `numeric`: the number of digits, the weight of the first, the sign, the scale, and the digits in
/// base 10 000.
fn numeric(text: &str) -> Vec<u8> {
    let (sign, text) = text.strip_prefix('-').map_or((0, text), |digits| (0x4000, digits));
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let (before, after) = (whole.len().next_multiple_of(4), fraction.len().next_multiple_of(4));
    let value = |group: &[u8]| group.iter().fold(0, |sum, digit| sum * 10 + i16::from(digit - b'0'));
    let digits: Vec<i16> = format!("{whole:0>before$}{fraction:0<after$}").as_bytes().chunks(4).map(value).collect();
    let end = digits.iter().rposition(|digit| *digit != 0).map_or(0, |last| last + 1);
    let start = digits.iter().position(|digit| *digit != 0).unwrap_or(0);
    let head = [(end - start) as i16, before as i16 / 4 - 1 - start as i16, sign, fraction.len() as i16];
    head.iter().chain(&digits[start..end]).flat_map(|word| word.to_be_bytes()).collect()
}
