//! The `WHERE` clause of `SHOW`. InfluxDB answers it from its index of tags, so it means something
//! else than in a `SELECT`.

use futures::future::BoxFuture;
use model::TableSchema;
use query::{Error, Result};

use crate::condition::{NAME_TAG, conjuncts};
use crate::context::Context;
use crate::plan::{Table, TimeRange, find_field, invalid_condition};
use crate::syntax::{Expr, Operator, Qualifier, Value};
use crate::tag_sets::has_rows;

/// Returns the condition by which `SHOW` selects the series of `table`.
///
/// As in InfluxDB, a test by `=`, `!=`, `=~` or `!~` holds for every series unless it compares a
/// tag with a string, a regular expression or another tag. InfluxDB rejects the other comparisons,
/// which are applied to points here.
pub(crate) fn series_condition(table: &TableSchema, condition: &Expr) -> Expr {
    use Operator::{And, Equal, Matches, NotEqual, NotMatches, Or};

    let is_indexed = |expr: &Expr| match expr {
        Expr::Column(name, None) => find_field(table, name).is_none(),
        Expr::Column(_, Some(Qualifier::TAG)) => true,
        Expr::Literal(Value::String(_)) | Expr::Regex(_) => true,
        _ => false,
    };
    let has_name = |expr: &Expr| expr.any(&|part| matches!(part, Expr::Column(..)));
    match condition {
        Expr::Binary(operator @ (And | Or), left, right) => Expr::binary(
            *operator,
            series_condition(table, left),
            series_condition(table, right),
        ),
        Expr::Binary(Equal | NotEqual | Matches | NotMatches, left, right)
            if has_name(condition) && !(is_indexed(left) && is_indexed(right)) =>
        {
            Expr::Literal(Value::Boolean(true))
        }
        _ => condition.clone(),
    }
}

/// Returns the condition by which `SHOW TAG VALUES CARDINALITY` selects series. As in InfluxDB, no
/// comparison holds for a series that lacks its tag. The names in `condition` are qualified.
pub(crate) fn tag_value_count_condition(condition: &Expr) -> Expr {
    match condition {
        Expr::Binary(operator @ (Operator::And | Operator::Or), left, right) => Expr::binary(
            *operator,
            tag_value_count_condition(left),
            tag_value_count_condition(right),
        ),
        Expr::Binary(_, tag, _) if matches!(**tag, Expr::Column(_, Some(Qualifier::TAG))) => {
            Expr::binary(Operator::And, condition.clone(), is_present(tag))
        }
        _ => condition.clone(),
    }
}

fn is_present(tag: &Expr) -> Expr {
    let empty = Expr::Literal(Value::string(""));
    Expr::binary(Operator::NotEqual, tag.clone(), empty)
}

/// Evaluates the condition of `SHOW MEASUREMENTS` for the tables of one measurement.
pub(crate) struct MeasurementFilter<'a> {
    pub context: &'a Context,
    pub tables: &'a [Table],
    pub range: TimeRange,
}

impl MeasurementFilter<'_> {
    /// Returns whether the measurement is listed.
    ///
    /// As in InfluxDB, each comparison is about the whole measurement, which must have the tag:
    /// `=` holds if any series has the value, and `!=` if none has.
    pub(crate) async fn accepts(&self, condition: Option<&Expr>) -> Result<bool> {
        match condition {
            Some(condition) => self.holds(condition).await,
            None if self.range == TimeRange::ALL => Ok(true),
            None => self.has_series(&Expr::Literal(Value::Boolean(true))).await,
        }
    }

    fn holds<'a>(&'a self, condition: &'a Expr) -> BoxFuture<'a, Result<bool>> {
        // Boxed because it is recursive.
        Box::pin(async move {
            match condition {
                Expr::Binary(Operator::And, left, right) => {
                    Ok(self.holds(left).await? && self.holds(right).await?)
                }
                Expr::Binary(Operator::Or, left, right) => {
                    Ok(self.holds(left).await? || self.holds(right).await?)
                }
                Expr::Binary(operator, left, right) => match &**left {
                    Expr::Column(name, _) if name != NAME_TAG => {
                        self.compare(name, *operator, right).await
                    }
                    _ => self.has_series(condition).await,
                },
                _ => Err(invalid_condition(condition)),
            }
        })
    }

    async fn compare(&self, name: &str, operator: Operator, value: &Expr) -> Result<bool> {
        let positive = match (operator, value) {
            (Operator::Equal | Operator::NotEqual, Expr::Literal(Value::String(_))) => {
                Operator::Equal
            }
            (Operator::Matches | Operator::NotMatches, _) => Operator::Matches,
            _ => {
                return Err(Error::sql(format!(
                    "invalid tag comparison for \"{name:.100}\" in SHOW MEASUREMENTS: use = or != \
                     with a string in single quotes, or =~ or !~ with a regular expression"
                )));
            }
        };

        let tag = Expr::Column(name.to_owned(), Some(Qualifier::TAG));
        let has_tag = is_present(&tag);
        let has_value = Expr::binary(positive, tag, value.clone());
        let is_match = Expr::binary(Operator::And, has_value, has_tag.clone());

        let has_match = self.has_series(&is_match).await?;
        if operator == positive {
            Ok(has_match)
        } else {
            Ok(!has_match && self.has_series(&has_tag).await?)
        }
    }

    async fn has_series(&self, condition: &Expr) -> Result<bool> {
        for table in self.tables {
            if let Some(filters) = conjuncts(&table.schema, Some(condition), self.range)?
                && has_rows(self.context, table, &filters).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
