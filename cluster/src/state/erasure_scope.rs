//! The tables and tags that an erasure covers.

use std::collections::BTreeSet;
use std::sync::Arc;

use model::{Catalog, Column, ColumnId, DatabaseSchema, TableSchema};

/// The tables that an erasure in one database covers, and the tags by which it selects their rows.
pub struct ErasureScope<'a> {
    /// The visible and hidden databases of that name, their restored copies, and the retention
    /// policies of both.
    pub policies: Vec<&'a Arc<DatabaseSchema>>,
    /// The routing tags of the databases. A policy that routes by another tag has them as ordinary
    /// ones.
    inherited_tags: BTreeSet<&'a str>,
}

impl<'a> ErasureScope<'a> {
    /// Finds what an erasure in the database or policy `name` covers.
    pub fn new(catalog: &'a Catalog, name: &str) -> ErasureScope<'a> {
        // A hidden policy is found by its name, and a visible one also by an alias.
        let visible = catalog.database(name);
        let is_covered = |policy: &&Arc<DatabaseSchema>| {
            policy.is_within(name) || visible.is_some_and(|visible| visible.id == policy.id)
        };
        let (mut policies, others): (Vec<_>, Vec<_>) =
            catalog.stored_databases().partition(is_covered);

        let scope = match visible {
            Some(policy) if name.contains('/') => policy.qualified_name(),
            _ => name.to_owned(),
        };
        let ids = BTreeSet::from_iter(policies.iter().map(|policy| policy.id));
        let others = others.into_iter();
        policies.extend(others.filter(|other| other.is_copy_of(&scope, |id| ids.contains(&id))));

        let defaults = policies.iter().filter(|policy| policy.is_default_policy());
        let inherited_tags = match visible {
            Some(database) => BTreeSet::from([&*database.routing_tag]),
            None => defaults.map(|&database| &*database.routing_tag).collect(),
        };
        ErasureScope {
            policies,
            inherited_tags,
        }
    }

    /// Returns the tags of `table` in which an id makes the erasure remove a row.
    pub fn tags<'t>(&self, policy: &DatabaseSchema, table: &'t TableSchema) -> Vec<&'t Column> {
        let mut tags = Vec::from_iter(table.device_column());
        if table.device_tag.is_routing() && !policy.is_default_policy() {
            let inherited = self
                .inherited_tags
                .iter()
                .filter_map(|tag| table.column(tag));
            tags.extend(inherited.filter(|tag| tag.is_tag() && tag.id != ColumnId(0)));
        }
        tags
    }
}
