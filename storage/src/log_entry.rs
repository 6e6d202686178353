//! Shard log entries and their encoding.
//!
//! Applying the same entries in the same order produces the same state on every replica.
//!
//! ```text
//! entry       = | format u8 = 1 | kind u8 | body |               all integers little-endian
//! kind          1 write, 2 seal, 3 manifest, 4 retention, 6 delete, 8 split, 9 split done,
//!               10 range, 11 compressed manifest, 12 chunk, 13 drop tables,
//!               15 schema fences, 16 compressed rows;
//!               5, 7 and 14 are unused
//! write       = | count u32 | shard_write … |
//! chunk       = | index u32 | count u32 | shard_write |          see WriteChunk
//! shard_write = | producer_id u128 | sequence u64 | arrived_at i64 | range_version u64 |
//!               | retry_window u8 | [erasure_generation u64] | batches u32 | batch … |
//! retry_window  has bit 7 set if the generation follows, which it does unless it is 0
//! batch       = see model::batch
//! seal        = empty
//! manifest    = | ManifestEdit as JSON |                         up to 8 MiB of JSON
//! compressed  = | JSON length u32 | zstd-compressed JSON |       above 8 MiB
//! compressed rows = | length u32 | zstd-compressed entry of the kind write or chunk |
//! retention   = | count u32 | expiry … |
//! expiry      = | database u32 | table u32, or 2^32 - 1 | generation u64 | hidden before i64 |
//!               | removed before i64 |
//! schema fences = | count u32 | (table u32 | version u32) … |
//! delete      = | Delete as JSON |                               see tombstone
//! drop tables = | count u32 | table u32 … |
//! split       = | child u32 | start u64 | at u64 | last u64 | version u64 |   see hash_range
//! split done  = | child u32 |
//! range       = | start u64 | last u64 | version u64 |
//! ```

use std::cell::RefCell;
use std::io::Read;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use model::schema::MAX_TABLES_PER_DATABASE;
use model::{
    DatabaseId, DecodeError, Epoch, Expiries, Expiry, PointBatch, ShardId, TableId, Timestamp,
};
use zstd::bulk::{Compressor, Decompressor};

use crate::codec::reader::ByteReader;
use crate::hash_range::{HashRange, Split};
use crate::manifest::ManifestEdit;
use crate::tombstone::Delete;

/// Maximum encoded size of a write entry in bytes. Larger writes are split into chunks.
pub const MAX_ENTRY_BYTES: usize = 1 << 20;

/// An entry in a shard's log.
#[derive(Clone, Debug, PartialEq)]
pub enum Entry {
    /// The points of one or more requests that arrived together.
    Write(Vec<ShardWrite>),
    /// One chunk of a write that is too large for a single entry.
    Chunk(WriteChunk),
    /// Seals the active memtable on every replica.
    Seal,
    /// Adds and removes live files (docs/design/guarantees.md#4).
    Manifest(ManifestEdit),
    /// Sets the retention cutoffs of one database and its tables, unless they are outdated.
    Retention(Expiries),
    /// Rejects later writes to these tables, and reads of them, that use a schema version below the
    /// given one. [`Entry::schema_fences`] limits the number of tables per entry.
    SchemaFences(Vec<(TableId, u32)>),
    /// Deletes or updates the matching rows that were written before this entry. Seals the active
    /// memtable on every replica.
    Delete(Delete),
    /// Drops all rows of these tables written before this entry. [`Entry::drop_tables`] limits the
    /// number of tables per entry.
    DropTables(Vec<TableId>),
    /// Splits the shard's hash range in two (guarantees 2 and 7 of docs/design/guarantees.md).
    /// Seals the active memtable on every replica.
    Split(Split),
    /// Sets the shard's hash range to the one in the shard map, after the shard lost the split
    /// entry or all of its data (`cluster recover`). Seals the active memtable on every replica.
    /// Ignored unless the version is newer.
    Range(HashRange),
    /// Completes a split. The child shard's rows are durable on its own quorum, so this shard need
    /// not retain them.
    SplitDone {
        /// The child shard.
        child: ShardId,
    },
}

/// The points of one request that belong to one shard.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardWrite {
    /// The producer that assigns `sequence`: the ingest node's UUID, or the hash of a client's
    /// `Idempotency-Key`.
    pub producer_id: u128,
    /// The request's sequence number at its producer. A duplicate returns the original outcome.
    pub sequence: u64,
    /// Arrival time of the request by the leader's clock. Determines when the idempotency record
    /// expires.
    pub arrived_at: Timestamp,
    /// The version of the shard's hash range that was used to route the points.
    pub range_version: Epoch,
    /// The generation of the cluster's memory of erased devices that the points were checked
    /// against. It is 0 until the first erasure in cluster version 13.
    pub erasure_generation: u64,
    /// The period during which duplicates are detected.
    pub retry_window: RetryWindow,
    /// The points, one batch per table.
    pub batches: Vec<PointBatch>,
}

