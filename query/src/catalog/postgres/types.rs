//! The PostgreSQL data types that the catalog lists, with the identifiers of `pg_type.dat`.

use datafusion::arrow::datatypes::DataType;
use model::TableId;

/// A row of `pg_type`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PgType {
    pub oid: i64,
    /// The internal name, such as `int8`.
    pub name: &'static str,
    /// The name in SQL, such as `bigint`.
    pub sql_name: &'static str,
    /// Size in bytes, or -1 if it varies.
    pub length: i64,
    /// The type of arrays of this type.
    pub array_oid: i64,
}

impl PgType {
    /// Returns the value of `typcategory`.
    pub(crate) fn category(self) -> &'static str {
        match self.name {
            "bool" => "B",
            "bytea" | "uuid" => "U",
            "char" => "Z",
            "text" | "varchar" | "bpchar" | "name" => "S",
            "date" | "time" | "timestamp" | "timestamptz" => "D",
            "interval" => "T",
            _ => "N",
        }
    }

    /// Returns the value of `typbyval`.
    pub(crate) fn is_by_value(self) -> bool {
        (1..=8).contains(&self.length)
    }

    /// Returns the name of the function that ends in `in`, `out`, `recv` or `send`.
    pub(crate) fn io_function(self, suffix: &str) -> String {
        let has_underscore =
            matches!(self.category(), "D" | "T") || matches!(self.name, "numeric" | "uuid");
        let separator = if has_underscore { "_" } else { "" };
        format!("{}{separator}{suffix}", self.name)
    }
}

const fn pg_type(
    oid: i64,
    name: &'static str,
    sql_name: &'static str,
    length: i64,
    array_oid: i64,
) -> PgType {
    PgType {
        oid,
        name,
        sql_name,
        length,
        array_oid,
    }
}

const BOOL: PgType = pg_type(16, "bool", "boolean", 1, 1000);
const INT8: PgType = pg_type(20, "int8", "bigint", 8, 1016);
const TEXT: PgType = pg_type(25, "text", "text", -1, 1009);
const FLOAT8: PgType = pg_type(701, "float8", "double precision", 8, 1022);
const TIMESTAMPTZ: PgType = pg_type(1184, "timestamptz", "timestamp with time zone", 8, 1185);
const NUMERIC: PgType = pg_type(1700, "numeric", "numeric", -1, 1231);

/// The types that columns, results and parameters can have.
pub(crate) const TYPES: [PgType; 20] = [
    BOOL,
    pg_type(17, "bytea", "bytea", -1, 1001),
    pg_type(18, "char", "\"char\"", 1, 1002),
    pg_type(19, "name", "name", 64, 1003),
    INT8,
    pg_type(21, "int2", "smallint", 2, 1005),
    pg_type(23, "int4", "integer", 4, 1007),
    TEXT,
    pg_type(26, "oid", "oid", 4, 1028),
    pg_type(700, "float4", "real", 4, 1021),
    FLOAT8,
    pg_type(1042, "bpchar", "character", -1, 1014),
    pg_type(1043, "varchar", "character varying", -1, 1015),
    pg_type(1082, "date", "date", 4, 1182),
    pg_type(1083, "time", "time without time zone", 8, 1183),
    pg_type(1114, "timestamp", "timestamp without time zone", 8, 1115),
    TIMESTAMPTZ,
    pg_type(1186, "interval", "interval", 16, 1187),
    NUMERIC,
    pg_type(2950, "uuid", "uuid", 16, 2951),
];

/// The object identifier of the first of the [`io_functions`]. PostgreSQL leaves this range unused.
const FIRST_FUNCTION_OID: i64 = 9_000;

/// Returns the identifiers and names of the input and output functions of all types and of arrays.
pub(crate) fn io_functions() -> impl Iterator<Item = (i64, String)> {
    let names = ["in", "out", "recv", "send"]
        .into_iter()
        .flat_map(|suffix| {
            let names = TYPES.map(|pg_type| pg_type.io_function(suffix));
            names.into_iter().chain([format!("array_{suffix}")])
        });
    (FIRST_FUNCTION_OID..).zip(names)
}

/// Returns the type of a column of a table or view. A list is reported as text.
pub(crate) fn column_type(data_type: &DataType) -> PgType {
    let name = match data_type {
        DataType::Boolean => "bool",
        DataType::Int8 | DataType::UInt8 | DataType::Int16 => "int2",
        DataType::Int32 => "int4",
        DataType::Int64 | DataType::UInt16 | DataType::UInt32 => "int8",
        DataType::UInt64 | DataType::Decimal128(_, 0..) => "numeric",
        DataType::Float32 => "float4",
        _ if data_type.is_numeric() => "float8",
        _ if sql::session_zone::is_wall_clock(data_type) => "timestamp",
        DataType::Timestamp(..) => "timestamptz",
        DataType::Date32 | DataType::Date64 => "date",
        DataType::Time32(_) | DataType::Time64(_) => "time",
        DataType::Interval(_) | DataType::Duration(_) => "interval",
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView => "bytea",
        _ => "text",
    };
    let mut types = TYPES.into_iter();
    types.find(|pg_type| pg_type.name == name).unwrap_or(TEXT)
}

/// The lowest object identifier of a user-defined object (`FirstNormalObjectId`).
pub(crate) const FIRST_USER_OID: i64 = 16_384;

/// Returns the object identifier of a table or a materialized view.
pub(crate) fn table_oid(table: TableId) -> i64 {
    FIRST_USER_OID + i64::from(table.0)
}
