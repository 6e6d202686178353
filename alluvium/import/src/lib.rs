//! File import: reads line protocol, InfluxDB exports, CSV, workbooks, JSON and Parquet, and writes
//! them to a server in batches. [`Importer`] is the entry point, and `alluvium write` its command line.
//!
//! One batch is in flight at a time, so records arrive in file order and the later of two writes to
//! a row wins. The next batch is prepared meanwhile. A batch with an unknown outcome (503, lost
//! connection) is retried with the same `Idempotency-Key`, so even records without a timestamp are
//! not stored twice.
//!
//! CSV, JSON and Parquet are read correctly, or the import stops with [`Error::Refused`]. The start
//! of such a file is held back, so that a refusal usually comes before anything is stored.
//!
//! A rejected record is reported as an [`Event`], and the rest of its batch is stored. Slow input,
//! such as from `tail -f`, is sent within one second. The crate prints nothing.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `importer` | [`Importer`]: passes the output of a reader to the destination |
//! | `sender`, `dry_run` | send batches to the server, or decode them locally |
//! | `split` | halves a batch that the server finds too large |
//! | `existing` | the server's schema of the target table |
//! | `input`, `text` | format detection; decompression and encodings |
//! | `line_protocol`, `csv`, `json`, `parquet` | the readers |
//! | `workbook` | converts a sheet to CSV |
//! | `names`, `constant_tags` | the names of the columns in the table; the tags of `--tag` |
//! | `members` | caches the name and the type of each key of JSON |
//! | `typed_rows` | collects the rows of JSON that fit their table as Arrow columns |
//! | `overwrites` | detects rows without a tag that would replace those of another file or the table |
//! | `layout` | the time column and the tags of CSV and Parquet |
//! | `rows`, `summary` | detect rows that would merge, and describe the rows of a file |
//! | `omitted` | detects attributes that a file would clear because it omits their columns |
//! | `times` | infers the format of the times of a file, and resolves their zone |
//! | `types` | the types of `--type` |
//! | `progress` | [`Event`] and [`Counts`] |
//! | `item` | the options and the output of a reader |
//! | `batcher`, `grammar` | split text at record boundaries |
//! | `error` | [`Error`] |

mod batcher;
mod constant_tags;
mod csv;
mod dry_run;
mod error;
mod existing;
mod grammar;
mod importer;
mod input;
mod item;
mod json;
mod layout;
mod line_protocol;
mod members;
mod names;
mod omitted;
mod overwrites;
mod parquet;
mod progress;
mod rows;
mod sender;
mod split;
mod summary;
mod text;
mod times;
mod typed_rows;
mod types;
mod workbook;

pub use ingest::mapping::{Duplicates, Mapping, QuotedNumbers, TimeFormat, TimeZone};

pub use self::error::Error;
pub use self::importer::{Destination, Importer};
pub use self::input::Input;
pub use self::item::{BodyFormat, ConstantTag, Decimal, ReadOptions, Structure};
pub use self::progress::{Counts, Event};
pub use self::sender::SendOptions;
pub use self::summary::Summary;
pub use self::text::Encoding;
pub use self::times::parse_start_time;
pub use self::types::parse_column_type;