/// One chunk of a write that is too large for a single entry.
///
/// Chunks are buffered in order. The entire write is stored when its last chunk is applied, at that
/// chunk's log index. An entry that [seals the memtable or drops a
/// table](Entry::aborts_chunked_write) discards the buffered chunks. The remaining chunks are then
/// ignored, and the write must be resent from the first chunk. The state at a seal therefore never
/// contains a partial write.
#[derive(Clone, Debug, PartialEq)]
pub struct WriteChunk {
    /// Zero-based index of this chunk.
    pub index: u32,
    /// Total number of chunks.
    pub count: u32,
    /// This chunk's points, with the producer id and sequence of the entire write. Shared because
    /// it is buffered until the last chunk arrives.
    pub write: Arc<ShardWrite>,
}

/// The period for which a write's outcome is retained to deduplicate retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RetryWindow {
    /// One minute, which covers retries by an ingest node.
    Recent = 0,
    /// 24 hours, for requests with an `Idempotency-Key`.
    Day = 1,
}

/// The result of applying a [`ShardWrite`], a [`WriteChunk`] or another entry. Identical on every
/// replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyOutcome {
    /// The points are in the memtable.
    Stored {
        /// Number of rows in the write.
        rows: u32,
    },
    /// Nothing was stored because the shard's hash range changed after the points were routed. The
    /// caller must route them again.
    WrongRange {
        /// The shard's current range version.
        current: Epoch,
    },
    /// Nothing was stored because the write refers to a table that has been dropped, or to its
    /// schema from before an `ALTER TABLE`, or was not checked against the shard's latest erasure.
    /// The caller must refresh its metadata and parse the points again.
    TableDropped,
    /// The entry took effect (seal, manifest, retention, delete, drop, split), or the chunk was buffered.
    Applied,
    /// The entry had no effect: a stale manifest edit (it does not start at the flushed index, or
    /// an input is no longer live), a split of a range that has since changed, or a chunk out of
    /// sequence.
    Ignored,
}

const FORMAT: u8 = 1;
const WRITE: u8 = 1;
const SEAL: u8 = 2;
const MANIFEST: u8 = 3;
const RETENTION: u8 = 4;
const DELETE: u8 = 6;
const SPLIT: u8 = 8;
const SPLIT_DONE: u8 = 9;
const RANGE: u8 = 10;
const COMPRESSED_MANIFEST: u8 = 11;
const CHUNK: u8 = 12;
const DROP_TABLES: u8 = 13;
const SCHEMA_FENCES: u8 = 15;
const COMPRESSED_ROWS: u8 = 16;
/// The table id of a cutoff that belongs to a whole database.
const NO_TABLE: u32 = u32::MAX;
/// Set in the retry window of a write whose erasure generation follows.
const HAS_ERASURE_GENERATION: u8 = 0x80;

/// Maximum number of tables that one entry drops or fences: an entire database.
const MAX_TABLES_PER_ENTRY: usize = MAX_TABLES_PER_DATABASE;

/// JSON size above which a manifest edit is compressed. A flush of many tables must fit in one WAL
/// record.
const COMPRESSION_THRESHOLD_BYTES: usize = 8 << 20;
/// Maximum decompressed size of a manifest edit, regardless of the length it declares.
const MAX_DECOMPRESSED_BYTES: usize = 256 << 20;

/// The sizes of the entries with rows that are compressed. Compressing smaller ones took 3 % of the
/// CPU time of requests from single devices.
const COMPRESSED_ROWS_BYTES: RangeInclusive<usize> = 16 << 10..=8 << 20;
/// The zstd level for those.
const ROWS_LEVEL: i32 = 1;

/// Encodes an [`Entry::Write`] from borrowed writes, with [packed](PointBatch::encode_packed) rows.
pub fn encode_write(writes: &[ShardWrite], out: &mut Vec<u8>) {
    encode_writes(writes, PointBatch::encode_packed, out);
}

/// Returns an encoded [`Entry::Write`] or [`Entry::Chunk`] in compressed form, or as it is if that
/// saves nothing.
pub fn compress_rows(entry: Vec<u8>) -> Vec<u8> {
    thread_local! {
        static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(ROWS_LEVEL).ok());
    }
    if !COMPRESSED_ROWS_BYTES.contains(&entry.len()) {
        return entry;
    }

    let compress =
        |compressor: &mut Option<Compressor<'_>>| compressor.as_mut()?.compress(&entry).ok();
    let header = [
        &[FORMAT, COMPRESSED_ROWS][..],
        &(entry.len() as u32).to_le_bytes(),
    ]
    .concat();
    match COMPRESSOR.with_borrow_mut(compress) {
        Some(body) if header.len() + body.len() < entry.len() => [header, body].concat(),
        _ => entry,
    }
}

