//! Writes rows by the ids of their table and columns, for data that has been stored before.
//!
//! This is also the only way to write the frozen buckets of a view. Their states are rows of its
//! state table, and each replaces the whole state of its series and stored bucket
//! (docs/design/reasons.md#views).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use model::point::{KeyTags, write_key};
use model::schema::ATTRIBUTE_TIME;
use model::view::{bucket_last, bucket_start};
use model::{
    Catalog, ColumnKind, DatabaseSchema, ErrorKind, FieldColumn, PointBatch, ShardId, TableId,
    TableSchema, Timestamp, Values, routing_hash,
};
use serde::{Deserialize, Serialize};
use storage::log_entry::{ApplyOutcome, MAX_ENTRY_BYTES, RetryWindow, ShardWrite};
use storage::wal::record::MAX_PAYLOAD_BYTES;
use tokio::time::Instant;

use super::erasure::ErasureService;
use super::erasure_block::{ErasureBlock, RowVerdict, StatementStart};
use super::field_writes::{RowChange, ShardChange};
use crate::context::NodeContext;
use crate::maintenance::RetryDelays;
use crate::metadata::MetadataClient;
use crate::replica_manager::ReplicaManager;
use crate::routing::delete::SPLIT_TIMEOUT;
use crate::routing::{LeaderLocation, ShardRouter};
use crate::rpc::call::{Json, peer_calls};
use crate::state::shard_map::{ShardMap, ShardRange};
use crate::{ClusterVersion, Error, Result};

peer_calls! {
    /// See [`RowService::freeze_here`].
    FreezeView(ShardId): "shards/N/freeze" on Requests, Json<(TableId, i64)> => ();
}

/// Maximum number of times that a write is routed. Each further one follows a split or an erasure.
const MAX_ROUTING_ATTEMPTS: usize = 8;
/// Maximum size of the key and the strings of one row, which cannot be divided among log entries.
const MAX_ROW_BYTES: usize = MAX_PAYLOAD_BYTES - MAX_ENTRY_BYTES;
/// Time for which a request is [retried](retry) after its first failure.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial and maximum backoff between those retries.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Writes rows to any stored table, including hidden ones and the state tables of views.
pub struct RowService {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) metadata: Arc<MetadataClient>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) erasures: ErasureService,
    /// Chosen at the first write.
    pub(crate) producer_id: OnceLock<u128>,
    pub(crate) next_sequence: AtomicU64,
}

/// The rows of a write that belong to one shard, in their order.
pub(super) struct ShardRows {
    pub(super) range: ShardRange,
    pub(super) batches: Vec<PointBatch>,
}

/// The result of a write in one shard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum WriteOutcome {
    Stored,
    /// The rows must be checked against newer metadata.
    Outdated,
    /// The shard was split.
    WrongRange,
}

impl From<ApplyOutcome> for WriteOutcome {
    fn from(outcome: ApplyOutcome) -> WriteOutcome {
        match outcome {
            ApplyOutcome::Stored { .. } => WriteOutcome::Stored,
            ApplyOutcome::TableDropped => WriteOutcome::Outdated,
            ApplyOutcome::WrongRange { .. } => WriteOutcome::WrongRange,
            ApplyOutcome::Applied | ApplyOutcome::Ignored => {
                unreachable!("a write is either stored or not stored at all")
            }
        }
    }
}

/// Decodes a series of [encoded](PointBatch::encode) batches.
///
/// # Errors
///
/// [`Error::InvalidRequest`] if `bytes` are malformed.
pub fn decode_batches(mut bytes: &[u8]) -> Result<Vec<PointBatch>> {
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        let (batch, length) = PointBatch::decode(bytes)
            .map_err(|error| Error::InvalidRequest(format!("invalid batch of rows: {error}")))?;
        batches.push(batch);
        bytes = &bytes[length..];
    }
    Ok(batches)
}

