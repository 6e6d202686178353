//! Statements other than queries: their parser and their execution.
//!
//! | Module | Contents |
//! |---|---|
//! | `run` | authorizes and runs a command |
//! | `syntax` | parses it |
//! | `columns` | the columns that a statement declares or writes |

pub(crate) mod columns;
pub(crate) mod run;
pub(crate) mod syntax;
