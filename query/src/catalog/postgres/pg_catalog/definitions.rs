//! The names and columns of all catalog relations, read from `relations.txt`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use datafusion::arrow::datatypes::{DataType, TimeUnit};

/// A table or view of `pg_catalog` or `information_schema`.
#[derive(Debug)]
pub(crate) struct Relation {
    /// The name without the schema. It is unique across both schemas.
    pub name: &'static str,
    pub oid: i64,
    pub is_in_information_schema: bool,
    pub columns: Vec<Column>,
}

/// A column of a [`Relation`].
#[derive(Debug)]
pub(crate) struct Column {
    pub name: &'static str,
    /// The type in the query engine.
    pub data_type: DataType,
    /// The name of `data_type` in SQL.
    pub sql_type: &'static str,
    pub is_nullable: bool,
    /// Whether the values are the names of functions, which compare as object identifiers.
    pub is_regproc: bool,
}

static RELATIONS: LazyLock<BTreeMap<&str, Relation>> = LazyLock::new(|| {
    let mut relations: Vec<Relation> = Vec::new();
    let lines = include_str!("relations.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match relations.last_mut() {
            Some(relation) if line.starts_with(' ') => {
                let columns = line.split_whitespace().map(parse_column);
                relation.columns.extend(columns);
            }
            _ => relations.push(parse_relation(line)),
        }
    }

    let named = |relation: Relation| (relation.name, relation);
    relations.into_iter().map(named).collect()
});

fn parse_relation(line: &'static str) -> Relation {
    let (name, oid) = line.split_once(' ').expect("a relation has an identifier");
    let view = name.strip_prefix("information_schema.");
    Relation {
        name: view.unwrap_or(name),
        oid: oid.parse().expect("an identifier is a number"),
        is_in_information_schema: view.is_some(),
        columns: Vec::new(),
    }
}

fn parse_column(text: &'static str) -> Column {
    let (name, declared) = text.split_once(':').expect("a column has a type");
    let type_name = declared.trim_end_matches('!');
    let (data_type, sql_type) = match type_name {
        "bool" => (DataType::Boolean, "BOOLEAN"),
        "int2" => (DataType::Int16, "SMALLINT"),
        "int4" => (DataType::Int32, "INT"),
        "int8" | "oid" => (DataType::Int64, "BIGINT"),
        "float4" | "float8" => (DataType::Float64, "DOUBLE"),
        "text" | "regproc" => (DataType::Utf8, "TEXT"),
        "timestamptz" => (
            DataType::Timestamp(TimeUnit::Nanosecond, Some("+00:00".into())),
            "TIMESTAMPTZ",
        ),
        "oid[]" => (DataType::new_list(DataType::Int64, true), "BIGINT[]"),
        "float8[]" => (DataType::new_list(DataType::Float64, true), "DOUBLE[]"),
        "text[]" => (DataType::new_list(DataType::Utf8, true), "TEXT[]"),
        _ => panic!("relations.txt has the unknown type {type_name}"),
    };

    Column {
        name,
        data_type,
        sql_type,
        is_nullable: !declared.ends_with('!'),
        is_regproc: type_name == "regproc",
    }
}

/// Returns the relation of either schema that has this name.
pub(crate) fn relation(name: &str) -> Option<&'static Relation> {
    RELATIONS.get(name)
}

/// Returns all relations.
pub(super) fn relations() -> impl Iterator<Item = &'static Relation> {
    RELATIONS.values()
}

/// Returns whether the columns with this name have the type `regproc`.
pub(crate) fn is_regproc_column(name: &str) -> bool {
    static NAMES: LazyLock<Vec<&str>> = LazyLock::new(|| {
        relations()
            .flat_map(|relation| &relation.columns)
            .filter(|column| column.is_regproc)
            .map(|column| column.name)
            .collect()
    });
    NAMES.contains(&name)
}
