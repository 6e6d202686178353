//! The syntax of InfluxQL, from text to statements.
//!
//! This folder depends only on `regex`, so that the fuzz target can include it without building
//! DataFusion.

mod ast;
mod delete;
mod lexer;
mod matcher;
mod parser;
mod predicate;
mod select;
mod value;

pub(crate) use self::ast::{
    Delete, Expr, Field, Fill, Measurement, Operator, Page, PolicyAction, Qualifier,
    RetentionPolicy, Select, Show, ShowKind, Sources, Statement,
};
pub(crate) use self::matcher::Pattern;
pub(crate) use self::parser::parse;
pub(crate) use self::predicate::parse_predicate;
pub(crate) use self::value::{Kind, Value};
