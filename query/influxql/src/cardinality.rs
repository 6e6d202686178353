//! Counts series, measurements, tag keys, tag values and field keys for `SHOW … CARDINALITY`.
//!
//! All counts are exact. The sets behind them are charged to the query's memory account.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use query::{Error, Result};
use sql::runtime::cancel::check_current;

use crate::condition::conjuncts;
use crate::context::Context;
use crate::plan::{Table, TimeRange, written_name};
use crate::series::SeriesKey;
use crate::syntax::{Cardinality, Expr, ShowKind};
use crate::tag_sets::{Tag, for_each_tag_set, series_key};

/// The state of one `SHOW … CARDINALITY` statement.
pub(crate) struct Counter<'a> {
    context: &'a Context,
    statement: &'a Cardinality,
    /// The tags of `GROUP BY`, sorted by name.
    pub tags: Vec<Arc<str>>,
    /// The counts of the measurements that have been added.
    pub counts: BTreeMap<SeriesKey, usize>,
}

/// The objects of one measurement that have the same values in the tags of `GROUP BY`.
#[derive(Default)]
struct Group {
    count: usize,
    /// The names of the counted objects, unless they cannot repeat.
    seen: HashSet<Arc<str>>,
}

impl Group {
    fn add(&mut self, name: Arc<str>) {
        self.count += usize::from(self.seen.insert(name));
    }
}

impl<'a> Counter<'a> {
    /// Creates the counter for a statement that reads `tables`.
    pub(crate) fn new(
        context: &'a Context,
        statement: &'a Cardinality,
        tables: &[Table],
    ) -> Result<Counter<'a>> {
        let stored = tables.iter().flat_map(|table| {
            table
                .schema
                .tags()
                .into_iter()
                .map(|tag| written_name(&table.schema, tag))
        });

        let mut tags: BTreeSet<&str> = BTreeSet::new();
        for dimension in &statement.dimensions {
            match dimension {
                Expr::Column(name, _) if !dimension.is_time() => tags.extend([name.as_str()]),
                Expr::Wildcard(_) => tags.extend(stored.clone()),
                Expr::Regex(pattern) => tags.extend(stored.clone().filter(|t| pattern.matches(t))),
                _ => {
                    return Err(Error::sql(
                        "invalid GROUP BY in SHOW CARDINALITY: list tags, * or regular expressions",
                    ));
                }
            }
        }

        Ok(Counter {
            context,
            statement,
            tags: tags.into_iter().map(Arc::from).collect(),
            counts: BTreeMap::new(),
        })
    }

    /// Counts the objects of one measurement, which has a table in each of its retention policies.
    pub(crate) async fn add_measurement(
        &mut self,
        tables: &[Table],
        condition: Option<&Expr>,
        range: TimeRange,
    ) -> Result<()> {
        let mut groups: BTreeMap<Vec<Arc<str>>, Group> = BTreeMap::new();
        for table in tables {
            check_current()?;
            let Some(filters) = conjuncts(&table.schema, condition, range)? else {
                continue;
            };
            let is_read = |tag: &str| self.is_read(tag);
            let visit = |tags: Vec<Tag>| {
                let group = groups.entry(self.group_of(&tags)).or_default();
                self.add_tag_set(group, table, tags, tables.len() > 1);
            };
            for_each_tag_set(self.context, table, &filters, is_read, visit).await?;
        }

        let is_total =
            self.statement.is_estimate || self.statement.counted == ShowKind::Measurements;
        let measurement = match tables.first() {
            Some(table) if !is_total => table.schema.name.clone(),
            _ => Arc::from(""),
        };
        for (tags, group) in groups.into_iter().filter(|(_, group)| group.count > 0) {
            let measurement = measurement.clone();
            let key = SeriesKey { measurement, tags };
            *self.counts.entry(key).or_default() += group.count;
        }
        Ok(())
    }

    /// Returns whether the counts depend on `tag`.
    fn is_read(&self, tag: &str) -> bool {
        let is_counted = match &self.statement.counted {
            ShowKind::Series | ShowKind::TagKeys => true,
            ShowKind::TagValues(keys) => keys.matches(tag),
            _ => false,
        };
        is_counted || self.tags.iter().any(|grouped| **grouped == *tag)
    }

    fn group_of(&self, tags: &[Tag]) -> Vec<Arc<str>> {
        let value_of = |key: &Arc<str>| match tags.iter().find(|tag| tag.key == *key) {
            Some(tag) => tag.value.clone(),
            None => Arc::from(""),
        };
        self.tags.iter().map(value_of).collect()
    }

    /// Counts the objects of one tag set. `may_repeat` is set if another table may have it too.
    fn add_tag_set(&self, group: &mut Group, table: &Table, tags: Vec<Tag>, may_repeat: bool) {
        let schema = &table.schema;
        match &self.statement.counted {
            ShowKind::Series if may_repeat => group.add(series_key("", &tags).into()),
            ShowKind::Series => group.count += 1,
            ShowKind::TagKeys => tags.into_iter().for_each(|tag| group.add(tag.key)),
            ShowKind::TagValues(keys) => {
                let counted = tags.into_iter().filter(|tag| keys.matches(&tag.key));
                counted.for_each(|tag| group.add(tag.value));
            }
            ShowKind::FieldKeys => {
                let names = schema.fields().map(|field| written_name(schema, field));
                names.for_each(|name| group.add(name.into()));
            }
            ShowKind::Measurements | ShowKind::Cardinality(_) => group.count = 1,
        }
    }
}
