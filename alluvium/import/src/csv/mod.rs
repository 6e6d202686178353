//! Reads CSV and converts it to line protocol, because the rows of one annotated file can belong to
//! different tables and fields.
//!
//! | Module | Purpose |
//! |---|---|
//! | `plain` | a header and rows, with inferred types |
//! | `header` | the delimiter, and the header below a preamble |
//! | `fields`, `survey`, `spellings` | the type and the decimal separator of each field |
//! | `recent_numbers` | the numbers that need not be surveyed again |
//! | `annotated` | InfluxDB 2's annotations |
//! | `convert` | one row as one line |
//! | `numbers` | numbers with separators and units |
//! | `records` | splits text into records and cells |

mod annotated;
mod convert;
mod fields;
mod header;
mod numbers;
mod plain;
mod recent_numbers;
mod records;
mod spellings;
mod survey;

pub(crate) use self::annotated::read_annotated;
pub(crate) use self::header::DETECTION_LINES;
pub(crate) use self::numbers::Number;
pub(crate) use self::plain::{SHEET_DELIMITER, SHEET_UNCALCULATED, read_plain, read_sheet};
pub(crate) use self::records::SHEET_LINE_BREAK;
pub(crate) use self::spellings::SharedSpellings;
