//! Stores the values that a statement has computed from rows, unless another write has changed those
//! since (docs/design/reasons.md#deletes). That write then counts as the later one.
//!
//! ```text
//! | a `Header` in JSON | line feed | a log entry with two writes: the new and the earlier values |
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use model::point::KeyTags;
use model::{Bitmap, ColumnId, PointBatch, SeriesKey, ShardId, TableSchema, Values};
use serde::{Deserialize, Serialize};
use storage::log_entry::encode_write;
use storage::{Condition, Entry, ReadView, ShardWrite, WritePosition};

use super::rows::{RowService, WriteOutcome, ensure_valid};
use crate::replica::Replica;
use crate::routing::LeaderLocation;
use crate::routing::delete::WritePositions;
use crate::rpc::call::{Json, peer_calls};
use crate::{Error, Result};

peer_calls! {
    /// See [`RowService::write_change`].
    WriteFields(ShardId): "shards/N/fields" on Requests, Bytes => Json<WriteOutcome>;
}

/// The rows of one table from which a statement has computed a write.
pub struct RowChange<'a> {
    /// The fields that it sets in existing rows. Without any, it adds whole rows.
    pub fields: &'a [ColumnId],
    /// The values that it has read from those fields.
    pub before: Vec<PointBatch>,
    /// The positions from before that read.
    pub positions: &'a WritePositions,
}

#[derive(Clone, Serialize, Deserialize)]
struct Header {
    fields: Vec<ColumnId>,
    position: WritePosition,
}

/// The part of a [`RowChange`] for one shard.
#[derive(Clone)]
pub(super) struct ShardChange {
    header: Header,
    before: Vec<PointBatch>,
}

impl ShardChange {
    /// Returns the part of `change` for `shard`, which has the rows `before`.
    pub(super) fn new(change: &RowChange<'_>, shard: ShardId, before: Vec<PointBatch>) -> Self {
        let header = Header {
            fields: change.fields.to_vec(),
            position: change.positions.of(shard),
        };
        ShardChange { header, before }
    }

    /// Returns `batches` without the fields that other writes after `position` have changed.
    fn without_changed_fields(
        &self,
        view: &ReadView,
        position: WritePosition,
        table: &Arc<TableSchema>,
        mut batches: Vec<PointBatch>,
    ) -> Result<Vec<PointBatch>> {
        let mut written = view
            .rows_since(position, table, &enclosing_condition(&batches))?
            .peekable();
        if written.peek().is_none() {
            return Ok(batches);
        }

        let before = RowIndex::of(&self.before);
        let after = RowIndex::of(&batches);
        let mut changed: BTreeMap<(usize, ColumnId), Vec<usize>> = BTreeMap::new();
        for stored in written {
            let stored = stored?;
            for row in 0..stored.rows() {
                let current = (&stored, row);
                let Some((at, own_row)) = after.position_of(current) else {
                    continue;
                };
                let own = (&batches[at], own_row);
                for field in own.0.columns.iter().map(|column| column.id) {
                    // The result lacks the values that precede the position.
                    if value_of(current, field).is_some()
                        && is_changed(current, field, before.find(current), own)
                    {
                        changed.entry((at, field)).or_default().push(own_row);
                    }
                }
            }
        }

        for ((at, field), rows) in changed {
            let count = batches[at].rows();
            let columns = &mut batches[at].columns;
            for column in columns.iter_mut().filter(|column| column.id == field) {
                let valid = column
                    .valid
                    .get_or_insert_with(|| Bitmap::filled(count, true));
                rows.iter().for_each(|&row| valid.set(row, false));
            }
            columns.retain(|column| column.valid.as_ref().is_none_or(|valid| valid.count() > 0));
        }
        Ok(batches)
    }