/// Decodes the body of an entry of the kind [`COMPRESSED_ROWS`].
fn decode_compressed_rows(reader: &mut ByteReader<'_>, bytes: &[u8]) -> Result<Entry, DecodeError> {
    thread_local! {
        static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
    }
    let element = "compressed rows";
    let length = u32::from_le_bytes(reader.take(element)?) as usize;
    let offset = reader.offset;

    let decompress = |decompressor: &mut Decompressor<'_>| {
        decompressor.decompress(&bytes[offset..], length.min(*COMPRESSED_ROWS_BYTES.end()))
    };
    match DECOMPRESSOR.with_borrow_mut(decompress) {
        Ok(entry) if entry.len() == length && matches!(entry.get(1), Some(&(WRITE | CHUNK))) => {
            Entry::decode(&entry.into())
        }
        _ => Err(DecodeError { element, offset }),
    }
}

/// A function that appends one encoding of a batch.
type BatchEncoder = fn(&PointBatch, &mut Vec<u8>);

fn encode_writes(writes: &[ShardWrite], encode_batch: BatchEncoder, out: &mut Vec<u8>) {
    out.push(FORMAT);
    out.push(WRITE);
    out.extend_from_slice(&(writes.len() as u32).to_le_bytes());
    writes
        .iter()
        .for_each(|write| encode_shard_write(write, encode_batch, out));
}

fn encode_shard_write(write: &ShardWrite, encode_batch: BatchEncoder, out: &mut Vec<u8>) {
    out.extend_from_slice(&write.producer_id.to_le_bytes());
    out.extend_from_slice(&write.sequence.to_le_bytes());
    out.extend_from_slice(&write.arrived_at.0.to_le_bytes());
    out.extend_from_slice(&write.range_version.0.to_le_bytes());
    if write.erasure_generation == 0 {
        out.push(write.retry_window as u8);
    } else {
        out.push(write.retry_window as u8 | HAS_ERASURE_GENERATION);
        out.extend_from_slice(&write.erasure_generation.to_le_bytes());
    }
    out.extend_from_slice(&(write.batches.len() as u32).to_le_bytes());
    write
        .batches
        .iter()
        .for_each(|batch| encode_batch(batch, out));
}

impl Entry {
    /// Returns the entries that drop `tables`. Uses as few as possible, because each costs a
    /// synchronous commit.
    pub fn drop_tables(tables: &[TableId]) -> Vec<Entry> {
        tables
            .chunks(MAX_TABLES_PER_ENTRY)
            .map(|tables| Entry::DropTables(tables.to_vec()))
            .collect()
    }

