//! The names of stored columns in InfluxQL, where a tag and a field may have the same one.
//!
//! A table stores the later of the two as `x_field` or `x_tag`. InfluxQL shows both as `x`.

use model::{Column, TableSchema};

const FIELD_SUFFIX: &str = "_field";
const TAG_SUFFIX: &str = "_tag";

/// Returns the name with which `column` of `table` was written.
pub(crate) fn written_name<'a>(table: &TableSchema, column: &'a Column) -> &'a str {
    let name = column.name.strip_suffix(suffix(column.is_tag()));
    // Once the other column is dropped or renamed, writes use the plain name again.
    let is_taken = |name: &str| {
        let other = table.column(name);
        other.is_some_and(|other| other.is_tag() != column.is_tag())
    };
    name.filter(|name| column.has_generated_name && is_taken(name))
        .unwrap_or(&column.name)
}

/// Returns the tag that was written or is stored as `name`.
pub(crate) fn find_tag<'a>(table: &'a TableSchema, name: &str) -> Option<&'a Column> {
    find(table, name, true)
}

/// Returns the field that was written or is stored as `name`.
pub(crate) fn find_field<'a>(table: &'a TableSchema, name: &str) -> Option<&'a Column> {
    find(table, name, false)
}

fn find<'a>(table: &'a TableSchema, name: &str, is_tag: bool) -> Option<&'a Column> {
    let column = table.column(name)?;
    if column.is_tag() == is_tag {
        return Some(column);
    }
    let generated = table.column(&format!("{name}{}", suffix(is_tag)))?;
    (generated.has_generated_name && generated.is_tag() == is_tag).then_some(generated)
}

fn suffix(is_tag: bool) -> &'static str {
    if is_tag { TAG_SUFFIX } else { FIELD_SUFFIX }
}
