//! `sum(v) OVER (w ORDER BY time)`: windows with a name, written out.
//!
//! DataFusion knows a name only as `OVER w` in the list after SELECT. It reads over one in parentheses, and in ORDER BY and QUALIFY over the
//! whole OVER. As in PostgreSQL a window may add to one that is named before it, but no PARTITION BY, no second ORDER BY, and nothing to a frame.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, NamedWindowDefinition, NamedWindowExpr, Query, Select, SetExpr, Statement, Value, VisitMut, VisitorMut, WindowFrameBound,
    WindowFrameUnits, WindowSpec, WindowType, visit_expressions,
};

use crate::Result;
use crate::error::Error;

/// Bytes that the windows of a statement may have where their names stood: a long one may be named often.
const MAX_WRITTEN_BYTES: usize = 4 << 20;

/// Writes them out; refuses a statement that names one that is not there.
pub(crate) fn write_out(statement: &mut Statement) -> Result<()> {
    statement.visit(&mut Windows::default()).break_value().map_or(Ok(()), Err)
}

type Named = HashMap<String, WindowSpec>;

#[derive(Default)]
struct Windows {
    /// Those of each query and SELECT that is being read.
    named: Vec<Named>,
    written_bytes: usize,
}

impl VisitorMut for Windows {
    type Break = Error;

    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<Error> {
        // ORDER BY stands beside the SELECT, and may name its windows.
        match query.body.as_ref() {
            SetExpr::Select(select) => self.begin(select),
            _ => {
                self.named.push(Named::new());
                ControlFlow::Continue(())
            }
        }
    }

    fn post_visit_query(&mut self, _query: &mut Query) -> ControlFlow<Error> {
        self.named.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<Error> {
        self.begin(select)
    }

    fn post_visit_select(&mut self, _select: &mut Select) -> ControlFlow<Error> {
        self.named.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_expr(&mut self, expression: &mut Expr) -> ControlFlow<Error> {
        if let Expr::Function(call) = expression
            && let Some(named) = self.named.last()
            && let Some(window) = call.over.take()
        {
            match written_out(window, named, &mut self.written_bytes).map(with_quoted_intervals).and_then(within_reach) {
                Ok(window) => call.over = Some(WindowType::WindowSpec(window)),
                Err(e) => return ControlFlow::Break(e),
            }
        }
        ControlFlow::Continue(())
    }
}

impl Windows {
    fn begin(&mut self, select: &Select) -> ControlFlow<Error> {
        let mut named = Named::new();
        for NamedWindowDefinition(name, window) in &select.named_window {
            // One that names its own window would be written out without end.
            visit_expressions(window, |part| match part {
                Expr::Function(call) if call.over.is_some() => {
                    let message = format!("window {name} has a window function in it: compute that in a query within");
                    ControlFlow::Break(Error::sql_at(message, name.span.start))
                }
                _ => ControlFlow::Continue(()),
            })?;
            let window = match window.clone() {
                NamedWindowExpr::NamedWindow(other) => WindowType::NamedWindow(other),
                NamedWindowExpr::WindowSpec(window) => WindowType::WindowSpec(window),
            };
            match written_out(window, &named, &mut self.written_bytes) {
                Ok(window) => named.insert(name.value.clone(), window),
                Err(e) => return ControlFlow::Break(e),
            };
        }
        self.named.push(named);
        ControlFlow::Continue(())
    }
}

fn written_out(window: WindowType, named: &Named, written_bytes: &mut usize) -> Result<WindowSpec> {
    let (name, added) = match window {
        WindowType::NamedWindow(name) => (name, None),
        WindowType::WindowSpec(mut window) => match window.window_name.take() {
            Some(name) => (name, Some(window)),
            None => return Ok(window),
        },
    };
    let Some(window) = named.get(&name.value) else {
        let message = format!("there is no window {name}: name it in WINDOW {name} AS (…), before those that add to it");
        return Err(Error::sql_at(message, name.span.start));
    };
    *written_bytes += window.to_string().len();
    if *written_bytes > MAX_WRITTEN_BYTES {
        let what = "windows are named too often: written out, their bytes are too many".to_owned();
        return Err(Error::TooLarge { what, limit: MAX_WRITTEN_BYTES, setting: "" });
    }
    let mut window = window.clone();
    let Some(added) = added else { return Ok(window) };
    let adds = !added.order_by.is_empty() || added.window_frame.is_some();
    let why = if !added.partition_by.is_empty() {
        "cannot have a PARTITION BY: only that one can"
    } else if !added.order_by.is_empty() && !window.order_by.is_empty() {
        "cannot have an ORDER BY: that one has it"
    } else if adds && window.window_frame.is_some() {
        "cannot add to it: that one has a frame"
    } else {
        if !added.order_by.is_empty() {
            window.order_by = added.order_by;
        }
        window.window_frame = added.window_frame.or(window.window_frame);
        return Ok(window);
    };
    Err(Error::sql_at(format!("a window that begins with {name} {why}"), name.span.start))
}

/// `INTERVAL 1 DAY` is known everywhere but in a frame, where it has to be `INTERVAL '1' DAY`.
fn with_quoted_intervals(mut window: WindowSpec) -> WindowSpec {
    for bound in window.window_frame.iter_mut().flat_map(|frame| std::iter::once(&mut frame.start_bound).chain(&mut frame.end_bound)) {
        if let WindowFrameBound::Preceding(Some(far)) | WindowFrameBound::Following(Some(far)) = bound
            && let Expr::Interval(interval) = far.as_mut()
            && let Expr::Value(written) = interval.value.as_mut()
            && let Value::Number(number, _) = &mut written.value
        {
            written.value = Value::SingleQuotedString(std::mem::take(number));
        }
    }
    window
}

/// Refuses a frame of so many rows or groups that DataFusion, counting them, would go on from the other end.
fn within_reach(window: WindowSpec) -> Result<WindowSpec> {
    let frame = window.window_frame.iter().filter(|frame| frame.units != WindowFrameUnits::Range);
    for bound in frame.flat_map(|frame| std::iter::once(&frame.start_bound).chain(&frame.end_bound)) {
        if let WindowFrameBound::Preceding(Some(far)) | WindowFrameBound::Following(Some(far)) = bound
            // DataFusion takes INTERVAL '5' for 5.
            && let far = far.to_string().replace(|letter: char| !letter.is_ascii_digit(), "")
            && far.parse::<u64>().is_ok_and(|far| i64::try_from(far).is_err())
        {
            return Err(Error::sql(format!("a frame cannot reach {far} rows or groups far: UNBOUNDED has all of them")));
        }
    }
    Ok(window)
}
