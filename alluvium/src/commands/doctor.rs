//! `alluvium doctor DIR`: verifies every checksum in the data directory of a stopped node.
//! Read-only.
//!
//! Checks the node and replica identities, the metadata group's saved state, every WAL record, both
//! copies of each vote, every manifest and every byte of every live Parquet file. It also checks
//! that everything they reference exists. Normal crash residue (a torn WAL tail, orphaned files) is
//! reported but is not corruption: the node cleans it up after the next start.
//!
//! The node's object store is checked for lost objects, and for use by another copy of the data.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use cluster::ObjectStoreUrl;
use indicatif::{ProgressBar, ProgressStyle};
use model::ReplicaId;
use server::node::PEERS_FILE;
use storage::fs::{DirLock, FileSystem, LocalFileSystem};
use storage::manifest::{self, Manifest};
use storage::sst::ParquetFiles;
use storage::wal;

use super::{client_runtime, print_line};
use crate::exit::ExitError;
use crate::output::table::format_thousands;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
         alluvium doctor ./alluvium-data\n\n\
         Exit codes: 0 no corruption found, 1 corruption or an object store conflict found, or \
         directory in use.")]
pub(crate) struct DoctorArgs {
    /// Data directory of a stopped node
    dir: PathBuf,

    /// Object store to check [default: the one with which the node last started]
    #[arg(long, value_name = "URL")]
    object_store: Option<ObjectStoreUrl>,
}

pub(crate) fn run(args: &DoctorArgs) -> anyhow::Result<()> {
    let dir = &args.dir;
    anyhow::ensure!(
        ["shards", "meta", "identity"]
            .iter()
            .any(|name| dir.join(name).exists()),
        "{} is not an alluvium data directory: it contains none of 'shards', 'meta' and 'identity'",
        dir.display()
    );

    let _lock = DirLock::acquire_read_only(dir)?;
    let disk: Arc<dyn FileSystem> = Arc::new(LocalFileSystem);
    let mut checker = DataDirChecker {
        disk,
        bar: ProgressBar::hidden(),
        counts: CheckCounts::default(),
    };
    checker.check_state_files(dir)?;

    let logs = list_wal_dirs(dir)?;
    let shards = manifest::find_manifests(&*checker.disk, dir)?;
    checker.bar = progress_bar(&logs, &shards);
    for log in &logs {
        checker.check_wal(log)?;
    }
    let manifests: Vec<Manifest> = shards
        .iter()
        .filter_map(|shard| shard.manifest.as_ref().ok().cloned())
        .collect();
    for shard in shards {
        checker.check_shard(shard)?;
    }
    let has_conflict = checker.check_object_store(args, &manifests)?;
    checker.bar.finish_and_clear();

    let counts = checker.counts;
    let summary = format!(
        "checked WALs: {} ({} records), manifests: {}, Parquet files: {} ({} rows); {}",
        logs.len(),
        format_thousands(counts.records),
        counts.manifests,
        format_thousands(counts.files),
        format_thousands(counts.rows),
        if counts.corrupt == 0 {
            "no corruption found".to_owned()
        } else {
            format!("{} CORRUPT", counts.corrupt)
        }
    );
    print_line(io::stdout(), &summary)?;

    match counts.corrupt {
        0 if has_conflict => {
            Err(ExitError::Failed("object store conflict found (see above)".to_owned()).into())
        }
        0 => Ok(()),
        n => Err(ExitError::Failed(format!(
            "corruption found ({n} listed above); corrupt data is not served; restore it from a \
             replica or a backup"
        ))
        .into()),
    }
}

#[derive(Default)]
struct CheckCounts {
    corrupt: u64,
    records: u64,
    manifests: u64,
    files: u64,
    rows: u64,
}

struct DataDirChecker {
    disk: Arc<dyn FileSystem>,
    bar: ProgressBar,
    counts: CheckCounts,
}

impl DataDirChecker {
    fn check_state_files(&mut self, dir: &Path) -> io::Result<()> {
        cluster::check_data_dir(&self.disk, dir)
            .into_iter()
            .try_for_each(|(path, error)| self.report_corruption(&path, &error))
    }

    fn check_wal(&mut self, dir: &Path) -> io::Result<()> {
        match wal::inspect(&*self.disk, dir) {
            Err(error) => self.report_corruption(dir, &error)?,
            Ok(log) => {
                self.counts.records += log.segments.iter().map(|s| s.records).sum::<u64>();
                for segment in log.segments.iter().filter(|s| s.torn_bytes > 0) {
                    self.report_note(
                        &segment.path,
                        format!(
                            "torn tail of {} bytes (never acknowledged); it will be truncated on \
                             the next start",
                            segment.torn_bytes
                        ),
                    )?;
                }
                if let Some(error) = log.corruption {
                    self.report_corruption(dir, &error)?;
                }
            }
        }
        self.bar.inc(dir_size(dir));
        Ok(())
    }