impl RowService {
    /// Writes `batches` for the statement that began at `start`, and returns the number of stored
    /// rows. The rows of erased devices are left out. Retention and the schema's rules for new
    /// points do not apply. Waits while a shard applies backpressure.
    ///
    /// The states of a view must belong to buckets whose source rows have expired.
    ///
    /// # Errors
    ///
    /// A write is atomic per shard, and repeating it has no further effect.
    /// [`Error::InvalidRequest`] if a batch does not match the schema of its table.
    pub async fn write(&self, batches: Vec<PointBatch>, start: &StatementStart) -> Result<u64> {
        self.write_change(batches, None, start).await
    }

    /// Like [`write`](Self::write). With a `change`, the batches belong to one table, and a value that
    /// another write has stored meanwhile stays. In an attribute table, its whole row stays.
    pub async fn write_change(
        &self,
        mut batches: Vec<PointBatch>,
        change: Option<RowChange<'_>>,
        start: &StatementStart,
    ) -> Result<u64> {
        let version = self.metadata.version();
        version.ensure_at_least(ClusterVersion::DEFAULTS)?;
        batches.retain(|batch| batch.rows() > 0);

        let mut stored = 0;
        for _ in 0..MAX_ROUTING_ATTEMPTS {
            let catalog = self.catalog_for(&batches).await?;
            // No block that is taken afterwards is older.
            let generation = self.erasures.generation();
            let allowed = self.without_erased_devices(&catalog, batches, start)?;

            let map = self.metadata.shard_map();
            let parts = partition(&catalog, &map, allowed);
            let before = change.iter().flat_map(|change| change.before.clone());
            let mut before = partition(&catalog, &map, before.collect());
            let rows: u64 = parts.iter().map(|part| count_rows(&part.batches)).sum();
            let mut writes = Vec::new();
            for part in parts {
                let shard = part.range.shard;
                let own = before.extract_if(.., |other| other.range.shard == shard);
                let own = Vec::from_iter(own.flat_map(|own| own.batches));
                let change = change.as_ref().map(|all| ShardChange::new(all, shard, own));
                writes.push(self.write_to_shard(&catalog, part, change, generation));
            }
            // Wait for every shard, so that no part is still being sent after an error.
            batches = Vec::new();
            for unrouted in join_all(writes).await {
                batches.extend(unrouted?);
            }

            stored += rows - count_rows(&batches);
            if batches.is_empty() {
                return Ok(stored);
            }
            self.metadata.refresh().await?;
        }
        Err(Error::Unavailable(
            "shards were split or devices were erased throughout the write; retry".to_owned(),
        ))
    }

    /// Returns a catalog against which all `batches` are valid.
    pub(super) async fn catalog_for(&self, batches: &[PointBatch]) -> Result<Arc<Catalog>> {
        if let Ok(catalog) = self.validate(batches) {
            return Ok(catalog);
        }
        // The sender may know a later schema or cutoff.
        self.metadata.refresh().await?;
        self.validate(batches)
    }

    fn validate(&self, batches: &[PointBatch]) -> Result<Arc<Catalog>> {
        let catalog = self.metadata.catalog();
        for batch in batches {
            let (_, table) = table_of(&catalog, batch.table)?;
            ensure_valid(table, batch, self.first_live_bucket(table))?;
        }
        Ok(catalog)
    }

    fn without_erased_devices(
        &self,
        catalog: &Catalog,
        batches: Vec<PointBatch>,
        start: &StatementStart,
    ) -> Result<Vec<PointBatch>> {
        let mut allowed = Vec::new();
        for batch in batches {
            let (policy, table) = table_of(catalog, batch.table)?;
            let block = self.erasures.statement_block(policy, start)?;
            allowed.extend(without_blocked_rows(&block, table, batch));
        }
        Ok(allowed)
    }

