//! Since columns, which record when the customer of a device last changed
//! (docs/design/reasons.md#access).
//!
//! Each field of an attribute table that a scope names or has named, such as `clinic`, has a
//! `TIMESTAMP` field such as `clinic_since`. The leader of a row's shard sets its value.

use serde::{Deserialize, Serialize};

use crate::declared_type::DeclaredType;
use crate::ids::ColumnId;
use crate::schema::{Column, MAX_NAME_BYTES, NewColumn, TableSchema, sql_name};
use crate::text::quote_literal;

const SUFFIX: &str = "_since";
/// The room for a number, such as `_2`, after a name that is taken.
const NUMBER_BYTES: usize = 6;

/// A field that assigns devices to customers, and the field that has the time of its last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinceColumn {
    /// The field that a scope names or has named.
    pub customer: ColumnId,
    /// The `TIMESTAMP` field. It is NULL during a row's first customer.
    pub since: ColumnId,
}

/// Returns the name of the since column of the field `customer`.
pub fn since_name(customer: &str) -> String {
    let end = customer.floor_char_boundary(MAX_NAME_BYTES - SUFFIX.len() - NUMBER_BYTES);
    format!("{}{SUFFIX}", &customer[..end])
}

impl TableSchema {
    /// Returns the since columns, oldest first.
    pub fn since_columns(&self) -> &[SinceColumn] {
        &self.since_columns
    }

    /// Sets the since columns, and returns the earlier ones. Their fields and values stay.
    pub fn replace_since_columns(&mut self, pairs: Vec<SinceColumn>) -> Vec<SinceColumn> {
        std::mem::replace(&mut self.since_columns, pairs)
    }

    /// Returns the since column of the field `customer`, if it has one.
    pub fn since_of(&self, customer: ColumnId) -> Option<ColumnId> {
        let mut pairs = self.since_columns.iter();
        pairs.find_map(|pair| (pair.customer == customer).then_some(pair.since))
    }

    /// Returns the field whose changes the column `name` records, if that is a since column.
    pub fn customer_column_of(&self, name: &str) -> Option<&Column> {
        let id = self.column(name)?.id;
        let pair = self.since_columns.iter().find(|pair| pair.since == id)?;
        self.column_by_id(pair.customer)
    }

    /// Returns whether the server sets the values of the column `name`.
    pub fn is_since_column(&self, name: &str) -> bool {
        self.customer_column_of(name).is_some()
    }

    /// Returns whether `column` needs a since column if a scope names it. A tag never changes.
    pub fn lacks_since_column(&self, column: &Column) -> bool {
        !column.is_tag() && !self.is_paired(column.id)
    }

    /// Returns whether a column called `name` is missing, or could become a since column.
    pub fn can_be_since_column(&self, name: &str) -> bool {
        self.column(name).is_none_or(|column| {
            column.declared == Some(DeclaredType::Timestamp) && !self.is_paired(column.id)
        })
    }

    /// Gives the field `customer` a since column, and invalidates the earlier versions of the schema.
    ///
    /// A `TIMESTAMP` field of that name is taken with its values, so a copy of a table keeps its
    /// times. If another column has the name, a number is appended.
    pub fn add_since_column(&mut self, customer: ColumnId, routing_tag: &str) {
        let Some(base) = self.column_by_id(customer).map(|c| since_name(&c.name)) else {
            return;
        };
        let mut name = base.clone();
        let mut number = 1;
        while !self.can_be_since_column(&name) {
            number += 1;
            name = format!("{base}_{number}");
        }

        let column = NewColumn {
            name: name.as_str().into(),
            field: Some(DeclaredType::Timestamp.stored()),
        };
        if self.add(&column, routing_tag, usize::MAX).is_ok() {
            self.declare_type(&name, DeclaredType::Timestamp);
            let since = self.column(&name).expect("the column was added").id;
            self.since_columns.push(SinceColumn { customer, since });
            self.fence_earlier_versions();
        }
    }

    /// Returns the message that refuses to delete the row whose first tag is `device`. `name` is the
    /// table in SQL.
    pub fn describe_refused_delete(&self, name: &str, device: &str) -> String {
        format!(
            "cannot delete a row of '{}' that has or had a customer, because the next one would see \
             the device's past; to take the device away, run {}",
            self.name,
            self.clearing_update(name, device, |pair| pair.customer)
        )
    }

    /// Like [`Self::describe_refused_delete`], for a row whose customers are already NULL.
    pub fn describe_refused_delete_of_time(&self, name: &str, device: &str) -> String {
        format!(
            "cannot delete a row of '{}' that had a customer, because it stays to hide the device's \
             past from the next one; to remove the device and all its rows, run ERASE DEVICE {}; to \
             let the next customer see its whole past, first run {}",
            self.name,
            quote_literal(device),
            self.clearing_update(name, device, |pair| pair.since)
        )
    }

    /// Returns the statement that sets one `field` of each pair to NULL in the row of `device`.
    fn clearing_update(
        &self,
        name: &str,
        device: &str,
        field: fn(&SinceColumn) -> ColumnId,
    ) -> String {
        let pairs = self.since_columns.iter();
        let fields = pairs.filter_map(|pair| self.column_by_id(field(pair)));
        let cleared = fields.map(|column| format!("{} = NULL", sql_name(&column.name)));
        let tags = self.tags();
        let tag = tags.first().expect("an attribute table has a tag");
        format!(
            "UPDATE {name} SET {} WHERE {} = {}",
            Vec::from_iter(cleared).join(", "),
            sql_name(&tag.name),
            quote_literal(device)
        )
    }

    /// Refuses to drop or rename the column `name`, if it is a since column.
    pub(crate) fn ensure_not_since_column(&self, name: &str) -> Result<(), String> {
        match self.customer_column_of(name) {
            None => Ok(()),
            Some(customer) => Err(format!(
                "column '{name}' hides the past of resold devices, and follows '{}'; drop or rename \
                 that column instead",
                customer.name
            )),
        }
    }

    fn is_paired(&self, id: ColumnId) -> bool {
        let mut pairs = self.since_columns.iter();
        pairs.any(|pair| pair.customer == id || pair.since == id)
    }
}
