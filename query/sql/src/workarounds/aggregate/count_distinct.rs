//! Memory-accounted `count(DISTINCT <string>)` for many groups or window partitions.
//!
//! DataFusion 55.2 preallocates a 512-entry set (about 30 kB) per group and does not report it to
//! the memory pool (datafusion-physical-expr-common, `ArrowBytesViewMap::new`). This affects window
//! functions, and grouped queries that compute another aggregate as well:
//!
//! `SELECT count(DISTINCT value::TEXT), avg(value) FROM range(30000) GROUP BY value`
//!
//! Stock DataFusion peaks at about 800 MB, against 130 MB without `DISTINCT`; 100,000 groups took 3
//! GB regardless of the memory limit. Here each set starts empty and its whole allocation is
//! reported. The intermediate state is unchanged: one list of strings per group.
//!
//! Upstream: <https://github.com/apache/datafusion/pull/24857>

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, AsArray, BooleanArray, Int64Array, LargeBinaryArray, ListArray,
};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator,
    ReversedUDAF, SetMonotonicity, Signature, StatisticsArgs,
};
use hashbrown::HashSet;

use crate::runs::{reduce, with_reduction};

/// Replaces DataFusion's `count`.
pub(crate) fn register(session: &mut SessionState) {
    let inner = session
        .udaf("count")
        .expect("built-in function should be registered");
    session
        .register_udaf(Arc::new(AggregateUDF::new_from_impl(CountUdaf(inner))))
        .expect("registering a function cannot fail");
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct CountUdaf(Arc<AggregateUDF>);

/// Returns the value type of a distinct count over strings or binary values, or `None` for any
/// other count.
fn distinct_string_type<'a>(args: &AccumulatorArgs<'a>) -> Option<&'a DataType> {
    let [field] = args.expr_fields else {
        return None;
    };
    let data_type = match field.data_type() {
        DataType::Dictionary(_, values) => values.as_ref(),
        data_type => data_type,
    };
    let is_bytes = matches!(
        data_type,
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView
    );
    (args.is_distinct && (data_type.is_string() || is_bytes)).then_some(data_type)
}

impl AggregateUDFImpl for CountUdaf {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, arg_types: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(arg_types)
    }

    fn is_nullable(&self) -> bool {
        self.0.inner().is_nullable()
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        match distinct_string_type(&args) {
            // A window function creates one accumulator per partition.
            Some(data_type) => Ok(Box::new(DistinctStringAccumulator {
                data_type: data_type.clone(),
                sets: vec![StringSet::new()],
                bytes: 0,
            })),
            None => self.0.inner().accumulator(args),
        }
    }

    fn create_sliding_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn Accumulator>> {
        self.0.inner().create_sliding_accumulator(args)
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        distinct_string_type(&args).is_some() || self.0.inner().groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(
        &self,
        args: AccumulatorArgs<'_>,
    ) -> Result<Box<dyn GroupsAccumulator>> {
        match distinct_string_type(&args) {
            Some(data_type) => Ok(Box::new(DistinctStringAccumulator {
                data_type: data_type.clone(),
                sets: Vec::new(),
                bytes: 0,
            })),
            None if args.is_distinct => self.0.inner().create_groups_accumulator(args),
            None => {
                let counts = self.0.inner().create_groups_accumulator(args)?;
                Ok(with_reduction(counts, reduce::count))
            }
        }
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.0.inner().state_fields(args)
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }

    fn default_value(&self, data_type: &DataType) -> Result<ScalarValue> {
        self.0.inner().default_value(data_type)
    }

    fn value_from_stats(&self, statistics: &StatisticsArgs<'_>) -> Option<ScalarValue> {
        self.0.inner().value_from_stats(statistics)
    }

    fn set_monotonicity(&self, data_type: &DataType) -> SetMonotonicity {
        self.0.inner().set_monotonicity(data_type)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

type StringSet = HashSet<Box<[u8]>>;

/// Accumulates the distinct strings of each group.
#[derive(Debug)]
struct DistinctStringAccumulator {
    data_type: DataType,
    sets: Vec<StringSet>,
    /// Total size of all sets and their strings.
    bytes: usize,
}

impl DistinctStringAccumulator {
    fn insert(&mut self, group: usize, string: &[u8]) {
        let set = &mut self.sets[group];
        if !set.contains(string) {
            let old_size = set.allocation_size();
            set.insert(string.into());
            self.bytes += set.allocation_size() - old_size + string.len();
        }
    }

    fn take_groups(&mut self, emit_to: EmitTo) -> Vec<StringSet> {
        let emitted = emit_to.take_needed(&mut self.sets);
        self.bytes -= emitted
            .iter()
            .map(|set| set.allocation_size() + set.iter().map(|string| string.len()).sum::<usize>())
            .sum::<usize>();
        emitted
    }

    /// Builds a list array from the concatenated strings and the length of each list.
    fn build_lists<'a>(
        &self,
        strings: impl Iterator<Item = &'a [u8]>,
        lengths: impl Iterator<Item = usize>,
    ) -> Result<Vec<ArrayRef>> {
        let strings = cast(
            &strings.map(Some).collect::<LargeBinaryArray>(),
            &self.data_type,
        )?;
        let item = Arc::new(Field::new_list_field(self.data_type.clone(), true));
        Ok(vec![Arc::new(ListArray::try_new(
            item,
            OffsetBuffer::from_lengths(lengths),
            strings,
            None,
        )?)])
    }
}

/// Yields the string of each row, or `None` if it is NULL or the row is filtered out.
fn filtered_strings<'a>(
    strings: &'a ArrayRef,
    filter: Option<&'a BooleanArray>,
) -> impl Iterator<Item = Option<&'a [u8]>> {
    let mut mask = filter.map(BooleanArray::iter);
    strings.as_binary::<i64>().iter().map(move |string| {
        let is_selected = mask
            .as_mut()
            .is_none_or(|is_selected| is_selected.next() == Some(Some(true)));
        string.filter(|_| is_selected)
    })
}

