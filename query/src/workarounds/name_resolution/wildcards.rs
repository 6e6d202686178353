//! `SELECT phone.* FROM fleet.phone`: a table is known by its own name before `*` too, as it is before a column.
//!
//! DataFusion wants it there as it is written in FROM (datafusion-expr 55.2, `expand_qualified_wildcard`).

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    ObjectName, Select, SelectItem, SelectItemQualifiedWildcardKind, Statement, TableFactor,
    TableWithJoins, VisitMut, VisitorMut,
};

use crate::sql::ast_util::table_qualifier;

/// Writes the name of FROM before each `*` whose name fits one table only.
pub(crate) fn write_out(statement: &mut Statement) {
    let _ = statement.visit(&mut FullNames);
}

struct FullNames;

impl VisitorMut for FullNames {
    type Break = ();

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        let mut tables = None;
        for item in &mut select.projection {
            let SelectItem::QualifiedWildcard(
                SelectItemQualifiedWildcardKind::ObjectName(written),
                _,
            ) = item
            else {
                continue;
            };
            let tables = tables.get_or_insert_with(|| names_in(&select.from));
            let mut fitting = tables
                .iter()
                .filter(|table| parts(table).ends_with(&parts(written)));
            if let (Some(table), None) = (fitting.next(), fitting.next()) {
                *written = table.clone();
            }
        }
        ControlFlow::Continue(())
    }
}

fn names_in(from: &[TableWithJoins]) -> Vec<ObjectName> {
    let tables = from.iter().flat_map(|listed| {
        listed
            .joins
            .iter()
            .map(|join| &join.relation)
            .chain([&listed.relation])
    });
    let names = tables.flat_map(|table| match table {
        TableFactor::NestedJoin {
            table_with_joins,
            alias: None,
        } => names_in(std::slice::from_ref(table_with_joins)),
        _ => Vec::from_iter(table_qualifier(table)),
    });
    names.collect()
}

/// With or without quotes they are the same.
fn parts(name: &ObjectName) -> Vec<&str> {
    name.0
        .iter()
        .filter_map(|part| part.as_ident())
        .map(|part| part.value.as_str())
        .collect()
}