    fn check_shard(&mut self, shard: manifest::ManifestLocation) -> io::Result<()> {
        self.counts.manifests += 1;
        let manifest = match shard.manifest {
            Ok(manifest) => manifest,
            Err(error) => return self.report_corruption(&shard.dir, &error),
        };

        let files = ParquetFiles::new(self.disk.clone(), shard.dir.clone(), ReplicaId(0));
        for file in manifest.files.values().filter(|f| !f.is_tiered()) {
            self.counts.files += 1;
            match files.verify(file) {
                // Its rows are copies of those in data files.
                Ok(()) if file.is_last_values() => {}
                Ok(()) => self.counts.rows += file.rows,
                Err(error) => self.report_corruption(&shard.dir.join(&file.path), &error)?,
            }
            self.bar.inc(file.bytes);
        }

        match files.list() {
            Ok(list) => {
                let orphans = manifest.orphans(list.iter().map(String::as_str)).len();
                if orphans > 0 {
                    self.report_note(
                        &shard.dir,
                        format!(
                            "{orphans} orphaned files not referenced by the manifest; a running \
                             node deletes them within about an hour"
                        ),
                    )?;
                }
                Ok(())
            }
            Err(error) => self.report_corruption(&shard.dir, &error),
        }
    }

    /// Counts lost objects as corruption. Returns whether there is a conflict.
    fn check_object_store(
        &mut self,
        args: &DoctorArgs,
        manifests: &[Manifest],
    ) -> anyhow::Result<bool> {
        let dir = &args.dir;
        let url = args.object_store.clone();
        let check = cluster::check_object_store(&self.disk, dir, url, manifests);
        let report = match client_runtime()?.block_on(check) {
            Ok(report) => report,
            Err(error) => {
                self.report_note(dir, format!("the object store was not checked: {error}"))?;
                return Ok(false);
            }
        };

        if report.unread > 0 {
            let unread = report.unread;
            self.report_note(dir, format!("{unread} objects were checked only by size"))?;
        }
        for lost in &report.lost {
            self.counts.corrupt += 1;
            self.print(&format!("corrupt  {lost}"))?;
        }

        let Some(conflict) = report.conflict else {
            return Ok(false);
        };
        if dir.join(PEERS_FILE).exists() {
            let text = format!(
                "the object store was used after this node stopped. That is normal if other nodes \
                 kept running; otherwise there is an {conflict}"
            );
            self.report_note(dir, text)?;
            return Ok(false);
        }
        self.print(&format!("conflict {conflict}"))?;
        Ok(true)
    }

    fn print(&self, line: &str) -> io::Result<()> {
        self.bar.suspend(|| print_line(io::stdout(), line))
    }

    fn report_corruption(&mut self, path: &Path, error: &dyn Display) -> io::Result<()> {
        self.counts.corrupt += 1;
        // Most errors already contain the path. Prefix it only if it is missing.
        let text = error.to_string();
        let text = if text.contains(&*path.to_string_lossy()) {
            text
        } else {
            format!("{}: {text}", path.display())
        };
        self.print(&format!("corrupt  {text}"))
    }

    fn report_note(&self, path: &Path, text: String) -> io::Result<()> {
        self.print(&format!("note     {}: {text}", path.display()))
    }
}

/// Returns the WAL directories of the metadata group and of all shards.
pub(crate) fn list_wal_dirs(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut logs = vec![dir.join("meta").join("wal")];
    if let Ok(shards) = std::fs::read_dir(dir.join("shards")) {
        let mut wal_dirs = shards
            .map(|entry| Ok(entry?.path().join("wal")))
            .collect::<std::io::Result<Vec<_>>>()?;
        wal_dirs.sort();
        logs.extend(wal_dirs);
    }
    logs.retain(|log| log.is_dir());
    Ok(logs)
}

fn dir_size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

fn progress_bar(logs: &[PathBuf], shards: &[manifest::ManifestLocation]) -> ProgressBar {
    let live_file_bytes = |shard: &manifest::ManifestLocation| {
        shard.manifest.as_ref().map_or(0, |m| {
            let local = m.files.values().filter(|f| !f.is_tiered());
            local.map(|f| f.bytes).sum()
        })
    };
    let total = logs.iter().map(|dir| dir_size(dir)).sum::<u64>()
        + shards.iter().map(live_file_bytes).sum::<u64>();
    let template = "{wide_bar} {bytes}/{total_bytes} · {bytes_per_sec} · {eta} left";
    ProgressBar::new(total)
        .with_style(ProgressStyle::with_template(template).expect("the template is constant"))
}
