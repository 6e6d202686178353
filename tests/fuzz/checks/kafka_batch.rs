//! Checks the decoder of Kafka's record batches on arbitrary bytes. It does not panic; offsets only
//! advance; and decompression stays within its limit.
//!
//! The module that includes this file provides `batch`.

use super::batch::{AbortedTransaction, split_batches};

const MAX_BYTES: usize = 1 << 16;

/// Returns the number of records that were decoded.
pub(crate) fn check(data: &[u8]) -> usize {
    let mut data = data.to_vec();
    repair_checksums(&mut data);
    let aborted = vec![AbortedTransaction {
        producer_id: 0,
        first_offset: 1,
    }];

    let mut next_offset = 0;
    let mut count = 0;
    for batch in split_batches(data.into(), 0, aborted).unwrap_or_default() {
        assert!(next_offset <= batch.offsets.start && !batch.offsets.is_empty());
        next_offset = batch.offsets.end;

        let records = batch.decompress(MAX_BYTES).unwrap_or_default();
        assert!(records.len() <= MAX_BYTES.max(batch.compressed_bytes()));
        for record in batch.records(&records).flatten() {
            assert!(batch.offsets.contains(&record.offset));
            count += 1;
        }
    }
    count
}

/// Lets mutated batches reach the code behind the checksum.
fn repair_checksums(mut data: &mut [u8]) -> Option<()> {
    loop {
        let length = u32::from_be_bytes(*data.get(8..)?.first_chunk()?);
        let batch = data.split_off_mut(..12 + length as usize)?;
        let checksum = crc32c::crc32c(batch.get(21..)?);
        batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    }
}
