//! Computes frozen buckets of a materialized view from the rows of another table, the *archive*
//! (docs/design/reasons.md#views).
//!
//! The leader of each shard summarizes its own rows, one window of time per call, and writes the
//! states through [`RowService::write`]. A step can be repeated, so a load follows splits and leader
//! changes without any stored progress.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures::{StreamExt, stream};
use model::view::{MaterializedView, StateKey, bucket_last, bucket_start};
use model::{
    Catalog, ColumnKind, ColumnType, Epoch, ErrorKind, PointBatch, ShardId, TableId, TableSchema,
    Timestamp, Values,
};
use serde::{Deserialize, Serialize};
use storage::materialized::view_bucket_start;
use storage::scan::ArchiveStates;
use storage::thread_priority::ThreadPriority;

use super::erasure_block::StatementStart;
use super::rows::{
    RowService, count_rows, decode_batches, is_transient, named_tags, partition, retry, table_of,
};
use crate::data_dir::blocking::run_with_priority;
use crate::routing::LeaderLocation;
use crate::rpc::call::{Json, peer_calls};
use crate::state::shard_map::ShardRange;
use crate::{ClusterVersion, Error, Result};

peer_calls! {
    /// See [`RowService::load_here`].
    LoadWindow(ShardId): "shards/N/load" on Requests, Json<LoadStep> => Json<LoadedWindow>;
    /// See [`RowService::find_states_here`].
    FindStates(ShardId): "shards/N/states" on Requests, Bytes => Bytes;
}

/// Number of shards that work on one load at a time.
const CONCURRENT_SHARDS: usize = 4;

/// A load of a view from an archive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ViewLoad {
    view: TableId,
    archive: TableId,
    /// The times of the rows that are loaded: the whole buckets of the view that are frozen, and
    /// within its retention. May be empty.
    pub times: RangeInclusive<i64>,
    /// The time up to which the source's rows may return, because a shortened retention only hides
    /// them. Later buckets would then be computed from those rows.
    pub removed_before: i64,
}

/// The result of a load.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadSummary {
    /// Number of the archive's rows that were summarized.
    pub rows: u64,
    /// The starts of the first and the last stored bucket that has some.
    pub buckets: Option<(i64, i64)>,
    /// Whether states were left out because their device was erased.
    pub has_erased_devices: bool,
}

impl LoadSummary {
    fn add(&mut self, other: &LoadSummary) {
        self.rows += other.rows;
        let buckets = self.buckets.into_iter().chain(other.buckets);
        self.buckets = buckets.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)));
        self.has_erased_devices |= other.has_erased_devices;
    }
}

/// One pass over the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum LoadPass {
    /// Fails if a series has one of the buckets already.
    Check,
    /// Writes buckets that have passed that check.
    Add,
    /// Writes buckets in place of any existing ones.
    Replace,
    /// Writes stored buckets from the hidden rows of the view's own table.
    Recompute,
}

/// The request to continue a pass in one shard, from the start of `load.times`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LoadStep {
    load: ViewLoad,
    pass: LoadPass,
    range_version: Epoch,
}

/// The result of a [`LoadStep`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LoadedWindow {
    /// The last time that the step has covered.
    last: i64,
    summary: LoadSummary,
}

impl RowService {
    /// Plans the load of the view with the state table `states` from `archive`.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidRequest`] if the archive lacks a column that the view needs.
    pub fn plan_load(&self, states: &TableSchema, archive: &TableSchema) -> Result<ViewLoad> {
        let version = self.metadata.version();
        version.ensure_at_least(ClusterVersion::DEFAULTS)?;
        let (source, view) = check_archive(states, archive)?;

        let expiries = self.metadata.state().expiries.clone();
        let expiry = expiries.of(source.database, source.id);
        let end = view_bucket_start(states, self.first_live_bucket(states));

        let own = expiries.get(source.database, Some(view.id));
        let hidden_before = own.map_or(i64::MIN, |own| own.hidden_before.0);
        let first = view_bucket_start(states, hidden_before).min(end);
        Ok(ViewLoad {
            view: view.id,
            archive: archive.id,
            times: match end.checked_sub(1) {
                Some(last) => first..=last,
                None => RangeInclusive::new(i64::MIN + 1, i64::MIN),
            },
            removed_before: expiry.removed_before.0,
        })
    }

