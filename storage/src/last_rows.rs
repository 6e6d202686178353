//! The newest row of each series in the files, kept at hand.
//!
//! With it the newest row of a series is found without reading a file: it is this one or one of the memtable's. A table's
//! rows are here only while they are sure, that is for every series of the table and whole: from the table's first flush
//! on, or once they were read from its files. Tables that would not fit in their bound are left out and must be asked
//! from the files. Rows are those of the flushed index, so a view captures them together with the files.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch, UInt32Array, new_null_array};
use arrow::compute::{concat_batches, take_record_batch};
use arrow::datatypes::TimestampNanosecondType;
use model::{TableId, TableSchema};

use crate::Result;
use crate::batch_bytes::{VALUE_BYTES, batch_rows, trimmed, with_own_texts};
use crate::key_columns::KeyColumns;
use crate::merge::{Runs, whole_layout};
use crate::scan::{KeyFilter, Rows, ScanColumn, ScanRequest, schema_of};

/// The tables whose newest rows are sure. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastRows {
    tables: Arc<HashMap<TableId, Arc<TableLastRows>>>,
    bytes: usize,
}

impl LastRows {
    pub(crate) fn get(&self, table: TableId) -> Option<&Arc<TableLastRows>> {
        self.tables.get(&table)
    }

    /// About how many bytes all of them take.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn insert(&mut self, table: TableId, rows: Arc<TableLastRows>) {
        self.remove(table);
        self.bytes += rows.bytes();
        Arc::make_mut(&mut self.tables).insert(table, rows);
    }

    pub(crate) fn remove(&mut self, table: TableId) {
        if self.tables.contains_key(&table)
            && let Some(rows) = Arc::make_mut(&mut self.tables).remove(&table)
        {
            self.bytes -= rows.bytes();
        }
    }
}

/// The newest row of every series of one table.
#[derive(Debug)]
pub(crate) struct TableLastRows {
    columns: Vec<ScanColumn>,
    rows: RecordBatch,
    /// One run a series: its key.
    keys: Runs,
}

impl TableLastRows {
    /// Of rows in order (all columns of the table), the last of each series; `None` if they take more than `max_bytes`.
    pub(crate) fn of(table: &TableSchema, rows: Rows, max_bytes: usize) -> Result<Option<TableLastRows>> {
        let columns = whole_layout(table);
        let mut batches = Vec::new();
        let mut bytes = 0;
        for batch in last_of_each_series(table, rows) {
            let batch = with_own_texts(&batch?);
            bytes += batch.get_array_memory_size();
            if bytes > max_bytes {
                return Ok(None);
            }
            batches.push(batch);
        }
        let rows = concat_batches(&schema_of(table, &columns), &batches).expect("batches of one table have one schema");
        let keys = Runs::with_keys(&rows, KeyColumns::of(table));
        Ok(Some(TableLastRows { columns, rows, keys }))
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there is one of the series with this key.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        let (mut low, mut high) = (0, self.keys.len());
        while low < high {
            let middle = low + (high - low) / 2;
            match self.keys.key(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return true,
                Ordering::Greater => high = middle,
            }
        }
        false
    }

    /// About how many bytes they take.
    pub(crate) fn bytes(&self) -> usize {
        self.rows.get_array_memory_size() + self.keys.bytes()
    }