    /// Returns the whole rows to write for `batch` of an attribute table, where a write replaces a row.
    fn to_whole_rows(
        &self,
        view: &ReadView,
        table: &Arc<TableSchema>,
        before: &RowIndex<'_>,
        batch: &PointBatch,
    ) -> Result<Vec<PointBatch>> {
        ensure_valid(table, batch, i64::MIN)?;
        let fields = &self.header.fields;
        // The leader sets a since column.
        let is_compared = |field: &&ColumnId| {
            let column = table.column_by_id(**field);
            column.is_some_and(|column| !table.is_since_column(&column.name))
        };
        let batches = std::slice::from_ref(batch);
        let after = RowIndex::of(batches);
        let mut missing = BTreeSet::from_iter(0..batch.rows() as u32);

        let mut completed = Vec::new();
        let condition = enclosing_condition(batches);
        for stored in view.rows_since(WritePosition::default(), table, &condition)? {
            let stored = stored?;
            let mut stored_rows = Vec::new();
            let mut own_rows = Vec::new();
            for row in 0..stored.rows() {
                let current = (&stored, row);
                let own = after.find(current).expect("each series has one row");
                missing.remove(&(own.1 as u32));
                let mut compared = fields.iter().filter(is_compared);
                if !compared.any(|&field| is_changed(current, field, before.find(current), own)) {
                    stored_rows.push(row as u32);
                    own_rows.push(own.1 as u32);
                }
            }
            if !fields.is_empty() && !own_rows.is_empty() {
                let mut rows = stored.take(&stored_rows);
                rows.columns.retain(|column| !fields.contains(&column.id));
                rows.columns.extend(batch.take(&own_rows).columns);
                ensure_valid(table, &rows, i64::MIN)?;
                completed.push(rows);
            }
        }
        if fields.is_empty() && !missing.is_empty() {
            completed.push(batch.take(&Vec::from_iter(missing)));
        }
        Ok(completed)
    }
}

impl RowService {
    /// Sends `write` with its `change` to the shard's leader.
    pub(super) async fn send_change(
        &self,
        shard: ShardId,
        write: &ShardWrite,
        change: &ShardChange,
    ) -> Result<WriteOutcome> {
        let attempt = |location: LeaderLocation| async move {
            let node = match location {
                LeaderLocation::Local(replica) => {
                    return store_change(replica, write.clone(), change.clone()).await;
                }
                LeaderLocation::Remote(node) => node,
            };
            let header = serde_json::to_vec(&change.header);
            let mut body = header.expect("serializing to memory cannot fail");
            body.push(b'\n');
            let before = ShardWrite {
                batches: change.before.clone(),
                ..*write
            };
            encode_write(&[write.clone(), before], &mut body);
            let body = Bytes::from(body);
            let peers = self.context.require_peers(node)?;
            peers.request(node, WriteFields(shard), &body).await
        };
        self.router.with_leader(shard, attempt).await
    }
}

/// Serves [`WriteFields`].
pub(crate) async fn handle_fields(replica: Arc<Replica>, body: Bytes) -> Result<WriteOutcome> {
    let Some((write, change)) = decode_request(&body) else {
        return Err(Error::peer_failed("a peer", "invalid write of fields"));
    };
    store_change(replica, write, change).await
}

fn decode_request(body: &Bytes) -> Option<(ShardWrite, ShardChange)> {
    let end = body.iter().position(|&byte| byte == b'\n')?;
    let header: Header = serde_json::from_slice(&body[..end]).ok()?;
    let Ok(Entry::Write(mut writes)) = Entry::decode(&body.slice(end + 1..)) else {
        return None;
    };
    let before = writes.pop()?.batches;
    Some((writes.pop()?, ShardChange { header, before }))
}

