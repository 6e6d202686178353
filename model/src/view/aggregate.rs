//! The aggregates that a view can have, and the states from which they are computed.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{RowExpression, RowFilter, Statistic};
use crate::ids::ColumnId;
use crate::schema::{ColumnKind, ColumnType, TableSchema};

/// The weight of [`StateKind::SumHigh`] in a sum.
pub const SUM_HIGH_UNIT: u64 = 1 << 32;

/// An aggregate function whose results for adjacent buckets can be combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AggregateKind {
    /// `count(x)`, or `count(*)`.
    Count,
    /// `sum(x)`.
    Sum,
    /// `avg(x)`.
    Avg,
    /// `min(x)`.
    Min,
    /// `max(x)`.
    Max,
    /// `first(x, time)`.
    First,
    /// `last(x, time)`.
    Last,
    /// `var_samp(x)`.
    VarSamp,
    /// `var_pop(x)`.
    VarPop,
    /// `stddev_samp(x)`.
    StddevSamp,
    /// `stddev_pop(x)`.
    StddevPop,
    /// `approx_percentile(x, fraction, digits)`.
    ApproxPercentile {
        /// The bits of the fraction, a float from 0 to 1.
        fraction: u64,
        /// The significant decimal digits of the values.
        digits: u8,
    },
    /// `approx_distinct(x)` of a field.
    ApproxDistinct,
    /// `approx_distinct(tag)`.
    ApproxDistinctTags,
    /// `count(DISTINCT tag)`.
    DistinctTags,
    /// A counter, an integral or a time-weighted average.
    Steps(Statistic),
}

impl AggregateKind {
    /// Returns the SQL name.
    pub fn name(self) -> &'static str {
        match self {
            AggregateKind::Count | AggregateKind::DistinctTags => "count",
            AggregateKind::Sum => "sum",
            AggregateKind::Avg => "avg",
            AggregateKind::Min => "min",
            AggregateKind::Max => "max",
            AggregateKind::First => "first",
            AggregateKind::Last => "last",
            AggregateKind::VarSamp => "var_samp",
            AggregateKind::VarPop => "var_pop",
            AggregateKind::StddevSamp => "stddev_samp",
            AggregateKind::StddevPop => "stddev_pop",
            AggregateKind::ApproxPercentile { .. } => "approx_percentile",
            AggregateKind::ApproxDistinct | AggregateKind::ApproxDistinctTags => "approx_distinct",
            AggregateKind::Steps(statistic) => statistic.name(),
        }
    }
}

/// An aggregate of one column or expression.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldAggregate {
    /// The function.
    pub kind: AggregateKind,
    /// The field or tag of the source table; `None` for `count(*)` and for an expression.
    pub field: Option<ColumnId>,
    /// The argument, if it is not a plain column.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expression: Option<Arc<RowExpression>>,
    /// The terms of the `FILTER` clause that test fields. The states are computed with them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<Arc<RowFilter>>,
    /// Its other terms, which select series when the states are combined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag_filter: Option<Arc<RowFilter>>,
    /// The whole `FILTER` clause, if those two cannot express it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Arc<RowExpression>>,
}

impl FieldAggregate {
    /// Returns the states that determine the aggregate, apart from [`StateKind::SumHigh`]. A sum and
    /// an average can each be derived from the states of the other.
    pub fn states(&self) -> Vec<StateKey> {
        use StateKind::{Count, Mean, SquaredDeviations};
        let kinds: &[StateKind] = match self.kind {
            AggregateKind::Count => &[Count],
            AggregateKind::Sum | AggregateKind::Avg => &[Count, StateKind::Sum],
            AggregateKind::Min => &[StateKind::Min],
            AggregateKind::Max => &[StateKind::Max],
            AggregateKind::First => &[StateKind::First, StateKind::FirstTime],
            AggregateKind::Last => &[StateKind::Last, StateKind::LastTime],
            AggregateKind::VarSamp
            | AggregateKind::VarPop
            | AggregateKind::StddevSamp
            | AggregateKind::StddevPop => &[Count, Mean, SquaredDeviations],
            AggregateKind::ApproxPercentile { digits, .. } => &[StateKind::Percentiles(digits)],
            AggregateKind::ApproxDistinct => &[StateKind::Distinct],
            // Every series has its own states. It counts if one of its rows passes the filter.
            AggregateKind::ApproxDistinctTags | AggregateKind::DistinctTags => &[Count],
            AggregateKind::Steps(statistic) => &[StateKind::Summary(statistic.summarized())],
        };
        let failures = self.is_computed().then_some(StateKind::Failures);
        let kinds = kinds.iter().copied().chain(failures);
        kinds.map(|kind| self.state(kind)).collect()
    }

