//! Puts batches together to one part per shard.
//!
//! The parser has told the shards' rows apart already, so nothing is looked at twice and nothing is copied, but for rows that
//! are routed again because ranges have changed.

use cluster::ShardMap;
use cluster::shard_map::ShardRange;
use model::{DatabaseId, PointBatch, TableId, routing_hash};

use crate::line_protocol::ParsedBatch;

/// The batches of one shard.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ShardPart {
    /// The shard and its range as the map has it.
    pub(crate) range: ShardRange,
    /// A batch a table, or several in order.
    pub(crate) batches: Vec<PointBatch>,
}

/// Which rows are to be routed.
#[derive(Clone, Debug)]
pub(crate) enum Rows {
    /// All of them.
    All,
    /// Those that lay in these ranges of an older map: the others are stored already. And all of tables that were made after the newest one of
    /// that time: in one that was made anew tags have other places, and a series without the routing tag has another hash.
    In { ranges: Vec<ShardRange>, newest_table: TableId },
}

impl Rows {
    /// What is to be routed of a batch.
    fn of(&self, batch: PointBatch, database: DatabaseId) -> Option<PointBatch> {
        let ranges = match self {
            Rows::In { ranges, newest_table } if batch.table <= *newest_table => ranges,
            _ => return Some(batch),
        };
        let wanted = |series| {
            let hash = routing_hash(database, batch.key(series));
            u32::from(ranges.iter().any(|r| r.start <= hash && hash <= r.last))
        };
        let wanted: Vec<u32> = (0..batch.series()).map(wanted).collect();
        batch.split(&wanted).into_iter().find_map(|(wanted, share)| (wanted == 1).then_some(share))
    }
}

/// One part for each shard that gets rows, in order of `map`, with which the batches of `database` were parsed.
pub(crate) fn route(batches: Vec<ParsedBatch>, map: &ShardMap, database: DatabaseId, rows: &Rows) -> Vec<ShardPart> {
    let mut parts: Vec<ShardPart> = Vec::new();
    for ParsedBatch { batch, owner } in batches {
        let Some(batch) = rows.of(batch, database) else { continue };
        let range = &map.ranges[owner as usize];
        let place = parts.iter().position(|part| part.range.shard == range.shard).unwrap_or_else(|| {
            parts.push(ShardPart { range: range.clone(), batches: Vec::new() });
            parts.len() - 1
        });
        parts[place].batches.push(batch);
    }
    parts.sort_unstable_by_key(|part| part.range.start);
    parts
}

#[cfg(test)]
mod tests {
    use model::{ColumnId, FieldColumn, SeriesKey, Values};

    use super::*;

    const DATABASE: DatabaseId = DatabaseId(1);

    /// Rows of these devices as the parser gives them.
    fn parsed(table: u32, devices: &[String], map: &ShardMap) -> Vec<ParsedBatch> {
        let mut batch = PointBatch::new(TableId(table), 1);
        let mut owners = Vec::new();
        for (row, device) in devices.iter().enumerate() {
            let key = SeriesKey::new([Some(device.as_str())]);
            let series = batch.push_series(key.as_bytes());
            owners.push(map.position(routing_hash(DATABASE, key.as_bytes())) as u32);
            batch.row_series.push(series);
            batch.times.push(row as i64);
        }
        let values = Values::I64((0..devices.len() as i64).collect());
        batch.columns.push(FieldColumn { id: ColumnId(1), values, valid: None });
        batch.split(&owners).into_iter().map(|(owner, batch)| ParsedBatch { batch, owner }).collect()
    }

    fn devices(n: usize) -> Vec<String> {
        (0..n).map(|d| format!("device-{d}")).collect()
    }

    fn rows(parts: &[ShardPart]) -> Vec<(u32, i64)> {
        let mut rows: Vec<(u32, i64)> =
            parts.iter().flat_map(|p| p.batches.iter().flat_map(|b| b.times.iter().map(|&t| (b.table.0, t)))).collect();
        rows.sort_unstable();
        rows
    }

    #[test]
    fn every_row_goes_to_the_shard_of_its_device_once() {
        let names = devices(500);
        let map = ShardMap::even(7);
        let batches = [parsed(1, &names, &map), parsed(2, &names[..20], &map)].concat();
        let parts = route(batches, &map, DATABASE, &Rows::All);
        assert!(parts.is_sorted_by_key(|part| part.range.start) && parts.len() == 7);
        for part in &parts {
            for batch in &part.batches {
                for series in 0..batch.series() {
                    assert_eq!(map.range_of(routing_hash(DATABASE, batch.key(series))), &part.range);
                }
            }
        }
        let expected: Vec<(u32, i64)> = (0..500).map(|t| (1, t)).chain((0..20).map(|t| (2, t))).collect();
        assert_eq!(rows(&parts), expected);
    }

    #[test]
    fn a_batch_moves_without_a_copy() {
        let map = ShardMap::even(64);
        let batches = parsed(1, &devices(1), &map);
        let keys = batches[0].batch.keys.as_ptr();
        let parts = route(batches, &map, DATABASE, &Rows::All);
        assert_eq!(parts.len(), 1);
        assert_eq!(parts[0].batches[0].keys.as_ptr(), keys);
    }

    #[test]
    fn only_rows_of_the_changed_ranges_are_routed_again() {
        let names = devices(300);
        let (old, new) = (ShardMap::even(3), ShardMap::even(8));
        let changed = old.ranges[1].clone();
        let all = route(parsed(1, &names, &old), &old, DATABASE, &Rows::All);
        let again = route(parsed(1, &names, &new), &new, DATABASE, &Rows::In { ranges: vec![changed.clone()], newest_table: TableId(1) });
        let of_changed = all.iter().find(|p| p.range == changed).expect("300 devices reach 3 shards");
        assert_eq!(rows(&again), rows(std::slice::from_ref(of_changed)));
    }
}
