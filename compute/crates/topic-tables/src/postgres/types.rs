//! The types that clients see, in results and in `information_schema`.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray as _, StringArray};
use datafusion::arrow::datatypes::DataType::{self, Decimal128, List, Struct, Utf8};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, Result, ScalarValue};
use datafusion::logical_expr::{Case, Expr, LogicalPlan, Projection, col, lit};
use datafusion_postgres::arrow_pg::datatypes::into_pg_type;
use datafusion_postgres::pgwire::api::Type;

use super::casts::{INTERVAL, TIME, TIMESTAMP, strict, timestamptz};
use super::json::Json;
use super::kernel::{each, kernel};
use super::numeric::is_numeric;
use crate::text::is_text;

/// What PostgreSQL has no type for is sent as text, and nested values as JSON.
pub fn sent_type(planned: &DataType) -> DataType {
    match planned {
        DataType::Dictionary(_, values) => sent_type(values),
        _ if is_numeric(planned) => Decimal128(38, 0),
        // The encoder would announce two bytes and send one.
        DataType::Int8 => DataType::Int16,
        DataType::FixedSizeBinary(_) => DataType::Binary,
        List(items) => match sent_type(items.data_type()) {
            List(_) => Utf8,
            Utf8 if !is_text(items.data_type()) && !items.data_type().is_null() => Utf8,
            DataType::Timestamp(_, zone) => DataType::new_list(zone.map_or(TIMESTAMP, |_| timestamptz()), true),
            DataType::Time32(_) | DataType::Time64(_) => DataType::new_list(TIME, true),
            item => DataType::new_list(item, true),
        },
        DataType::Duration(_) => INTERVAL,
        Decimal128(..) | DataType::Boolean | DataType::Float32 | DataType::Float64 => planned.clone(),
        other if other.is_integer() || other.is_temporal() || other.is_binary() => other.clone(),
        _ => Utf8,
    }
}

/// Returns the type of values that are sent as their text, but are not `text`.
pub fn textual_type(planned: &DataType) -> Option<Type> {
    match (planned, Json::of(planned)) {
        (_, Some(Json::Plain)) => Some(Type::JSON),
        (_, Some(Json::Binary)) => Some(Type::JSONB),
        (List(items), _) => match textual_type(items.data_type())? {
            Type::JSON => Some(Type::JSON_ARRAY),
            Type::JSONB => Some(Type::JSONB_ARRAY),
            Type::RECORD => Some(Type::RECORD_ARRAY),
            _ => None,
        },
        _ => is_row(planned).then_some(Type::RECORD),
    }
}

/// DataFusion names the fields of `(a, b)` and `ROW(a, b)` by their positions.
pub(super) fn is_row(of: &DataType) -> bool {
    let Struct(fields) = of else { return false };
    !fields.is_empty() && fields.iter().enumerate().all(|(index, field)| *field.name() == format!("c{index}"))
}

/// Gives `information_schema.columns` the standard's names and sizes of types, and positions that count from 1.
pub(crate) fn with_standard_columns(plan: LogicalPlan) -> Result<LogicalPlan> {
    let by_type = |numbers: [Option<u64>; 4], other: Expr| {
        let names = ["Int32", "Int64", "Float32", "Float64"].map(|name| Box::new(lit(name)));
        let cases = names.into_iter().zip(numbers.map(|number| Box::new(lit(ScalarValue::UInt64(number))))).collect();
        Expr::Case(Case::new(Some(Box::new(col("data_type"))), cases, Some(Box::new(other))))
    };
    let standard = |column: Column| {
        let value = Expr::Column(column.clone());
        let value = match column.name() {
            "ordinal_position" => value + lit(1_u64),
            "data_type" => kernel("type_name", vec![value], Utf8, |arrays| {
                let name = |arrow: &str| Ok(standard_name(&sent_type(&arrow.parse().unwrap_or(Utf8))));
                Ok(Arc::new(each::<_, _, StringArray>(strict(&arrays[0], &Utf8)?.as_string::<i32>(), name)?))
            }),
            "numeric_precision" => by_type([32, 64, 24, 53].map(Some), value),
            "numeric_precision_radix" => by_type([Some(2); 4], value),
            "numeric_scale" => by_type([Some(0), Some(0), None, None], value),
            _ => return value,
        };
        value.alias_qualified(column.relation, column.name)
    };
    let correct = |node: LogicalPlan| match &node {
        LogicalPlan::TableScan(scan)
            if (scan.table_name.schema(), scan.table_name.table()) == (Some("information_schema"), "columns") =>
        {
            let columns = node.schema().columns().into_iter().map(standard).collect();
            Ok(Transformed::yes(LogicalPlan::Projection(Projection::try_new(columns, Arc::new(node))?)))
        }
        _ => Ok(Transformed::no(node)),
    };
    Ok(plan.transform_up_with_subqueries(correct)?.data)
}

fn standard_name(sent: &DataType) -> String {
    let of = into_pg_type(sent).unwrap_or(Type::TEXT);
    let name = match of.name() {
        "bool" => "boolean",
        "int2" => "smallint",
        "int4" => "integer",
        "int8" => "bigint",
        "float4" => "real",
        "float8" => "double precision",
        "time" => "time without time zone",
        "timestamp" => "timestamp without time zone",
        "timestamptz" => "timestamp with time zone",
        name if name.starts_with('_') => "ARRAY",
        name => name,
    };
    name.to_owned()
}