    /// Appends the encoded entry to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_with(PointBatch::encode, out);
    }

    /// Like [`encode`](Entry::encode), but with [packed](PointBatch::encode_packed) rows.
    pub fn encode_packed(&self, out: &mut Vec<u8>) {
        self.encode_with(PointBatch::encode_packed, out);
    }

    fn encode_with(&self, encode_batch: BatchEncoder, out: &mut Vec<u8>) {
        if let Entry::Write(writes) = self {
            return encode_writes(writes, encode_batch, out);
        }

        out.push(FORMAT);
        match self {
            Entry::Write(_) => unreachable!("handled above"),
            Entry::Chunk(chunk) => {
                out.push(CHUNK);
                out.extend_from_slice(&chunk.index.to_le_bytes());
                out.extend_from_slice(&chunk.count.to_le_bytes());
                encode_shard_write(&chunk.write, encode_batch, out);
            }
            Entry::Seal => out.push(SEAL),
            Entry::Delete(delete) => {
                out.push(DELETE);
                serde_json::to_writer(&mut *out, delete)
                    .expect("serializing to memory cannot fail");
            }
            Entry::Manifest(edit) => {
                let json =
                    serde_json::to_vec(edit).expect("serializing an edit to memory cannot fail");
                if json.len() <= COMPRESSION_THRESHOLD_BYTES {
                    out.push(MANIFEST);
                    out.extend_from_slice(&json);
                } else {
                    let bytes = u32::try_from(json.len()).expect("an edit is smaller than 4 GiB");
                    out.push(COMPRESSED_MANIFEST);
                    out.extend_from_slice(&bytes.to_le_bytes());
                    out.extend_from_slice(
                        &zstd::bulk::compress(&json, 1).expect("in-memory compression cannot fail"),
                    );
                }
            }
            Entry::Retention(expiries) => {
                out.push(RETENTION);
                out.extend_from_slice(&(expiries.iter().count() as u32).to_le_bytes());
                for (database, table, expiry) in expiries.iter() {
                    out.extend_from_slice(&database.0.to_le_bytes());
                    out.extend_from_slice(&table.map_or(NO_TABLE, |id| id.0).to_le_bytes());
                    out.extend_from_slice(&expiry.generation.to_le_bytes());
                    out.extend_from_slice(&expiry.hidden_before.0.to_le_bytes());
                    out.extend_from_slice(&expiry.removed_before.0.to_le_bytes());
                }
            }
            Entry::SchemaFences(fences) => {
                out.push(SCHEMA_FENCES);
                out.extend_from_slice(&(fences.len() as u32).to_le_bytes());
                for (table, version) in fences {
                    out.extend_from_slice(&table.0.to_le_bytes());
                    out.extend_from_slice(&version.to_le_bytes());
                }
            }
            Entry::DropTables(tables) => {
                out.push(DROP_TABLES);
                out.extend_from_slice(&(tables.len() as u32).to_le_bytes());
                tables
                    .iter()
                    .for_each(|table| out.extend_from_slice(&table.0.to_le_bytes()));
            }
            Entry::Split(split) => {
                out.push(SPLIT);
                out.extend_from_slice(&split.child.0.to_le_bytes());
                for value in [split.start, split.at, split.last, split.version.0] {
                    out.extend_from_slice(&value.to_le_bytes());
                }
            }
            Entry::Range(range) => {
                out.push(RANGE);
                for value in [range.start, range.last, range.version.0] {
                    out.extend_from_slice(&value.to_le_bytes());
                }
            }
            Entry::SplitDone { child } => {
                out.push(SPLIT_DONE);
                out.extend_from_slice(&child.0.to_le_bytes());
            }
        }
    }

    /// Returns the entries that raise these fences.
    pub fn schema_fences(fences: &[(TableId, u32)]) -> Vec<Entry> {
        let chunks = fences.chunks(MAX_TABLES_PER_ENTRY);
        chunks
            .map(|fences| Entry::SchemaFences(fences.to_vec()))
            .collect()
    }

    /// Returns whether this entry discards the buffered [chunks](WriteChunk) of an incomplete
    /// write.
    pub fn aborts_chunked_write(&self) -> bool {
        matches!(
            self,
            Entry::Seal
                | Entry::Delete(_)
                | Entry::DropTables(_)
                | Entry::SchemaFences(_)
                | Entry::Split(_)
                | Entry::Range(_)
        )
    }

    /// Decodes an entry. Never panics on malformed input.
    pub fn decode(bytes: &Bytes) -> Result<Entry, DecodeError> {
        let mut reader = ByteReader::new(bytes);
        if reader.take::<1>("entry format")? != [FORMAT] {
            return Err(DecodeError {
                element: "entry format (written by a newer alluvium)",
                offset: 0,
            });
        }

        let [kind] = reader.take::<1>("entry kind")?;
        let entry = match kind {
            WRITE => Entry::Write(decode_writes(&mut reader)?),
            CHUNK => Entry::Chunk(decode_chunk(&mut reader)?),
            COMPRESSED_ROWS => return decode_compressed_rows(&mut reader, bytes),
            SEAL => Entry::Seal,
            DELETE => {
                let element = "delete";
                let offset = reader.offset;
                return serde_json::from_slice(&bytes[offset..])
                    .map(Entry::Delete)
                    .map_err(|_| DecodeError { element, offset });
            }
            MANIFEST => return decode_edit(&bytes[reader.offset..], reader.offset),
            COMPRESSED_MANIFEST => {
                let json = decompress_edit(&mut reader)?;
                return decode_edit(&json, reader.offset);
            }
            RETENTION => Entry::Retention(decode_expiries(&mut reader)?),
            SCHEMA_FENCES => Entry::SchemaFences(decode_fences(&mut reader)?),
            DROP_TABLES => {
                let count = u32::from_le_bytes(reader.take("tables")?);
                Entry::DropTables(decode_tables(&mut reader, count)?)
            }
            SPLIT => Entry::Split(Split {
                child: ShardId(u32::from_le_bytes(reader.take("child")?)),
                start: u64::from_le_bytes(reader.take("range start")?),
                at: u64::from_le_bytes(reader.take("split point")?),
                last: u64::from_le_bytes(reader.take("range end")?),
                version: Epoch(u64::from_le_bytes(reader.take("range version")?)),
            }),
            RANGE => Entry::Range(HashRange {
                start: u64::from_le_bytes(reader.take("range start")?),
                last: u64::from_le_bytes(reader.take("range end")?),
                version: Epoch(u64::from_le_bytes(reader.take("range version")?)),
            }),
            SPLIT_DONE => Entry::SplitDone {
                child: ShardId(u32::from_le_bytes(reader.take("child")?)),
            },
            _ => {
                return Err(DecodeError {
                    element: "entry kind (written by a newer alluvium)",
                    offset: 1,
                });
            }
        };

        reader.expect_end("end of entry")?;
        Ok(entry)
    }
}

