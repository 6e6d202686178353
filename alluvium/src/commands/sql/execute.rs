//! Executes one SQL statement and prints its result.
//!
//! Tables and charts are rendered locally from an Arrow stream. All other formats are produced by
//! the server and streamed through unchanged. A truncated response is an error, even if some rows
//! were already printed.

use std::fmt;
use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::Context;
use arrow::array::RecordBatch;
use arrow::buffer::Buffer;
use arrow::ipc::reader::StreamDecoder;
use client::{Body, Client};
use http::{HeaderMap, Response};

use super::format::ResultFormat;
use crate::output::chart::TextChart;
use crate::output::format::OutputFormat;
use crate::output::table::{
    MAX_DISPLAYED_ROWS, TextTable, format_count, format_thousands, terminal_width,
};

/// Maximum number of rows in a table when stdout is not a terminal. Larger results need another
/// format.
const MAX_PIPED_TABLE_ROWS: usize = 100_000;

/// Width of a chart when stdout is not a terminal.
const PIPED_CHART_WIDTH: usize = 80;

/// Options for printing a query result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DisplayOptions {
    pub(crate) format: ResultFormat,
    /// Whether to print each row as a block with one line per column.
    pub(crate) expanded: bool,
}

/// Summary of an executed query, printed to stderr as the footer of its result.
#[derive(Debug)]
pub(crate) struct QuerySummary {
    /// Number of result rows, counted locally or reported by the server.
    rows: Option<u64>,
    elapsed: Duration,
    stats: QueryStats,
    /// Total number of shards, if known.
    total_shards: Option<u64>,
}

impl fmt::Display for QuerySummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rows {
            Some(1) => write!(f, "1 row · ")?,
            Some(rows) => write!(f, "{} rows · ", format_thousands(rows))?,
            None => {}
        }

        let ms = self.elapsed.as_secs_f64() * 1e3;
        match ms {
            ms if ms < 100.0 => write!(f, "{ms:.1} ms")?,
            ms if ms < 10_000.0 => write!(f, "{ms:.0} ms")?,
            ms => write!(f, "{:.1} s", ms / 1e3)?,
        }

        if let Some(rows) = self
            .stats
            .scanned_rows
            .filter(|_| self.stats.shards != Some(0))
        {
            write!(f, " · scanned {}", format_count(rows, "row"))?;
        }

        match (self.stats.shards, self.total_shards) {
            (Some(0), _) => {}
            (Some(shards), Some(all)) => write!(f, " · {shards} of {all} shards")?,
            (Some(1), None) => write!(f, " · 1 shard")?,
            (Some(shards), None) => write!(f, " · {shards} shards")?,
            (None, _) => {}
        }

        if let Some(seconds) = self.stats.lag_secs {
            write!(f, " · up to {seconds:.1} s stale")?;
        }
        if let Some(shards) = &self.stats.missing_shards {
            write!(f, " · PARTIAL RESULT: could not read shards {shards}")?;
        }
        Ok(())
    }
}

/// The effect of a statement that has not run, because it is destructive and the client has
/// requested a preview.
#[derive(Debug)]
pub(super) struct ConfirmationRequest(String);

impl fmt::Display for ConfirmationRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConfirmationRequest {}

/// Executes `sql` and prints the result rows to `out`.
pub(crate) async fn execute_and_print(
    client: &Client,
    sql: &str,
    display: DisplayOptions,
    out: &mut impl Write,
) -> anyhow::Result<QuerySummary> {
    let started = Instant::now();
    let format = display.format.wire_format();
    let response = client.sql(sql, format.name()).await?;
    if let Some(effect) = response.headers().get("alluvium-irreversible") {
        return Err(ConfirmationRequest(effect.to_str()?.to_owned()).into());
    }

    let id = client::query_id(&response);
    let notice = response.headers().get("alluvium-notice").cloned();
    let error = match print_response(response, display, out, started).await {
        Ok(summary) => {
            if let Some(notice) = notice {
                writeln!(std::io::stderr(), "notice: {}", notice.to_str()?)?;
            }
            return Ok(summary);
        }
        Err(error) => error,
    };
    if let Some(client::Error::TruncatedResponse(_)) = error.downcast_ref()
        && let Some(explained) = client.explain_truncation(id).await
    {
        return Err(anyhow::anyhow!("{explained}"));
    }
    Err(error)
}

async fn print_response(
    response: Response<Body>,
    display: DisplayOptions,
    out: &mut impl Write,
    started: Instant,
) -> anyhow::Result<QuerySummary> {
    let (parts, mut body) = response.into_parts();
    let mut stats = QueryStats::default();
    stats.update_from_headers(&parts.headers);

    let mut rows = None;
    if display.format == ResultFormat::Chart {
        let mut chart = TextChart::default();
        read_batches(&mut body, &mut stats, |batch| chart.push(&batch)).await?;
        chart.render(out, terminal_width().unwrap_or(PIPED_CHART_WIDTH))?;
        rows = Some(chart.total_rows());
    } else if display.format == ResultFormat::TABLE {
        let max_rows = if terminal_width().is_some() {
            MAX_DISPLAYED_ROWS
        } else {
            MAX_PIPED_TABLE_ROWS
        };
        let table = read_table(&mut body, max_rows, &mut stats).await?;
        if let Some(table) = table {
            if display.expanded {
                table.render_expanded(out)?
            } else {
                table.render(out, terminal_width())?
            }
            rows = Some(table.total_rows());
        }
    } else {
        let mut last = b'\n';
        while let Some(chunk) = next_chunk(&mut body, &mut stats).await? {
            out.write_all(&chunk)?;
            last = chunk.last().copied().unwrap_or(last);
        }
        // JSON output has no trailing newline, so add one before the next prompt or result. Binary
        // formats are left unchanged.
        if last != b'\n' && display.format == ResultFormat::Rows(OutputFormat::Json) {
            out.write_all(b"\n")?;
        }
    }

    out.flush()?;
    Ok(QuerySummary {
        rows: rows.or(stats.rows),
        elapsed: started.elapsed(),
        stats,
        total_shards: None,
    })
}

