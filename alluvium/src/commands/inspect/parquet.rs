//! `alluvium inspect parquet FILE`: prints columns, sizes and time range, and verifies the page
//! checksums and the file checksum recorded in the manifest. Files written by other tools have
//! neither.

use std::io::Write;

use anyhow::Context;
use serde_json::{Value, json};
use storage::fs::LocalFileSystem;
use storage::sst::{self, ColumnReport};

use super::{PathArgs, format_timestamp};
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};
use crate::output::table::format_thousands;

const COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Text("column"),
        Text("type"),
        Number("compressed_bytes"),
        Number("plain_bytes"),
        Number("nulls"),
        Text("encodings"),
    ],
    hide_first: &["plain_bytes", "encodings"],
    table_headers: &[("plain_bytes", "uncompressed_bytes")],
    ..OutputSchema::EMPTY
};

pub(super) fn run(args: &PathArgs) -> anyhow::Result<()> {
    let path = args
        .path
        .canonicalize()
        .with_context(|| format!("could not open {}", args.path.display()))?;
    anyhow::ensure!(
        !path.is_dir(),
        "{0} is a directory; run 'alluvium inspect manifest {0}' to list its files",
        args.path.display()
    );

    let file = sst::inspect(&LocalFileSystem, &path)?;
    let columns: Vec<Value> = file.columns.iter().map(column_row).collect();

    let mut out = std::io::stdout();
    match OutputFormat::or_default(args.format) {
        OutputFormat::Json => {
            let summary = json!({
                "path": args.path, "rows": file.rows, "row_groups": file.row_groups, "pages": file.pages, "bytes": file.bytes,
                "checksum": format!("{:016x}", file.checksum),
                "is_in_a_manifest": file.manifest_entry.is_some(),
                "min_time": file.times.map(|(min, _)| format_timestamp(min)),
                "max_time": file.times.map(|(_, max)| format_timestamp(max)),
                "columns": columns,
            });
            writeln!(out, "{}", serde_json::to_string_pretty(&summary)?)?;
        }
        format => {
            format::print(&mut out, format, &COLUMNS, &columns)?;

            // Print the summary below a table. For machine-readable formats it goes to stderr.
            let mut out: Box<dyn Write> = if format == OutputFormat::Table {
                Box::new(out)
            } else {
                Box::new(std::io::stderr())
            };
            let rows = format_thousands(file.rows);
            let bytes = format_thousands(file.bytes);
            writeln!(
                out,
                "{rows} rows · {} row groups · {bytes} bytes · checksum {:016x}",
                file.row_groups, file.checksum
            )?;

            if let Some((min, max)) = file.times {
                writeln!(
                    out,
                    "time range {} .. {}",
                    format_timestamp(min),
                    format_timestamp(max)
                )?;
            }

            let manifest_status = match file.manifest_entry {
                Some(_) => "file matches its manifest entry",
                None => "file is not referenced by any manifest, so it is not live",
            };
            match file.pages {
                Some(pages) => writeln!(
                    out,
                    "checksums of all {} pages are valid; {manifest_status}",
                    format_thousands(pages)
                )?,
                None => writeln!(
                    out,
                    "no page checksums: this file does not come from an alluvium data directory"
                )?,
            }
        }
    }

    Ok(())
}

fn column_row(column: &ColumnReport) -> Value {
    json!({
        "column": column.name,
        "type": column.kind,
        "compressed_bytes": column.bytes,
        "plain_bytes": column.uncompressed_bytes,
        "nulls": column.nulls,
        "encodings": column.encodings,
    })
}
