//! Sets some fields in rows of an attribute table (docs/design/reasons.md#deletes).
//!
//! A write replaces the whole row there, so the leader adds the current values of the other fields.
//!
//! ```text
//! | the ids of the fields, in JSON | line feed | a log entry with one write |
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::point::KeyTags;
use model::{ColumnId, PointBatch, SeriesKey, ShardId, TableSchema};
use storage::log_entry::encode_write;
use storage::{Condition, Entry, ReadView, ShardWrite, WritePosition};

use super::rows::{RowService, WriteOutcome, ensure_valid};
use crate::replica::Replica;
use crate::routing::LeaderLocation;
use crate::rpc::call::{Json, peer_calls};
use crate::{Error, Result};

peer_calls! {
    /// See [`RowService::write_fields`].
    WriteFields(ShardId): "shards/N/fields" on Requests, Bytes => Json<WriteOutcome>;
}

impl RowService {
    /// Sends the `fields` of `write` to the shard's leader.
    pub(super) async fn send_fields(
        &self,
        shard: ShardId,
        write: &ShardWrite,
        fields: &[ColumnId],
    ) -> Result<WriteOutcome> {
        let attempt = |location: LeaderLocation| async move {
            let node = match location {
                LeaderLocation::Local(replica) => {
                    return set_fields(replica, write.clone(), fields.to_vec()).await;
                }
                LeaderLocation::Remote(node) => node,
            };
            let mut body = serde_json::to_vec(fields).expect("serializing to memory cannot fail");
            body.push(b'\n');
            encode_write(std::slice::from_ref(write), &mut body);
            let body = Bytes::from(body);
            let peers = self.context.require_peers(node)?;
            peers.request(node, WriteFields(shard), &body).await
        };
        self.router.with_leader(shard, attempt).await
    }
}

/// Serves [`WriteFields`].
pub(crate) async fn handle_fields(replica: Arc<Replica>, body: Bytes) -> Result<WriteOutcome> {
    let Some((write, fields)) = decode_request(&body) else {
        return Err(Error::peer_failed("a peer", "invalid write of fields"));
    };
    set_fields(replica, write, fields).await
}

fn decode_request(body: &Bytes) -> Option<(ShardWrite, Vec<ColumnId>)> {
    let end = body.iter().position(|&byte| byte == b'\n')?;
    let fields: Vec<ColumnId> = serde_json::from_slice(&body[..end]).ok()?;
    match Entry::decode(&body.slice(end + 1..)) {
        Ok(Entry::Write(mut writes)) => Some((writes.pop()?, fields)),
        _ => None,
    }
}

async fn set_fields(
    replica: Arc<Replica>,
    write: ShardWrite,
    fields: Vec<ColumnId>,
) -> Result<WriteOutcome> {
    let complete = move |view: &ReadView, table: &Arc<TableSchema>, batch: &PointBatch| {
        with_other_fields(view, table, batch, &fields)
    };
    let outcome = Box::pin(replica.rewrite_rows(write, complete)).await?;
    Ok(WriteOutcome::from(outcome))
}

/// Returns the stored rows with the keys of `batch`, in which `fields` have the values of `batch`.
fn with_other_fields(
    view: &ReadView,
    table: &Arc<TableSchema>,
    batch: &PointBatch,
    fields: &[ColumnId],
) -> Result<Vec<PointBatch>> {
    ensure_valid(table, batch, i64::MIN)?;
    let mut row_of_key: BTreeMap<SeriesKey, u32> = BTreeMap::new();
    for row in 0..batch.rows() {
        let tags = Vec::from_iter(KeyTags::new(key_of(batch, row)).flatten());
        let key = SeriesKey::new(tags.iter().map(|tag| tag.as_deref()));
        row_of_key.insert(key, row as u32);
    }
    let condition = Condition::Series(row_of_key.keys().cloned().collect());

    let mut completed = Vec::new();
    for stored in view.rows_since(WritePosition::default(), table, &condition)? {
        let mut stored = stored?;
        let rows = Vec::from_iter((0..stored.rows()).map(|row| row_of_key[key_of(&stored, row)]));
        stored.columns.retain(|column| !fields.contains(&column.id));
        stored.columns.extend(batch.take(&rows).columns);
        ensure_valid(table, &stored, i64::MIN)?;
        completed.push(stored);
    }
    Ok(completed)
}

fn key_of(batch: &PointBatch, row: usize) -> &[u8] {
    batch.key(batch.row_series[row] as usize)
}
