//! Record batches in Kafka's message format 2. Fixed integers are big-endian, and the lengths and
//! deltas of a record are zigzag varints.
//!
//! ```text
//! batch  = base_offset:i64 length:u32 leader_epoch:i32 magic:u8 crc32c:u32 attributes:u16
//!          last_offset_delta:u32 base_timestamp:i64 max_timestamp:i64
//!          producer_id:i64 producer_epoch:i16 base_sequence:i32 count:u32 compressed(record*)
//! record = length attributes:u8 timestamp_delta offset_delta length key length value headers
//! ```

use std::cmp::Reverse;
use std::collections::HashSet;
use std::io::{self, Read};
use std::ops::Range;

use bytes::{Buf, Bytes};

const CODEC_MASK: u16 = 0x07;
const LOG_APPEND_TIME: u16 = 0x08;
const TRANSACTIONAL: u16 = 0x10;
const CONTROL: u16 = 0x20;
/// The start of Snappy in the framing of Java clients. Two 32-bit versions follow, and then blocks
/// with a 32-bit length.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";

/// A batch with a valid checksum, whose records are still compressed.
#[derive(Debug)]
pub struct Batch {
    /// The offsets that it covers, without those before the fetch offset.
    pub offsets: Range<i64>,
    /// Whether it is neither a transaction marker nor part of an aborted transaction.
    pub(crate) is_committed_data: bool,
    pub(crate) leader_epoch: i32,
    base_offset: i64,
    attributes: u16,
    base_timestamp: i64,
    max_timestamp: i64,
    producer_id: i64,
    count: u32,
    payload: Bytes,
}

/// A record, without its headers.
#[derive(Debug)]
pub struct Record<'a> {
    /// Its offset in the partition.
    pub offset: i64,
    /// Milliseconds since the Unix epoch, or a negative number if it has no timestamp.
    pub timestamp_ms: i64,
    /// The key, which is empty if it is null.
    pub key: &'a [u8],
    /// The value, which is empty for a tombstone.
    pub value: &'a [u8],
}

/// A transaction whose batches are void, from `first_offset` to its producer's next marker.
pub(crate) struct AbortedTransaction {
    pub(crate) producer_id: i64,
    pub(crate) first_offset: i64,
}

/// Splits the data that was fetched from `offset`. The broker may have cut off the last batch, which
/// is left out. A corrupt batch is an error once it is the first, so those before it are returned.
pub(crate) fn split_batches(
    mut data: Bytes,
    mut offset: i64,
    mut aborted: Vec<AbortedTransaction>,
) -> io::Result<Vec<Batch>> {
    aborted.sort_by_key(|transaction| Reverse(transaction.first_offset));
    let mut aborting = HashSet::new();
    let mut batches = Vec::new();

    while let Ok(base_offset) = data.try_get_i64()
        && let Ok(length) = data.try_get_u32()
        && length as usize <= data.len()
    {
        let mut batch = match Batch::parse(base_offset, data.split_to(length as usize)) {
            Ok(batch) => batch,
            Err(error) if batches.is_empty() => return Err(error),
            Err(_) => break,
        };

        while let Some(started) = aborted.pop_if(|next| next.first_offset < batch.offsets.end) {
            aborting.insert(started.producer_id);
        }
        if batch.attributes & CONTROL != 0 {
            aborting.remove(&batch.producer_id);
            batch.is_committed_data = false;
        } else if batch.attributes & TRANSACTIONAL != 0 {
            batch.is_committed_data = !aborting.contains(&batch.producer_id);
        }

        batch.offsets.start = base_offset.max(offset);
        if !batch.offsets.is_empty() {
            offset = batch.offsets.end;
            batches.push(batch);
        }
    }
    Ok(batches)
}

impl Batch {
    fn parse(base_offset: i64, mut data: Bytes) -> io::Result<Batch> {
        let leader_epoch = data.try_get_i32()?;
        let magic = data.try_get_u8()?;
        if magic != 2 {
            return Err(io::Error::other(format!(
                "unsupported message format {magic}"
            )));
        }
        if data.try_get_u32()? != crc32c::crc32c(&data) {
            return Err(io::Error::other("checksum mismatch"));
        }

        let attributes = data.try_get_u16()?;
        let last_offset_delta = i64::from(data.try_get_u32()?);
        let base_timestamp = data.try_get_i64()?;
        let max_timestamp = data.try_get_i64()?;
        let producer_id = data.try_get_i64()?;
        let _producer_epoch = data.try_get_i16()?;
        let _base_sequence = data.try_get_i32()?;
        let count = data.try_get_u32()?;

        Ok(Batch {
            offsets: base_offset..base_offset.saturating_add(last_offset_delta + 1),
            is_committed_data: true,
            leader_epoch,
            base_offset,
            attributes,
            base_timestamp,
            max_timestamp,
            producer_id,
            count,
            payload: data,
        })
    }

