//! The positions at which the frames of rows start and end. An end is exclusive.
//!
//! Each distinct bound is computed once for all functions, as an array for a block of rows.

use std::collections::VecDeque;
use std::iter::repeat_n;
use std::ops::Range;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::Schema;
use datafusion::common::{Result, ScalarValue};
use datafusion::physical_expr::PhysicalSortExpr;

use super::buffers::ValueBuffer;
use super::changes::ChangeDetector;
use super::range_keys::RangeKeys;

/// The partitions of the rows whose frames have not been computed.
#[derive(Debug, Default)]
pub(super) struct Partitions {
    starts: VecDeque<usize>,
    /// The rows before this position are in partitions that have ended.
    ended: usize,
    received: usize,
}

/// The rows of a block that are in one partition.
#[derive(Debug)]
pub(super) struct Segment {
    rows: Range<usize>,
    /// The rows of the partition that have arrived.
    partition: Range<usize>,
}

impl Partitions {
    /// Adds `rows` rows, and returns the indexes of all that begin a partition.
    pub(super) fn push(&mut self, rows: usize, listed_starts: &[usize]) -> Vec<usize> {
        debug_assert!(listed_starts.is_sorted_by(|a, b| a < b));
        debug_assert!(listed_starts.last().is_none_or(|last| *last < rows));
        let is_implied = self.ended == self.received && listed_starts.first() != Some(&0);
        let starts = [&[0][..usize::from(is_implied)], listed_starts].concat();

        let first = self.received;
        self.starts.extend(starts.iter().map(|start| first + start));
        self.ended = *self.starts.back().expect("a partition has begun");
        self.received += rows;
        starts
    }

    pub(super) fn finish(&mut self) {
        self.ended = self.received;
    }

    /// Returns whether the partition of `row` has ended.
    pub(super) fn has_ended(&self, row: usize) -> bool {
        row < self.ended
    }

    /// Splits the next block by partition, and forgets the partitions before its last one.
    pub(super) fn split(&mut self, block: &Range<usize>) -> Vec<Segment> {
        let mut segments = Vec::new();
        loop {
            let partition = self.starts[0]..self.starts.get(1).copied().unwrap_or(self.received);
            let rows = block.start.max(partition.start)..block.end.min(partition.end);
            let is_last = rows.end == block.end;
            if !rows.is_empty() {
                segments.push(Segment { rows, partition });
            }
            if is_last {
                return segments;
            }
            self.starts.pop_front();
        }
    }
}

/// The definition of a bound. Every bound is limited to the partition.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum BoundKind {
    PartitionStart,
    PartitionEnd,
    /// The end of the partition's rows that have arrived, for a function that does not need more.
    ReceivedEnd,
    /// This many rows after the current one.
    Rows(isize),
    /// The first row of the peer group that is this many groups after the current one.
    Groups(Vec<PhysicalSortExpr>, isize),
    /// The first row whose key reaches that of the current row with an offset, or for an end
    /// exceeds it.
    Range {
        key: PhysicalSortExpr,
        offset: ScalarValue,
        is_following: bool,
        is_end: bool,
    },
}

/// Identifies a bound among [`Bounds`].
#[derive(Clone, Copy, Debug)]
pub(super) struct BoundId(usize);

/// The distinct bounds of all functions.
#[derive(Default)]
pub(super) struct Bounds(Vec<Bound>);

struct Bound {
    kind: BoundKind,
    cursor: Cursor,
    /// The bound of each row of the current block.
    positions: Vec<usize>,
}

enum Cursor {
    PartitionStart,
    PartitionEnd,
    Rows(isize),
    Groups(GroupCursor),
    Range(Box<RangeCursor>),
}