    /// Returns no batches if the shard has stored `part`, and all if they must be routed again.
    async fn write_to_shard(
        &self,
        catalog: &Catalog,
        part: ShardRows,
        change: Option<ShardChange>,
        erasure_generation: u64,
    ) -> Result<Vec<PointBatch>> {
        let ShardRows { range, batches } = part;
        for (view, last) in last_state_times(catalog, &batches) {
            self.freeze_shard(range.shard, view, last).await?;
        }

        let write = ShardWrite {
            producer_id: *self.producer_id.get_or_init(|| self.context.new_id()),
            sequence: self.next_sequence.fetch_add(1, Ordering::Relaxed),
            arrived_at: self.context.now(),
            range_version: range.version,
            erasure_generation,
            retry_window: RetryWindow::Recent,
            batches,
        };
        let is_backpressure =
            |error: &Error| matches!(error, Error::Overloaded { .. } | Error::Busy { .. });
        let attempt = || self.send_write(range.shard, &write, change.as_ref());
        let outcome = retry(is_backpressure, attempt).await?;

        match outcome {
            WriteOutcome::Stored => Ok(Vec::new()),
            WriteOutcome::Outdated => Ok(write.batches),
            WriteOutcome::WrongRange => {
                let stale = std::slice::from_ref(&range);
                let has_changed = self.metadata.wait_for_range_change(stale, SPLIT_TIMEOUT);
                if has_changed.await {
                    Ok(write.batches)
                } else {
                    Err(Error::RangeChanged { shard: range.shard })
                }
            }
        }
    }

    async fn send_write(
        &self,
        shard: ShardId,
        write: &ShardWrite,
        change: Option<&ShardChange>,
    ) -> Result<WriteOutcome> {
        if let Some(change) = change {
            return Box::pin(self.send_change(shard, write, change)).await;
        }
        let applied = self.router.write(shard, write.clone()).await?;
        Ok(WriteOutcome::from(applied.outcome))
    }

    /// Returns once every shard has frozen the buckets of `view` whose source rows have expired.
    pub(crate) async fn freeze(&self, view: TableId) -> Result<()> {
        let catalog = self.metadata.catalog();
        let (_, states) = table_of(&catalog, view)?;
        let Some(last) = self.first_live_bucket(states).checked_sub(1) else {
            return Ok(());
        };

        // A shard that is split off meanwhile may inherit the earlier state.
        let mut frozen = BTreeSet::new();
        loop {
            let mut requests = Vec::new();
            for shard in self.metadata.shards() {
                if frozen.insert(shard) {
                    let attempt = move || self.freeze_shard(shard, view, last);
                    requests.push(retry(is_transient, attempt));
                }
            }
            if requests.is_empty() {
                return Ok(());
            }
            try_join_all(requests).await?;
            self.metadata.refresh().await?;
        }
    }

    /// Returns the start of the first stored bucket that retention has not passed, for the view
    /// with the state table `states`. Returns the minimum for any other table.
    pub(super) fn first_live_bucket(&self, states: &TableSchema) -> i64 {
        states.as_view().map_or(i64::MIN, |(source, view)| {
            let cutoff = self.metadata.hidden_before(source.database, source.id);
            bucket_start(cutoff.0, view.definition.width_ns)
        })
    }

    /// Runs [`freeze_here`](Self::freeze_here) on the shard's leader.
    async fn freeze_shard(&self, shard: ShardId, view: TableId, last: i64) -> Result<()> {
        let attempt = |location: LeaderLocation| async move {
            let LeaderLocation::Remote(node) = location else {
                return self.freeze_here(shard, view, last).await;
            };
            let peers = self.context.require_peers(node)?;
            peers.request(node, FreezeView(shard), &(view, last)).await
        };
        self.router.with_leader(shard, attempt).await
    }

    /// Returns once the buckets of `view` up to the time `last` are frozen in the shard. Until
    /// then, a refresh would compute them from the source rows and discard written states.
    pub(crate) async fn freeze_here(&self, shard: ShardId, view: TableId, last: i64) -> Result<()> {
        let slot = self.replicas.require(shard)?;
        let running = slot.running()?;
        let is_frozen = || {
            let views = running.replica.store().views();
            views.get(view).is_some_and(|view| view.is_frozen(last))
        };

        // A newly elected leader may not have applied all entries yet.
        running.replica.read().await?;
        if !is_frozen() {
            running.maintenance.flush(None).await?;
            running.maintenance.compact(Some(view)).await?;
        }
        if is_frozen() {
            return Ok(());
        }
        Err(Error::Unavailable(format!(
            "shard {shard} has not frozen the expired buckets of the materialized view yet: retry, \
             unless system.materialized_views shows an error"
        )))
    }
}

