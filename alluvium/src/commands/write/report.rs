//! The progress bar, the messages and exit code of a run.
//!
//! Errors on stderr are ignored. A closed stderr must affect neither the writes nor the exit code.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Instant;

use client::RetryEvent;
use import::{BodyFormat, Counts, Event, Input, Summary};
use indicatif::{ProgressBar, ProgressStyle};

use crate::commands::format_error_chain;
use crate::exit::ExitError;
use crate::output::table::{escape_control_chars, format_count};

/// Maximum number of rejected records to print. Further ones are only counted.
const MAX_PRINTED_REJECTIONS: u64 = 20;
/// Maximum number of characters of a rejected record to print.
const MAX_PRINTED_CHARS: usize = 200;
/// Maximum number of tags, and of fields, that the summary of a file lists.
const MAX_PRINTED_COLUMNS: usize = 50;

/// The terminal output of a run.
pub(super) struct Report {
    pub(super) bar: ProgressBar,
    /// The noun for a record in the summary.
    unit: &'static str,
    printed_rejections: u64,
    started: Instant,
}

impl Report {
    pub(super) fn new(inputs: &[PathBuf]) -> Report {
        Report {
            bar: progress_bar(inputs),
            unit: "line",
            printed_rejections: 0,
            started: Instant::now(),
        }
    }

    /// Shows an event of the import of `input`.
    pub(super) fn show(&mut self, input: &Input, event: Event<'_>) {
        match event {
            Event::Batch(BodyFormat::LineProtocol) => {}
            Event::Batch(_) => self.unit = "record",
            Event::Rejected {
                position,
                reason,
                text,
            } => self.print_rejection(input, position, reason, text),
            Event::StatementSkipped {
                position,
                reason,
                text,
            } => self.print(&format!("{input}:{position}: skipped {text}: {reason}")),
            Event::Note(note) => self.print(&format!("{input}: {note}")),
            Event::Summary(summary) => {
                for line in describe(summary) {
                    self.print(&format!("{input}: {line}"));
                }
            }
            Event::SchemaUnavailable { table, error } => {
                self.print(&format!("assuming that table {table} is new: {error}"));
            }
            Event::Retry(RetryEvent::BackoffStarted(error)) => {
                let error = error.to_string();
                self.bar
                    .set_message(format!("· retrying: {}", escape_control_chars(&error)));
            }
            Event::Retry(RetryEvent::BackoffEnded) => self.bar.set_message(""),
        }
    }

    /// Prints a line above the progress bar.
    fn print(&self, message: &str) {
        let message = escape_control_chars(message);
        self.bar
            .suspend(|| drop(writeln!(io::stderr(), "{message}")));
    }

    fn print_rejection(&mut self, input: &Input, position: u64, reason: &str, text: &str) {
        if self.printed_rejections < MAX_PRINTED_REJECTIONS {
            let text: String = text.chars().take(MAX_PRINTED_CHARS).collect();
            let separator = if text.is_empty() { "" } else { ": " };
            self.print(&format!("{input}:{position}: {reason}{separator}{text}"));
        } else if self.printed_rejections == MAX_PRINTED_REJECTIONS {
            self.print(&format!(
                "… further rejected {}s are counted but not shown",
                self.unit
            ));
        }
        self.printed_rejections += 1;
    }

    /// Prints the summary of a run that ended with `result`, and returns the command's result.
    pub(super) fn finish(self, counts: Counts, result: anyhow::Result<()>) -> anyhow::Result<()> {
        let seconds = self.started.elapsed().as_secs_f64();
        let rate = counts.stored as f64 / seconds.max(1e-3);
        let stored = self.count(counts.stored);
        let rate = self.count(rate as u64);
        let summary = format!("stored {stored} in {seconds:.1} s · {rate}/s");
        let Err(error) = result else {
            self.print(&summary);
            return self.check_rejections(counts, "were stored");
        };

        self.print_unfinished(counts);
        // Skip the summary if nothing was stored.
        if counts.stored == 0 {
            return Err(error);
        }
        self.print(&summary);
        if matches!(error.downcast_ref(), Some(ExitError::Interrupted)) {
            return Err(error);
        }
        let verb = if counts.in_flight > 0 {
            "sent"
        } else {
            "stored"
        };
        let cause = format_error_chain(&error);
        Err(ExitError::Partial(format!("{cause}; the remaining input was not {verb}")).into())
    }

