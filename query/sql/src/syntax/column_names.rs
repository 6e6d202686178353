//! PostgreSQL's names for the result columns that have no alias (`FigureColname` in its parser).
//!
//! Those names may repeat, and DataFusion's may not. A name therefore gets a hidden suffix wherever
//! the statement cannot refer to it, and [`visible_name`] removes that from the result.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    DataType, Distinct, Expr, GroupByExpr, Ident, OrderByKind, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, Statement, TimezoneInfo, TrimWhereField, Value,
    VisitorMut,
};

use crate::walk::{WalkSyntaxMut, visit_expressions};

/// The name of a column for which there is no better one.
pub const UNNAMED_COLUMN: &str = "?column?";
/// The start of the hidden suffix: Unicode's invisible separator.
const SUFFIX_START: char = '\u{2063}';

/// Returns the name of a result column without the suffix that made it unique.
pub fn visible_name(name: &str) -> &str {
    name.split_once(SUFFIX_START).map_or(name, |(name, _)| name)
}

/// Gives an alias to each computed or repeated column of `statement` and of its subqueries.
pub fn name_columns(statement: &mut Statement) {
    let _ = statement.visit_mut_dyn(&mut ColumnNamer { depth: 0 });
}

struct ColumnNamer {
    /// Number of queries around the current node.
    depth: usize,
}

impl VisitorMut for ColumnNamer {
    type Break = ();

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        let mut sort_keys = Vec::new();
        if let Some(OrderByKind::Expressions(keys)) = query.order_by.as_mut().map(|by| &mut by.kind)
        {
            sort_keys.extend(keys.iter_mut().map(|key| &mut key.expr));
        }

        let mut pending = vec![&mut *query.body];
        while let Some(body) = pending.pop() {
            match body {
                SetExpr::Select(select) => name_items(select, &mut sort_keys, self.depth > 0),
                SetExpr::SetOperation { left, right, .. } => {
                    pending.extend([&mut **left, &mut **right]);
                }
                _ => {}
            }
        }

        self.depth += 1;
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
        self.depth -= 1;
        ControlFlow::Continue(())
    }
}

/// Names the items of `select`. In the outermost query, only sort and group keys can refer to them.
fn name_items(select: &mut Select, sort_keys: &mut [&mut Expr], is_nested: bool) {
    // With `DISTINCT`, DataFusion finds a sort key that repeats an item only if that has no alias.
    if matches!(select.distinct, Some(Distinct::Distinct))
        && !replace_with_positions(sort_keys, &select.projection)
    {
        return;
    }

    let group_keys = match &select.group_by {
        GroupByExpr::Expressions(keys, _) => &keys[..],
        GroupByExpr::All(_) => &[],
    };
    let keys = group_keys.iter().chain(sort_keys.iter().map(|key| &**key));
    let referenced: HashSet<&str> = keys
        .filter_map(|key| match key {
            Expr::Identifier(name) => Some(name.value.as_str()),
            _ => None,
        })
        .collect();
    let inputs = input_columns(sort_keys, &select.projection);

    // Aliases and plain columns have the first claim to a name.
    let mut order: Vec<usize> = (0..select.projection.len()).collect();
    order.sort_by_key(|&position| is_computed(&select.projection[position]));
    let wildcards = Wildcards::of(&select.projection);

    let mut used = HashSet::new();
    for position in order {
        let item = &mut select.projection[position];
        let is_computed = is_computed(item);
        let (expr, name, is_in_wildcard) = match item {
            SelectItem::UnnamedExpr(expr) => {
                let name = column_name(expr);
                let is_in_wildcard = wildcards.include(expr);
                (expr, name, is_in_wildcard)
            }
            SelectItem::ExprWithAlias { expr, alias } => (expr, alias.value.clone(), false),
            _ => continue,
        };

        let is_visible = !is_computed
            || referenced.contains(name.as_str())
            || (is_nested && !inputs.contains(&name));
        let alias = if !is_visible || is_in_wildcard || !used.insert(name.clone()) {
            format!("{name}{SUFFIX_START}{position}")
        } else if is_computed {
            name
        } else {
            continue;
        };
        *item = SelectItem::ExprWithAlias {
            expr: std::mem::replace(expr, Expr::value(Value::Null)),
            alias: Ident::with_quote('"', alias),
        };
    }
}

/// Returns the position of the item without an alias that `key` repeats.
fn position_of(key: &Expr, items: &[SelectItem]) -> Option<usize> {
    items
        .iter()
        .position(|item| matches!(item, SelectItem::UnnamedExpr(expr) if expr == key))
}

/// Replaces the sort keys that repeat an item with its position. Returns whether all keys are then
/// columns or positions.
fn replace_with_positions(keys: &mut [&mut Expr], items: &[SelectItem]) -> bool {
    let has_wildcard = items.iter().any(|item| {
        matches!(
            item,
            SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..)
        )
    });
    keys.iter_mut().all(|key| {
        if matches!(
            key,
            Expr::Identifier(_) | Expr::CompoundIdentifier(_) | Expr::Value(_)
        ) {
            return true;
        }
        let position = position_of(key, items).filter(|_| !has_wildcard);
        if let Some(position) = position {
            **key = Expr::value(Value::Number((position + 1).to_string(), false));
        }
        position.is_some()
    })
}

