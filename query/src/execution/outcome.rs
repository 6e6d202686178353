//! The result of a statement that is not a query, and its form as a table of one row.

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, AsArray, Int64Array, RecordBatch, StringArray, UInt64Array,
};
use datafusion::arrow::datatypes::{Int64Type, UInt64Type};
use serde::{Deserialize, Serialize};

use crate::runtime::result_stream::{NOTICE_KEY, UNDO_ID_KEY};

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// A status message, in the column `result`.
    Message(String),
    /// Like `Message`, with a warning in the column `notice`.
    MessageWithNotice(String, String),
    /// The number of affected rows, in the column `count`.
    Rows(u64),
    /// Like `Rows`, with a remark about a side effect in the column `notice`.
    RowsWithNotice(u64, String),
    /// The id of a job that the command started, in the column `id`.
    JobId(i64),
    /// Like `Rows` or `RowsWithNotice`, with remarks that are in the metadata of the schema.
    Change(ChangeReport),
}

/// The result of a `DELETE` or an `UPDATE`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeReport {
    /// The number of matching rows.
    pub rows: u64,
    /// The id of the saved rows in `system.dropped`.
    pub undo_id: Option<u64>,
    /// Says in ASCII whether the statement can be undone, and what it has left unchanged.
    pub remark: String,
    /// The column `notice`.
    pub notice: Option<String>,
}

impl From<String> for CommandOutcome {
    fn from(message: String) -> CommandOutcome {
        CommandOutcome::Message(message)
    }
}

impl CommandOutcome {
    /// Returns the outcome as one row.
    pub fn to_batch(&self) -> RecordBatch {
        let column: (&str, ArrayRef) = match self {
            CommandOutcome::Message(message) | CommandOutcome::MessageWithNotice(message, _) => (
                "result",
                Arc::new(StringArray::from(vec![message.as_str()])),
            ),
            CommandOutcome::Rows(rows) | CommandOutcome::RowsWithNotice(rows, _) => {
                ("count", Arc::new(UInt64Array::from(vec![*rows])))
            }
            CommandOutcome::JobId(id) => ("id", Arc::new(Int64Array::from(vec![*id]))),
            CommandOutcome::Change(report) => return report.to_batch(),
        };
        let mut columns = vec![column];
        if let CommandOutcome::RowsWithNotice(_, notice)
        | CommandOutcome::MessageWithNotice(_, notice) = self
        {
            columns.push(("notice", Arc::new(StringArray::from(vec![notice.as_str()]))));
        }
        RecordBatch::try_from_iter(columns).expect("every column has one row")
    }

    /// Reverses [`CommandOutcome::to_batch`].
    pub(crate) fn from_batch(batch: &RecordBatch) -> Option<CommandOutcome> {
        let column = batch.columns().first()?;
        let notice = batch.column_by_name("notice");
        let notice = notice.and_then(|notice| notice.as_string_opt::<i32>()?.iter().next()?);
        if let Some(counts) = column.as_primitive_opt::<UInt64Type>() {
            let rows = counts.iter().next()??;
            let metadata = batch.schema_ref().metadata();
            if let Some(remark) = metadata.get(NOTICE_KEY) {
                return Some(CommandOutcome::Change(ChangeReport {
                    rows,
                    undo_id: metadata.get(UNDO_ID_KEY).and_then(|id| id.parse().ok()),
                    remark: remark.clone(),
                    notice: notice.map(str::to_owned),
                }));
            }
            return Some(notice.map_or(CommandOutcome::Rows(rows), |notice| {
                CommandOutcome::RowsWithNotice(rows, notice.to_owned())
            }));
        }
        if let Some(ids) = column.as_primitive_opt::<Int64Type>() {
            return Some(CommandOutcome::JobId(ids.iter().next()??));
        }
        let message = column.as_string_opt::<i32>()?.iter().next()??;
        Some(match notice {
            Some(notice) => {
                CommandOutcome::MessageWithNotice(message.to_owned(), notice.to_owned())
            }
            None => CommandOutcome::Message(message.to_owned()),
        })
    }

    /// Returns the number of affected rows, if the command reports one.
    pub fn rows(&self) -> Option<u64> {
        match self {
            CommandOutcome::Message(_)
            | CommandOutcome::MessageWithNotice(..)
            | CommandOutcome::JobId(_) => None,
            CommandOutcome::Rows(rows) | CommandOutcome::RowsWithNotice(rows, _) => Some(*rows),
            CommandOutcome::Change(report) => Some(report.rows),
        }
    }
}

impl ChangeReport {
    fn to_batch(&self) -> RecordBatch {
        let plain = match self.notice.clone() {
            Some(notice) => CommandOutcome::RowsWithNotice(self.rows, notice),
            None => CommandOutcome::Rows(self.rows),
        };
        let mut batch = plain.to_batch();
        let metadata = batch.schema_metadata_mut();
        metadata.insert(NOTICE_KEY.to_owned(), self.remark.clone());
        if let Some(id) = self.undo_id {
            metadata.insert(UNDO_ID_KEY.to_owned(), id.to_string());
        }
        batch
    }
}