    /// Returns the size of the records as they were fetched.
    pub fn compressed_bytes(&self) -> usize {
        self.payload.len()
    }

    /// Returns the input of [`records`](Batch::records).
    ///
    /// # Errors
    ///
    /// Fails if the data is malformed, or expands to more than `max_bytes`.
    pub fn decompress(&self, max_bytes: usize) -> io::Result<Bytes> {
        let input = &self.payload[..];
        let decoder: Box<dyn Read + '_> = match self.attributes & CODEC_MASK {
            _ if input.is_empty() => return Ok(Bytes::new()),
            0 => return Ok(self.payload.clone()),
            1 => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
            2 => return decompress_snappy(input, max_bytes),
            3 => Box::new(lz4_flex::frame::FrameDecoder::new(input)),
            4 => Box::new(zstd::Decoder::with_buffer(input)?),
            codec => return Err(io::Error::other(format!("unknown codec {codec}"))),
        };

        let mut output = Vec::new();
        decoder
            .take(max_bytes as u64 + 1)
            .read_to_end(&mut output)?;
        check_size(output.len(), max_bytes).map(|()| output.into())
    }

    /// Returns the records within [`offsets`](Batch::offsets). A malformed one is the last item.
    pub fn records<'a>(
        &'a self,
        mut data: &'a [u8],
    ) -> impl Iterator<Item = io::Result<Record<'a>>> {
        let mut remaining = self.count;
        std::iter::from_fn(move || {
            while remaining > 0 {
                remaining -= 1;
                let Some(record) = self.read_record(&mut data) else {
                    remaining = 0;
                    return Some(Err(io::Error::other("malformed record")));
                };
                if record.offset >= self.offsets.start {
                    return Some(Ok(record));
                }
            }
            None
        })
    }

    #[inline]
    fn read_record<'a>(&self, data: &mut &'a [u8]) -> Option<Record<'a>> {
        let (_attributes, mut fields) = read_bytes(data)?.split_first()?;
        let created_at = self
            .base_timestamp
            .saturating_add(read_varint(&mut fields)?);
        let offset = self.base_offset.checked_add(read_varint(&mut fields)?);

        let has_append_time = self.attributes & LOG_APPEND_TIME != 0;
        Some(Record {
            offset: offset
                .filter(|offset| (self.base_offset..self.offsets.end).contains(offset))?,
            timestamp_ms: if has_append_time {
                self.max_timestamp
            } else {
                created_at
            },
            key: read_bytes(&mut fields)?,
            value: read_bytes(&mut fields)?,
        })
    }
}

fn decompress_snappy(input: &[u8], max_bytes: usize) -> io::Result<Bytes> {
    let mut output = Vec::new();
    let mut append = |block: &[u8]| -> io::Result<()> {
        let start = output.len();
        let end = start + snap::raw::decompress_len(block)?;
        check_size(end, max_bytes)?;
        output.resize(end, 0);
        snap::raw::Decoder::new().decompress(block, &mut output[start..])?;
        Ok(())
    };

    if let Some(mut blocks) = input.strip_prefix(XERIAL_MAGIC) {
        let _versions = blocks.try_get_u64()?;
        while !blocks.is_empty() {
            let length = blocks.try_get_u32()? as usize;
            append(
                blocks
                    .split_off(..length)
                    .ok_or(io::ErrorKind::UnexpectedEof)?,
            )?;
        }
    } else {
        append(input)?;
    }
    Ok(output.into())
}

fn check_size(bytes: usize, max_bytes: usize) -> io::Result<()> {
    if bytes > max_bytes {
        return Err(io::Error::other(format!(
            "it expands to more than {max_bytes} bytes; produce smaller batches"
        )));
    }
    Ok(())
}

#[inline]
fn read_bytes<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    match read_varint(data)? {
        -1 => Some(&[]),
        length => data.split_off(..usize::try_from(length).ok()?),
    }
}

#[inline]
fn read_varint(data: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0;
    for shift in (0..64).step_by(7) {
        let byte = *data.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64));
        }
    }
    None
}