    /// Runs `load`. Each bucket of a series changes atomically, but the load as a whole does not.
    /// The caller holds the lock of the view's state table, so that one load checks what another wrote.
    ///
    /// # Errors
    ///
    /// Unless `replaces` is set, fails without changes if a series has one of the buckets already.
    pub async fn load(&self, load: &ViewLoad, replaces: bool) -> Result<LoadSummary> {
        let pass = if replaces {
            LoadPass::Replace
        } else {
            self.run_pass(load, LoadPass::Check).await?;
            LoadPass::Add
        };
        self.run_pass(load, pass).await.map_err(|error| {
            let message = format!(
                "{error}; some buckets may have been loaded, so repeat the statement with REPLACE"
            );
            match error.kind() {
                ErrorKind::InvalidRequest => Error::InvalidRequest(message),
                ErrorKind::Unavailable | ErrorKind::Internal => Error::Unavailable(message),
            }
        })
    }

    /// Computes those frozen buckets again that overlap `times`, for the view with the state table
    /// `states`. Its table must still store their rows.
    pub async fn recompute(&self, states: &TableSchema, times: RangeInclusive<i64>) -> Result<()> {
        let (source, view) = states.as_view().expect("the table is that of a view");
        let width = view.definition.width_ns;
        let last_frozen = self.first_live_bucket(states).saturating_sub(1);
        let load = ViewLoad {
            view: view.id,
            archive: source.id,
            times: bucket_start(*times.start(), width)
                ..=bucket_last(*times.end(), width).min(last_frozen),
            removed_before: self.metadata.removed_before(source.database, source.id).0,
        };
        self.run_pass(&load, LoadPass::Recompute).await?;
        Ok(())
    }

    async fn run_pass(&self, load: &ViewLoad, pass: LoadPass) -> Result<LoadSummary> {
        let mut shards = Vec::new();
        for range in self.metadata.shard_map().ranges.clone() {
            shards.push(self.run_pass_in(range.start..=range.last, load, pass));
        }

        let mut summaries = stream::iter(shards).buffer_unordered(CONCURRENT_SHARDS);
        let mut total = LoadSummary::default();
        while let Some(summary) = summaries.next().await {
            total.add(&summary?);
        }
        Ok(total)
    }

    /// Runs a pass over the series with these routing `hashes`, which were those of one shard.
    async fn run_pass_in(
        &self,
        hashes: RangeInclusive<u64>,
        load: &ViewLoad,
        pass: LoadPass,
    ) -> Result<LoadSummary> {
        let mut summary = LoadSummary::default();
        let mut pending = vec![(hashes, load.times.clone())];
        while let Some((hashes, times)) = pending.pop() {
            if times.is_empty() {
                continue;
            }
            let (first_hash, last_hash) = hashes.into_inner();
            let rest = ViewLoad {
                times,
                ..load.clone()
            };
            let step = || self.run_step(first_hash, &rest, pass);
            let (range, window) = retry(is_transient, step).await?;
            summary.add(&window.summary);

            // The upper half of a split continues where its parent was before this step.
            if range.last < last_hash {
                pending.push((range.last + 1..=last_hash, rest.times.clone()));
            }
            pending.push((first_hash..=range.last, window.last + 1..=*rest.times.end()));
        }
        Ok(summary)
    }

    /// Runs the next step of `load` in the shard whose range starts at `first_hash`.
    async fn run_step(
        &self,
        first_hash: u64,
        load: &ViewLoad,
        pass: LoadPass,
    ) -> Result<(ShardRange, LoadedWindow)> {
        let range = self.metadata.shard_map().range_of(first_hash).clone();
        let shard = range.shard;
        let step = &LoadStep {
            load: load.clone(),
            pass,
            range_version: range.version,
        };
        let attempt = |location: LeaderLocation| async move {
            let LeaderLocation::Remote(node) = location else {
                return Box::pin(self.load_here(shard, step)).await;
            };
            let peers = self.context.require_peers(node)?;
            peers.request(node, LoadWindow(shard), step).await
        };
        let window = self.router.with_leader(shard, attempt).await?;
        Ok((range, window))
    }