/// Repeats `attempt` with backoff while it fails with an error that `is_retryable`.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(
    is_retryable: fn(&Error) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    let mut deadline = None;
    let mut delays = RetryDelays::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        let error = match attempt().await {
            Err(error) if is_retryable(&error) => error,
            result => return result,
        };
        if Instant::now() >= *deadline.get_or_insert(Instant::now() + RETRY_TIMEOUT) {
            return Err(error);
        }
        tokio::time::sleep(delays.next_delay()).await;
    }
}

/// Returns whether `error` may pass by itself, like those during a split or an election.
pub(super) fn is_transient(error: &Error) -> bool {
    error.kind() == ErrorKind::Unavailable
}

/// Looks up a stored table or the state table of a view, with its database.
pub(super) fn table_of(
    catalog: &Catalog,
    id: TableId,
) -> Result<(&Arc<DatabaseSchema>, &Arc<TableSchema>)> {
    catalog.table(id).ok_or_else(|| Error::TableNotFound {
        name: format!("id {id}"),
    })
}

pub(super) fn count_rows(batches: &[PointBatch]) -> u64 {
    batches.iter().map(|batch| batch.rows() as u64).sum()
}

/// Divides `batches`, whose tables must be in `catalog`, among the shards.
pub(super) fn partition(
    catalog: &Catalog,
    map: &ShardMap,
    batches: Vec<PointBatch>,
) -> Vec<ShardRows> {
    let mut parts: BTreeMap<u32, Vec<PointBatch>> = BTreeMap::new();
    for batch in batches {
        let (database, _) = catalog.table(batch.table).expect("the table was looked up");
        let owner = |series| map.position(routing_hash(database.id, batch.key(series))) as u32;
        let owners = Vec::from_iter((0..batch.series()).map(owner));
        for (owner, part) in batch.split(&owners) {
            parts.entry(owner).or_default().push(part);
        }
    }

    let parts = parts.into_iter().map(|(owner, batches)| ShardRows {
        range: map.ranges[owner as usize].clone(),
        batches,
    });
    parts.collect()
}

/// Returns the latest time among the states that `batches` have for each view.
fn last_state_times(catalog: &Catalog, batches: &[PointBatch]) -> BTreeMap<TableId, i64> {
    let mut times = BTreeMap::new();
    for batch in batches {
        let table = catalog.table(batch.table);
        if table.is_some_and(|(_, table)| table.view_source.is_some()) {
            let last = times.entry(batch.table).or_insert(i64::MIN);
            *last = batch.times.iter().copied().fold(*last, i64::max);
        }
    }
    times
}

/// Fails if `batch` has a [defect](find_defect).
pub(super) fn ensure_valid(table: &TableSchema, batch: &PointBatch, first_live: i64) -> Result<()> {
    let Some(defect) = find_defect(table, batch, first_live) else {
        return Ok(());
    };
    let message = format!("invalid rows for '{}': {defect}", table.name);
    Err(Error::InvalidRequest(message))
}

/// Describes why `batch` cannot be stored in `table`. A state table accepts only the buckets before
/// `first_live`.
fn find_defect(table: &TableSchema, batch: &PointBatch, first_live: i64) -> Option<&'static str> {
    if !(table.min_version..=table.version).contains(&batch.schema_version) {
        return Some("its schema has changed; start again");
    }

    let mut ids = BTreeSet::new();
    let is_known =
        |column: &FieldColumn| ids.insert(column.id) && table.column_by_id(column.id).is_some();
    if batch.validate(table).is_err() || !batch.columns.iter().all(is_known) {
        return Some("a series key is malformed, or a field does not match the schema");
    }
    if !has_known_tags(table, batch) {
        return Some("a series key does not match the tags of the schema");
    }
    let is_too_large = |row: usize| {
        let key = batch.key(batch.row_series[row] as usize);
        key.len() + texts_of(batch, row).map(str::len).sum::<usize>() > MAX_ROW_BYTES
    };
    if batch.encoded_len_bound() > MAX_ROW_BYTES && (0..batch.rows()).any(is_too_large) {
        return Some("a row has more than 15 MiB; make it smaller");
    }

    if let Some((_, view)) = table.as_view() {
        let width = view.definition.width_ns;
        let is_frozen = |&time: &i64| time < first_live && time == bucket_start(time, width);
        let is_valid = batch.times.iter().all(is_frozen);
        return (!is_valid).then_some("a state is not at the start of a frozen bucket");
    }

    if table.is_attribute_table && batch.times.iter().any(|&time| time != ATTRIBUTE_TIME.0) {
        return Some("a row of an attribute table has a time");
    }
    let is_finite = |column: &FieldColumn| match &column.values {
        Values::F64(floats) => floats.iter().all(|float| float.is_finite()),
        _ => true,
    };
    (!batch.columns.iter().all(is_finite)).then_some("a float is not finite")
}

