//! Executes a `SELECT` that returns columns of tables as they are, such as `SELECT * FROM m`.
//!
//! Such results are the large ones. Their values stay in the batches of the SQL query.

use query::Result;
use sql::runtime::cancel::check_current;

use super::{Cursor, Reader, needs_sorting};
use crate::context::Context;
use crate::plan::{Source, Term};
use crate::series::{SeriesBatch, SeriesKey};
use crate::syntax::Fill;

/// The result of a [`Cursor`] in batches. Unlike in its rows, floats need not be finite.
pub(crate) struct Projection<'a> {
    cursor: &'a mut Cursor,
    /// The position of each result column among the inputs.
    inputs: Vec<usize>,
    /// The latest series, and its number of rows so far before `LIMIT` and `OFFSET`.
    latest: Option<(SeriesKey, usize)>,
}

impl<'a> Projection<'a> {
    /// Returns `None` if the plan computes or reorders anything. `cursor` must not have been read.
    pub(crate) fn new(cursor: &'a mut Cursor) -> Option<Projection<'a>> {
        let plan = &cursor.plan;
        if !matches!(plan.source, Source::Tables(..))
            || !plan.calls.is_empty()
            || matches!(plan.fill, Fill::Number(_) | Fill::Previous)
            || needs_sorting(plan)
        {
            return None;
        }
        let inputs = plan.outputs.iter().map(|output| match output {
            Term::Input(index) => Some(*index),
            _ => None,
        });
        let inputs = inputs.collect::<Option<_>>()?;
        Some(Projection {
            cursor,
            inputs,
            latest: None,
        })
    }

    /// Returns the next batch, which may have no series, or `None` at the end.
    pub(crate) async fn next(&mut self, context: &Context) -> Result<Option<SeriesBatch>> {
        tokio::task::coop::consume_budget().await;
        check_current()?;
        loop {
            if let Some(Reader::Table(table)) = &mut self.cursor.reader
                && let Some(batch) = table.next().await?
            {
                return Ok(Some(self.project(batch)));
            }
            if !self.cursor.open_next(context).await? {
                return Ok(None);
            }
        }
    }

    /// Selects the columns, and applies the limits and offsets of series and rows.
    fn project(&mut self, mut batch: SeriesBatch) -> SeriesBatch {
        let columns = self
            .inputs
            .iter()
            .map(|&index| batch.columns[index].clone());
        batch.columns = columns.collect();

        let Cursor { plan, pager, .. } = &mut *self.cursor;
        batch.series.retain_mut(|(key, rows)| {
            if !pager.admits(plan.series, key) {
                return false;
            }
            self.latest.take_if(|(latest, _)| latest != key);
            let (_, count) = self.latest.get_or_insert_with(|| (key.clone(), 0));
            let position = |index: usize| rows.start + index.saturating_sub(*count).min(rows.len());
            let page = position(plan.rows.offset)..position(plan.rows.end());
            *count += rows.len();
            *rows = page;
            rows.start < rows.end
        });
        batch
    }
}
