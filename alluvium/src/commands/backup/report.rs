//! The progress bars and messages of `alluvium backup`, `restore` and `export`.

use std::cell::{Cell, RefCell};
use std::io::Write;
use std::time::Duration;

use backup::{Event, FileTotals};
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};

use crate::commands::format_error_chain;
use crate::output::table::{escape_control_chars, format_count};

/// Returns a function that shows the events of one operation. `label` names its transfers.
///
/// A bar is cleared when its stage ends or the function is dropped, and hidden without a terminal.
pub(super) fn show_progress(label: &'static str) -> impl Fn(Event) {
    let bar = RefCell::new(ProgressBar::hidden());
    let received_bytes = Cell::new(0);
    let last_failure = RefCell::new(String::new());
    move |event| match event {
        Event::WaitingForPrune => {
            notify("waiting for another backup command to finish deleting old files");
        }
        Event::SnapshotStarted => *bar.borrow_mut() = snapshot_spinner(),
        Event::TransferStarted(bytes) => *bar.borrow_mut() = transfer_bar(label, bytes),
        Event::Transferred(bytes) => bar.borrow().inc(bytes),
        Event::StageFinished => bar.borrow().finish_and_clear(),
        Event::Retrying(error) => {
            bar.borrow().finish_and_clear();
            let reason = format_error_chain(&error.into());
            let reason = reason.lines().next().unwrap_or_default();
            notify(&format!("retrying the unfinished shards: {reason}"));
        }
        Event::TableStarted { table, parts } => {
            *bar.borrow_mut() = parts_bar(format!("{label} {table}"), parts);
            received_bytes.set(0);
        }
        Event::PartReceived(bytes) => {
            received_bytes.set(received_bytes.get() + bytes);
            let total = HumanBytes(received_bytes.get());
            bar.borrow().set_message(total.to_string());
        }
        Event::PartFinished => bar.borrow().inc(1),
        Event::RequestFailed(reason) => {
            if last_failure.replace(reason.clone()) != reason {
                let message = format!("retrying: {reason}");
                bar.borrow().suspend(|| notify(&message));
            }
        }
        Event::UnreadableIndex(error) => notify(&error.to_string()),
        Event::DamagedFile { error, backups } => {
            let message = format!("{error} (in {})", backups.join(", "));
            bar.borrow().suspend(|| notify(&message));
        }
    }
}

fn snapshot_spinner() -> ProgressBar {
    let spinner = ProgressBar::new_spinner()
        .with_message("flushing all shards")
        .with_finish(ProgressFinish::AndClear);
    spinner.enable_steady_tick(Duration::from_millis(100));
    spinner
}

fn transfer_bar(label: &'static str, bytes: u64) -> ProgressBar {
    let template = "{prefix} {wide_bar} {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left";
    ProgressBar::new(bytes)
        .with_style(ProgressStyle::with_template(template).expect("the template is constant"))
        .with_prefix(label)
        .with_finish(ProgressFinish::AndClear)
}

fn parts_bar(prefix: String, parts: u64) -> ProgressBar {
    let template = "{prefix} {wide_bar} {human_pos}/{human_len} parts · {msg} · {elapsed}";
    let bar = ProgressBar::new(parts)
        .with_style(ProgressStyle::with_template(template).expect("the template is constant"))
        .with_prefix(escape_control_chars(&prefix))
        .with_message(HumanBytes(0).to_string())
        .with_finish(ProgressFinish::AndClear);
    bar.tick();
    bar
}

/// Prints a message for the operator. A closed stderr must not affect the outcome.
pub(super) fn notify(message: &str) {
    let _ = writeln!(std::io::stderr(), "{}", escape_control_chars(message));
}

/// Formats the number and total size of files, such as "2 files, 1.50 KiB".
pub(super) fn format_files(files: FileTotals) -> String {
    format!(
        "{}, {}",
        format_count(files.count as u64, "file"),
        HumanBytes(files.bytes)
    )
}
