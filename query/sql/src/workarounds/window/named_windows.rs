//! Inlines named windows.
//!
//! DataFusion 55.2 resolves a window name only as `OVER w` in the select list. It ignores a name in
//! parentheses, and ignores the whole `OVER w` in `ORDER BY` and `QUALIFY`:
//!
//! ```sql
//! SELECT sum(v) OVER (w ORDER BY v) FROM (VALUES (1), (2)) t(v) WINDOW w AS (PARTITION BY v)
//! -- correct: 1; 2
//! -- stock: 1; 3
//! ```
//!
//! As in PostgreSQL, a window may extend one that is defined before it, but cannot add `PARTITION
//! BY`, override `ORDER BY`, or extend a window that has a frame.
//!
//! A further case:
//!
//! ```sql
//! -- `OVER w` in `QUALIFY`.
//! SELECT v FROM (VALUES (1)) t(v) WINDOW w AS (ORDER BY v) QUALIFY row_number() OVER w = 1
//! -- correct: 1
//! -- stock: error: Invalid function 'row_number'
//! ```

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, NamedWindowDefinition, NamedWindowExpr, Query, Select, SetExpr, Statement, Value,
    VisitorMut, WindowFrameBound, WindowFrameUnits, WindowSpec, WindowType,
};

use crate::Result;
use crate::error::Error;
use crate::walk::{WalkSyntaxMut, visit_expressions};

/// Maximum total size of the inlined definitions in one statement, since a long definition may be
/// referenced many times.
const MAX_INLINED_BYTES: usize = 4 << 20;

/// Replaces each window reference with its definition. Returns an error if a window is undefined or
/// extended illegally.
pub fn inline_named_windows(statement: &mut Statement) -> Result<()> {
    statement
        .visit_mut_dyn(&mut WindowInliner::default())
        .break_value()
        .map_or(Ok(()), Err)
}

type WindowDefinitions = HashMap<String, WindowSpec>;

#[derive(Default)]
struct WindowInliner {
    /// Window definitions of each enclosing query and `SELECT`.
    scopes: Vec<WindowDefinitions>,
    inlined_bytes: usize,
}

impl VisitorMut for WindowInliner {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Error> {
        // `ORDER BY` belongs to the query rather than the `SELECT`, but may reference its windows.
        match query.body.as_ref() {
            SetExpr::Select(select) => self.enter_select(select),
            _ => {
                self.scopes.push(WindowDefinitions::new());
                ControlFlow::Continue(())
            }
        }
    }

