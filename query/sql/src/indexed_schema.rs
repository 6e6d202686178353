//! A schema that finds a column in constant time. DataFusion searches the columns one by one, so a
//! pass over all columns of a wide table takes quadratic time.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::OnceLock;

use datafusion::common::{Column, DFSchema, DFSchemaRef};

/// Maximum number of columns for which a search is cheaper than an index.
const MAX_SEARCHED_COLUMNS: usize = 64;

/// A schema with an index of its names, which the first lookup builds.
#[derive(Clone, Debug)]
pub struct IndexedSchema {
    schema: DFSchemaRef,
    /// The position of the first column with each name.
    positions: OnceLock<HashMap<String, usize>>,
}

impl IndexedSchema {
    /// Wraps `schema`.
    pub fn new(schema: &DFSchemaRef) -> IndexedSchema {
        IndexedSchema {
            schema: schema.clone(),
            positions: OnceLock::new(),
        }
    }

    /// Returns the position of `column`, as [`DFSchema::maybe_index_of_column`] does.
    pub fn position(&self, column: &Column) -> Option<usize> {
        let fields = self.schema.fields();
        if fields.len() > MAX_SEARCHED_COLUMNS {
            let positions = self.positions.get_or_init(|| {
                let names = fields.iter().map(|field| field.name().clone());
                names.zip(0..fields.len()).rev().collect()
            });
            let first = *positions.get(&column.name)?;
            let table = self.schema.qualified_field(first).0;
            if column.relation.is_none() || column.relation.as_ref() == table {
                return Some(first);
            }
        }
        self.schema.maybe_index_of_column(column)
    }
}

impl Deref for IndexedSchema {
    type Target = DFSchema;

    fn deref(&self) -> &DFSchema {
        &self.schema
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::datatypes::{DataType, Field, Schema};

    use super::*;

    #[test]
    fn positions_equal_those_of_a_search() {
        let fields = (0..MAX_SEARCHED_COLUMNS).map(|n| format!("f{n}"));
        let fields = fields.map(|name| Field::new(name, DataType::Int64, true));
        let table = Schema::new(Vec::from_iter(fields));
        let side = |name: &str| DFSchema::try_from_qualified_schema(name, &table).unwrap();
        let joined = Arc::new(side("db.a").join(&side("b")).unwrap());

        let indexed = IndexedSchema::new(&joined);
        for name in ["f7", "a.f7", "db.a.f7", "b.f7", "c.f7", "b.absent"] {
            let column = Column::from_qualified_name(name);
            let expected = joined.maybe_index_of_column(&column);
            assert_eq!(indexed.position(&column), expected, "{name}");
        }
    }
}
