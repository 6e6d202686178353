//! Looks up the schema of the target table, which decides how CSV and Parquet columns are read.

use client::Client;
use http::StatusCode;
use model::ColumnType;
use model::policy::system_table_filter;
use serde::Deserialize;

use crate::error::Result;
use crate::item::ExistingTable;

#[derive(Deserialize)]
struct SchemaRow {
    name: String,
    /// `routing`, `time`, `tag` or `field`.
    kind: String,
    type_name: String,
}

/// Returns the schema of `table` in the client's database. It is empty if the database does not
/// exist, or if the token may not read it.
pub(crate) async fn fetch_table(client: &Client, table: &str) -> Result<ExistingTable> {
    let filter = system_table_filter(&client.db);
    let table = table.replace('\'', "''");
    let sql = format!(
        "SELECT \"column\" AS name, kind, type AS type_name FROM system.columns \
         WHERE {filter} AND \"table\" = '{table}' UNION ALL \
         SELECT routing_tag, 'routing', '' FROM system.databases WHERE {filter}"
    );

    let mut existing = ExistingTable::default();
    let response = match client.sql(&sql, "json").await {
        Err(client::Error::Rejected(response))
            if [StatusCode::FORBIDDEN, StatusCode::NOT_FOUND].contains(&response.status) =>
        {
            return Ok(existing);
        }
        response => response?,
    };

    let rows: Vec<SchemaRow> = serde_json::from_slice(&client::read_body(response).await?)?;
    for row in rows {
        let mut types = (1..).map_while(ColumnType::from_u8);
        let field = types.find(|field| row.kind == "field" && field.name() == row.type_name);
        match row.kind.as_str() {
            "routing" => existing.routing_tag = row.name,
            "tag" | "field" => existing.columns.extend([(row.name, field)]),
            _ => {}
        }
    }
    Ok(existing)
}
