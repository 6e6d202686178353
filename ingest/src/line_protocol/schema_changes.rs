//! Pending schema changes: tables and columns that valid lines of a body use but the schema does
//! not have yet.
//!
//! Later lines treat a pending column like an existing one, so the first type wins. If a line is
//! rejected, the changes that only it introduced are rolled back.

use std::sync::Arc;

use hashbrown::HashMap;
use model::ColumnType;
use model::schema::NewColumn;

/// A column to be created.
pub(super) struct PendingColumn {
    pub(super) column: NewColumn,
    /// Serial number of the last line that used this column.
    pub(super) last_line: u64,
}

/// The columns to be added to one table.
pub(super) struct PendingTable {
    pub(super) name: Arc<str>,
    columns: Vec<PendingColumn>,
    by_name: HashMap<Arc<str>, u32>,
    /// Whether the table itself must be created.
    pub(super) is_new: bool,
}

impl PendingTable {
    /// Returns the pending column called `name`.
    pub(super) fn column(&mut self, name: &str) -> Option<&mut PendingColumn> {
        let i = *self.by_name.get(name)?;
        Some(&mut self.columns[i as usize])
    }

    /// Returns the number of pending columns.
    pub(super) fn len(&self) -> usize {
        self.columns.len()
    }

    /// Adds a pending column.
    pub(super) fn add(&mut self, name: &str, field: Option<ColumnType>, last_line: u64) {
        let name: Arc<str> = name.into();
        self.by_name.insert(name.clone(), self.columns.len() as u32);
        self.columns.push(PendingColumn {
            column: NewColumn { name, field },
            last_line,
        });
    }
}

/// The pending schema changes of one database.
#[derive(Default)]
pub(super) struct SchemaChanges {
    tables: Vec<PendingTable>,
    by_name: HashMap<Arc<str>, u32>,
    new_tables: usize,
}

impl SchemaChanges {
    /// Returns the number of tables to be created.
    pub(super) fn new_tables(&self) -> usize {
        self.new_tables
    }

    /// Returns the index of the table called `name`, if it has pending changes.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).map(|&i| i as usize)
    }

    /// Adds an entry for a table and returns its index.
    pub(super) fn add(&mut self, name: &str, is_new: bool) -> usize {
        let name: Arc<str> = name.into();
        self.by_name.insert(name.clone(), self.tables.len() as u32);
        self.tables.push(PendingTable {
            name,
            columns: Vec::new(),
            by_name: HashMap::new(),
            is_new,
        });
        self.new_tables += usize::from(is_new);
        self.tables.len() - 1
    }

    /// Returns the table with index `i`.
    pub(super) fn get(&mut self, i: usize) -> &mut PendingTable {
        &mut self.tables[i]
    }

    /// Truncates table `i` to its first `len` pending columns, and removes the table if none
    /// remain.
    pub(super) fn roll_back(&mut self, i: usize, len: usize) {
        let table = &mut self.tables[i];
        for column in table.columns.drain(len..) {
            table.by_name.remove(&column.column.name);
        }
        if len == 0 {
            debug_assert_eq!(
                i + 1,
                self.tables.len(),
                "only the current line added columns to this table"
            );
            let table = self.tables.pop().expect("the table is the last entry");
            self.by_name.remove(&table.name);
            self.new_tables -= usize::from(table.is_new);
        }
    }

    /// Removes and returns all changes, in the order in which lines introduced them.
    pub(super) fn take(&mut self) -> Vec<(Arc<str>, Vec<NewColumn>)> {
        self.by_name.clear();
        self.new_tables = 0;
        self.tables
            .drain(..)
            .map(|t| (t.name, t.columns.into_iter().map(|c| c.column).collect()))
            .collect()
    }
}
