//! The erasure of ids from the rows that `DELETE` and `UPDATE` have saved.
//!
//! The erasure itself selects rows by their device tag, as in any table. An operator removes an id from
//! another column by changing its row, so the saved copy of that row is deleted here first. The
//! erasure's rewrite then removes its bytes too.

use cluster::ErasureScope;
use datafusion::logical_expr::{Expr, ident, lit};
use model::{Column, ColumnKind, ColumnType};

use super::{Object, fields_to_search, is_in};
use crate::Result;
use crate::commands::run::CommandContext;
use crate::error::Error;

impl CommandContext<'_> {
    /// Deletes the saved rows that have one of `devices` in another tag or in a text field. Purges an
    /// entry if they are too many or cannot be read, and returns a notice for each such entry.
    pub(super) async fn erase_saved_rows(&self, devices: &[String]) -> Result<Vec<String>> {
        let catalog = self.cluster.catalog();
        let scope = ErasureScope::new(&catalog, self.database);
        let ids: Vec<Expr> = devices.iter().map(lit).collect();

        let mut notices = Vec::new();
        for entry in catalog.dropped.values() {
            let saved = entry.table.filter(|_| entry.kind.is_change());
            let Some((policy, table)) = saved.and_then(|id| catalog.table(id)) else {
                continue;
            };
            let object = Object {
                policy,
                table: table.clone(),
            };
            let Some(filter) = other_columns_filter(&scope, &object, &ids) else {
                continue;
            };

            let is_deleted = match Box::pin(self.delete_saved_rows(policy, table, filter)).await {
                Err(Error::Corruption { .. }) => false,
                result => result?,
            };
            if !is_deleted {
                let service = self.cluster.catalog_service();
                service.discard_change(entry.id).await?;
                notices.push(format!(
                    "entry {} of system.dropped was purged, because its rows with these ids could \
                     not be listed",
                    entry.id
                ));
            }
        }
        Ok(notices)
    }
}

/// Returns the filter for the rows of `object` that have one of `ids`, but that the erasure would
/// keep. Returns `None` if there can be none, or `scope` does not cover the table.
fn other_columns_filter(
    scope: &ErasureScope<'_>,
    object: &Object<'_>,
    ids: &[Expr],
) -> Option<Expr> {
    let mut policies = scope.policies.iter();
    if !policies.any(|policy| policy.id == object.policy.id) {
        return None;
    }

    let erased = scope.tags(object.policy, &object.table);
    let named_like_the_tag = fields_to_search(object, false);
    let is_searched = |column: &&Column| match column.kind {
        ColumnKind::Tag { .. } => !erased.contains(column),
        ColumnKind::Field(kind) => kind == ColumnType::Str || named_like_the_tag.contains(column),
    };
    let searched = object.table.columns().iter().filter(is_searched);
    let has_id = any_of(searched.map(|column| is_in(column, ids)).collect())?;

    let is_kept = |tag: &&Column| ident(&*tag.name).is_null().or(!is_in(tag, ids));
    Some(erased.iter().map(is_kept).fold(has_id, Expr::and))
}

/// Returns the disjunction of `terms` as a balanced tree, because a table may have thousands of fields.
fn any_of(mut terms: Vec<Expr>) -> Option<Expr> {
    if terms.len() < 2 {
        return terms.pop();
    }
    let second_half = terms.split_off(terms.len() / 2);
    Some(any_of(terms)?.or(any_of(second_half)?))
}
