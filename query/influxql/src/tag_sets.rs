//! Reads the distinct tag sets of a table, which `SHOW SERIES` lists and `SHOW … CARDINALITY` counts.

use std::sync::Arc;

use model::text::quote_identifier;
use query::Result;
use sql::runtime::cancel::check_current;

use crate::condition::from_where;
use crate::context::Context;
use crate::plan::{Table, written_name};
use crate::select::decode;
use crate::syntax::Value;

/// A tag of a series. Series are ordered by their tags, first by key and then by value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tag {
    pub key: Arc<str>,
    pub value: Arc<str>,
}

/// Returns whether any row of `table` satisfies all `filters`.
pub(crate) async fn has_rows(context: &Context, table: &Table, filters: &[String]) -> Result<bool> {
    let sql = format!("SELECT ''{} LIMIT 1", from_where(&table.schema, filters));
    let mut results = context.run_sql(&table.database, &sql).await?;
    let mut rows = 0;
    while let Some(batch) = results.next().await {
        rows += batch?.num_rows();
    }
    Ok(rows > 0)
}

/// Streams each combination of the tags that `is_read` accepts to `visit`, once and in no
/// particular order. A combination is sorted by key, and omits the tags that its series lack.
pub(crate) async fn for_each_tag_set(
    context: &Context,
    table: &Table,
    filters: &[String],
    is_read: impl Fn(&str) -> bool,
    mut visit: impl FnMut(Vec<Tag>),
) -> Result<()> {
    let schema = &table.schema;
    let mut columns = schema.tags();
    columns.retain(|column| is_read(written_name(schema, column)));
    columns.sort_by_key(|column| written_name(schema, column));
    if columns.is_empty() {
        if has_rows(context, table, filters).await? {
            visit(Vec::new());
        }
        return Ok(());
    }

    let keys: Vec<Arc<str>> = columns
        .iter()
        .map(|column| written_name(schema, column))
        .map(Arc::from)
        .collect();
    let quoted: Vec<String> = columns.iter().map(|c| quote_identifier(&c.name)).collect();
    let source = from_where(schema, filters);
    let sql = format!("SELECT DISTINCT {}{source}", quoted.join(", "));

    let mut results = context.run_sql(&table.database, &sql).await?;
    while let Some(batch) = results.next().await {
        check_current()?;
        let batch = batch?;
        let mut tag_sets = vec![Vec::new(); batch.num_rows()];
        for (key, column) in keys.iter().zip(batch.columns()) {
            for (tags, value) in tag_sets.iter_mut().zip(decode(column)?) {
                if let Value::String(value) = value {
                    let key = key.clone();
                    tags.push(Tag { key, value });
                }
            }
        }
        tag_sets.into_iter().for_each(&mut visit);
    }
    Ok(())
}

/// Returns the key of a series as in line protocol: `measurement,key=value,…`.
pub(crate) fn series_key(measurement: &str, tags: &[Tag]) -> String {
    fn push_escaped(output: &mut String, text: &str, special: &str) {
        for c in text.chars() {
            if special.contains(c) {
                output.push('\\');
            }
            output.push(c);
        }
    }

    let mut output = String::new();
    push_escaped(&mut output, measurement, ", ");
    for Tag { key, value } in tags {
        output.push(',');
        push_escaped(&mut output, key, ",= ");
        output.push('=');
        push_escaped(&mut output, value, ",= ");
    }
    output
}
