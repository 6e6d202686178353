//! The metadata commands of Flight SQL. Their result schemas are fixed by `FlightSql.proto`.
//!
//! There is one catalog. Its schemas are the databases that the token may read, with the call's own
//! database under the name `iox`.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{DataType, Field, Schema};
use arrow_flight::error::FlightError;
use arrow_flight::sql::metadata::{SqlInfoData, SqlInfoDataBuilder};
use arrow_flight::sql::{Command, SqlInfo, SqlSupportedCaseSensitivity, SqlSupportedTransaction};
use query::client_session::SchemaListing;
use tonic::Status;

use super::results::{query_status, wire_schema};
use super::statement::Caller;
use super::{Result, unsupported};

/// The name of the catalog, as in `information_schema`.
const CATALOG: &str = "alluvium";
const TABLE: &str = "TABLE";
const VIEW: &str = "VIEW";

/// Returns the result of a metadata command.
pub(super) async fn fetch(caller: &Caller, command: Command) -> Result<RecordBatch> {
    let schemas = match command {
        Command::CommandGetDbSchemas(_) | Command::CommandGetTables(_) => caller
            .session(&caller.database)
            .list_schemas()
            .await
            .map_err(query_status)?,
        _ => Vec::new(),
    };
    build(command, &schemas).map_err(Status::from)
}

fn build(command: Command, schemas: &[SchemaListing]) -> Result<RecordBatch, FlightError> {
    match command {
        Command::CommandGetSqlInfo(command) => command.into_builder(&sql_info()?).build(),
        Command::CommandGetCatalogs(command) => {
            let mut builder = command.into_builder();
            builder.append(CATALOG);
            builder.build()
        }
        Command::CommandGetDbSchemas(command) => {
            let mut builder = command.into_builder();
            for schema in schemas {
                builder.append(CATALOG, &schema.name);
            }
            builder.build()
        }
        Command::CommandGetTables(command) => {
            let mut builder = command.into_builder();
            for schema in schemas {
                for (table, columns) in &schema.tables {
                    builder.append(CATALOG, &schema.name, table, TABLE, &wire_schema(columns))?;
                }
                for (view, columns) in &schema.views {
                    builder.append(CATALOG, &schema.name, view, VIEW, &wire_schema(columns))?;
                }
            }
            builder.build()
        }
        Command::CommandGetTableTypes(command) => {
            let mut builder = command.into_builder();
            builder.append(TABLE);
            builder.append(VIEW);
            builder.build()
        }
        Command::CommandGetPrimaryKeys(_) => Ok(without_rows(primary_key_fields())),
        Command::CommandGetImportedKeys(_)
        | Command::CommandGetExportedKeys(_)
        | Command::CommandGetCrossReference(_) => Ok(without_rows(foreign_key_fields())),
        other => Err(FlightError::Tonic(Box::new(match other {
            Command::Unknown(_) => Status::invalid_argument(
                "malformed ticket or command: it is not a Flight SQL command",
            ),
            known => unsupported(known.type_url()),
        }))),
    }
}

fn sql_info() -> Result<SqlInfoData, FlightError> {
    let mut info = SqlInfoDataBuilder::new();
    info.append(SqlInfo::FlightSqlServerName, "alluvium");
    info.append(SqlInfo::FlightSqlServerVersion, env!("CARGO_PKG_VERSION"));
    info.append(SqlInfo::FlightSqlServerArrowVersion, arrow::ARROW_VERSION);
    info.append(SqlInfo::FlightSqlServerSql, true);
    info.append(SqlInfo::FlightSqlServerBulkIngestion, true);
    info.append(
        SqlInfo::FlightSqlServerTransaction,
        SqlSupportedTransaction::None as i32,
    );

    info.append(SqlInfo::SqlIdentifierQuoteChar, "\"");
    info.append(SqlInfo::SqlSearchStringEscape, "\\");
    info.append(SqlInfo::SqlExtraNameCharacters, "");
    info.append(SqlInfo::SqlCatalogTerm, "catalog");
    info.append(SqlInfo::SqlSchemaTerm, "database");
    info.append(SqlInfo::SqlProcedureTerm, "procedure");
    info.append(SqlInfo::SqlCatalogAtStart, true);
    info.append(SqlInfo::SqlDdlTable, true);

    // The specification has no value for case-sensitive names.
    for name in [SqlInfo::SqlIdentifierCase, SqlInfo::SqlQuotedIdentifierCase] {
        info.append(
            name,
            SqlSupportedCaseSensitivity::SqlCaseSensitivityUnknown as i32,
        );
    }

    for name in [
        SqlInfo::FlightSqlServerReadOnly,
        SqlInfo::FlightSqlServerSubstrait,
        SqlInfo::FlightSqlServerCancel,
        SqlInfo::FlightSqlServerIngestTransactionsSupported,
        SqlInfo::SqlDdlCatalog,
        SqlInfo::SqlDdlSchema,
        SqlInfo::SqlTransactionsSupported,
    ] {
        info.append(name, false);
    }

    // The JDBC driver fails if these are missing.
    for name in [
        SqlInfo::SqlKeywords,
        SqlInfo::SqlNumericFunctions,
        SqlInfo::SqlStringFunctions,
        SqlInfo::SqlSystemFunctions,
        SqlInfo::SqlDatetimeFunctions,
    ] {
        info.append(name, Vec::<String>::new());
    }

    info.build()
}

fn without_rows(fields: Vec<Field>) -> RecordBatch {
    RecordBatch::new_empty(Arc::new(Schema::new(fields)))
}

/// Returns the fields that identify a column, with `prefix` before their names.
fn column_fields(prefix: &str) -> Vec<Field> {
    let names = [
        ("catalog_name", true),
        ("db_schema_name", true),
        ("table_name", false),
        ("column_name", false),
    ];
    Vec::from(names.map(|(name, is_nullable)| {
        Field::new(format!("{prefix}{name}"), DataType::Utf8, is_nullable)
    }))
}

fn primary_key_fields() -> Vec<Field> {
    let mut fields = column_fields("");
    fields.push(Field::new("key_name", DataType::Utf8, true));
    fields.push(Field::new("key_sequence", DataType::Int32, false));
    fields
}

fn foreign_key_fields() -> Vec<Field> {
    let mut fields = [column_fields("pk_"), column_fields("fk_")].concat();
    fields.push(Field::new("key_sequence", DataType::Int32, false));
    fields
        .extend(["fk_key_name", "pk_key_name"].map(|name| Field::new(name, DataType::Utf8, true)));
    fields.extend(
        ["update_rule", "delete_rule"].map(|name| Field::new(name, DataType::UInt8, false)),
    );
    fields
}