fn decode_expiries(reader: &mut ByteReader<'_>) -> Result<Expiries, DecodeError> {
    let mut expiries = Expiries::default();
    for _ in 0..u32::from_le_bytes(reader.take("cutoffs")?) {
        let database = DatabaseId(u32::from_le_bytes(reader.take("database")?));
        let table = u32::from_le_bytes(reader.take("table")?);
        let expiry = Expiry {
            generation: u64::from_le_bytes(reader.take("generation")?),
            hidden_before: Timestamp(i64::from_le_bytes(reader.take("cutoff")?)),
            removed_before: Timestamp(i64::from_le_bytes(reader.take("cutoff")?)),
        };
        expiries.advance(
            database,
            (table != NO_TABLE).then_some(TableId(table)),
            expiry,
        );
    }
    Ok(expiries)
}

fn decode_fences(reader: &mut ByteReader<'_>) -> Result<Vec<(TableId, u32)>, DecodeError> {
    let mut fences = Vec::new();
    for _ in 0..u32::from_le_bytes(reader.take("fences")?) {
        let table = TableId(u32::from_le_bytes(reader.take("table")?));
        fences.push((table, u32::from_le_bytes(reader.take("schema version")?)));
    }
    Ok(fences)
}

/// Parses the JSON of a manifest edit. `offset` is its position in the entry, for errors.
fn decode_edit(json: &[u8], offset: usize) -> Result<Entry, DecodeError> {
    serde_json::from_slice(json)
        .map(Entry::Manifest)
        .map_err(|_| DecodeError {
            element: "manifest edit",
            offset,
        })
}

/// Decompresses a manifest edit, which extends to the end of the entry.
fn decompress_edit(reader: &mut ByteReader<'_>) -> Result<Vec<u8>, DecodeError> {
    let bytes = u32::from_le_bytes(reader.take("manifest edit length")?) as usize;
    let error = DecodeError {
        element: "compressed manifest edit",
        offset: reader.offset,
    };
    if bytes > MAX_DECOMPRESSED_BYTES {
        return Err(error);
    }

    // The declared length is untrusted, so do not preallocate. Read at most one byte more than
    // declared.
    let mut json = Vec::new();
    let decoder =
        zstd::Decoder::with_buffer(&reader.bytes[reader.offset..]).map_err(|_| error.clone())?;
    decoder
        .take(bytes as u64 + 1)
        .read_to_end(&mut json)
        .map_err(|_| error.clone())?;

    if json.len() == bytes {
        Ok(json)
    } else {
        Err(error)
    }
}

fn decode_tables(reader: &mut ByteReader<'_>, count: u32) -> Result<Vec<TableId>, DecodeError> {
    // `count` is untrusted, so do not preallocate.
    (0..count)
        .map(|_| {
            reader
                .take("table")
                .map(|id| TableId(u32::from_le_bytes(id)))
        })
        .collect()
}

fn decode_writes(reader: &mut ByteReader<'_>) -> Result<Vec<ShardWrite>, DecodeError> {
    let count = u32::from_le_bytes(reader.take("write count")?);
    // `count` is untrusted, so cap the allocation: each write takes at least 45 bytes.
    let mut writes = Vec::with_capacity((count as usize).min(reader.bytes.len() / 45));
    for _ in 0..count {
        writes.push(decode_shard_write(reader)?);
    }
    Ok(writes)
}

fn decode_chunk(reader: &mut ByteReader<'_>) -> Result<WriteChunk, DecodeError> {
    let index = u32::from_le_bytes(reader.take("chunk index")?);
    let count = u32::from_le_bytes(reader.take("chunk count")?);
    if index >= count {
        return Err(DecodeError {
            element: "chunk index",
            offset: reader.offset - 8,
        });
    }
    Ok(WriteChunk {
        index,
        count,
        write: Arc::new(decode_shard_write(reader)?),
    })
}