impl Bounds {
    pub(super) fn add(&mut self, kind: BoundKind, input: &Schema) -> Result<BoundId> {
        if let Some(index) = self.0.iter().position(|bound| bound.kind == kind) {
            return Ok(BoundId(index));
        }
        let cursor = match &kind {
            BoundKind::PartitionStart => Cursor::PartitionStart,
            BoundKind::PartitionEnd | BoundKind::ReceivedEnd => Cursor::PartitionEnd,
            BoundKind::Rows(offset) => Cursor::Rows(*offset),
            BoundKind::Groups(keys, offset) => Cursor::Groups(GroupCursor {
                keys: keys.clone(),
                offset: *offset,
                ..GroupCursor::default()
            }),
            BoundKind::Range {
                key,
                offset,
                is_following,
                is_end,
            } => Cursor::Range(Box::new(RangeCursor {
                encoding: RangeKeys::try_new(key, offset, *is_following, *is_end, input)?,
                keys: ValueBuffer::default(),
                targets: ValueBuffer::default(),
                position: 0,
            })),
        };
        self.0.push(Bound {
            kind,
            cursor,
            positions: Vec::new(),
        });
        Ok(BoundId(self.0.len() - 1))
    }

    pub(super) fn push(&mut self, rows: &RecordBatch, partition_starts: &[usize]) -> Result<()> {
        for bound in &mut self.0 {
            match &mut bound.cursor {
                Cursor::Groups(groups) => groups.push(rows, partition_starts)?,
                Cursor::Range(range) => {
                    let cursor = range.as_mut();
                    let encoding = &cursor.encoding;
                    encoding.append(rows, &mut cursor.keys, &mut cursor.targets)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether no further row can change the bounds of `block`, which ends in a partition
    /// that has not ended.
    pub(super) fn are_known(&self, block: &Range<usize>, partitions: &Partitions) -> bool {
        let last_row = block.end - 1;
        self.0.iter().all(|bound| match &bound.cursor {
            Cursor::PartitionStart => true,
            Cursor::PartitionEnd => bound.kind == BoundKind::ReceivedEnd,
            Cursor::Rows(offset) => last_row.saturating_add_signed(*offset) <= partitions.received,
            Cursor::Groups(groups) => groups.is_known(last_row),
            Cursor::Range(range) => range.is_known(block.start.max(partitions.ended)..block.end),
        })
    }

    /// Computes the bounds of the next block.
    pub(super) fn compute(&mut self, segments: &[Segment]) {
        for bound in &mut self.0 {
            let positions = &mut bound.positions;
            positions.clear();
            match &mut bound.cursor {
                Cursor::PartitionStart => {
                    for Segment { rows, partition } in segments {
                        positions.extend(repeat_n(partition.start, rows.len()));
                    }
                }
                Cursor::PartitionEnd => {
                    for Segment { rows, partition } in segments {
                        positions.extend(repeat_n(partition.end, rows.len()));
                    }
                }
                Cursor::Rows(offset) => {
                    for segment in segments {
                        shift_rows(segment, *offset, positions);
                    }
                }
                Cursor::Groups(groups) => groups.compute(segments, positions),
                Cursor::Range(range) => range.compute(segments, positions),
            }
        }
    }

    /// Returns the positions of a bound for the current block.
    pub(super) fn positions(&self, bound: BoundId) -> &[usize] {
        &self.0[bound.0].positions
    }

    pub(super) fn size(&self) -> usize {
        let sizes = self.0.iter().map(|bound| match &bound.cursor {
            Cursor::Groups(groups) => groups.starts.size(),
            Cursor::Range(range) => range.keys.size() + range.targets.size(),
            _ => 0,
        });
        sizes.sum()
    }
}

/// Appends the position of each row plus `offset`, limited to its partition.
fn shift_rows(Segment { rows, partition }: &Segment, offset: isize, positions: &mut Vec<usize>) {
    let row_with_bound = |bound: usize| {
        let row = bound.saturating_add_signed(-offset);
        row.clamp(rows.start, rows.end)
    };
    let inside = row_with_bound(partition.start)..row_with_bound(partition.end);
    positions.extend(repeat_n(partition.start, inside.start - rows.start));
    positions.extend(inside.clone().map(|row| row.wrapping_add_signed(offset)));
    positions.extend(repeat_n(partition.end, rows.end - inside.end));
}

/// Finds the starts of peer groups.
#[derive(Default)]
struct GroupCursor {
    keys: Vec<PhysicalSortExpr>,
    offset: isize,
    changes: ChangeDetector,
    /// The first row of each group, by the number of the group.
    starts: ValueBuffer<usize>,
    /// The group of the last row whose bound has been computed.
    group: usize,
    received: usize,
}

impl GroupCursor {
    fn push(&mut self, rows: &RecordBatch, partition_starts: &[usize]) -> Result<()> {
        let columns = self
            .keys
            .iter()
            .map(|key| key.expr.evaluate(rows)?.into_array(rows.num_rows()))
            .collect::<Result<Vec<_>>>()?;
        let mut is_start = self.changes.detect(&columns, rows.num_rows())?;
        for &start in partition_starts {
            is_start.set_bit(start, true);
        }

        let first = self.received;
        for (start, end) in is_start.finish().set_slices() {
            self.starts.extend(first + start..first + end);
        }
        self.received += rows.num_rows();
        Ok(())
    }

    /// Returns the number of the group that contains `row`, or of the first group that is held.
    fn group_of(&self, row: usize) -> usize {
        let begun = self.starts.held().partition_point(|start| *start <= row);
        self.starts.first() + begun.saturating_sub(1)
    }

    fn is_known(&self, row: usize) -> bool {
        self.group_of(row).saturating_add_signed(self.offset) < self.starts.end()
    }

    fn compute(&mut self, segments: &[Segment], positions: &mut Vec<usize>) {
        let starts = self.starts.held();
        let offset = self.offset;
        let mut index = self.group - self.starts.first();
        for Segment { rows, partition } in segments {
            positions.extend(rows.clone().map(|row| {
                if starts.get(index + 1) == Some(&row) {
                    index += 1;
                }
                // A group is only dropped once it is out of reach or in an earlier partition.
                let start = starts.get(index.saturating_add_signed(offset));
                start.map_or(partition.end, |start| {
                    partition.start.max(*start).min(partition.end)
                })
            }));
        }

        self.group = self.starts.first() + index;
        let reach = self.group.saturating_add_signed(offset.min(0));
        let partition_start = segments[segments.len() - 1].partition.start;
        let first_in_partition = self.group_of(partition_start);
        self.starts.discard_before(reach.max(first_in_partition));
    }
}

/// Finds the first row whose key is at least a target.
struct RangeCursor {
    encoding: RangeKeys,
    keys: ValueBuffer<i128>,
    targets: ValueBuffer<i128>,
    /// The last bound. It never moves back, as in PostgreSQL, although a target with months can.
    position: usize,
}

impl RangeCursor {
    /// Returns whether the bounds of `rows` are known. They are in the last partition.
    fn is_known(&self, rows: Range<usize>) -> bool {
        let targets = self.targets.slice(rows);
        let target = if self.encoding.preserves_order() {
            targets.last()
        } else {
            targets.iter().max()
        };
        self.keys.held().last() >= target
    }

    fn compute(&mut self, segments: &[Segment], positions: &mut Vec<usize>) {
        for Segment { rows, partition } in segments {
            let first = self.position.max(partition.start);
            let keys = self.keys.slice(first..partition.end);
            let mut index = 0;
            positions.extend(self.targets.slice(rows.clone()).iter().map(|target| {
                while index < keys.len() && keys[index] < *target {
                    index += 1;
                }
                first + index
            }));
            self.position = first + index;
        }

        self.keys.discard_before(self.position);
        self.targets
            .discard_before(segments[segments.len() - 1].rows.end);
    }
}
