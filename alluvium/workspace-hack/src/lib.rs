//! An empty crate that makes all Cargo commands share one build of each dependency.
//!
//! Cargo chooses the features of a dependency from the selected packages alone, so `cargo test -p
//! query` and `cargo test -p server` would each compile their own DataFusion. This crate depends on
//! everything that the binary uses. The binary depends on it, and every other crate has it as a
//! dev-dependency, which `tests/dst` and `tests/fuzz` do not inherit.
//!
//! Add each new dependency of the workspace here.
//! Cargo's `resolver.feature-unification` can replace this crate once it is stable.