/// Runs a small internal query, such as a catalog lookup, with stale consistency and collects its
/// rows.
pub(super) async fn fetch_rows(client: &Client, sql: &str) -> anyhow::Result<Vec<RecordBatch>> {
    let mut body = client
        .stale_sql(sql, OutputFormat::Arrow.name())
        .await?
        .into_body();
    let mut batches = Vec::new();
    read_batches(&mut body, &mut QueryStats::default(), |batch| {
        batches.push(batch);
        Ok(())
    })
    .await?;
    Ok(batches)
}

async fn read_table(
    body: &mut Body,
    max_rows: usize,
    stats: &mut QueryStats,
) -> anyhow::Result<Option<TextTable>> {
    let mut table = None;
    let schema = read_batches(body, stats, |batch| {
        let table = table.get_or_insert_with(|| TextTable::new(&batch.schema(), max_rows));
        Ok(table.push(&batch)?)
    })
    .await?;
    // An empty result still has a header to show.
    Ok(table.or_else(|| schema.map(|schema| TextTable::new(&schema, max_rows))))
}

async fn read_batches(
    body: &mut Body,
    stats: &mut QueryStats,
    mut on_batch: impl FnMut(RecordBatch) -> anyhow::Result<()>,
) -> anyhow::Result<Option<arrow::datatypes::SchemaRef>> {
    let mut decoder = StreamDecoder::new();
    let mut has_data = false;
    while let Some(chunk) = next_chunk(body, stats).await? {
        has_data = true;
        let mut buffer = Buffer::from(chunk);
        while !buffer.is_empty() {
            if let Some(batch) = decoder
                .decode(&mut buffer)
                .context("the response is not a valid Arrow stream")?
            {
                on_batch(batch)?;
            }
        }
    }
    if has_data {
        decoder.finish().context("response truncated")?;
    }
    Ok(decoder.schema())
}

async fn next_chunk(
    body: &mut Body,
    stats: &mut QueryStats,
) -> anyhow::Result<Option<bytes::Bytes>> {
    // Yield explicitly. If the server is faster than the terminal, a chunk is always ready and
    // Ctrl-C would never be polled.
    tokio::task::yield_now().await;
    while let Some(frame) = client::next_frame(body).await? {
        match frame.into_data() {
            Ok(data) => return Ok(Some(data)),
            Err(frame) => {
                if let Some(trailers) = frame.trailers_ref() {
                    stats.update_from_headers(trailers);
                }
            }
        }
    }
    Ok(None)
}

/// Query statistics from the response headers or, for a streamed result, from its trailers.
#[derive(Debug, Default)]
struct QueryStats {
    rows: Option<u64>,
    scanned_rows: Option<u64>,
    shards: Option<u64>,
    /// Maximum staleness of the result, in seconds.
    lag_secs: Option<f64>,
    missing_shards: Option<String>,
}

impl QueryStats {
    fn update_from_headers(&mut self, headers: &HeaderMap) {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let number = |name: &str| text(name).and_then(|text| text.parse().ok());
        self.rows = number("alluvium-rows").or(self.rows);
        self.scanned_rows = number("alluvium-rows-scanned").or(self.scanned_rows);
        self.shards = number("alluvium-shards").or(self.shards);
        self.lag_secs = text("alluvium-lag")
            .and_then(|text| text.parse().ok())
            .or(self.lag_secs);
        self.missing_shards = text("alluvium-partial")
            .map(str::to_owned)
            .or(self.missing_shards.take());
    }
}

impl QuerySummary {
    /// Sets the total number of shards, so that the footer shows "N of M shards".
    pub(super) fn with_total_shards(self, total_shards: Option<u64>) -> QuerySummary {
        QuerySummary {
            total_shards,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn footer_shows_rows_time_and_scan_stats() {
        let footer = |rows, us, scanned_rows, shards, total_shards| {
            let stats = QueryStats {
                scanned_rows,
                shards,
                ..QueryStats::default()
            };
            QuerySummary {
                rows,
                elapsed: Duration::from_micros(us),
                stats,
                total_shards,
            }
            .to_string()
        };
        let all = footer(Some(3), 4_700, Some(61_520), Some(2), Some(2));
        assert_eq!(all, "3 rows · 4.7 ms · scanned 61,520 rows · 2 of 2 shards");
        assert_eq!(
            footer(Some(1), 250_000, Some(0), Some(0), Some(2)),
            "1 row · 250 ms"
        );
        assert_eq!(
            footer(None, 12_000_000, None, Some(1), None),
            "12.0 s · 1 shard"
        );
    }
}