fn decode_shard_write(reader: &mut ByteReader<'_>) -> Result<ShardWrite, DecodeError> {
    let producer_id = u128::from_le_bytes(reader.take("producer id")?);
    let sequence = u64::from_le_bytes(reader.take("sequence")?);
    let arrived_at = Timestamp(i64::from_le_bytes(reader.take("arrival time")?));
    let range_version = Epoch(u64::from_le_bytes(reader.take("range version")?));
    let [window] = reader.take("retry window")?;
    let retry_window = match window & !HAS_ERASURE_GENERATION {
        0 => RetryWindow::Recent,
        1 => RetryWindow::Day,
        _ => {
            return Err(DecodeError {
                element: "retry window",
                offset: reader.offset - 1,
            });
        }
    };
    let erasure_generation = match window & HAS_ERASURE_GENERATION {
        0 => 0,
        _ => u64::from_le_bytes(reader.take("erasure generation")?),
    };

    let batches = u32::from_le_bytes(reader.take("batches")?);
    let mut write = ShardWrite {
        producer_id,
        sequence,
        arrived_at,
        range_version,
        erasure_generation,
        retry_window,
        batches: Vec::new(),
    };
    for _ in 0..batches {
        let start = reader.offset;
        let adjust_offset = |e: DecodeError| DecodeError {
            element: e.element,
            offset: start + e.offset,
        };
        let (batch, len) = PointBatch::decode(&reader.bytes[start..]).map_err(adjust_offset)?;
        reader.offset += len;
        write.batches.push(batch);
    }

    Ok(write)
}

#[cfg(test)]
mod tests {
    use model::{ColumnId, FieldColumn, SeriesKey, Values};
    use proptest::prelude::*;

    use super::*;
    use crate::file_meta::FileMeta;
    use crate::wal::record::MAX_PAYLOAD_BYTES;

    fn write_entry() -> Entry {
        let mut batch = PointBatch::new(TableId(9), 2);
        let series =
            batch.push_series(SeriesKey::new([Some("phone-1"), None, Some("eu")]).as_bytes());
        batch.row_series = vec![series; 2].into();
        batch.times = vec![1_000, 2_000].into();
        batch.columns = vec![FieldColumn {
            id: ColumnId(3),
            values: Values::I64(vec![5, -5].into()),
            valid: None,
        }];
        let write = ShardWrite {
            producer_id: 1 << 100,
            sequence: 4,
            arrived_at: Timestamp(5),
            range_version: Epoch(6),
            erasure_generation: 0,
            retry_window: RetryWindow::Day,
            batches: vec![batch.clone(), batch],
        };
        Entry::Write(vec![
            write.clone(),
            ShardWrite {
                batches: Vec::new(),
                erasure_generation: 7,
                retry_window: RetryWindow::Recent,
                ..write
            },
        ])
    }

    fn chunk_entry() -> Entry {
        let Entry::Write(mut writes) = write_entry() else {
            unreachable!()
        };
        Entry::Chunk(WriteChunk {
            index: 1,
            count: 3,
            write: Arc::new(writes.remove(0)),
        })
    }

    #[test]
    fn compressed_rows_decode_like_the_original_and_truncated_ones_fail() {
        let Entry::Write(writes) = write_entry() else {
            unreachable!()
        };
        let encode = |copies: usize| {
            let mut bytes = Vec::new();
            encode_write(&vec![writes[0].clone(); copies], &mut bytes);
            bytes
        };
        assert_eq!(compress_rows(encode(1)), encode(1));

        let compressed = Bytes::from(compress_rows(encode(200)));
        assert!(compressed.len() < encode(200).len() / 10);
        assert_eq!(
            Entry::decode(&compressed),
            Entry::decode(&encode(200).into())
        );
        for length in 0..compressed.len() {
            assert!(Entry::decode(&compressed.slice(..length)).is_err());
        }
    }

    fn split() -> Split {
        Split {
            child: ShardId(9),
            start: 1,
            at: 1 << 40,
            last: u64::MAX,
            version: Epoch(2),
        }
    }

    /// Returns a flush edit for `tables` tables with long, poorly compressible names and keys.
    fn flush_entry(tables: u32) -> Entry {
        let files = (0..tables).map(|table| {
            let [a, b] =
                [2 * table, 2 * table + 1].map(|n| xxhash_rust::xxh3::xxh3_128(&n.to_le_bytes()));
            let name = format!("{a:032x}{b:032x}").repeat(3);
            let key = |n: u128| {
                (0..16u128)
                    .flat_map(|i| n.wrapping_mul(2 * i + 3).to_le_bytes())
                    .collect::<Vec<u8>>()
            };
            FileMeta {
                path: format!("parquet/fleet/{name}/day=2026-11-23/0-1-9-{b:032x}-{table}.parquet"),
                table: TableId(table),
                checksum: a as u64,
                tail_checksum: b as u64,
                min_key: key(a),
                max_key: key(b),
                ..crate::manifest::tests::file("f", 1, 1..=9)
            }
        });
        let end = model::LogIndex(9);
        let term = model::Term(3);
        Entry::Manifest(ManifestEdit::Flush {
            start: None,
            end,
            term,
            files: files.collect(),
            replica: model::ReplicaId(7),
        })
    }

