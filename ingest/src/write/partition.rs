//! Groups parsed batches into one write per shard.
//!
//! The parser has already partitioned the rows by shard. Rows are therefore neither inspected nor
//! copied here, unless they are re-routed after a range change.

use cluster::ShardMap;
use cluster::shard_map::ShardRange;
use model::{DatabaseId, PointBatch, TableId, routing_hash};

use crate::rows::ParsedBatch;

/// The batches for one shard.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ShardBatches {
    /// The shard and its range in the shard map.
    pub(super) range: ShardRange,
    /// One batch per table, or several in order.
    pub(super) batches: Vec<PointBatch>,
}

/// Selects the rows to route.
#[derive(Clone, Debug)]
pub(super) enum RowFilter {
    /// All rows.
    All,
    /// Only the rows in these `ranges` of an older shard map, because the others are already
    /// stored.
    ///
    /// All rows of tables created after `newest_table` are included too. A re-created table may
    /// have different tag positions, which changes the hash of series without the routing tag.
    InRanges {
        ranges: Vec<ShardRange>,
        newest_table: TableId,
    },
}

impl RowFilter {
    /// Returns the selected rows of `batch`, or `None` if there are none.
    fn apply(&self, batch: PointBatch, database: DatabaseId) -> Option<PointBatch> {
        let ranges = match self {
            RowFilter::InRanges {
                ranges,
                newest_table,
            } if batch.table <= *newest_table => ranges,
            _ => return Some(batch),
        };
        select_series(&batch, |series| {
            let hash = routing_hash(database, batch.key(series));
            ranges.iter().any(|r| r.start <= hash && hash <= r.last)
        })
    }
}

/// Returns the rows of the selected series of `batch`, or `None` if there are none.
pub(super) fn select_series(
    batch: &PointBatch,
    is_selected: impl Fn(usize) -> bool,
) -> Option<PointBatch> {
    let selected = (0..batch.series()).map(|series| u32::from(is_selected(series)));
    batch
        .split(&Vec::from_iter(selected))
        .into_iter()
        .find_map(|(selected, subset)| (selected == 1).then_some(subset))
}

/// Returns one write for each shard that receives rows, in shard map order. `batches` must have
/// been parsed with `map`.
pub(super) fn partition_by_shard(
    mut batches: Vec<ParsedBatch>,
    map: &ShardMap,
    database: DatabaseId,
    filter: &RowFilter,
) -> Vec<ShardBatches> {
    // The sort is stable, so the batches of a shard keep their order.
    batches.sort_by_key(|batch| batch.shard_index);

    let mut writes: Vec<ShardBatches> = Vec::new();
    for ParsedBatch { batch, shard_index } in batches {
        let Some(batch) = filter.apply(batch, database) else {
            continue;
        };
        let range = &map.ranges[shard_index as usize];
        match writes.last_mut() {
            Some(write) if write.range.shard == range.shard => write.batches.push(batch),
            _ => writes.push(ShardBatches {
                range: range.clone(),
                batches: vec![batch],
            }),
        }
    }
    writes
}

#[cfg(test)]
mod tests {
    use model::{ColumnId, FieldColumn, SeriesKey, Values};

    use super::*;

    const DATABASE: DatabaseId = DatabaseId(1);

    /// Returns one row per device, partitioned as the parser would.
    fn parsed(table: u32, devices: &[String], map: &ShardMap) -> Vec<ParsedBatch> {
        let mut batch = PointBatch::new(TableId(table), 1);
        let mut shard_indexes = Vec::new();
        for (row, device) in devices.iter().enumerate() {
            let key = SeriesKey::new([Some(device.as_str())]);
            let series = batch.push_series(key.as_bytes());
            shard_indexes.push(map.position(routing_hash(DATABASE, key.as_bytes())) as u32);
            batch.row_series.push(series);
            batch.times.push(row as i64);
        }
        let values = Values::I64((0..devices.len() as i64).collect());
        batch.columns.push(FieldColumn {
            id: ColumnId(1),
            values,
            valid: None,
        });
        batch
            .split(&shard_indexes)
            .into_iter()
            .map(|(shard_index, batch)| ParsedBatch { batch, shard_index })
            .collect()
    }

    fn devices(n: usize) -> Vec<String> {
        (0..n).map(|d| format!("device-{d}")).collect()
    }

    fn rows(writes: &[ShardBatches]) -> Vec<(u32, i64)> {
        let mut rows: Vec<(u32, i64)> = writes
            .iter()
            .flat_map(|p| {
                p.batches
                    .iter()
                    .flat_map(|b| b.times.iter().map(|&t| (b.table.0, t)))
            })
            .collect();
        rows.sort_unstable();
        rows
    }

    #[test]
    fn every_row_goes_to_the_shard_of_its_device_once() {
        let names = devices(500);
        let map = ShardMap::even(7);
        let batches = [parsed(1, &names, &map), parsed(2, &names[..20], &map)].concat();
        let writes = partition_by_shard(batches, &map, DATABASE, &RowFilter::All);
        assert!(writes.is_sorted_by_key(|write| write.range.start) && writes.len() == 7);
        for write in &writes {
            for batch in &write.batches {
                for series in 0..batch.series() {
                    assert_eq!(
                        map.range_of(routing_hash(DATABASE, batch.key(series))),
                        &write.range
                    );
                }
            }
        }
        let expected: Vec<(u32, i64)> = (0..500)
            .map(|t| (1, t))
            .chain((0..20).map(|t| (2, t)))
            .collect();
        assert_eq!(rows(&writes), expected);
    }

    #[test]
    fn batches_are_moved_without_copying() {
        let map = ShardMap::even(64);
        let batches = parsed(1, &devices(1), &map);
        let keys = batches[0].batch.keys.as_ptr();
        let writes = partition_by_shard(batches, &map, DATABASE, &RowFilter::All);
        assert_eq!(writes.len(), 1);
        assert_eq!(writes[0].batches[0].keys.as_ptr(), keys);
    }

    #[test]
    fn only_rows_in_changed_ranges_are_rerouted() {
        let names = devices(300);
        let old = ShardMap::even(3);
        let new = ShardMap::even(8);
        let changed = old.ranges[1].clone();
        let all = partition_by_shard(parsed(1, &names, &old), &old, DATABASE, &RowFilter::All);
        let rerouted = partition_by_shard(
            parsed(1, &names, &new),
            &new,
            DATABASE,
            &RowFilter::InRanges {
                ranges: vec![changed.clone()],
                newest_table: TableId(1),
            },
        );
        let changed_write = all
            .iter()
            .find(|p| p.range == changed)
            .expect("300 devices reach 3 shards");
        assert_eq!(rows(&rerouted), rows(std::slice::from_ref(changed_write)));
    }
}
