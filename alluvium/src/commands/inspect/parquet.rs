//! `alluvium inspect parquet FILE`: columns, sizes, time span, and whether the checksums are right: those of its pages, and that of
//! the manifest that names it. A file that others have written has neither.

use std::io::Write;

use anyhow::Context;
use serde_json::{Value, json};
use storage::disk::RealDisk;
use storage::parquet_file::{self, ColumnReport};

use super::{PathArgs, time_text};
use crate::commands::rows::Column::{Number, Text};
use crate::commands::rows::{self, Columns, Format};
use crate::print::thousands;

const COLUMNS: Columns = Columns {
    shown: &[Text("column"), Text("type"), Number("compressed_bytes"), Number("plain_bytes"), Number("nulls"), Text("encodings")],
    spare: &["plain_bytes", "encodings"],
    more: &[],
};

pub(super) fn run(args: &PathArgs) -> anyhow::Result<()> {
    let path = args.path.canonicalize().with_context(|| format!("could not open {}", args.path.display()))?;
    anyhow::ensure!(!path.is_dir(), "{0} is a folder: 'alluvium inspect manifest {0}' lists its files", args.path.display());
    let file = parquet_file::inspect(&RealDisk, &path)?;
    let columns: Vec<Value> = file.columns.iter().map(column).collect();
    let mut out = std::io::stdout();
    match Format::or_usual(args.format) {
        Format::Json => {
            let about = json!({
                "path": args.path, "rows": file.rows, "row_groups": file.row_groups, "pages": file.pages, "bytes": file.bytes,
                "checksum": format!("{:016x}", file.checksum),
                "is_in_a_manifest": file.named.is_some(),
                "min_time": file.times.map(|(min, _)| time_text(min)),
                "max_time": file.times.map(|(_, max)| time_text(max)),
                "columns": columns,
            });
            writeln!(out, "{}", serde_json::to_string_pretty(&about)?)?;
        }
        format => {
            rows::print(&mut out, format, &COLUMNS, &columns)?;
            // Below a drawn table; a program that reads columns has no use for sentences.
            let mut out: Box<dyn Write> = if format == Format::Table { Box::new(out) } else { Box::new(std::io::stderr()) };
            let (rows, bytes) = (thousands(file.rows), thousands(file.bytes));
            writeln!(out, "{rows} rows · {} row groups · {bytes} bytes · checksum {:016x}", file.row_groups, file.checksum)?;
            if let Some((min, max)) = file.times {
                writeln!(out, "times {} .. {}", time_text(min), time_text(max))?;
            }
            let place = match file.named {
                Some(_) => "it is what the manifest names, byte for byte",
                None => "no manifest names it: it does not count",
            };
            match file.pages {
                Some(pages) => writeln!(out, "the checksums of its {} pages are right; {place}", thousands(pages))?,
                None => writeln!(out, "it carries no checksums of its own: it is no file of a data directory")?,
            }
        }
    }
    Ok(())
}

fn column(column: &ColumnReport) -> Value {
    json!({
        "column": column.name,
        "type": column.kind,
        "compressed_bytes": column.bytes,
        "plain_bytes": column.uncompressed_bytes,
        "nulls": column.nulls,
        "encodings": column.encodings,
    })
}