    /// Prints the summary of a complete dry run, and returns the command's result.
    pub(super) fn finish_dry_run(self, counts: Counts) -> anyhow::Result<()> {
        let total = self.count(counts.stored + counts.rejected);
        self.print(&format!("checked {total}; nothing was stored"));
        self.check_rejections(counts, "are valid")
    }

    /// Fails if any record was rejected. `others` describes the remaining records.
    fn check_rejections(&self, counts: Counts, others: &str) -> anyhow::Result<()> {
        let unit = self.unit;
        let rejected = self.count(counts.rejected);
        let error = match (counts.stored, counts.rejected) {
            (_, 0) => return Ok(()),
            (0, 1) => ExitError::Failed(format!("the only {unit} was rejected")),
            (0, _) => ExitError::Failed(format!("all {rejected} were rejected")),
            _ => ExitError::Partial(format!("rejected {rejected}; all other {unit}s {others}")),
        };
        Err(error.into())
    }

    /// Reports the records that are in flight or unsent after an early exit, if there are any.
    fn print_unfinished(&self, counts: Counts) {
        if counts.in_flight > 0 {
            let in_flight = self.count(counts.in_flight);
            self.print(&format!("{in_flight} in flight at exit; outcome unknown"));
        }
        if counts.unsent > 0 {
            self.print(&format!("{} read but not sent", self.count(counts.unsent)));
        }
    }

    /// Formats a number of records, such as "1 line" or "1,000 lines".
    fn count(&self, number: u64) -> String {
        format_count(number, self.unit)
    }
}

/// Returns the lines that show the time span, the tags and the types of a file.
fn describe(summary: &Summary) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some((earliest, latest)) = summary.span {
        let mut line = format!("time: {} to {}", earliest.to_rfc3339(), latest.to_rfc3339());
        if !summary.time_columns.is_empty() {
            line.push_str(&format!(", from {}", summary.time_columns.join(" and ")));
        }
        if summary.assumes_utc {
            line.push_str(", read as UTC (see --time-zone)");
        }
        lines.push(line);
    }

    if !summary.fields.is_empty() {
        let fields = summary
            .fields
            .iter()
            .map(|(name, kind)| format!("{name} ({})", kind.name()));
        lines.push(format!("tags: {}", format_list(summary.tags.clone())));
        lines.push(format!("fields: {}", format_list(fields.collect())));
    }

    if summary.absent_values > 0 {
        let values = format_count(summary.absent_values, "placeholder");
        lines.push(format!("absent: {values}"));
    }
    if summary.empty_rows > 0 {
        let rows = format_count(summary.empty_rows, "row");
        lines.push(format!("skipped: {rows} without a value"));
    }
    lines
}

fn format_list(items: Vec<String>) -> String {
    match items.split_at_checked(MAX_PRINTED_COLUMNS) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ if items.is_empty() => "none".to_owned(),
        _ => items.join(", "),
    }
}

/// Creates a bar with rate and ETA if all inputs are regular files, and a byte counter otherwise.
/// Hidden if stderr is not a terminal.
fn progress_bar(inputs: &[PathBuf]) -> ProgressBar {
    let total: Option<u64> = inputs
        .iter()
        .map(|path| {
            std::fs::metadata(path)
                .ok()
                .filter(|m| m.is_file())
                .map(|m| m.len())
        })
        .sum();
    let (bar, template) = match total {
        Some(bytes) => (
            ProgressBar::new(bytes),
            "{wide_bar} {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left {msg}",
        ),
        None => (
            ProgressBar::new_spinner(),
            "{spinner} {bytes} · {bytes_per_sec} · {elapsed} {msg}",
        ),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is constant"))
}