    /// Checks or loads the next window of the archive's rows in a shard that this node leads.
    pub(crate) async fn load_here(&self, shard: ShardId, step: &LoadStep) -> Result<LoadedWindow> {
        self.metadata.refresh().await?;
        let catalog = self.metadata.catalog();
        let (_, states) = table_of(&catalog, step.load.view)?;
        let (_, archive) = table_of(&catalog, step.load.archive)?;
        let (_, view) = match states.as_view() {
            Some((source, view)) if step.pass == LoadPass::Recompute => (&**source, &**view),
            _ => check_archive(states, archive)?,
        };

        // The start precedes the read, so no state is written for a device that is erased after it.
        let sources = BTreeSet::from([archive.database]);
        let start = self.erasures.start_statement(sources);
        let mut stored = self.read_range(shard, step.range_version).await?;
        if step.pass == LoadPass::Recompute {
            stored = stored.with_expired_rows();
        }
        let window = stored.archive_window(states, archive, step.load.times.clone());
        let last = *window.end();

        let columns = match step.pass {
            LoadPass::Check => ArchiveStates::RowCounts,
            LoadPass::Add | LoadPass::Replace | LoadPass::Recompute => ArchiveStates::All,
        };
        let evaluator = self.context.options.evaluator;
        let tables = (states.clone(), archive.clone());
        let mut chunks = run_on_thread(move || {
            stored.summarize_archive(&tables.0, &tables.1, window, columns, evaluator)
        })
        .await?;

        let mut summary = LoadSummary::default();
        loop {
            let next = move || Ok((chunks.next().transpose()?, chunks));
            let (chunk, rest) = run_on_thread(next).await?;
            chunks = rest;
            let Some(chunk) = chunk else {
                return Ok(LoadedWindow { last, summary });
            };

            // Repeating only the chunk spares the earlier ones of the window.
            let apply = || self.apply_chunk(&catalog, &chunk, step.pass, &start);
            let has_erased_devices = retry(is_transient, apply).await?;
            summary.add(&LoadSummary {
                has_erased_devices,
                ..summarize(view, &chunk)
            });
        }
    }

    /// Checks or writes the states in `chunk`. Returns whether some were of erased devices.
    async fn apply_chunk(
        &self,
        catalog: &Catalog,
        chunk: &PointBatch,
        pass: LoadPass,
        start: &StatementStart,
    ) -> Result<bool> {
        let (_, states) = table_of(catalog, chunk.table)?;
        let mut batches = match pass {
            LoadPass::Check | LoadPass::Replace => self.find_states(catalog, chunk).await?,
            LoadPass::Add | LoadPass::Recompute => Vec::new(),
        };
        if pass == LoadPass::Check {
            return match batches.first() {
                Some(existing) => Err(bucket_exists(states, existing)),
                None => Ok(false),
            };
        }

        // A bucket of the view may consist of several stored ones, of which the archive lacks some.
        // The empty states clear them all, in the same log entry as the new ones.
        batches.push(chunk.clone());
        let rows = count_rows(&batches);
        Ok(self.write(batches, start).await? < rows)
    }

    /// Returns an empty state for each that shares a series and a bucket of the view with `wanted`.
    ///
    /// The states are nearly always in this shard. A series without the routing tag is not, if the
    /// archive has its tags in another order.
    async fn find_states(&self, catalog: &Catalog, wanted: &PointBatch) -> Result<Vec<PointBatch>> {
        let mut keys = wanted.clone();
        keys.columns.clear();

        let mut found = Vec::new();
        for part in partition(catalog, &self.metadata.shard_map(), vec![keys]) {
            let shard = part.range.shard;
            let mut request = part.range.version.0.to_le_bytes().to_vec();
            encode_batches(&part.batches, &mut request);
            let request = &Bytes::from(request);

            let attempt = |location: LeaderLocation| async move {
                let LeaderLocation::Remote(node) = location else {
                    return self.find_states_here(shard, request).await;
                };
                let peers = self.context.require_peers(node)?;
                peers.request(node, FindStates(shard), request).await
            };
            let response = self.router.with_leader(shard, attempt).await?;
            found.extend(decode_batches(&response)?);
        }
        Ok(found)
    }

    /// Serves [`find_states`](Self::find_states) in a shard that this node leads. The `request` has
    /// the version of its range as 8 bytes, and then encoded batches, like the response.
    pub(crate) async fn find_states_here(&self, shard: ShardId, request: &Bytes) -> Result<Bytes> {
        let Some((version, batches)) = request.split_first_chunk::<8>() else {
            return Err(Error::peer_failed("a peer", "invalid request for states"));
        };
        let version = Epoch(u64::from_le_bytes(*version));
        let batches = decode_batches(batches)?;
        let catalog = self.catalog_for(&batches).await?;
        let stored = self.read_range(shard, version).await?;

        let evaluator = self.context.options.evaluator;
        run_on_thread(move || {
            let mut response = Vec::new();
            for wanted in &batches {
                let (_, states) = catalog.table(wanted.table).expect("the batch is valid");
                let found = stored.find_states(states, wanted, evaluator)?;
                encode_batches(&found, &mut response);
            }
            Ok(Bytes::from(response))
        })
        .await
    }