impl GroupsAccumulator for DistinctStringAccumulator {
    fn update_batch(
        &mut self,
        values: &[ArrayRef],
        group_indices: &[usize],
        filter: Option<&BooleanArray>,
        num_groups: usize,
    ) -> Result<()> {
        self.sets.resize_with(num_groups, StringSet::new);
        let strings = cast(&values[0], &DataType::LargeBinary)?;
        for (string, group) in filtered_strings(&strings, filter).zip(group_indices) {
            string
                .into_iter()
                .for_each(|string| self.insert(*group, string));
        }
        Ok(())
    }

    fn merge_batch(
        &mut self,
        states: &[ArrayRef],
        group_indices: &[usize],
        num_groups: usize,
    ) -> Result<()> {
        self.sets.resize_with(num_groups, StringSet::new);
        for (list, group) in states[0].as_list::<i32>().iter().zip(group_indices) {
            let Some(list) = list else { continue };
            let strings = cast(&list, &DataType::LargeBinary)?;
            filtered_strings(&strings, None)
                .flatten()
                .for_each(|string| self.insert(*group, string));
        }
        Ok(())
    }

    fn evaluate(&mut self, emit_to: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(Int64Array::from_iter_values(
            self.take_groups(emit_to).iter().map(|set| set.len() as i64),
        )))
    }

    fn state(&mut self, emit_to: EmitTo) -> Result<Vec<ArrayRef>> {
        let sets = self.take_groups(emit_to);
        self.build_lists(
            sets.iter().flatten().map(AsRef::as_ref),
            sets.iter().map(StringSet::len),
        )
    }

    fn convert_to_state(
        &self,
        values: &[ArrayRef],
        filter: Option<&BooleanArray>,
    ) -> Result<Vec<ArrayRef>> {
        let strings = cast(&values[0], &DataType::LargeBinary)?;
        self.build_lists(
            filtered_strings(&strings, filter).flatten(),
            filtered_strings(&strings, filter).map(|string| usize::from(string.is_some())),
        )
    }

    fn size(&self) -> usize {
        self.sets.capacity() * size_of::<StringSet>() + self.bytes
    }
}

/// Treats all input as a single group.
impl Accumulator for DistinctStringAccumulator {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        GroupsAccumulator::update_batch(self, values, &vec![0; values[0].len()], None, 1)
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        GroupsAccumulator::merge_batch(self, states, &vec![0; states[0].len()], 1)
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        Ok(ScalarValue::Int64(Some(self.sets[0].len() as i64)))
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let list = self.build_lists(
            self.sets[0].iter().map(AsRef::as_ref),
            std::iter::once(self.sets[0].len()),
        )?;
        Ok(vec![ScalarValue::List(Arc::new(list[0].as_list().clone()))])
    }

    fn size(&self) -> usize {
        size_of::<DistinctStringAccumulator>() + GroupsAccumulator::size(self)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{AsArray, StringArray};
    use datafusion::arrow::datatypes::Int64Type;

    use super::{
        BooleanArray, DataType, DistinctStringAccumulator, EmitTo, GroupsAccumulator, cast,
    };

    #[test]
    fn counts_every_string_type_on_every_path_and_releases_memory() {
        use DataType::{Binary, BinaryView, LargeBinary, LargeUtf8, Utf8, Utf8View};
        let strings = StringArray::from(vec![
            Some("a"),
            Some(""),
            Some("a"),
            None,
            Some("more than twelve bytes"),
            Some("b"),
            Some("c"),
        ]);
        let mask = BooleanArray::from(vec![
            Some(true),
            Some(true),
            Some(true),
            Some(true),
            Some(true),
            Some(false),
            None,
        ]);
        let group_indices = [0, 0, 0, 1, 2, 2, 2];

        for data_type in [Utf8, LargeUtf8, Utf8View, Binary, LargeBinary, BinaryView] {
            let sets = || DistinctStringAccumulator {
                data_type: data_type.clone(),
                sets: Vec::new(),
                bytes: 0,
            };
            let values = [cast(&strings, &data_type).unwrap()];
            let mut partial = sets();
            let mut merged = sets();

            partial
                .update_batch(&values, &group_indices, Some(&mask), 3)
                .unwrap();
            assert!((23..1_000).contains(&partial.size()), "{}", partial.size());

            merged
                .merge_batch(&partial.state(EmitTo::First(1)).unwrap(), &[0], 1)
                .unwrap();
            merged
                .merge_batch(&partial.state(EmitTo::All).unwrap(), &[1, 2], 3)
                .unwrap();
            merged
                .merge_batch(
                    &partial.convert_to_state(&values, Some(&mask)).unwrap(),
                    &group_indices.map(|group| group + 3),
                    6,
                )
                .unwrap();

            assert_eq!(
                merged
                    .evaluate(EmitTo::All)
                    .unwrap()
                    .as_primitive::<Int64Type>()
                    .values(),
                &[2, 0, 1, 2, 0, 1],
                "{data_type}"
            );
            assert_eq!((partial.bytes, merged.bytes), (0, 0));
        }
    }
}