async fn store_change(
    replica: Arc<Replica>,
    write: ShardWrite,
    change: ShardChange,
) -> Result<WriteOutcome> {
    let position = change.header.position;
    let revise = move |view: &ReadView,
                       position: WritePosition,
                       table: &Arc<TableSchema>,
                       batches: Vec<PointBatch>| {
        if !table.is_attribute_table {
            let view = view.with_expired_rows();
            return change.without_changed_fields(&view, position, table, batches);
        }
        let before = RowIndex::of(&change.before);
        let mut completed = Vec::new();
        for batch in &batches {
            completed.extend(change.to_whole_rows(view, table, &before, batch)?);
        }
        Ok(completed)
    };
    let outcome = Box::pin(replica.rewrite_rows(write, position, Arc::new(revise))).await?;
    Ok(WriteOutcome::from(outcome))
}

/// A batch and the index of one of its rows.
type Row<'a> = (&'a PointBatch, usize);

/// The rows of some batches, by series and time.
struct RowIndex<'a> {
    batches: &'a [PointBatch],
    positions: HashMap<(&'a [u8], i64), (usize, usize)>,
}

impl<'a> RowIndex<'a> {
    fn of(batches: &'a [PointBatch]) -> RowIndex<'a> {
        let mut positions = HashMap::with_capacity(batches.iter().map(PointBatch::rows).sum());
        for (at, batch) in batches.iter().enumerate() {
            positions.extend((0..batch.rows()).map(|row| (key_of((batch, row)), (at, row))));
        }
        RowIndex { batches, positions }
    }

    /// Returns the indexes of the batch and the row that have the series and the time of `row`.
    fn position_of(&self, row: Row<'_>) -> Option<(usize, usize)> {
        self.positions.get(&key_of(row)).copied()
    }

    fn find(&self, row: Row<'_>) -> Option<Row<'a>> {
        let (at, row) = self.position_of(row)?;
        Some((&self.batches[at], row))
    }
}

fn key_of((batch, row): Row<'_>) -> (&[u8], i64) {
    (batch.key(batch.row_series[row] as usize), batch.times[row])
}

/// Returns a condition on series and time that all rows of `batches` meet.
fn enclosing_condition(batches: &[PointBatch]) -> Condition {
    let mut series = BTreeSet::new();
    for batch in batches {
        for index in 0..batch.series() {
            let tags = Vec::from_iter(KeyTags::new(batch.key(index)).flatten());
            series.insert(SeriesKey::new(tags.iter().map(|tag| tag.as_deref())));
        }
    }
    let times = || batches.iter().flat_map(|batch| batch.times.iter().copied());
    let times = times().min().unwrap_or_default()..=times().max().unwrap_or_default();
    Condition::And(vec![Condition::Series(series), Condition::Time(times)])
}

/// Returns whether `field` has neither its value `before` nor that `after` in the `current` row.
fn is_changed(current: Row<'_>, field: ColumnId, before: Option<Row<'_>>, after: Row<'_>) -> bool {
    let value = value_of(current, field);
    let earlier = before.and_then(|row| value_of(row, field));
    !is_same(value, earlier) && !is_same(value, value_of(after, field))
}

/// Returns the values of `field` and the index of `row`, unless it is NULL there.
fn value_of((batch, row): Row<'_>, field: ColumnId) -> Option<(&Values, usize)> {
    let column = batch.columns.iter().find(|column| column.id == field)?;
    column.is_valid(row).then_some((&column.values, row))
}

fn is_same(left: Option<(&Values, usize)>, right: Option<(&Values, usize)>) -> bool {
    let (Some((left, i)), Some((right, j))) = (left, right) else {
        return left.is_none() && right.is_none();
    };
    match (left, right) {
        (Values::I64(left), Values::I64(right)) => left[i] == right[j],
        (Values::U64(left), Values::U64(right)) => left[i] == right[j],
        (Values::Bool(left), Values::Bool(right)) => left.get(i) == right.get(j),
        (Values::Str(left), Values::Str(right)) => left.get(i) == right.get(j),
        (Values::Bool(_) | Values::Str(_), _) | (_, Values::Bool(_) | Values::Str(_)) => false,
        // A write may have widened the field.
        _ => left.float(i) == right.float(j),
    }
}
