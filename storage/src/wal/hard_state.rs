//! The hard state file: Raft's vote, and the metadata that recovery needs before it reads the log.
//!
//! ```text
//! hard_state = slot 0 (4096 bytes) | slot 1 (4096 bytes)
//! slot = | "allu-hs\0" | format u32 | blob_bytes u32 | log identity u128 | counter u64 |
//!        | durable_end u64 | truncation segment u64 | truncation offset u64 |
//!        | blob ... | zeros ... | crc32c u32 |
//! ```
//!
//! The valid slot with the higher counter is current. A save writes and syncs one slot, then the
//! other. A torn save therefore leaves one slot intact, and one corrupt slot never loses a
//! completed save.
//!
//! `durable_end` is one past the last record that was durable at the time of the save; a log that
//! ends before it is corrupt. A non-zero truncation segment marks a truncation that has started and
//! must be completed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::fs::{FileSystem, Segment};
use crate::{Error, Result};

/// The format version that this binary writes, and the newest it reads.
const FORMAT: u32 = 1;
const MAGIC: &[u8; 8] = b"allu-hs\0";
const SLOT_BYTES: usize = 4096;
const FILE_BYTES: u64 = 2 * SLOT_BYTES as u64;
const BLOB_OFFSET: usize = 64;
const CRC_OFFSET: usize = SLOT_BYTES - 4;
/// Maximum size of the hard state blob in bytes.
pub const MAX_HARD_STATE_BYTES: usize = CRC_OFFSET - BLOB_OFFSET;

/// The contents of a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HardStateSlot {
    pub(super) identity: u128,
    counter: u64,
    /// One past the index of the last record known to be durable.
    pub(super) durable_end: u64,
    /// The point after which a truncation in progress removes all data.
    pub(super) truncation: Option<TruncationPoint>,
    /// The caller's opaque data. Empty if none was saved.
    pub(super) blob: Vec<u8>,
}

/// The position at which the log is truncated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TruncationPoint {
    /// The segment number.
    pub(super) segment: u64,
    pub(super) offset: u64,
}

