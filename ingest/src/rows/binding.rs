//! Binds the names of the current record to the columns of its table.
//!
//! A record leaves no schema change behind unless all of it is valid.

use model::schema::{DEFAULT_ROUTING_TAG, MAX_SCHEMA_BYTES, SchemaError};
use model::{Column, ColumnKind, TableSchema};

use super::append::{
    convert_whole_numbers, omission, omit_conflicting_fields, omit_unknown_fields,
};
use super::conflicts::{ConflictRules, Resolution};
use super::line_error::{LineError, validate_name};
use super::record::{Span, Value};
use super::{NEW_COLUMN_CELLS, ParseOptions, Parser};

/// Maximum number of tags of a record that are compared in pairs, to find a repeated one.
const MAX_COMPARED_TAGS: usize = 16;

impl Parser {
    /// Fills `tags` and `bound_fields` from the current record, and returns the index of its table.
    /// Returns `None` if the record is valid but needs a schema change, which is then recorded, or
    /// if all its fields are absent.
    #[inline]
    pub(super) fn bind(
        &mut self,
        source: &str,
        options: &ParseOptions<'_>,
    ) -> Result<Option<usize>, LineError> {
        let rules = ConflictRules {
            is_strict: options.is_strict(),
            is_untyped: self.record.is_untyped,
            hides_stored_values: options.appender.is_some(),
        };

        let table = self
            .tables
            .find(self.record.text(source, self.record.table));
        if self.has_attribute_rows
            || table.is_some_and(|table| self.tables.get(table).schema.is_attribute_table)
        {
            self.check_attribute_row(source, table, options)?;
        }
        if let Some(table) = table.filter(|&table| self.tables.get(table).has_temporal_fields) {
            self.convert_temporal_values(source, table, options)?;
        }
        if let Some(bound) = table.and_then(|table| self.bind_existing(source, table, rules)) {
            return Ok(Some(bound));
        }

        if options.appender.is_none() && self.fits_draft(source, rules) {
            return Ok(None);
        }

        if rules.is_untyped {
            self.adapt_odd_values(source, table, rules);
            if self.record.fields.is_empty() && !self.has_attribute_rows {
                return Ok(None);
            }
            if let Some(bound) = table.and_then(|table| self.bind_existing(source, table, rules)) {
                return Ok(Some(bound));
            }
        }

        self.resolve_conflicts(source, table, rules, options)?;
        let bound = table.and_then(|table| self.bind_existing(source, table, rules));
        debug_assert!(
            bound.is_some()
                || self
                    .schema_changes
                    .draft(self.record.text(source, self.record.table))
                    .is_some(),
            "a valid record is bound or waits for a schema change"
        );
        Ok(bound)
    }

    /// Binds the record if every name is a committed column that takes its value as it is. Returns
    /// `table_index` in that case.
    fn bind_existing(
        &mut self,
        source: &str,
        table_index: usize,
        rules: ConflictRules,
    ) -> Option<usize> {
        self.line_serial += 1;
        self.tags.clear();
        self.bound_fields.clear();
        let table = self.tables.get(table_index);
        let record = &self.record;

        for &(name, value) in &record.tags {
            let index = name
                .column
                .map(usize::from)
                .or_else(|| table.column(record.text(source, name)))?;
            let column = &mut table.columns[index];
            let ColumnKind::Tag { position } = column.kind else {
                return None;
            };
            if std::mem::replace(&mut column.last_line, self.line_serial) == self.line_serial {
                return None;
            }
            self.tags.push((position, value));
        }

        for &(name, value) in &record.fields {
            let index = name
                .column
                .map(usize::from)
                .or_else(|| table.column(record.text(source, name)))?;
            let column = &table.columns[index];
            let ColumnKind::Field(kind) = column.kind else {
                return None;
            };
            let value = rules.convert(value, kind)?;
            if column.can_widen && rules.large_value_record(value).is_some() {
                return None;
            }
            self.bound_fields.push((index as u32, value));
        }

        Some(table_index)
    }

    /// Returns whether the record is valid and needs no schema change beyond the pending ones. That
    /// holds for most records of the first body of a table.
    #[inline(never)]
    fn fits_draft(&self, source: &str, rules: ConflictRules) -> bool {
        let record = &self.record;
        let text = |span: Span| record.text(source, span);
        let Some(draft) = self.schema_changes.draft(text(record.table)) else {
            return false;
        };

        let is_distinct_tag = |(index, &(name, _)): (usize, &(Span, Span))| {
            let mut earlier = record.tags[..index].iter();
            draft.column(text(name)).is_some_and(Column::is_tag)
                && earlier.all(|tag| text(tag.0) != text(name))
        };
        let takes_value = |&(name, value): &(Span, Value)| {
            let converted = match draft.column(text(name)).map(|column| column.kind) {
                Some(ColumnKind::Field(kind)) => rules.convert(value, kind),
                _ => None,
            };
            converted.is_some_and(|value| rules.large_value_record(value).is_none())
        };
        record.tags.len() <= MAX_COMPARED_TAGS
            && record.tags.iter().enumerate().all(is_distinct_tag)
            && record.fields.iter().all(takes_value)
    }