    /// Reads a shard that this node leads, provided that its range has this `version`.
    async fn read_range(&self, shard: ShardId, version: Epoch) -> Result<storage::ReadView> {
        let stored = self.router.read(shard).await?;
        if stored.range_version() == version {
            Ok(stored)
        } else {
            Err(Error::RangeChanged { shard })
        }
    }
}

/// Checks that `archive` can stand for the source of the view with the state table `states`.
/// Returns that source and the view.
fn check_archive<'a>(
    states: &'a TableSchema,
    archive: &TableSchema,
) -> Result<(&'a TableSchema, &'a MaterializedView)> {
    let refuse = |reason: String| {
        Error::InvalidRequest(format!(
            "cannot load materialized view '{}' from '{}': {reason}",
            states.name, archive.name
        ))
    };
    let Some((source, view)) = states.as_view() else {
        return Err(refuse("it is not a materialized view".to_owned()));
    };
    let source: &TableSchema = source;
    let view: &MaterializedView = view;
    if archive.id == source.id || archive.database != source.database || archive.replaces_rows() {
        return Err(refuse(
            "name a table with a time in the same database, other than that of the view".to_owned(),
        ));
    }

    let tags = tag_list(source);
    if tag_list(archive) != tags {
        return Err(refuse(format!(
            "it has the tags ({}), but needs exactly those of '{}': ({})",
            tag_list(archive).join(", "),
            source.name,
            tags.join(", ")
        )));
    }

    let used = view.states.iter().flat_map(|state| state.key.columns());
    for column in used.filter_map(|id| source.column_by_id(id)) {
        let ColumnKind::Field(needed) = column.kind else {
            continue;
        };
        let name = &column.name;
        match archive.column(name).map(|column| column.kind) {
            Some(ColumnKind::Field(actual)) if actual == needed => {}
            Some(ColumnKind::Field(actual)) if actual.is_integer() && needed == ColumnType::F64 => {
            }
            Some(ColumnKind::Field(actual)) => {
                return Err(refuse(format!(
                    "its field '{name}' is {}, but the view needs {}; copy the rows with a cast",
                    actual.sql_name(),
                    needed.sql_name()
                )));
            }
            Some(ColumnKind::Tag { .. }) | None => {
                return Err(refuse(format!(
                    "it lacks the field '{name}', which the view uses; add it with ALTER TABLE"
                )));
            }
        }
    }
    Ok((source, view))
}

/// Returns the sorted names of the tags of `table`.
fn tag_list(table: &TableSchema) -> Vec<&str> {
    let mut names = Vec::from_iter(table.tags().into_iter().map(|tag| &*tag.name));
    names.sort_unstable();
    names
}

/// Returns the error for a load that would replace the first of the `existing` states.
fn bucket_exists(states: &TableSchema, existing: &PointBatch) -> Error {
    let tags = named_tags(states, existing.key(existing.row_series[0] as usize));
    let tags = Vec::from_iter(tags.iter().map(|(name, value)| format!("{name}={value}")));
    let start = Timestamp(view_bucket_start(states, existing.times[0]));
    Error::InvalidRequest(format!(
        "materialized view '{}' already has the bucket at {} for the series ({}), so nothing was \
         loaded: remove those rows from the archive, or add REPLACE to overwrite such buckets",
        states.name,
        start.to_rfc3339(),
        tags.join(", ")
    ))
}

/// Returns the number and the times of the rows that `states` summarize.
fn summarize(view: &MaterializedView, states: &PointBatch) -> LoadSummary {
    let id = view.state(&StateKey::ROWS).map(|state| state.id);
    let counts = states.columns.iter().find(|column| Some(column.id) == id);
    let rows = match counts.map(|column| &column.values) {
        Some(Values::I64(counts)) => counts.iter().map(|count| count.unsigned_abs()).sum(),
        _ => 0,
    };
    let times = || states.times.iter().copied();
    LoadSummary {
        rows,
        buckets: times().min().zip(times().max()),
        has_erased_devices: false,
    }
}

fn encode_batches(batches: &[PointBatch], out: &mut Vec<u8>) {
    batches.iter().for_each(|batch| batch.encode_packed(out));
}

/// Runs `work`, which reads files, at the priority of a query.
async fn run_on_thread<T: Send + 'static>(
    work: impl FnOnce() -> storage::Result<T> + Send + 'static,
) -> Result<T> {
    let work = move || work().map_err(Error::from);
    run_with_priority("load".to_owned(), ThreadPriority::Normal, work).await
}
