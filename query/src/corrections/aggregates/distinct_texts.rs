//! `count(DISTINCT app)` of each of many groups beside another aggregate, or of many partitions of a window.
//!
//! DataFusion gives each group a set with room for 512 texts, some 30 kB, and does not tell the memory pool of that room
//! (datafusion-physical-expr-common 55.2, `ArrowBytesViewMap::new`). A hundred thousand groups took 3 GB, whatever the bound. Here a set begins
//! empty, and all that it takes is counted. What one node sends to another is the same: a list of each group's texts.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, BooleanArray, Int64Array, LargeBinaryArray, ListArray};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef};
use datafusion::common::{Result, ScalarValue};
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, EmitTo, GroupsAccumulator, ReversedUDAF, SetMonotonicity, Signature,
    StatisticsArgs,
};
use hashbrown::HashSet;

/// Puts it in the place of DataFusion's.
pub(crate) fn register(session: &mut SessionState) {
    let inner = session.udaf("count").expect("DataFusion has this function");
    session.register_udaf(Arc::new(AggregateUDF::new_from_impl(Count(inner)))).expect("a session takes functions");
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Count(Arc<AggregateUDF>);

/// The type of the texts or bytes whose distinct ones are counted; `None` of any other count.
fn distinct_texts<'a>(args: &AccumulatorArgs<'a>) -> Option<&'a DataType> {
    let [field] = args.expr_fields else { return None };
    let kind = match field.data_type() {
        DataType::Dictionary(_, values) => values.as_ref(),
        kind => kind,
    };
    let is_bytes = matches!(kind, DataType::Binary | DataType::LargeBinary | DataType::BinaryView);
    (args.is_distinct && (kind.is_string() || is_bytes)).then_some(kind)
}

impl AggregateUDFImpl for Count {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, given: &[DataType]) -> Result<DataType> {
        self.0.inner().return_type(given)
    }

    fn is_nullable(&self) -> bool {
        self.0.inner().is_nullable()
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        match distinct_texts(&args) {
            // A window has one for each of its partitions.
            Some(kind) => Ok(Box::new(Sets { kind: kind.clone(), sets: vec![Set::new()], bytes: 0 })),
            None => self.0.inner().accumulator(args),
        }
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        self.0.inner().create_sliding_accumulator(args)
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        distinct_texts(&args).is_some() || self.0.inner().groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        match distinct_texts(&args) {
            Some(kind) => Ok(Box::new(Sets { kind: kind.clone(), sets: Vec::new(), bytes: 0 })),
            None => self.0.inner().create_groups_accumulator(args),
        }
    }

    fn state_fields(&self, args: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        self.0.inner().state_fields(args)
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }

    fn default_value(&self, kind: &DataType) -> Result<ScalarValue> {
        self.0.inner().default_value(kind)
    }

    fn value_from_stats(&self, statistics: &StatisticsArgs<'_>) -> Option<ScalarValue> {
        self.0.inner().value_from_stats(statistics)
    }

    fn set_monotonicity(&self, kind: &DataType) -> SetMonotonicity {
        self.0.inner().set_monotonicity(kind)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.inner().documentation()
    }
}

type Set = HashSet<Box<[u8]>>;

/// The texts of each group.
#[derive(Debug)]
struct Sets {
    kind: DataType,
    sets: Vec<Set>,
    /// Of all sets and their texts.
    bytes: usize,
}

impl Sets {
    fn insert(&mut self, group: usize, text: &[u8]) {
        let set = &mut self.sets[group];
        if !set.contains(text) {
            let before = set.allocation_size();
            set.insert(text.into());
            self.bytes += set.allocation_size() - before + text.len();
        }
    }

    fn take(&mut self, groups: EmitTo) -> Vec<Set> {
        let taken = groups.take_needed(&mut self.sets);
        self.bytes -= taken.iter().map(|set| set.allocation_size() + set.iter().map(|text| text.len()).sum::<usize>()).sum::<usize>();
        taken
    }

    /// Texts as lists of these lengths.
    fn lists<'a>(&self, texts: impl Iterator<Item = &'a [u8]>, lengths: impl Iterator<Item = usize>) -> Result<Vec<ArrayRef>> {
        let texts = cast(&texts.map(Some).collect::<LargeBinaryArray>(), &self.kind)?;
        let item = Arc::new(Field::new_list_field(self.kind.clone(), true));
        Ok(vec![Arc::new(ListArray::try_new(item, OffsetBuffer::from_lengths(lengths), texts, None)?)])
    }
}