    #[inline(never)]
    fn adapt_odd_values(&mut self, source: &str, table: Option<usize>, rules: ConflictRules) {
        let committed = table.map(|table| &*self.tables.get(table).schema);
        let name = self.record.text(source, self.record.table);
        let current = self.schema_changes.draft(name).or(committed);
        rules.adapt_odd_values(&mut self.record, source, current, self.quoted_numbers);
    }

    /// Renames the conflicting columns of the record, and records the schema changes that it needs.
    #[inline(never)]
    fn resolve_conflicts(
        &mut self,
        source: &str,
        table: Option<usize>,
        rules: ConflictRules,
        options: &ParseOptions<'_>,
    ) -> Result<(), LineError> {
        // If a field appears twice, only the type of the last value matters.
        self.record.remove_overridden_fields(source);
        let committed = table.map(|table| self.tables.get(table).schema.clone());
        if options.appender.is_some() {
            let table = committed.expect("check_append_target has found the table");
            return self.resolve_without_changes(source, &table, rules);
        }

        let name = self.record.text(source, self.record.table);
        let current = self.schema_changes.draft(name).or(committed.as_deref());
        // A field may be called `device_id`, as in InfluxDB, but not like a tag that the user chose.
        let reserved_tag = options
            .schema
            .and_then(|database| Some(&**database.device_tag_of(name)?))
            .filter(|tag| *tag != DEFAULT_ROUTING_TAG);
        let Resolution {
            renames,
            new_columns,
            alterations,
        } = rules.resolve(&self.record, source, current, reserved_tag)?;

        if !new_columns.is_empty() {
            self.check_schema_limits(name, current, new_columns.len(), options)?;
        }
        if !new_columns.is_empty() || !alterations.is_empty() {
            let draft = self.schema_changes.draft_mut(name, committed.as_ref());
            for column in &new_columns {
                // The ids and tag positions of a draft are not used.
                draft.add(column, "", options.limits.columns_per_table)?;
            }
            for (column, alteration) in &alterations {
                draft.alter(column, alteration.clone());
            }
        }

        self.rename_columns(renames);
        self.consume_cells(new_columns.len() * NEW_COLUMN_CELLS, options);
        Ok(())
    }

    /// Like [`resolve_conflicts`](Parser::resolve_conflicts), but leaves out or rejects what needs a
    /// change to `table`.
    fn resolve_without_changes(
        &mut self,
        source: &str,
        table: &TableSchema,
        rules: ConflictRules,
    ) -> Result<(), LineError> {
        convert_whole_numbers(&mut self.record, source, table);
        let conflicting = omit_conflicting_fields(&mut self.record, source, table, rules)?;
        let mut resolution = rules.resolve(&self.record, source, Some(table), None)?;
        let unknown = omit_unknown_fields(&mut self.record, source, table, &resolution)?;
        if unknown.is_some() {
            resolution = rules.resolve(&self.record, source, Some(table), None)?;
        }

        self.omission = omission([conflicting, unknown]);
        self.rename_columns(resolution.renames);
        Ok(())
    }

    /// Applies [`Resolution::renames`] to the current record.
    fn rename_columns(&mut self, renames: Vec<(usize, String)>) {
        for (index, generated) in renames {
            let span = self.record.copy(&generated);
            match index.checked_sub(self.record.tags.len()) {
                None => self.record.tags[index].0 = span,
                Some(index) => self.record.fields[index].0 = span,
            }
        }
    }

    /// Checks that `new_columns` columns can be added to the table `name`, whose schema is `None`
    /// if it must be created.
    fn check_schema_limits(
        &self,
        name: &str,
        table: Option<&TableSchema>,
        new_columns: usize,
        options: &ParseOptions<'_>,
    ) -> Result<(), LineError> {
        if options.limits.is_schema_full {
            return Err(SchemaError::SchemaTooLarge {
                limit: MAX_SCHEMA_BYTES,
            }
            .into());
        }

        if table.is_none() {
            match options.schema {
                Some(database) => database.validate_new_table(name)?,
                None => validate_name("table", name)?,
            }
            let limit = options.limits.tables_per_database;
            if self.tables.schema_table_count() + self.schema_changes.new_tables() >= limit {
                let database = options.schema.map_or_else(|| "".into(), |s| s.name.clone());
                return Err(SchemaError::TooManyTables { database, limit }.into());
            }
        }

        let limit = options.limits.columns_per_table;
        if table.map_or(0, |table| table.columns().len()) + new_columns <= limit {
            Ok(())
        } else {
            Err(SchemaError::TooManyColumns {
                table: name.into(),
                limit,
            }
            .into())
        }
    }
}
