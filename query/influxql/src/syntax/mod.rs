//! The syntax of InfluxQL, from text to statements.
//!
//! This folder depends only on `regex`, so that the fuzz target can include it without building
//! DataFusion.

mod ast;
mod continuous;
mod delete;
mod lexer;
mod matcher;
mod parser;
mod policy;
mod predicate;
mod select;
mod show;
mod unsupported;
mod value;

pub(crate) use self::ast::{
    Cardinality, Delete, Expr, Field, Fill, Measurement, Operator, Page, Qualifier, Select, Show,
    ShowKind, Sources, Statement,
};
pub(crate) use self::continuous::{ContinuousChange, Definition, format_duration};
pub(crate) use self::matcher::{NameMatcher, Pattern};
pub(crate) use self::parser::parse;
pub(crate) use self::policy::{FirstPolicy, PolicyAction, PolicySettings, PolicyStatement};
pub(crate) use self::predicate::parse_predicate;
pub(crate) use self::value::{Kind, Value};