/// Returns the columns in the sort keys that repeat no item, which an alias must not shadow.
fn input_columns(keys: &[&mut Expr], items: &[SelectItem]) -> HashSet<String> {
    let mut names = HashSet::new();
    for key in keys.iter().filter(|key| position_of(key, items).is_none()) {
        let _ = visit_expressions(&**key, |part| {
            if matches!(part, Expr::Identifier(_) | Expr::CompoundIdentifier(_)) {
                names.insert(column_name(part));
            }
            ControlFlow::<()>::Continue(())
        });
    }
    names
}

fn is_computed(item: &SelectItem) -> bool {
    match item {
        SelectItem::UnnamedExpr(Expr::Identifier(_) | Expr::CompoundIdentifier(_)) => false,
        SelectItem::UnnamedExpr(_) => true,
        _ => false,
    }
}

/// The wildcards of a select list that exclude no column.
#[derive(Default)]
struct Wildcards {
    has_all_tables: bool,
    tables: HashSet<String>,
}

impl Wildcards {
    fn of(items: &[SelectItem]) -> Wildcards {
        let mut wildcards = Wildcards::default();
        for item in items {
            match item {
                SelectItem::Wildcard(options) if options.to_string().is_empty() => {
                    wildcards.has_all_tables = true;
                }
                SelectItem::QualifiedWildcard(
                    SelectItemQualifiedWildcardKind::ObjectName(table),
                    options,
                ) if options.to_string().is_empty() => {
                    wildcards.tables.insert(table.to_string());
                }
                _ => {}
            }
        }
        wildcards
    }

    /// Returns whether `expr` is named after a column that a wildcard selects too.
    fn include(&self, mut expr: &Expr) -> bool {
        while let Expr::Nested(inner) | Expr::Cast { expr: inner, .. } = expr {
            expr = inner;
        }
        match expr {
            Expr::Identifier(_) => self.has_all_tables,
            Expr::CompoundIdentifier(parts) => {
                self.has_all_tables || self.tables.contains(&parts[0].to_string())
            }
            _ => false,
        }
    }
}

/// Returns the name of the column or function that `expr` is. Failing that, the outermost cast or
/// `CASE` gives the name.
fn column_name(mut expr: &Expr) -> String {
    let mut fallback = None;
    loop {
        let name = match expr {
            Expr::Nested(inner) | Expr::Collate { expr: inner, .. } => {
                expr = inner;
                continue;
            }
            Expr::Cast {
                expr: inner,
                data_type,
                ..
            } => {
                fallback.get_or_insert_with(|| type_name(data_type));
                expr = inner;
                continue;
            }
            Expr::Case { else_result, .. } => {
                fallback.get_or_insert_with(|| "case".to_owned());
                match else_result {
                    Some(result) => expr = result,
                    None => break,
                }
                continue;
            }
            Expr::Subquery(query) => match first_item(query) {
                Some(SelectItem::ExprWithAlias { alias, .. }) => &alias.value,
                Some(SelectItem::UnnamedExpr(first)) => {
                    fallback = None;
                    expr = first;
                    continue;
                }
                _ => break,
            },
            Expr::CompoundFieldAccess { root, .. } => {
                expr = root;
                continue;
            }
            Expr::TypedString(typed) => {
                return fallback.unwrap_or_else(|| type_name(&typed.data_type));
            }
            Expr::Interval(_) => return fallback.unwrap_or_else(|| "interval".to_owned()),
            Expr::Function(call) => match call.name.0.last().and_then(|part| part.as_ident()) {
                Some(name) => return name.value.to_ascii_lowercase(),
                None => break,
            },
            Expr::Identifier(name) => &name.value,
            Expr::CompoundIdentifier(parts) if let Some(name) = parts.last() => &name.value,
            other => match construct_name(other) {
                Some(name) => name,
                None => break,
            },
        };
        return name.to_owned();
    }
    fallback.unwrap_or_else(|| UNNAMED_COLUMN.to_owned())
}

fn first_item(query: &Query) -> Option<&SelectItem> {
    query.body.as_select()?.projection.first()
}

/// Returns the name of the function behind a special syntax.
fn construct_name(expr: &Expr) -> Option<&'static str> {
    Some(match expr {
        Expr::Array(_) => "array",
        Expr::AtTimeZone { .. } => "timezone",
        Expr::Ceil { .. } => "ceil",
        Expr::Exists { negated: false, .. } => "exists",
        Expr::Extract { .. } => "extract",
        Expr::Floor { .. } => "floor",
        Expr::Overlay { .. } => "overlay",
        Expr::Position { .. } => "position",
        Expr::Substring {
            shorthand: true, ..
        } => "substr",
        Expr::Substring { .. } => "substring",
        Expr::Trim { trim_where, .. } => match trim_where {
            Some(TrimWhereField::Leading) => "ltrim",
            Some(TrimWhereField::Trailing) => "rtrim",
            _ => "btrim",
        },
        Expr::Tuple(_) => "row",
        _ => return None,
    })
}

/// Returns the name of a type in `pg_type`.
fn type_name(data_type: &DataType) -> String {
    if let DataType::Timestamp(_, TimezoneInfo::Tz | TimezoneInfo::WithTimeZone) = data_type {
        return "timestamptz".to_owned();
    }
    let written = data_type.to_string().to_ascii_lowercase();
    let name = match written.split(['(', '[', ' ']).next().unwrap_or_default() {
        "smallint" => "int2",
        "int" | "integer" => "int4",
        "bigint" => "int8",
        "real" => "float4",
        "float" | "double" => "float8",
        "decimal" => "numeric",
        "boolean" => "bool",
        "character" if written.contains("varying") => "varchar",
        "char" | "character" => "bpchar",
        other => other,
    };
    name.to_owned()
}
