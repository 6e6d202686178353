//! Tree traversals that are compiled once.
//!
//! The traversals of DataFusion and sqlparser are generic over their closure or visitor, so each
//! caller gets its own copy of the code for every kind of node. Such copies were more than three
//! quarters of the query engine's machine code. The methods here pass a trait object instead, so
//! that all callers share one copy per tree type. They cost one indirect call per node.
//!
//! Each `_dyn` method behaves like the method without the suffix, which `clippy.toml` bans.

#![allow(clippy::disallowed_methods, reason = "these are the replacements")]

mod plan;
mod syntax;

pub use plan::{WalkPlan, WalkTree};
pub use syntax::{WalkSyntax, WalkSyntaxMut, visit_expressions, visit_expressions_mut};