    fn sample_entries() -> Vec<Entry> {
        let inputs = vec!["a".to_owned()];
        let replica = model::ReplicaId(7);
        let rebuild = ManifestEdit::Rebuild {
            inputs: inputs.clone(),
            outputs: Vec::new(),
            replica,
        };
        let edit = ManifestEdit::Compact {
            inputs,
            outputs: Vec::new(),
            replica,
        };

        vec![
            write_entry(),
            chunk_entry(),
            Entry::Seal,
            Entry::Manifest(edit),
            Entry::Manifest(rebuild),
            Entry::DropTables(vec![TableId(3)]),
            Entry::DropTables(vec![TableId(3), TableId(5)]),
            Entry::Split(split()),
            Entry::SplitDone { child: ShardId(9) },
            Entry::SchemaFences(vec![(TableId(3), 7), (TableId(4), 1)]),
            Entry::Retention({
                let mut expiries = Expiries::for_database(DatabaseId(1), Expiry::NONE);
                let shortened = Expiry {
                    generation: 9,
                    hidden_before: Timestamp(5),
                    removed_before: Timestamp(-2),
                };
                expiries.advance(DatabaseId(1), Some(TableId(3)), shortened);
                expiries
            }),
            Entry::Range(split().upper()),
            Entry::Delete(Delete {
                id: u128::MAX,
                arrived_at: Timestamp(-1),
                range_version: Epoch(2),
                erasure_generation: 0,
                scope: crate::DeleteScope::AllRows,
                predicates: vec![crate::DeletePredicate {
                    database: DatabaseId(1),
                    table: Some(TableId(2)),
                    condition: crate::Condition::Time(i64::MIN..=5),
                    update: None,
                }],
            }),
        ]
    }

    fn encoded(entry: &Entry) -> Vec<u8> {
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        bytes
    }

    #[test]
    fn entries_round_trip() {
        for entry in sample_entries() {
            let mut packed = Vec::new();
            entry.encode_packed(&mut packed);
            assert_eq!(Entry::decode(&packed.into()), Ok(entry.clone()));
            assert_eq!(Entry::decode(&encoded(&entry).into()), Ok(entry));
        }
    }

