//! The keys of the groups of one partition, and the lookup of the group of each row.
//!
//! The keys are divided into parts that change at different rates: tags, the calendar, and the rest.
//! Each part has a dictionary, in which a batch looks up only its distinct values. A group is then a
//! combination of small numbers, so no string is hashed for a row or stored for a group.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, UInt32Array};
use datafusion::arrow::compute::{take, take_arrays};
use datafusion::common::Result;
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupOrdering;
use sql::arrays::row_size::CopySize;
use sql::runs::Runs;

use super::classes::Classes;
use super::encoded_runs::RunBatch;
use super::expressions::{ClassValues, Dependency, RunExpr};
use super::input::RunInput;
use super::pairs::PairTable;
use super::row_numbers::RowNumbers;

/// The groups so far, which have consecutive numbers.
pub(super) struct GroupKeys {
    /// If the input is ordered, there is only one part, whose numbers are those of the groups.
    parts: Vec<KeyPart>,
    /// Table `i` numbers the combinations of the first `i + 2` parts.
    combinations: Vec<PairTable>,
    /// Tracks which groups are complete, based on the input ordering.
    order: GroupOrdering,
}

/// Some of the keys.
struct KeyPart {
    /// The position of each among all keys.
    positions: Vec<usize>,
    keys: Vec<RunExpr>,
    dictionary: Box<dyn GroupValues>,
    /// An upper bound on the bytes that an entry takes for each group that is emitted.
    emitted_bytes: usize,
}

impl GroupKeys {
    pub(super) fn new(aggregate: &AggregateExec, input: &RunInput) -> Result<GroupKeys> {
        let order = GroupOrdering::try_new(aggregate.input_order_mode())?;
        let mut divided: BTreeMap<Dependency, Vec<(usize, RunExpr)>> = BTreeMap::new();
        for (position, (key, _)) in aggregate.group_expr().expr().iter().enumerate() {
            let key = input.prepare(key)?;
            let part = match order {
                GroupOrdering::None => key.dependency(),
                _ => Dependency::Other,
            };
            divided.entry(part).or_default().push((position, key));
        }
        assert!(!divided.is_empty(), "an eligible aggregate has a key");

        let input_schema = aggregate.input().schema();
        let schema = aggregate.group_expr().group_schema(&input_schema)?;
        let mut parts = Vec::new();
        for keys in divided.into_values() {
            let (positions, keys): (Vec<usize>, Vec<RunExpr>) = keys.into_iter().unzip();
            parts.push(KeyPart {
                dictionary: new_group_values(Arc::new(schema.project(&positions)?), &order)?,
                positions,
                keys,
                emitted_bytes: 0,
            });
        }
        Ok(GroupKeys {
            combinations: parts[1..].iter().map(|_| PairTable::default()).collect(),
            parts,
            order,
        })
    }