/// Returns whether each key of `batch` is canonical, and has only tags of `table`.
fn has_known_tags(table: &TableSchema, batch: &PointBatch) -> bool {
    let names = tag_names(table);
    let mut canonical = Vec::new();
    (0..batch.series()).all(|series| {
        let key = batch.key(series);
        let tags = Vec::from_iter(KeyTags::new(key).flatten());
        canonical.clear();
        write_key(&mut canonical, tags.iter().map(|tag| tag.as_deref()));
        let mut tags = tags.iter().enumerate();
        canonical == key && tags.all(|(at, tag)| tag.is_none() || names.contains_key(&at))
    })
}

/// Returns the name of the tag at each position of a series key.
fn tag_names(table: &TableSchema) -> BTreeMap<usize, &str> {
    let mut names = BTreeMap::new();
    for column in table.columns() {
        if let ColumnKind::Tag { position } = column.kind {
            names.insert(usize::from(position), &*column.name);
        }
    }
    names
}

/// Returns the names and values of the tags in a valid series `key` of `table`.
pub(super) fn named_tags<'t>(table: &'t TableSchema, key: &[u8]) -> Vec<(&'t str, String)> {
    let names = tag_names(table);
    let tags = KeyTags::new(key).flatten().enumerate();
    tags.filter_map(|(at, tag)| Some((*names.get(&at)?, tag?.into_owned())))
        .collect()
}

/// Returns the rows of `batch` that `block` allows, or `None` if there are none. A state counts as
/// a row of the view's table at the end of its bucket, which may hold rows from after an erasure.
fn without_blocked_rows(
    block: &ErasureBlock,
    table: &TableSchema,
    batch: PointBatch,
) -> Option<PointBatch> {
    let source = table.view_source.as_deref().unwrap_or(table);
    let width = table
        .as_view()
        .map_or(1, |(_, view)| view.definition.width_ns);
    let time_of = |row: usize| {
        (!table.is_attribute_table).then(|| Timestamp(bucket_last(batch.times[row], width)))
    };
    if !(0..batch.rows()).any(|row| block.may_block_time(time_of(row))) {
        return Some(batch);
    }

    let suspect_tags = |series| {
        let key = batch.key(series);
        let is_suspect = block.needs_whole_rows() || block.may_block_series(source, key);
        is_suspect.then(|| named_tags(source, key))
    };
    let suspects = Vec::from_iter((0..batch.series()).map(suspect_tags));
    let is_allowed = |row: usize| {
        let Some(tags) = &suspects[batch.row_series[row] as usize] else {
            return true;
        };
        let tags = tags.iter().map(|(name, value)| (*name, value.as_str()));
        let texts = texts_of(&batch, row);
        block.verdict(&source.name, time_of(row), tags, texts) == RowVerdict::Store
    };

    let rows = (0..batch.rows()).filter(|&row| is_allowed(row));
    let rows = Vec::from_iter(rows.map(|row| row as u32));
    (!rows.is_empty()).then(|| batch.take(&rows))
}

/// Returns the values of the string fields in a row.
fn texts_of(batch: &PointBatch, row: usize) -> impl Iterator<Item = &str> {
    let columns = batch.columns.iter();
    columns.filter_map(move |column| match &column.values {
        Values::Str(texts) if column.is_valid(row) => Some(texts.get(row)),
        _ => None,
    })
}
