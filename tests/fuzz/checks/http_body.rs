//! Reading a request body gives the same result however it is chunked. The result equals the
//! original (or decompressed) bytes and never exceeds the limit, and the admission reservation is
//! released.
//!
//! ```text
//! input = | flags u8: 1 gzip, 2 Snappy | limit in 64 B u8 | chunk size u8 | body … |
//! ```

use std::io::Read;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use futures::executor::block_on;
use ingest::Error;
use ingest::admission::AdmissionController;
use ingest::admission::body::{Encoding, read};

/// Admission capacity of the server; larger than any body limit used here.
const ADMISSION_CAPACITY: u64 = 1 << 20;

pub(crate) fn check(data: &[u8]) {
    let [flags, limit, chunk_size, body @ ..] = data else {
        return;
    };

    let encoding = if flags & 1 == 1 {
        Encoding::Gzip
    } else if flags & 2 == 2 {
        Encoding::Snappy
    } else {
        Encoding::Identity
    };
    let limit = u64::from(*limit) * 64;

    let unchunked = read_chunked(body, body.len().max(1), encoding, limit);
    let chunked = read_chunked(body, usize::from(*chunk_size).max(1), encoding, limit);
    match (&unchunked, &chunked) {
        (Ok(unchunked), Ok(chunked)) => assert_eq!(unchunked, chunked),
        // Whether the size limit or the corruption is detected first may depend on the chunking.
        (Err(_), Err(_)) => {}
        _ => panic!("unchunked: {unchunked:?}, in chunks of {chunk_size}: {chunked:?}"),
    }

    match (encoding, unchunked) {
        (Encoding::Identity, Ok(read)) => assert!(read == body && read.len() as u64 <= limit),
        (Encoding::Identity, Err(error)) => {
            assert!(matches!(error, Error::BodyTooLarge { .. }) && body.len() as u64 > limit)
        }
        (Encoding::Gzip, Ok(read)) => {
            assert!(read.len() as u64 <= limit);
            let mut inflated = Vec::new();
            let reference = MultiGzDecoder::new(body)
                .take(limit + 1)
                .read_to_end(&mut inflated);
            assert!(
                body.is_empty() || reference.is_ok(),
                "accepted a body that the reference gzip decoder rejects"
            );
            assert_eq!(read, inflated);
        }
        (Encoding::Snappy, Ok(read)) => assert!(read.len() as u64 <= limit),
        (Encoding::Gzip | Encoding::Snappy, Err(_)) => {}
    }
}

fn read_chunked(body: &[u8], size: usize, encoding: Encoding, limit: u64) -> Result<Bytes, Error> {
    let admission = AdmissionController::new(ADMISSION_CAPACITY);
    let chunks: Vec<_> = body.chunks(size).map(Bytes::copy_from_slice).collect();
    let mut permit = admission.admit(0).expect("admission has capacity");
    let read = block_on(read(&mut chunks.into_iter(), encoding, limit, &mut permit));
    // The last decompressed chunk may overshoot the limit.
    assert!(
        admission.in_flight() <= limit.max(body.len() as u64) + (64 << 10),
        "{} bytes are reserved",
        admission.in_flight()
    );
    drop(permit);
    assert_eq!(admission.in_flight(), 0);
    read
}
