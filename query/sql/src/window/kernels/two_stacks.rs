//! Aggregates over any frames in constant time per row, from states that can be merged.
//!
//! No value is ever subtracted, so a result depends only on the values of its frame, and an outlier
//! leaves no rounding error behind. This is the two-stacks algorithm (Tangwongsan, Hirzel and
//! Schneider, "Sliding-window aggregation algorithms", 2017). A growing frame uses only one stack.

use datafusion::arrow::array::ArrayRef;
use datafusion::common::Result;

use super::{Budget, CHECK_INTERVAL_VALUES, Frames, Kernel};
use crate::window::buffers::ValueBuffer;

/// The aggregate of any number of consecutive values.
pub(super) trait State: Copy + Send + 'static {
    type Value: Copy + Send;

    /// Returns the state of no values.
    fn empty() -> Self;

    fn of(value: Self::Value) -> Self;

    fn merge(self, other: Self) -> Self;

    fn add(self, value: Self::Value) -> Self {
        self.merge(Self::of(value))
    }
}

type Decode<V> = Box<dyn Fn(&[ArrayRef], &mut ValueBuffer<V>) -> Result<()> + Send>;
type Finish<S> = Box<dyn Fn(&[S], Frames<'_>) -> Result<ArrayRef> + Send>;

/// The kernel of an aggregate with the state `S`.
pub(super) struct TwoStacks<S: State> {
    decode: Decode<S::Value>,
    finish: Finish<S>,
    values: ValueBuffer<S::Value>,
    /// The position between the older and the newer values of the frame.
    split: usize,
    /// The states of the values before `split`.
    older: Suffixes<S>,
    /// The state of the values from `split` to `end`.
    newer: S,
    end: usize,
    /// The state of each frame of one evaluation.
    totals: Vec<S>,
}

impl<S: State> TwoStacks<S> {
    /// `decode` appends the values of arguments, and `finish` computes the result of each frame.
    pub(super) fn boxed(
        decode: impl Fn(&[ArrayRef], &mut ValueBuffer<S::Value>) -> Result<()> + Send + 'static,
        finish: impl Fn(&[S], Frames<'_>) -> Result<ArrayRef> + Send + 'static,
    ) -> Box<dyn Kernel> {
        Box::new(TwoStacks {
            decode: Box::new(decode),
            finish: Box::new(finish),
            values: ValueBuffer::default(),
            split: 0,
            older: Suffixes {
                checkpoints: Vec::new(),
                states: Vec::new(),
            },
            newer: S::empty(),
            end: 0,
            totals: Vec::new(),
        })
    }
}

/// Number of suffixes whose states are held at once.
const CHUNK_VALUES: usize = 4_096;

/// The states of the suffixes of some values, which are requested from the longest on.
struct Suffixes<S> {
    /// The states of the last [`CHUNK_VALUES`] values, of twice as many, and so on.
    checkpoints: Vec<S>,
    /// The states of the suffixes that are longer than the last checkpoint, from the shortest on.
    states: Vec<S>,
}

impl<S: State> Suffixes<S> {
    /// Replaces the suffixes with those of one or more `values`.
    fn reset(&mut self, values: &[S::Value], budget: &mut Budget<'_>) -> Result<()> {
        self.checkpoints.clear();
        let mut suffix = S::empty();
        for chunk in values[1..].rchunks_exact(CHUNK_VALUES) {
            suffix = chunk.iter().rfold(suffix, |state, value| state.add(*value));
            self.checkpoints.push(suffix);
            budget.require(0)?;
        }
        self.expand(values);
        Ok(())
    }

    /// Computes `states` up to that of `suffix`, which is not empty.
    fn expand(&mut self, suffix: &[S::Value]) {
        self.checkpoints.truncate((suffix.len() - 1) / CHUNK_VALUES);
        let mut state = self.checkpoints.last().copied().unwrap_or_else(S::empty);
        let rest = &suffix[..suffix.len() - self.checkpoints.len() * CHUNK_VALUES];
        self.states.clear();
        self.states.extend(rest.iter().rev().map(|value| {
            state = state.add(*value);
            state
        }));
    }

    /// Returns the state of `suffix`, which is neither empty nor longer than the previous one.
    #[inline]
    fn state_of(&mut self, suffix: &[S::Value]) -> S {
        if suffix.len() <= self.checkpoints.len() * CHUNK_VALUES {
            self.expand(suffix);
        }
        self.states[(suffix.len() - 1) % CHUNK_VALUES]
    }
}

impl<S: State> Kernel for TwoStacks<S> {
    fn push(&mut self, values: Vec<ArrayRef>) -> Result<()> {
        (self.decode)(&values, &mut self.values)
    }

    fn evaluate(&mut self, frames: Frames<'_>, budget: &mut Budget<'_>) -> Result<ArrayRef> {
        let values = self.values.held();
        let first = self.values.first();
        let mut split = self.split;
        let mut newer = self.newer;
        let mut next = self.end;
        self.totals.resize(frames.len(), S::empty());

        for ((start, end), total) in frames.iter().zip(&mut self.totals) {
            if start > split {
                if start < next {
                    self.older
                        .reset(&values[start - first..next - first], budget)?;
                }
                next = next.max(start);
                split = next;
                newer = S::empty();
            }
            while next < end {
                newer = newer.add(values[next - first]);
                next += 1;
                if next.is_multiple_of(CHECK_INTERVAL_VALUES) {
                    budget.require(0)?;
                }
            }
            *total = if start < split {
                self.older
                    .state_of(&values[start - first..split - first])
                    .merge(newer)
            } else {
                newer
            };
        }

        self.split = split;
        self.newer = newer;
        self.end = next;
        self.values
            .discard_before(frames.needed_after(frames.len()));
        (self.finish)(&self.totals, frames)
    }

    fn size(&self) -> usize {
        let states = self.older.checkpoints.capacity() + self.older.states.capacity();
        self.values.size() + states * size_of::<S>()
    }
}
