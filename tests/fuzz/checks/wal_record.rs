//! Decoding arbitrary bytes yields a WAL record or an error. Re-encoding a record reproduces its
//! bytes.
//!
//! A fuzzer cannot guess a checksum, so each input is decoded twice: as is, and with a corrected
//! checksum.

use storage::wal::record::{
    CRC_BYTES, MAX_PAYLOAD_BYTES, RECORD_HEADER_BYTES, decode, encode, peek_size, seed,
};

pub(crate) fn check(data: &[u8]) {
    let Some((epoch, record)) = data.split_first_chunk::<8>() else {
        return;
    };
    let seed = seed(u64::from_le_bytes(*epoch));
    check_record(record, seed);
    if let Ok(size) = peek_size(record)
        && let Some(record) = record.get(..size)
    {
        let mut record = record.to_vec();
        let crc = crc32c(&record[..size - CRC_BYTES], seed);
        record[size - CRC_BYTES..].copy_from_slice(&crc.to_le_bytes());
        check_record(&record, seed);
    }
}

fn check_record(bytes: &[u8], seed: u32) {
    let Ok(record) = decode(bytes, seed) else {
        return;
    };
    assert!(record.size <= bytes.len() && record.payload.len() <= MAX_PAYLOAD_BYTES);
    let encoded = encode(&record.header, record.payload, seed);
    assert_eq!(encoded.len(), record.size);
    let payload_end = RECORD_HEADER_BYTES + record.payload.len();
    assert_eq!(encoded[..payload_end], bytes[..payload_end]);
    assert_eq!(
        decode(&encoded, seed).map(|decoded| (decoded.header, decoded.payload)),
        Ok((record.header, record.payload))
    );
}

/// Bitwise CRC32C, as an independent check of the hardware implementation.
fn crc32c(bytes: &[u8], seed: u32) -> u32 {
    !bytes.iter().fold(!seed, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            if crc & 1 == 1 {
                crc >> 1 ^ 0x82f6_3b78
            } else {
                crc >> 1
            }
        })
    })
}