    /// Returns the number of groups.
    pub(super) fn len(&self) -> usize {
        let last = self.combinations.last();
        last.map_or_else(|| self.parts[0].dictionary.len(), PairTable::len)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the allocated bytes, and those that [`GroupKeys::emit`] would add.
    pub(super) fn size(&self) -> usize {
        let copies = self.combinations.last().map_or(0, PairTable::len);
        let parts = self.parts.iter();
        let parts = parts.map(|part| part.dictionary.size() + copies * part.emitted_bytes);
        let combinations = self.combinations.iter().map(PairTable::size);
        parts.chain(combinations).sum()
    }

    /// Returns the groups that will receive no more rows, if the ordering shows any.
    pub(super) fn complete_groups(&self) -> Option<EmitTo> {
        self.order.emit_to()
    }

    /// Finds or creates the group of each row of `batch`.
    pub(super) fn find_groups(&mut self, batch: &RunBatch) -> Result<Runs> {
        let (first, others) = self.parts.split_first_mut().expect("there is a key");
        let mut numbers = first.intern(batch, &mut self.order)?;
        let mut count = first.dictionary.len();

        for (part, combinations) in others.iter_mut().zip(&mut self.combinations) {
            let own = part.intern(batch, &mut self.order)?;
            let pairs = numbers.zip(&own);
            let limits = [count, part.dictionary.len()];
            let combined = combinations.intern(&pairs.left, &pairs.right, limits);
            numbers = RowNumbers::new(pairs.bounds, combined);
            count = combinations.len();
        }
        Ok(numbers.into_runs(count))
    }

    /// Removes groups and returns their keys. Only [complete](GroupKeys::complete_groups) groups can
    /// be removed without the others.
    pub(super) fn emit(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        match emit_to {
            EmitTo::First(groups) => {
                assert!(self.combinations.is_empty(), "ordered keys are one part");
                self.order.remove_groups(groups);
            }
            EmitTo::All => self.order.reset(),
        }

        // The numbers that the groups have in the parts so far, or `None` for their own.
        let mut numbers: Option<UInt32Array> = None;
        let mut keys = BTreeMap::new();
        for (index, part) in self.parts.iter_mut().enumerate().rev() {
            let entries = match index.checked_sub(1) {
                None => numbers.take(),
                Some(table) => {
                    let pairs = std::mem::take(&mut self.combinations[table]).into_pairs();
                    let side = |side: usize| {
                        let all = pairs.iter().map(|pair| pair[side]);
                        let of_groups = |numbers: &UInt32Array| {
                            let numbers = numbers.values().iter();
                            UInt32Array::from_iter_values(numbers.map(|n| pairs[*n as usize][side]))
                        };
                        let numbers = numbers.as_ref();
                        numbers.map_or_else(|| UInt32Array::from_iter_values(all), of_groups)
                    };
                    let [earlier, own] = [0, 1].map(side);
                    numbers = Some(earlier);
                    Some(own)
                }
            };

            let mut values = part.dictionary.emit(emit_to)?;
            if let Some(entries) = entries {
                values = take_arrays(&values, &entries, None)?;
            }
            if emit_to == EmitTo::All {
                part.dictionary.clear_shrink(0);
                part.emitted_bytes = 0;
            }
            keys.extend(part.positions.iter().copied().zip(values));
        }
        Ok(keys.into_values().collect())
    }
}

impl KeyPart {
    /// Returns the number of each row's entry in the dictionary, and adds the new entries.
    fn intern(&mut self, batch: &RunBatch, order: &mut GroupOrdering) -> Result<RowNumbers> {
        let (classes, values) = self.classify(batch)?;

        let previous_total = self.dictionary.len();
        let mut entries = Vec::new();
        self.dictionary.intern(&values, &mut entries)?;
        if self.dictionary.len() > previous_total {
            order.new_groups(&values, &entries, self.dictionary.len())?;
            let bytes = CopySize::of_columns(values.iter()).max_row;
            self.emitted_bytes = self.emitted_bytes.max(bytes);
        }
        Ok(classes.numbers.translate(&entries).join_runs())
    }

    /// Returns classes of rows in which all keys are constant, and the keys of each class.
    fn classify(&self, batch: &RunBatch) -> Result<(Classes, Vec<ArrayRef>)> {
        let keys = self.keys.iter().map(|key| key.classify(batch));
        let mut keys = keys.collect::<Result<Vec<ClassValues>>>()?;
        let [first, second, others @ ..] = &keys[..] else {
            let key = keys.pop().expect("a part has a key");
            return Ok((key.classes, vec![key.values]));
        };

        let mut classes = first.classes.intersect(&second.classes);
        for key in others {
            classes = classes.intersect(&key.classes);
        }
        let mut values = Vec::with_capacity(keys.len());
        for key in &keys {
            let indexes = key.classes.numbers.at(classes.first_rows.values());
            values.push(take(&key.values, &UInt32Array::from(indexes), None)?);
        }
        debug_assert!(
            values
                .iter()
                .all(|key| key.len() == classes.first_rows.len())
        );
        Ok((classes, values))
    }
}
