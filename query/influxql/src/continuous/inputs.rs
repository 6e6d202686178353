//! The tables and columns that a continuous query reads.
//!
//! In InfluxQL an unknown name has no values. A query would therefore write nothing, or wrong rows,
//! without an error after one of its names was changed.

use model::{DatabaseSchema, TableChange, TableSchema};

use crate::plan::written_name;
use crate::syntax::{Definition, Expr, Select, Sources};

/// Returns whether `change` to `table` of `policy` takes an input away from the continuous query with
/// the stored `definition`.
pub fn loses_input(
    definition: &str,
    policy: &DatabaseSchema,
    table: &TableSchema,
    change: &TableChange,
) -> bool {
    // A query that cannot be parsed has an error already.
    let Ok((Definition { select, .. }, _)) = Definition::parse(definition) else {
        return false;
    };
    let reads = |name: &str| reads_table(&select, policy.policy_name(), name);
    if !reads(&table.name) {
        return false;
    }

    let (id, new_name) = match change {
        TableChange::Rename(name) => return !reads(name),
        TableChange::RenameColumn(id, name) => (id, Some(&**name)),
        TableChange::DropColumn(id) => (id, None),
        TableChange::Widen(_) | TableChange::SetDeviceTag(_) => return false,
    };
    table.column_by_id(*id).is_some_and(|column| {
        [&*column.name, written_name(table, column)]
            .into_iter()
            .any(|name| new_name != Some(name) && loses_column(&select, name, new_name))
    })
}

fn reads_table(select: &Select, policy: &str, table: &str) -> bool {
    match &select.sources {
        Sources::Measurements(measurements) => measurements
            .iter()
            .any(|source| source.policy.as_deref() == Some(policy) && source.name.matches(table)),
        Sources::Subqueries(selects) => selects.iter().any(|s| reads_table(s, policy, table)),
    }
}

/// Returns whether `select` names the column `name`, or has a pattern that matches it but not its
/// `new_name`.
fn loses_column(select: &Select, name: &str, new_name: Option<&str>) -> bool {
    let is_named = |expr: &Expr| matches!(expr, Expr::Column(own, _) if own == name);
    let stops_matching = |expr: &Expr| {
        matches!(expr, Expr::Regex(pattern)
            if pattern.matches(name) && new_name.is_some_and(|new| !pattern.matches(new)))
    };

    let fields = select.fields.iter().map(|field| &field.expr);
    fields
        .chain(&select.dimensions)
        .any(|expr| expr.any(&is_named) || expr.any(&stops_matching))
        || select.condition.iter().any(|expr| expr.any(&is_named))
        || matches!(&select.sources, Sources::Subqueries(selects)
            if selects.iter().any(|inner| loses_column(inner, name, new_name)))
}
