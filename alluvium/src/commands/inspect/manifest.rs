//! `alluvium inspect manifest`: lists the live Parquet files with their manifest metadata.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::Catalog;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use storage::file_meta::FileMeta;
use storage::fs::{FileSystem, LocalFileSystem};
use storage::manifest::{self, Manifest, ManifestLocation};

use super::{PathArgs, format_timestamp};
use crate::commands::print_line;
use crate::exit::ExitError;
use crate::output::format::Column::{Number, Text};
use crate::output::format::{self, OutputFormat, OutputSchema};

const COLUMNS: OutputSchema = OutputSchema {
    table_columns: &[
        Number("shard"),
        Text("database"),
        Text("table"),
        Number("rows"),
        Number("bytes"),
        Text("min_time"),
        Text("max_time"),
        Text("file"),
    ],
    hide_first: &["max_time", "min_time", "bytes"],
    extra_columns: &[
        Text("checksum"),
        Number("database_id"),
        Number("from_index"),
        Number("level"),
        Text("path"),
        Number("schema_version"),
        Number("table_id"),
        Number("to_index"),
    ],
    ..OutputSchema::EMPTY
};

pub(super) fn run(args: &PathArgs) -> anyhow::Result<()> {
    let (dir, manifests) = if args.path.is_file() {
        // Accept any file name, since this may be a copy of a manifest.
        let dir = super::parent_dir(&args.path);
        let bytes = LocalFileSystem
            .read(&args.path)
            .map_err(|e| storage::Error::io("read", &args.path, e))?;
        (
            dir,
            vec![ManifestLocation {
                dir: dir.to_owned(),
                manifest: Manifest::decode(&args.path, &bytes),
            }],
        )
    } else {
        (
            args.path.as_path(),
            manifest::find_manifests(&LocalFileSystem, &args.path)?,
        )
    };

    // A shard has no manifest until its first flush, so a valid data directory may contain none.
    let is_data_dir = dir.join("shards").is_dir() || dir.join("identity").is_file();
    anyhow::ensure!(
        is_data_dir || !manifests.is_empty(),
        "no manifest found in {}; expected a data directory or a shard directory",
        dir.display()
    );

    // A standalone shard directory has no catalog, so names are derived from the file paths.
    let disk: Arc<dyn FileSystem> = Arc::new(LocalFileSystem);
    let catalog = if is_data_dir {
        cluster::read_catalog(&disk, dir).unwrap_or_default()
    } else {
        Arc::default()
    };

    let mut rows = Vec::new();
    for shard in manifests {
        let manifest = shard.manifest?;
        let shard_id = shard_id_from_path(&shard.dir);
        // The on-disk manifest learns of a dropped table only after a few seconds.
        let live = manifest
            .files
            .values()
            .filter(|file| file.table.0 >= catalog.next_table || catalog.is_visible(file.table))
            .filter(|file| !file.is_last_values());
        rows.extend(live.map(|file| file_row(&shard.dir, shard_id, file, &catalog)));
    }

    let unlisted = if is_data_dir && !args.path.is_file() {
        cluster::find_shards_without_manifest(&disk, dir)?
    } else {
        Vec::new()
    };

    // Defer the print error: reporting corruption takes precedence over a broken pipe.
    let print_result = format::print(
        &mut std::io::stdout().lock(),
        OutputFormat::or_default(args.format),
        &COLUMNS,
        &rows,
    );
    for (path, reason) in &unlisted {
        print_line(
            std::io::stderr(),
            &format!("corrupt  {}: {reason}", path.display()),
        )?;
    }

    match unlisted.len() {
        0 => print_result,
        _ => Err(ExitError::Failed(format!(
            "the file list is incomplete; stop the node and run 'alluvium doctor {}'",
            dir.display()
        ))
        .into()),
    }
}

fn file_row(dir: &Path, shard: Option<u32>, file: &FileMeta, catalog: &Catalog) -> Value {
    let path = if file.is_tiered() {
        PathBuf::from(&file.path)
    } else {
        dir.join(&file.path)
    };
    let TableName { database, table } = match catalog.table(file.table) {
        Some((database, table)) => TableName {
            database: database.name.to_string(),
            table: table.name.to_string(),
        },
        None => names_from_path(&file.path),
    };
    json!({
        "path": path,
        "file": path.file_name().map(|name| name.to_string_lossy()),
        "database": database,
        "database_id": file.database.0,
        "table": table,
        "table_id": file.table.0,
        "shard": shard,
        "rows": file.rows,
        "bytes": file.bytes,
        "min_time": format_timestamp(file.min_time),
        "max_time": format_timestamp(file.max_time),
        "checksum": format!("{:016x}", file.checksum),
        "level": file.level,
        "from_index": file.from.0,
        "to_index": file.to.0,
        "schema_version": file.schema_version,
    })
}

/// Extracts the shard ID from a path of the form `.../shards/N/...`.
fn shard_id_from_path(dir: &Path) -> Option<u32> {
    let full = std::path::absolute(dir).ok()?;
    let mut parts = full
        .components()
        .rev()
        .map(|part| part.as_os_str().to_string_lossy().into_owned());
    let mut child = None;
    parts.find_map(|part| {
        let shard_id = (part == "shards")
            .then(|| child.as_ref().and_then(|name: &String| name.parse().ok()))
            .flatten();
        child = Some(part);
        shard_id
    })
}

/// The qualified name of a table.
struct TableName {
    database: String,
    table: String,
}

/// Extracts the database and table names from a Parquet file's path. Names that were too long for a
/// directory name are returned truncated.
fn names_from_path(path: &str) -> TableName {
    let mut components = path
        .split('/')
        .skip(1)
        .map(|part| percent_decode_str(part).decode_utf8_lossy().into_owned());
    TableName {
        database: components.next().unwrap_or_default(),
        table: components.next().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_shard_id_are_parsed_from_paths() {
        let name = names_from_path("parquet/home/Smart%20TV/day=2026-01-01/x.parquet");
        assert_eq!(name.database, "home");
        assert_eq!(name.table, "Smart TV");
        assert_eq!(
            shard_id_from_path(Path::new("/var/lib/shards/data/shards/7/data")),
            Some(7)
        );
        assert_eq!(shard_id_from_path(Path::new("/tmp/elsewhere")), None);
    }
}