impl HardStateSlot {
    fn encode(&self) -> Vec<u8> {
        let truncation = self.truncation.unwrap_or_default();
        let mut out = Vec::with_capacity(SLOT_BYTES);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.extend_from_slice(&(self.blob.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.identity.to_le_bytes());
        for number in [
            self.counter,
            self.durable_end,
            truncation.segment,
            truncation.offset,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.blob);
        out.resize(CRC_OFFSET, 0);
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a slot. Returns `None` if it is torn, corrupt or was never written.
    fn decode(bytes: &[u8], path: &Path) -> Result<Option<HardStateSlot>> {
        let u32_at = |offset: usize| {
            u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
        };
        let u64_at = |offset: usize| {
            u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
        };

        if &bytes[..8] != MAGIC || crc32c::crc32c(&bytes[..CRC_OFFSET]) != u32_at(CRC_OFFSET) {
            return Ok(None);
        }
        let version = u32_at(8);
        if version > FORMAT {
            return Err(Error::NewerFormat {
                path: path.to_owned(),
                found: version,
                supported: FORMAT,
            });
        }

        let Some(blob) =
            bytes[..CRC_OFFSET].get(BLOB_OFFSET..BLOB_OFFSET.saturating_add(u32_at(12) as usize))
        else {
            return Ok(None);
        };

        let truncation = (u64_at(48) != 0).then(|| TruncationPoint {
            segment: u64_at(48),
            offset: u64_at(56),
        });
        Ok(Some(HardStateSlot {
            identity: u128::from_le_bytes(bytes[16..32].try_into().expect("sixteen bytes")),
            counter: u64_at(32),
            durable_end: u64_at(40),
            truncation,
            blob: blob.to_vec(),
        }))
    }
}

/// The open hard state file.
#[derive(Debug)]
pub(super) struct HardStateFile {
    file: Arc<dyn Segment>,
    path: PathBuf,
    saved: HardStateSlot,
    /// The slot that the next save writes first. Never the only valid one.
    first_slot: u64,
}

impl HardStateFile {
    pub(super) fn path_in(dir: &Path) -> PathBuf {
        dir.join("hard_state")
    }

    /// Creates the file for a new log. It is written under a temporary name, so the final file is
    /// always complete.
    pub(super) fn create(fs: &dyn FileSystem, dir: &Path, identity: u128) -> Result<HardStateFile> {
        let path = HardStateFile::path_in(dir);
        let temp_path = dir.join("hard_state.new");
        let file = fs
            .open_segment(&temp_path, FILE_BYTES)
            .map_err(|e| Error::io("create", &temp_path, e))?;

        let mut state = HardStateFile {
            file,
            path: temp_path.clone(),
            saved: HardStateSlot {
                identity,
                ..HardStateSlot::default()
            },
            first_slot: 0,
        };
        state.save(|_| {})?;

        fs.rename(&temp_path, &path)
            .map_err(|e| Error::io("rename", &temp_path, e))?;
        fs.sync_dir(dir).map_err(|e| Error::SyncFailed {
            path: dir.to_owned(),
            source: e,
        })?;
        state.path = path;
        Ok(state)
    }

    /// Opens the file and repairs a stale or corrupt slot.
    pub(super) fn open(fs: &dyn FileSystem, dir: &Path) -> Result<HardStateFile> {
        let path = HardStateFile::path_in(dir);
        let file = fs
            .open_segment(&path, FILE_BYTES)
            .map_err(|e| Error::io("open", &path, e))?;
        let (saved, stale) = current_slot(
            &path,
            &read_slots(&path, |offset, bytes| file.read(offset, bytes))?,
        )?;
        let mut state = HardStateFile {
            file,
            path,
            saved,
            first_slot: stale.unwrap_or(0),
        };
        if stale.is_some() {
            state.save(|_| {})?;
        }
        Ok(state)
    }

    /// Reads the file without repairing it. Also returns an error describing a corrupt slot, if
    /// there is one.
    pub(super) fn read(fs: &dyn FileSystem, dir: &Path) -> Result<(HardStateSlot, Option<Error>)> {
        let path = HardStateFile::path_in(dir);
        let file = fs.open(&path).map_err(|e| Error::io("open", &path, e))?;
        let slots = read_slots(&path, |offset, bytes| file.read_exact_at(bytes, offset))?;
        let saved = current_slot(&path, &slots)?.0;
        let slot_error = slots.iter().position(Option::is_none).map(|slot| Error::Corrupt {
            path,
            offset: slot as u64 * SLOT_BYTES as u64,
            reason: format!("checksum mismatch in slot {slot}: the other slot is used, but the log cannot be \
                 opened if that is lost too (starting the node repairs the slot)"),
        });
        Ok((saved, slot_error))
    }

    pub(super) fn saved(&self) -> &HardStateSlot {
        &self.saved
    }

    /// Applies `change` and saves the result durably. After an error the contents on disk are
    /// unknown, so the log must stop.
    pub(super) fn save(&mut self, change: impl FnOnce(&mut HardStateSlot)) -> Result<()> {
        let mut next = self.saved.clone();
        change(&mut next);
        assert!(
            next.blob.len() <= MAX_HARD_STATE_BYTES,
            "the hard state must not exceed {MAX_HARD_STATE_BYTES} bytes"
        );
        next.counter += 1;
        let bytes = next.encode();
        for slot in [self.first_slot, 1 - self.first_slot] {
            let offset = slot * SLOT_BYTES as u64;
            let written = self
                .file
                .write_at(offset, &bytes)
                .and_then(|()| self.file.sync(offset, SLOT_BYTES as u64));
            written.map_err(|e| Error::SyncFailed {
                path: self.path.clone(),
                source: e,
            })?;
        }
        self.saved = next;
        Ok(())
    }
}

/// Reads both slots. A torn or corrupt slot is `None`.
fn read_slots(
    path: &Path,
    read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> Result<Vec<Option<HardStateSlot>>> {
    let slot = |slot: u64| {
        let mut bytes = vec![0; SLOT_BYTES];
        read(slot * SLOT_BYTES as u64, &mut bytes).map_err(|e| Error::io("read", path, e))?;
        HardStateSlot::decode(&bytes, path)
    };
    (0..2).map(slot).collect()
}

/// Returns the current slot, and the index of a slot that differs from it.
fn current_slot(
    path: &Path,
    slots: &[Option<HardStateSlot>],
) -> Result<(HardStateSlot, Option<u64>)> {
    let Some(saved) = slots
        .iter()
        .flatten()
        .max_by_key(|saved| saved.counter)
        .cloned()
    else {
        return Err(Error::Corrupt {
            path: path.to_owned(),
            offset: 0,
            reason: "checksum mismatch in both slots".to_owned(),
        });
    };
    let stale = slots.iter().position(|slot| slot.as_ref() != Some(&saved));
    Ok((saved, stale.map(|slot| slot as u64)))
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;
    use crate::fs::FaultInjectionFileSystem;

    const DIR: &str = "log";

    fn create_with_vote(fs: &FaultInjectionFileSystem) -> HardStateFile {
        let mut state = HardStateFile::create(fs, Path::new(DIR), 77).unwrap();
        state.save(|s| s.blob = b"vote 1".to_vec()).unwrap();
        state
    }

    #[test]
    fn completed_save_survives_power_loss_and_one_corrupt_slot() {
        for seed in 0..100 {
            let fs = FaultInjectionFileSystem::new(seed);
            let mut state = create_with_vote(&fs);
            state.save(|s| s.blob = b"vote 2".to_vec()).unwrap();
            let after = fs.power_loss(seed);
            after.flip_bit(
                &HardStateFile::path_in(Path::new(DIR)),
                (seed % 2) * 4096 + seed,
                3,
            );
            assert_eq!(
                HardStateFile::open(&after, Path::new(DIR))
                    .unwrap()
                    .saved()
                    .blob,
                b"vote 2",
                "seed {seed}"
            );

            // The slot was repaired, so corruption of the other one is survivable.
            after.flip_bit(
                &HardStateFile::path_in(Path::new(DIR)),
                ((seed + 1) % 2) * 4096 + seed,
                3,
            );
            assert_eq!(
                HardStateFile::open(&after, Path::new(DIR))
                    .unwrap()
                    .saved()
                    .blob,
                b"vote 2",
                "seed {seed}"
            );
        }
    }

    #[test]
    fn interrupted_save_leaves_the_old_or_the_new_vote() {
        for seed in 0..100 {
            for n in 1..=4 {
                let fs = FaultInjectionFileSystem::new(seed);
                let mut state = create_with_vote(&fs);
                fs.fail_from(n, ErrorKind::Other);
                assert!(matches!(
                    state.save(|s| s.blob = b"vote 2".to_vec()),
                    Err(Error::SyncFailed { .. })
                ));
                let after = fs.power_loss(seed);
                let blob = HardStateFile::open(&after, Path::new(DIR))
                    .unwrap()
                    .saved()
                    .blob
                    .clone();
                assert!(
                    blob == b"vote 1" || blob == b"vote 2",
                    "seed {seed}, I/O {n}: {blob:?}"
                );
            }
        }
    }

    #[test]
    fn two_corrupt_slots_are_an_error_not_a_new_log() {
        let fs = FaultInjectionFileSystem::new(1);
        create_with_vote(&fs);
        let path = HardStateFile::path_in(Path::new(DIR));
        fs.flip_bit(&path, 70, 0);
        fs.flip_bit(&path, 4096 + 70, 0);
        assert!(matches!(
            HardStateFile::open(&fs, Path::new(DIR)),
            Err(Error::Corrupt { .. })
        ));
    }
}