/// The text of each row; `None` where it is NULL, or the row does not count.
fn counted<'a>(texts: &'a ArrayRef, filter: Option<&'a BooleanArray>) -> impl Iterator<Item = Option<&'a [u8]>> {
    let mut counts = filter.map(BooleanArray::iter);
    texts.as_binary::<i64>().iter().map(move |text| {
        let counts = counts.as_mut().is_none_or(|counts| counts.next() == Some(Some(true)));
        text.filter(|_| counts)
    })
}

impl GroupsAccumulator for Sets {
    fn update_batch(&mut self, values: &[ArrayRef], group_of: &[usize], filter: Option<&BooleanArray>, groups: usize) -> Result<()> {
        self.sets.resize_with(groups, Set::new);
        let texts = cast(&values[0], &DataType::LargeBinary)?;
        for (text, group) in counted(&texts, filter).zip(group_of) {
            text.into_iter().for_each(|text| self.insert(*group, text));
        }
        Ok(())
    }

    fn merge_batch(&mut self, states: &[ArrayRef], group_of: &[usize], groups: usize) -> Result<()> {
        self.sets.resize_with(groups, Set::new);
        for (list, group) in states[0].as_list::<i32>().iter().zip(group_of) {
            let Some(list) = list else { continue };
            let texts = cast(&list, &DataType::LargeBinary)?;
            counted(&texts, None).flatten().for_each(|text| self.insert(*group, text));
        }
        Ok(())
    }

    fn evaluate(&mut self, groups: EmitTo) -> Result<ArrayRef> {
        Ok(Arc::new(Int64Array::from_iter_values(self.take(groups).iter().map(|set| set.len() as i64))))
    }

    fn state(&mut self, groups: EmitTo) -> Result<Vec<ArrayRef>> {
        let sets = self.take(groups);
        self.lists(sets.iter().flatten().map(AsRef::as_ref), sets.iter().map(Set::len))
    }

    fn convert_to_state(&self, values: &[ArrayRef], filter: Option<&BooleanArray>) -> Result<Vec<ArrayRef>> {
        let texts = cast(&values[0], &DataType::LargeBinary)?;
        self.lists(counted(&texts, filter).flatten(), counted(&texts, filter).map(|text| usize::from(text.is_some())))
    }

    fn size(&self) -> usize {
        self.sets.capacity() * size_of::<Set>() + self.bytes
    }
}

/// Of a single group.
impl Accumulator for Sets {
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
        let list = self.lists(self.sets[0].iter().map(AsRef::as_ref), std::iter::once(self.sets[0].len()))?;
        Ok(vec![ScalarValue::List(Arc::new(list[0].as_list().clone()))])
    }

    fn size(&self) -> usize {
        size_of::<Sets>() + GroupsAccumulator::size(self)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{AsArray, StringArray};
    use datafusion::arrow::datatypes::Int64Type;

    use super::{BooleanArray, DataType, EmitTo, GroupsAccumulator, Sets, cast};

    #[test]
    fn texts_of_any_type_are_counted_once_by_whichever_way_they_come_and_their_bytes_are_given_back() {
        use DataType::{Binary, BinaryView, LargeBinary, LargeUtf8, Utf8, Utf8View};
        let texts = StringArray::from(vec![Some("a"), Some(""), Some("a"), None, Some("more than twelve bytes"), Some("b"), Some("c")]);
        let counts = BooleanArray::from(vec![Some(true), Some(true), Some(true), Some(true), Some(true), Some(false), None]);
        let group_of = [0, 0, 0, 1, 2, 2, 2];
        for kind in [Utf8, LargeUtf8, Utf8View, Binary, LargeBinary, BinaryView] {
            let sets = || Sets { kind: kind.clone(), sets: Vec::new(), bytes: 0 };
            let (values, mut partial, mut all) = ([cast(&texts, &kind).unwrap()], sets(), sets());
            partial.update_batch(&values, &group_of, Some(&counts), 3).unwrap();
            assert!((23..1_000).contains(&partial.size()), "{}", partial.size());
            all.merge_batch(&partial.state(EmitTo::First(1)).unwrap(), &[0], 1).unwrap();
            all.merge_batch(&partial.state(EmitTo::All).unwrap(), &[1, 2], 3).unwrap();
            all.merge_batch(&partial.convert_to_state(&values, Some(&counts)).unwrap(), &group_of.map(|group| group + 3), 6).unwrap();
            assert_eq!(all.evaluate(EmitTo::All).unwrap().as_primitive::<Int64Type>().values(), &[2, 0, 1, 2, 0, 1], "{kind}");
            assert_eq!((partial.bytes, all.bytes), (0, 0));
        }
    }
}