    /// The rows that pass the request's tag filters and are not before its times, as its projection; where these end is ignored.
    pub(crate) fn read(&self, request: &ScanRequest) -> Rows {
        let (filter, start) = (KeyFilter::new(request), *request.times.start());
        let times = self.rows.column(0).as_primitive::<TimestampNanosecondType>().values();
        let is_wanted = |i: &usize| times[*i] >= start && filter.matches(self.keys.key(*i));
        let wanted: Vec<u32> = (0..self.keys.len()).filter(is_wanted).map(|i| i as u32).collect();
        let rows = match wanted.len() == self.keys.len() {
            true => self.rows.clone(),
            false => take_record_batch(&self.rows, &UInt32Array::from(wanted)).expect("the rows are there"),
        };
        let schema = schema_of(&request.table, &request.projection);
        // `None`: the table got the column after these rows were kept. Such columns are made for a few rows at a time.
        let places: Vec<Option<usize>> = request.projection.iter().map(|asked| self.columns.iter().position(|c| c == asked)).collect();
        let at_once = batch_rows((places.iter().filter(|place| place.is_none()).count() * VALUE_BYTES) as u64, usize::MAX);
        Box::new((0..rows.num_rows()).step_by(at_once).map(move |start| {
            let len = at_once.min(rows.num_rows() - start);
            let columns = places.iter().zip(schema.fields()).map(|(place, field)| match place {
                Some(i) => rows.column(*i).slice(start, len),
                None => new_null_array(field.data_type(), len),
            });
            Ok(RecordBatch::try_new(schema.clone(), columns.collect()).expect("a table's columns keep their types"))
        }))
    }
}

/// Of rows in order, with time and all tags first, the last of each series.
pub(crate) fn last_of_each_series(table: &TableSchema, rows: Rows) -> impl Iterator<Item = Result<RecordBatch>> + use<> {
    LastOfEach { rows, tags: KeyColumns::of(table), held: None, ended: false }
}

struct LastOfEach {
    rows: Rows,
    tags: KeyColumns,
    /// The last row of the last series so far: the next batch may go on with it.
    held: Option<RecordBatch>,
    ended: bool,
}

impl LastOfEach {
    fn step(&mut self, batch: RecordBatch) -> RecordBatch {
        let batch = match self.held.take() {
            Some(held) => concat_batches(&batch.schema(), [&held, &batch]).expect("batches of one read have one schema"),
            None => batch,
        };
        let runs = Runs::new(&batch, self.tags);
        let last = runs.len() - 1;
        let pick = |rows: Vec<u32>| take_record_batch(&batch, &UInt32Array::from(rows)).expect("the rows are in the batch");
        // Alone: it would bring the texts of this batch and of all before it into the next one.
        self.held = Some(trimmed(pick(vec![batch.num_rows() as u32 - 1])));
        pick((0..last).map(|run| runs.end(run) as u32 - 1).collect())
    }
}

impl Iterator for LastOfEach {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.ended {
            match self.rows.next() {
                Some(Ok(batch)) if batch.num_rows() == 0 => {}
                Some(Ok(batch)) => {
                    let done = self.step(batch);
                    if done.num_rows() > 0 {
                        return Some(Ok(done));
                    }
                }
                Some(Err(error)) => {
                    self.ended = true;
                    self.held = None;
                    return Some(Err(error));
                }
                None => self.ended = true,
            }
        }
        self.held.take().map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{StringViewArray, TimestampNanosecondArray};
    use model::DatabaseId;
    use model::schema::NewColumn;

    use super::*;

    #[test]
    fn a_row_that_is_held_back_brings_no_texts_of_earlier_batches() {
        let mut table = TableSchema::new(TableId(1), DatabaseId(1), "phone".into());
        table.add(&NewColumn { name: "device_id".into(), field: None }, "device_id", 10).unwrap();
        let schema = schema_of(&table, &whole_layout(&table));
        let batch = move |i: i64| -> Result<RecordBatch> {
            let devices = [i, i + 1].map(|device| format!("longer than a view, {device}"));
            let columns: Vec<arrow::array::ArrayRef> =
                vec![Arc::new(TimestampNanosecondArray::from(vec![i, i])), Arc::new(StringViewArray::from_iter_values(devices))];
            Ok(RecordBatch::try_new(schema.clone(), columns).unwrap())
        };
        let newest: Vec<RecordBatch> = last_of_each_series(&table, Box::new((0..9).map(batch))).map(|batch| batch.unwrap()).collect();
        assert_eq!(newest.iter().map(RecordBatch::num_rows).sum::<usize>(), 10);
        // Those of the held row and of the batch.
        assert!(newest.iter().all(|batch| batch.column(1).as_string_view().data_buffers().len() <= 2));
    }
}