    #[test]
    fn truncated_or_extended_entry_is_rejected() {
        for entry in sample_entries() {
            let bytes = encoded(&entry);
            for cut in 0..bytes.len() {
                assert!(
                    Entry::decode(&Bytes::copy_from_slice(&bytes[..cut])).is_err(),
                    "{entry:?} cut at {cut}"
                );
            }
            let longer = [bytes.as_slice(), b"x"].concat();
            assert!(Entry::decode(&longer.into()).is_err(), "{entry:?}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn large_edit_is_compressed_to_fit_a_wal_record() {
        let entry = flush_entry(12_000);
        let Entry::Manifest(edit) = &entry else {
            unreachable!()
        };
        let json = serde_json::to_vec(edit).unwrap();
        assert!(
            json.len() > MAX_PAYLOAD_BYTES,
            "{} bytes do not need compression",
            json.len()
        );
        let bytes = Bytes::from(encoded(&entry));
        assert!(bytes.len() < MAX_PAYLOAD_BYTES, "{} bytes", bytes.len());
        assert_eq!(Entry::decode(&bytes), Ok(entry));
    }

    #[test]
    #[ignore = "slow"]
    fn very_large_edit_fits_with_truncated_key_bounds() {
        let mut entry = flush_entry(40_000);
        assert!(encoded(&entry).len() > MAX_PAYLOAD_BYTES);
        let Entry::Manifest(ManifestEdit::Flush { files, .. }) = &mut entry else {
            unreachable!()
        };
        crate::sst::truncate_bounds(files);
        assert!(encoded(&entry).len() < MAX_PAYLOAD_BYTES);
    }

    #[test]
    fn compressed_edit_must_match_declared_length_and_limit() {
        let entry = flush_entry(8_000);
        let bytes = encoded(&entry);
        assert_eq!(bytes[..2], [FORMAT, COMPRESSED_MANIFEST]);
        let json = u32::from_le_bytes(bytes[2..6].try_into().unwrap());
        for declared in [0, json - 1, json + 1, u32::MAX] {
            let tampered = [&bytes[..2], &declared.to_le_bytes(), &bytes[6..]].concat();
            assert!(
                Entry::decode(&tampered.into()).is_err(),
                "{declared} instead of {json} bytes"
            );
        }
        for cut in [2, 5, 6, 7, bytes.len() / 2, bytes.len() - 1] {
            assert!(
                Entry::decode(&Bytes::copy_from_slice(&bytes[..cut])).is_err(),
                "cut at {cut}"
            );
        }
        let longer = [bytes.as_slice(), b"x"].concat();
        assert!(Entry::decode(&longer.into()).is_err());
        let bomb = zstd::bulk::compress(&vec![b' '; MAX_DECOMPRESSED_BYTES + 1], 1).unwrap();
        let bomb = [
            &[FORMAT, COMPRESSED_MANIFEST][..],
            &(MAX_DECOMPRESSED_BYTES as u32 + 1).to_le_bytes(),
            &bomb,
        ]
        .concat();
        assert!(Entry::decode(&bomb.into()).is_err());
    }

    #[test]
    fn unknown_kind_or_format_is_rejected() {
        for reserved in [0, 5, 6, 7, 14, 255] {
            assert!(Entry::decode(&Bytes::copy_from_slice(&[FORMAT, reserved])).is_err());
        }
        assert!(Entry::decode(&Bytes::from_static(&[2, SEAL])).is_err());
    }

    #[test]
    fn encoding_is_stable() {
        let hex = |entry: &Entry| {
            encoded(entry)
                .iter()
                .map(|b| format!("{b:02x}"))
                .collect::<String>()
        };

        assert_eq!(hex(&Entry::Seal), "0102");
        assert_eq!(
            hex(&Entry::Retention(Expiries::for_database(
                DatabaseId(1),
                Expiry::at(Timestamp(-2))
            ))),
            "01040100000001000000ffffffff0000000000000000fefffffffffffffffeffffffffffffff"
        );
        assert_eq!(
            hex(&Entry::DropTables(vec![TableId(3), TableId(5)])),
            "010d020000000300000005000000"
        );

        let split_bytes = "010809000000010000000000000000000000000100".to_owned()
            + "00ffffffffffffffff0200000000000000";
        assert_eq!(hex(&Entry::Split(split())), split_bytes);
        assert_eq!(hex(&Entry::SplitDone { child: ShardId(9) }), "010909000000");
        assert_eq!(
            hex(&Entry::Range(split().upper())),
            "010a0000000000010000ffffffffffffffff0300000000000000"
        );

        let write = ShardWrite {
            producer_id: 1,
            sequence: 2,
            arrived_at: Timestamp(3),
            range_version: Epoch(4),
            erasure_generation: 0,
            retry_window: RetryWindow::Day,
            batches: Vec::new(),
        };
        let expected = "010101000000010000000000000000000000000000000200000000000000030000000000000004000000000000000100000000";
        assert_eq!(hex(&Entry::Write(vec![write.clone()])), expected);

        let chunk = WriteChunk {
            index: 2,
            count: 5,
            write: Arc::new(write),
        };
        assert_eq!(
            hex(&Entry::Chunk(chunk)),
            format!("010c0200000005000000{}", &expected[12..])
        );
    }

    #[test]
    fn drop_tables_uses_few_entries_of_bounded_size() {
        let tables: Vec<TableId> = (0..=2 * MAX_TABLES_PER_DATABASE as u32)
            .map(TableId)
            .collect();
        assert_eq!(
            Entry::drop_tables(&tables[1..=MAX_TABLES_PER_DATABASE]).len(),
            1
        );
        assert_eq!(Entry::drop_tables(&[]), []);
        let entries = Entry::drop_tables(&tables);
        assert!(
            entries
                .iter()
                .all(|entry| encoded(entry).len() <= MAX_ENTRY_BYTES)
        );
        let dropped = entries.into_iter().flat_map(|entry| match entry {
            Entry::DropTables(tables) => tables,
            other => panic!("{other:?} is not a drop"),
        });
        assert_eq!(dropped.collect::<Vec<_>>(), tables);
    }

    #[test]
    fn chunk_index_out_of_range_is_rejected() {
        let mut bytes = encoded(&chunk_entry());
        bytes[2] = 3;
        assert!(Entry::decode(&bytes.into()).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_input_never_panics(mut bytes in prop::collection::vec(any::<u8>(), 0..200), valid_header in any::<bool>()) {
            if valid_header && bytes.len() > 1 {
                bytes[0] = FORMAT;
                bytes[1] %= 15;
            }
            let _ = Entry::decode(&bytes.into());
        }

        #[test]
        fn corrupt_entries_never_panic(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut bytes = encoded(&write_entry());
            let at = at.index(bytes.len());
            bytes[at] = byte;
            let _ = Entry::decode(&bytes.into());
        }
    }
}
