//! The choice of a kernel and of the bounds for a call.
//!
//! Functions without a frame get one. `rank` counts the rows before the first peer, and `lag` takes
//! a value from the end of the earlier rows.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::SortOptions;
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::{Result, ScalarValue, internal_err, not_impl_err};
use datafusion::logical_expr::{
    AggregateUDF, WindowFrameBound, WindowFrameUnits, WindowFunctionDefinition,
};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use datafusion::physical_expr::expressions::Literal;
use datafusion::physical_expr::window::WindowExpr;

use super::bounds::BoundKind;
use super::call::PreparedFunction;
use super::kernels::accumulator::AccumulatorKernel;
use super::kernels::partition_groups::PartitionGroups;
use super::kernels::ranks::{Count, Rank, RunNumber, SessionNumber};
use super::kernels::values::NthValue;
use super::kernels::{Kernel, aggregates, selectors, sketches, statistics};
use super::selection::FirstOccurrences;
use crate::arrays::row_format::RowFormat;
use crate::functions::time_bucket::fixed_duration_nanos;
use crate::functions::time_series::{APPROX_DISTINCT, parse_percentile_options};

/// Limit for offsets in rows and groups. No partition is that long.
const MAX_OFFSET: u64 = 1 << 60;

/// The way in which one call is evaluated.
pub(super) struct CallPlan {
    pub(super) kernel: Box<dyn Kernel>,
    /// The arguments that the kernel reads.
    pub(super) arguments: Vec<Arc<dyn PhysicalExpr>>,
    pub(super) filter: Option<Arc<dyn PhysicalExpr>>,
    /// Whether rows with a NULL argument are skipped.
    pub(super) skips_nulls: bool,
    pub(super) distinct: Option<FirstOccurrences>,
    pub(super) start: BoundKind,
    pub(super) end: BoundKind,
    /// A third bound, for the functions that relate the peers of a row to its whole partition.
    pub(super) peers: Option<BoundKind>,
    pub(super) lookahead: Option<Lookahead>,
}

/// The values after a row that determine its result, although its frame has no limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lookahead {
    /// The frame starts at most this many rows after the row.
    pub(super) skipped_rows: usize,
    pub(super) values: usize,
}

impl CallPlan {
    fn new(kernel: Box<dyn Kernel>, start: BoundKind, end: BoundKind) -> CallPlan {
        CallPlan {
            kernel,
            arguments: Vec::new(),
            filter: None,
            skips_nulls: false,
            distinct: None,
            start,
            end,
            peers: None,
            lookahead: None,
        }
    }

    /// Returns whether every frame starts with its partition.
    pub(super) fn is_growing(&self) -> bool {
        self.start == BoundKind::PartitionStart
    }
}

/// The parts of a call.
struct Call<'a> {
    expr: &'a Arc<dyn WindowExpr>,
    function: &'a PreparedFunction,
    arguments: &'a [Arc<dyn PhysicalExpr>],
    result_type: DataType,
    input: &'a SchemaRef,
}

/// Plans a call that has been prepared and validated.
pub(super) fn plan_call(expr: &Arc<dyn WindowExpr>, input: &SchemaRef) -> Result<CallPlan> {
    let function = PreparedFunction::of(expr)?;
    let expressions = expr.expressions();
    let (arguments, filter) = function.split_filter(&expressions);
    let call = Call {
        expr,
        function,
        arguments,
        result_type: expr.field()?.data_type().clone(),
        input,
    };

    let plan = match &function.function {
        WindowFunctionDefinition::WindowUDF(function) => call.plan_function(function.name())?,
        WindowFunctionDefinition::AggregateUDF(function) => call.plan_aggregate(function)?,
    };
    Ok(CallPlan {
        filter: filter.cloned(),
        ..plan
    })
}