    fn post_visit_query(&mut self, _query: &mut Query) -> ControlFlow<Error> {
        self.scopes.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Error> {
        self.enter_select(select)
    }

    fn post_visit_select(&mut self, _select: &mut Select) -> ControlFlow<Error> {
        self.scopes.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<Error> {
        if let Expr::Function(call) = expression
            && let Some(definitions) = self.scopes.last()
            && let Some(window) = call.over.take()
        {
            match resolve_window(window, definitions, &mut self.inlined_bytes)
                .map(quote_frame_intervals)
                .and_then(validate_frame_offsets)
            {
                Ok(window) => call.over = Some(WindowType::WindowSpec(window)),
                Err(e) => return ControlFlow::Break(e),
            }
        }
        ControlFlow::Continue(())
    }
}

impl WindowInliner {
    fn enter_select(&mut self, select: &Select) -> ControlFlow<Error> {
        let mut definitions = WindowDefinitions::new();
        for NamedWindowDefinition(name, window) in &select.named_window {
            // A self-referencing definition would be inlined forever.
            visit_expressions(window, |expr| match expr {
                Expr::Function(call) if call.over.is_some() => {
                    let message = format!(
                        "the definition of window {name} contains a window function; compute it \
                         in a subquery"
                    );
                    ControlFlow::Break(Error::sql_at(message, name.span.start))
                }
                _ => ControlFlow::Continue(()),
            })?;

            let window = match window.clone() {
                NamedWindowExpr::NamedWindow(other) => WindowType::NamedWindow(other),
                NamedWindowExpr::WindowSpec(window) => WindowType::WindowSpec(window),
            };
            match resolve_window(window, &definitions, &mut self.inlined_bytes) {
                Ok(window) => definitions.insert(name.value.clone(), window),
                Err(e) => return ControlFlow::Break(e),
            };
        }

        self.scopes.push(definitions);
        ControlFlow::Continue(())
    }
}

fn resolve_window(
    window: WindowType,
    definitions: &WindowDefinitions,
    inlined_bytes: &mut usize,
) -> Result<WindowSpec> {
    let (name, extension) = match window {
        WindowType::NamedWindow(name) => (name, None),
        WindowType::WindowSpec(mut window) => match window.window_name.take() {
            Some(name) => (name, Some(window)),
            None => return Ok(window),
        },
    };
    let Some(window) = definitions.get(&name.value) else {
        let message = format!(
            "undefined window {name}; define it with WINDOW {name} AS (…) before any window that \
             extends it"
        );
        return Err(Error::sql_at(message, name.span.start));
    };

    *inlined_bytes += window.to_string().len();
    if *inlined_bytes > MAX_INLINED_BYTES {
        let description = "the named windows expand to too many bytes".to_owned();
        return Err(Error::TooLarge {
            description,
            limit: MAX_INLINED_BYTES,
            setting: "",
        });
    }

    let mut window = window.clone();
    let Some(extension) = extension else {
        return Ok(window);
    };

    let has_clauses = !extension.order_by.is_empty() || extension.window_frame.is_some();
    let reason = if !extension.partition_by.is_empty() {
        "cannot have its own PARTITION BY"
    } else if !extension.order_by.is_empty() && !window.order_by.is_empty() {
        "cannot override its ORDER BY"
    } else if has_clauses && window.window_frame.is_some() {
        "cannot add clauses, because that window has a frame"
    } else {
        if !extension.order_by.is_empty() {
            window.order_by = extension.order_by;
        }
        window.window_frame = extension.window_frame.or(window.window_frame);
        return Ok(window);
    };
    Err(Error::sql_at(
        format!("a window that extends {name} {reason}"),
        name.span.start,
    ))
}

/// Quotes the number in a frame bound such as `INTERVAL 1 DAY`, which DataFusion accepts everywhere
/// except in frames.
fn quote_frame_intervals(mut window: WindowSpec) -> WindowSpec {
    for bound in window
        .window_frame
        .iter_mut()
        .flat_map(|frame| std::iter::once(&mut frame.start_bound).chain(&mut frame.end_bound))
    {
        if let WindowFrameBound::Preceding(Some(offset)) | WindowFrameBound::Following(Some(offset)) =
            bound
            && let Expr::Interval(interval) = offset.as_mut()
            && let Expr::Value(literal) = interval.value.as_mut()
            && let Value::Number(number, _) = &mut literal.value
        {
            literal.value = Value::SingleQuotedString(std::mem::take(number));
        }
    }
    window
}

/// Rejects a `ROWS` or `GROUPS` offset so large that DataFusion's index arithmetic would wrap.
fn validate_frame_offsets(window: WindowSpec) -> Result<WindowSpec> {
    let frame = window
        .window_frame
        .iter()
        .filter(|frame| frame.units != WindowFrameUnits::Range);
    for bound in frame.flat_map(|frame| std::iter::once(&frame.start_bound).chain(&frame.end_bound))
    {
        if let WindowFrameBound::Preceding(Some(offset)) | WindowFrameBound::Following(Some(offset)) = bound
            // DataFusion treats `INTERVAL '5'` as 5.
            && let offset = offset.to_string().replace(|letter: char| !letter.is_ascii_digit(), "")
            && offset.parse::<u64>().is_ok_and(|offset| i64::try_from(offset).is_err())
        {
            return Err(Error::sql(format!(
                "window frame offset {offset} is too large; use UNBOUNDED"
            )));
        }
    }
    Ok(window)
}
