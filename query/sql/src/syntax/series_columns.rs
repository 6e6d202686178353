//! Names the only column of `generate_series(0, 23) h` after its alias, as PostgreSQL does.
//!
//! DataFusion calls that column `value`. It keeps this name in a statement that refers to `h.value`,
//! or to `value` but not to a column `h`.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, Statement, TableAliasColumnDef, TableFactor, VisitorMut,
};

use crate::walk::{WalkSyntaxMut, visit_expressions};

/// Gives a column list to each alias of `generate_series`, `range` and `unnest` that lacks one.
pub fn name_series_columns(statement: &mut Statement) {
    let mut namer = SeriesNamer::default();
    let _ = visit_expressions(statement, |expr| {
        match expr {
            Expr::Identifier(name) => {
                namer.columns.insert(name.value.clone());
            }
            Expr::CompoundIdentifier(parts) if let [.., table, name] = &parts[..] => {
                namer.columns.insert(name.value.clone());
                if name.value == "value" {
                    namer.tables_with_value.insert(table.value.clone());
                }
            }
            _ => {}
        }
        ControlFlow::<()>::Continue(())
    });
    let _ = statement.visit_mut_dyn(&mut namer);
}

#[derive(Default)]
struct SeriesNamer {
    /// The names of the columns that the statement refers to.
    columns: HashSet<String>,
    /// The qualifiers of its references to `value`.
    tables_with_value: HashSet<String>,
}

impl VisitorMut for SeriesNamer {
    type Break = ();

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<()> {
        let is_series =
            |name: String| ["generate_series", "range"].contains(&&*name.to_lowercase());
        let alias = match table {
            TableFactor::Table {
                name,
                args: Some(_),
                alias,
                ..
            } if is_series(name.to_string()) => alias,
            TableFactor::UNNEST {
                array_exprs, alias, ..
            } if array_exprs.len() == 1 => alias,
            _ => return ControlFlow::Continue(()),
        };

        if let Some(alias) = alias.as_mut().filter(|alias| alias.columns.is_empty()) {
            let name = &alias.name.value;
            let uses_value = self.tables_with_value.contains(name)
                || (self.columns.contains("value") && !self.columns.contains(name));
            if !uses_value {
                alias.columns = vec![TableAliasColumnDef::from_name(name)];
            }
        }
        ControlFlow::Continue(())
    }
}