    /// Returns the state of this `kind` for the aggregate's argument and filter.
    pub fn state(&self, kind: StateKind) -> StateKey {
        use AggregateKind::{ApproxDistinctTags, DistinctTags};
        let reads_field =
            kind != StateKind::Failures && !matches!(self.kind, ApproxDistinctTags | DistinctTags);
        StateKey {
            kind,
            field: self.field.filter(|_| reads_field),
            expression: self.expression.clone(),
            filter: self.filter.clone(),
            condition: self.condition.clone(),
        }
    }

    /// Returns whether the argument or the `FILTER` clause is an expression, which may fail.
    pub fn is_computed(&self) -> bool {
        self.expression.is_some() || self.condition.is_some()
    }

    /// Returns whether the aggregate is a count, a sum, an average or a selection, without a filter.
    pub fn is_basic(&self) -> bool {
        use AggregateKind::{Avg, Count, First, Last, Max, Min, Sum};
        matches!(self.kind, Count | Sum | Avg | Min | Max | First | Last)
            && self.filter.is_none()
            && self.tag_filter.is_none()
            && !self.is_computed()
    }
}

/// A partial aggregate over the non-null values of one series in one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateKind {
    /// The number of values.
    Count,
    /// The sum of the values, less the part that [`SumHigh`](StateKind::SumHigh) holds.
    Sum,
    /// The sum of the values' whole multiples of [`SUM_HIGH_UNIT`]. It exists for a field that was
    /// an integer when the view was created, so that no bucket overflows.
    SumHigh,
    /// The smallest value.
    Min,
    /// The largest value.
    Max,
    /// The earliest value.
    First,
    /// The time of the earliest value, in nanoseconds since the Unix epoch.
    FirstTime,
    /// The latest value.
    Last,
    /// The time of the latest value, in nanoseconds since the Unix epoch.
    LastTime,
    /// The mean of the values, as a float.
    Mean,
    /// The sum of their squared deviations from that mean.
    SquaredDeviations,
    /// The counts of the values, rounded to this number of significant digits.
    Percentiles(u8),
    /// A theta sketch of the values.
    Distinct,
    /// The summary of the points for a [summarized](Statistic::summarized) statistic.
    Summary(Statistic),
    /// 1 if the expression or the condition has failed for a row, and otherwise NULL. All states that
    /// are computed with them are then NULL.
    Failures,
}

impl StateKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            StateKind::Count => "count",
            StateKind::Sum => "sum",
            StateKind::SumHigh => "sum_high",
            StateKind::Min => "min",
            StateKind::Max => "max",
            StateKind::First => "first",
            StateKind::FirstTime => "first_time",
            StateKind::Last => "last",
            StateKind::LastTime => "last_time",
            StateKind::Mean => "mean",
            StateKind::SquaredDeviations => "squared_deviations",
            StateKind::Percentiles(_) => "percentiles",
            StateKind::Distinct => "distinct",
            StateKind::Summary(_) => "summary",
            StateKind::Failures => "failures",
        }
    }
}

/// The meaning of one field of a state table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateKey {
    /// The partial aggregate.
    pub kind: StateKind,
    /// The field of the source table; `None` for the count of rows and for an expression.
    pub field: Option<ColumnId>,
    /// The argument, if it is not a plain field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expression: Option<Arc<RowExpression>>,
    /// The rows that count, if not all do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<Arc<RowFilter>>,
    /// A further condition for those rows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Arc<RowExpression>>,
}

impl StateKey {
    /// The number of rows, which every view stores.
    pub const ROWS: StateKey = StateKey {
        kind: StateKind::Count,
        field: None,
        expression: None,
        filter: None,
        condition: None,
    };

    /// Returns the columns of the source table from which the state is computed.
    pub fn columns(&self) -> impl Iterator<Item = ColumnId> {
        let tested = self.filter.iter().flat_map(|filter| filter.columns());
        let read = self.expressions().flat_map(|read| read.text.columns());
        self.field.into_iter().chain(tested).chain(read)
    }

    /// Returns the argument and the condition, where they are expressions.
    pub fn expressions(&self) -> impl Iterator<Item = &Arc<RowExpression>> {
        self.expression.iter().chain(&self.condition)
    }

    /// Returns the state that records the failures of the expressions, if there are any.
    pub fn failures(&self) -> Option<StateKey> {
        self.expressions().next().map(|_| StateKey {
            kind: StateKind::Failures,
            field: None,
            ..self.clone()
        })
    }

    /// Returns the present type of the field or the expression, if the state has one.
    pub fn argument_type(&self, source: &TableSchema) -> Option<ColumnType> {
        if let Some(expression) = &self.expression {
            return Some(expression.value_type(source));
        }
        match source.column_by_id(self.field?)?.kind {
            ColumnKind::Field(field_type) => Some(field_type),
            ColumnKind::Tag { .. } => None,
        }
    }
}