impl Call<'_> {
    fn plan_function(&self, name: &str) -> Result<CallPlan> {
        use BoundKind::{PartitionEnd, PartitionStart};
        let order_by = self.expr.order_by();
        let peers = |offset| BoundKind::Groups(order_by.to_vec(), offset);
        let rank = |rank: Rank, end| CallPlan::new(Box::new(rank), PartitionStart, end);
        let numbering = |kernel: Box<dyn Kernel>, arguments| CallPlan {
            arguments,
            ..CallPlan::new(kernel, PartitionStart, PartitionStart)
        };
        let first_argument = || self.arguments[..1].to_vec();

        Ok(match name {
            "row_number" => rank(Rank::Position, BoundKind::Rows(0)),
            "rank" => rank(Rank::Position, peers(0)),
            "dense_rank" if order_by.is_empty() => rank(Rank::Position, PartitionStart),
            "dense_rank" => {
                let keys = order_by.iter().map(|key| key.expr.clone());
                numbering(Box::<RunNumber>::default(), keys.collect())
            }
            "percent_rank" => CallPlan {
                peers: Some(peers(0)),
                ..rank(Rank::Percent, PartitionEnd)
            },
            "cume_dist" => CallPlan {
                peers: Some(peers(1)),
                ..rank(Rank::Cumulative, PartitionEnd)
            },
            "ntile" => {
                let tiles = self.constant(0)?.cast_to(&DataType::UInt64)?;
                rank(Rank::Tile(u64::try_from(tiles)? as usize), PartitionEnd)
            }
            "state_number" => numbering(Box::<RunNumber>::default(), first_argument()),
            "session_number" => {
                let gap = fixed_duration_nanos(self.constant(1)?, name)?;
                numbering(Box::new(SessionNumber::new(gap)), first_argument())
            }
            "lag" => self.plan_shift(self.integer(1)?.saturating_neg())?,
            "lead" => self.plan_shift(self.integer(1)?)?,
            "first_value" => self.plan_value(1, self.frame()?, &ScalarValue::Null)?,
            "last_value" => self.plan_value(-1, self.frame()?, &ScalarValue::Null)?,
            "nth_value" => self.plan_value(self.integer(1)?, self.frame()?, &ScalarValue::Null)?,
            "anomaly_score" => {
                let (start, end) = self.frame()?;
                CallPlan {
                    arguments: first_argument(),
                    skips_nulls: true,
                    ..CallPlan::new(statistics::anomaly_score(), start, end)
                }
            }
            _ => return not_impl_err!("the window function {name} is not supported"),
        })
    }

    /// Plans `lead` by `offset` values.
    fn plan_shift(&self, offset: i64) -> Result<CallPlan> {
        let default = match self.arguments.len() {
            3 => self.constant(2)?,
            _ => &ScalarValue::Null,
        };
        let frame = match offset {
            ..0 => (BoundKind::PartitionStart, BoundKind::Rows(0)),
            0 => {
                let frame = (BoundKind::Rows(0), BoundKind::Rows(1));
                return Ok(CallPlan {
                    skips_nulls: false,
                    ..self.plan_value(1, frame, default)?
                });
            }
            1.. => (BoundKind::Rows(1), BoundKind::PartitionEnd),
        };
        self.plan_value(offset, frame, default)
    }

    /// Plans the `n`th value of `frame`. A negative `n` counts from the end.
    fn plan_value(
        &self,
        n: i64,
        (start, end): (BoundKind, BoundKind),
        default: &ScalarValue,
    ) -> Result<CallPlan> {
        let skipped_rows = match start {
            BoundKind::PartitionStart | BoundKind::Groups(_, ..=0) => Some(0),
            BoundKind::Rows(offset) => Some(offset.max(0) as usize),
            _ => None,
        };
        let lookahead = skipped_rows
            .filter(|_| n > 0 && end == BoundKind::PartitionEnd)
            .map(|skipped_rows| Lookahead {
                skipped_rows,
                values: n as usize,
            });
        let end = lookahead.map_or(end, |_| BoundKind::ReceivedEnd);

        let default = if default.is_null() {
            ScalarValue::try_from(&self.result_type)?
        } else {
            default.cast_to(&self.result_type)?
        };
        let kernel = NthValue::new(n, default.to_array()?);
        Ok(CallPlan {
            // DataFusion does not reject `first_value()`.
            arguments: match self.arguments.first() {
                Some(argument) => vec![argument.clone()],
                None => vec![Arc::new(Literal::new(ScalarValue::Null))],
            },
            skips_nulls: self.function.ignores_nulls(),
            lookahead,
            ..CallPlan::new(Box::new(kernel), start, end)
        })
    }

    fn plan_aggregate(&self, function: &Arc<AggregateUDF>) -> Result<CallPlan> {
        let aggregate = AggregateExprBuilder::new(function.clone(), self.arguments.to_vec())
            .schema(self.input.clone())
            .alias(self.expr.name())
            .with_ignore_nulls(self.function.ignores_nulls())
            .with_distinct(self.function.is_distinct())
            .build()?;
        // The accumulator validates the arguments.
        aggregate.create_accumulator()?;

        let (start, end) = self.frame()?;
        if let Some(plan) = self.plan_typed_aggregate(function.name(), &start, &end)? {
            return Ok(plan);
        }
        let is_growing = start == BoundKind::PartitionStart;
        let ends_with_partition = end == BoundKind::PartitionEnd;
        // The lists of all partitions of a block could be too large together.
        let is_grouped = aggregate.groups_accumulator_supported() && !self.result_type.is_nested();
        let kernel: Box<dyn Kernel> = if is_growing && ends_with_partition && is_grouped {
            Box::new(PartitionGroups::new(aggregate))
        } else {
            let kernel = AccumulatorKernel::try_new(aggregate, is_growing, ends_with_partition)?;
            Box::new(kernel)
        };
        Ok(CallPlan {
            arguments: self.arguments.to_vec(),
            ..CallPlan::new(kernel, start, end)
        })
    }

    /// Plans an aggregate that has a kernel of its own for this type and frame.
    fn plan_typed_aggregate(
        &self,
        name: &str,
        start: &BoundKind,
        end: &BoundKind,
    ) -> Result<Option<CallPlan>> {
        let is_growing = *start == BoundKind::PartitionStart;
        let is_whole = is_growing && *end == BoundKind::PartitionEnd;
        let is_idempotent = matches!(
            name,
            "min" | "max" | "bool_and" | "bool_or" | "bit_and" | "bit_or"
        );
        let is_distinct = self.function.is_distinct() && !is_idempotent;
        let result_type = &self.result_type;
        let mut arguments = self.arguments.to_vec();

        let kernel: Option<Box<dyn Kernel>> = match name {
            "count" if is_distinct && !is_growing => {
                Some(statistics::count_distinct(self.row_format(&arguments)?))
            }
            _ if is_distinct && !is_growing => None,
            "count" | "regr_count" => {
                let is_value = |argument: &Arc<dyn PhysicalExpr>| {
                    let constant = argument.downcast_ref::<Literal>();
                    constant.is_some_and(|constant| !constant.value().is_null())
                };
                arguments.retain(|argument| is_distinct || !is_value(argument));
                Some(Box::new(Count(result_type.clone())))
            }
            // For a single frame, an accumulator selects the value faster than it can be sorted.
            "median" if !is_whole && result_type.is_floating() => {
                Some(statistics::median(result_type))
            }
            "median" if !is_whole && matches!(result_type, DataType::Decimal128(..)) => {
                Some(statistics::decimal_median(result_type))
            }
            "percentile_cont" if !is_whole => {
                arguments.truncate(1);
                Some(statistics::percentile_cont(self.fraction()?, result_type))
            }
            // The accumulators of the remaining ones refuse a sliding frame.
            "first" | "last" | "arg_min" | "arg_max" if is_growing && !is_whole => {
                arguments.reverse();
                // Of the rows with the best key, only `last` takes the greatest value.
                let key = SortOptions::new(matches!(name, "last" | "arg_max"), true);
                let value = SortOptions::new(name == "last", true);
                let key = (arguments[0].data_type(self.input)?, key);
                let format = RowFormat::new(&[key, (result_type.clone(), value)])?;
                Some(selectors::least(format))
            }
            "percentile_disc" if is_growing && !is_whole => {
                arguments.truncate(1);
                let format = self.row_format(&arguments)?;
                Some(statistics::percentile_disc(self.fraction()?, format))
            }
            "mode" if is_growing && !is_whole => {
                Some(statistics::mode(self.row_format(&arguments)?))
            }
            "approx_percentile" if is_growing && !is_whole => {
                let options = (1..arguments.len()).map(|index| self.constant(index));
                let options = options.collect::<Result<Vec<_>>>()?;
                let (fraction, digits) = parse_percentile_options(&options)?;
                arguments.truncate(1);
                Some(sketches::approx_percentile(fraction, digits))
            }
            APPROX_DISTINCT if is_growing && !is_whole => Some(sketches::approx_distinct()),
            _ => aggregates::by_name(name, result_type, is_growing),
        };

        let Some(kernel) = kernel else {
            return Ok(None);
        };
        let distinct = (is_distinct && is_growing).then(|| self.row_format(&arguments));
        Ok(Some(CallPlan {
            distinct: distinct.transpose()?.map(FirstOccurrences::new),
            arguments,
            skips_nulls: true,
            ..CallPlan::new(kernel, start.clone(), end.clone())
        }))
    }

    /// Returns the start and the end of the frame that the call specifies.
    fn frame(&self) -> Result<(BoundKind, BoundKind)> {
        let frame = self.expr.get_window_frame();
        let start = self.bound(frame.units, &frame.start_bound, false)?;
        Ok((start, self.bound(frame.units, &frame.end_bound, true)?))
    }

    fn bound(
        &self,
        units: WindowFrameUnits,
        bound: &WindowFrameBound,
        is_end: bool,
    ) -> Result<BoundKind> {
        let order_by = self.expr.order_by();
        let (offset, is_following) = match bound {
            WindowFrameBound::Preceding(offset) => (Some(offset), false),
            WindowFrameBound::CurrentRow => (None, false),
            WindowFrameBound::Following(offset) => (Some(offset), true),
        };

        let distance = match (offset, units, order_by) {
            (None, ..) => 0,
            (Some(offset), ..) if offset.is_null() && is_following => {
                return Ok(BoundKind::PartitionEnd);
            }
            (Some(offset), ..) if offset.is_null() => return Ok(BoundKind::PartitionStart),
            (Some(offset), WindowFrameUnits::Range, [key, ..]) => {
                return Ok(BoundKind::Range {
                    key: key.clone(),
                    offset: offset.clone(),
                    is_following,
                    is_end,
                });
            }
            (Some(ScalarValue::UInt64(Some(distance))), ..) => MAX_OFFSET.min(*distance) as isize,
            (Some(offset), ..) => return internal_err!("invalid offset {offset} of {units}"),
        };
        let offset = if is_following { distance } else { -distance } + isize::from(is_end);
        Ok(match units {
            WindowFrameUnits::Rows => BoundKind::Rows(offset),
            _ => BoundKind::Groups(order_by.to_vec(), offset),
        })
    }

    fn constant(&self, index: usize) -> Result<&ScalarValue> {
        let argument = self.arguments.get(index);
        match argument.and_then(|argument| argument.downcast_ref::<Literal>()) {
            Some(literal) => Ok(literal.value()),
            None => internal_err!("argument {index} of {} is no constant", self.expr.name()),
        }
    }

    /// Returns a constant integer argument. It is 1 if it is omitted, and 0 if it is NULL.
    fn integer(&self, index: usize) -> Result<i64> {
        if index >= self.arguments.len() {
            return Ok(1);
        }
        match self.constant(index)? {
            value if value.is_null() => Ok(0),
            value => value.cast_to(&DataType::Int64)?.try_into(),
        }
    }

    /// Returns the second argument of a percentile, which need not be a literal.
    fn fraction(&self) -> Result<f64> {
        let no_rows = RecordBatch::new_empty(self.input.clone());
        let fraction = self.arguments[1].evaluate(&no_rows)?.into_array(1)?;
        let fraction = ScalarValue::try_from_array(&fraction, 0)?;
        fraction.cast_to(&DataType::Float64)?.try_into()
    }

    fn row_format(&self, arguments: &[Arc<dyn PhysicalExpr>]) -> Result<RowFormat> {
        let columns = arguments
            .iter()
            .map(|value| Ok((value.data_type(self.input)?, SortOptions::default())));
        RowFormat::new(&columns.collect::<Result<Vec<_>>>()?)
    }
}
