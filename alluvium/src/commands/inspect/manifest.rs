//! `alluvium inspect manifest`: every live Parquet file, with all that the manifest says of it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::Catalog;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use storage::disk::{Disk, RealDisk};
use storage::manifest::{self, FileMeta, Found, Manifest};

use super::{PathArgs, time_text};
use crate::commands::rows::Column::{Number, Text};
use crate::commands::rows::{self, Columns, Format};
use crate::commands::say;
use crate::exit::Exit;

const COLUMNS: Columns = Columns {
    shown: &[
        Number("shard"),
        Text("database"),
        Text("table"),
        Number("rows"),
        Number("bytes"),
        Text("min_time"),
        Text("max_time"),
        Text("file"),
    ],
    spare: &["max_time", "min_time", "bytes"],
    more: &[
        Text("checksum"),
        Number("database_id"),
        Number("from_index"),
        Number("level"),
        Text("path"),
        Number("schema_version"),
        Number("table_id"),
        Number("to_index"),
    ],
};

pub(super) fn run(args: &PathArgs) -> anyhow::Result<()> {
    let (dir, found) = if args.path.is_file() {
        // A copy may have any name.
        let (dir, bytes) =
            (super::folder_of(&args.path), RealDisk.read(&args.path).map_err(|e| storage::Error::io("read", &args.path, e))?);
        (dir, vec![Found { dir: dir.to_owned(), manifest: Manifest::decode(&args.path, &bytes) }])
    } else {
        (args.path.as_path(), manifest::find(&RealDisk, &args.path)?)
    };
    // A shard has a manifest from its first flush on.
    let is_data_dir = dir.join("shards").is_dir() || dir.join("identity").is_file();
    anyhow::ensure!(
        is_data_dir || !found.is_empty(),
        "there is no manifest in {}: name a data directory or a shard's folder",
        dir.display()
    );
    // A lone shard's folder has only the names of its own folders.
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let catalog = if is_data_dir { cluster::catalog_of(&disk, dir).unwrap_or_default() } else { Arc::default() };
    let mut rows = Vec::new();
    for shard in found {
        let manifest = shard.manifest?;
        let number = shard_of(&shard.dir);
        // The manifest on disk hears of a dropped table some seconds later.
        let live = manifest.files.values().filter(|file| !catalog.has_forgotten(file.table));
        rows.extend(live.map(|file| row(&shard.dir, number, file, &catalog)));
    }
    let unlisted = if is_data_dir && !args.path.is_file() { cluster::unlisted_shards(&disk, dir)? } else { Vec::new() };
    // Damage counts for more than a reader that has gone away.
    let printed = rows::print(&mut std::io::stdout().lock(), Format::or_usual(args.format), &COLUMNS, &rows);
    for (path, what) in &unlisted {
        say(std::io::stderr(), &format!("damaged  {}: {what}", path.display()))?;
    }
    match unlisted.len() {
        0 => printed,
        _ => {
            Err(Exit::Failed(format!("files are missing from this list: stop the node and run 'alluvium doctor {}'", dir.display())).into())
        }
    }
}

fn row(dir: &Path, shard: Option<u32>, file: &FileMeta, catalog: &Catalog) -> Value {
    let path: PathBuf = dir.join(&file.path);
    let (database, table) = match catalog.table(file.table) {
        Some((database, table)) => (database.name.to_string(), table.name.to_string()),
        None => names_of(&file.path),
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
        "min_time": time_text(file.min_time),
        "max_time": time_text(file.max_time),
        "checksum": format!("{:016x}", file.checksum),
        "level": file.level,
        "from_index": file.from.0,
        "to_index": file.to.0,
        "schema_version": file.schema_version,
    })
}

/// The shard's number, from its folder `shards/N/…`.
fn shard_of(dir: &Path) -> Option<u32> {
    let full = std::path::absolute(dir).ok()?;
    let mut parts = full.components().rev().map(|part| part.as_os_str().to_string_lossy().into_owned());
    let mut below = None;
    parts.find_map(|part| {
        let number = (part == "shards").then(|| below.as_ref().and_then(|name: &String| name.parse().ok())).flatten();
        below = Some(part);
        number
    })
}

/// Database and table, as a file's folders name them; a name that was too long for a folder is shown cut.
fn names_of(path: &str) -> (String, String) {
    let mut folders = path.split('/').skip(1).map(|part| percent_decode_str(part).decode_utf8_lossy().into_owned());
    (folders.next().unwrap_or_default(), folders.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_shards_are_read_from_folders() {
        assert_eq!(names_of("parquet/home/Smart%20TV/day=2026-01-01/x.parquet"), ("home".to_owned(), "Smart TV".to_owned()));
        assert_eq!(shard_of(Path::new("/var/lib/shards/data/shards/7/data")), Some(7));
        assert_eq!(shard_of(Path::new("/tmp/elsewhere")), None);
    }
}
