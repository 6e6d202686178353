//! Sorts rows by keys that are mostly equal in consecutive rows, as in the output of an aggregate
//! by device and bucket. Only one row of each run is encoded and compared.

use std::ops::Range;

use datafusion::arrow::array::{ArrayRef, UInt32Array};
use datafusion::arrow::compute::{SortOptions, partition, take_arrays};
use datafusion::arrow::row::{RowConverter, SortField};
use datafusion::common::{Result, resources_err};

/// Memory per row, apart from the encoding of its keys.
pub const SORT_BYTES_PER_ROW: usize = 64;
/// The order of the keys, which is the default of `ORDER BY`.
pub const GROUP_ORDER: SortOptions = SortOptions {
    descending: false,
    nulls_first: false,
};

/// The rows of a batch in the order of their keys. Rows with equal keys keep their order.
pub struct GroupOrder {
    /// The indexes of the rows.
    pub rows: Vec<u32>,
    /// The positions in `rows` that have equal keys.
    pub groups: Vec<Range<usize>>,
}

impl GroupOrder {
    /// Sorts `row_count` rows by `keys`. Without keys there is one group, even without rows.
    pub fn new(keys: &[ArrayRef], row_count: usize) -> Result<GroupOrder> {
        let Ok(end) = u32::try_from(row_count) else {
            return resources_err!("too many rows to sort: use fewer groups or longer buckets");
        };
        if keys.is_empty() {
            let all_rows = 0..row_count;
            return Ok(GroupOrder {
                rows: (0..end).collect(),
                groups: Vec::from([all_rows]),
            });
        }

        let runs = partition(keys)?.ranges();
        let starts = UInt32Array::from_iter_values(runs.iter().map(|run| run.start as u32));
        let fields = keys.iter().map(|key| key.data_type().clone());
        let fields = fields.map(|data_type| SortField::new_with_options(data_type, GROUP_ORDER));
        let converter = RowConverter::new(fields.collect())?;
        let encoded = converter.convert_columns(&take_arrays(keys, &starts, None)?)?;

        // Each partition of a scan has its keys in order, which the stable sort only has to merge.
        let mut sorted = Vec::from_iter(encoded.iter().map(|key| key.data()).zip(&runs));
        sorted.sort_by_key(|(key, _)| *key);

        let mut rows = Vec::with_capacity(row_count);
        let mut groups = Vec::new();
        for group in sorted.chunk_by(|(a, _), (b, _)| a == b) {
            let start = rows.len();
            for (_, run) in group {
                rows.extend(run.start as u32..run.end as u32);
            }
            groups.push(start..rows.len());
        }
        Ok(GroupOrder { rows, groups })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::StringViewArray;

    use super::*;

    #[test]
    fn runs_of_one_key_are_joined_and_null_is_last() {
        let keys = [Some("b"), Some("b"), None, Some("a"), Some("b")];
        let keys: ArrayRef = Arc::new(StringViewArray::from(keys.to_vec()));
        let order = GroupOrder::new(&[keys], 5).unwrap();
        assert_eq!(order.rows, [3, 0, 1, 4, 2]);
        assert_eq!(order.groups, [0..1, 1..4, 4..5]);
    }
}
