//! Reads and decompresses a request body within its size limits.
//!
//! A body that arrives in a single chunk is returned without copying, which covers most device
//! requests. The limit applies both before and after decompression and is checked as bytes arrive,
//! so a gzip bomb costs at most the limit. The buffer is charged to an [`AdmissionPermit`] as it
//! grows.

use std::future::poll_fn;
use std::io::{self, Write};
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::write::GzDecoder;

use crate::admission::AdmissionPermit;
use crate::error::Error;

/// The content encoding of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// Uncompressed.
    Identity,
    /// One or more gzip members.
    Gzip,
    /// One block of Snappy, without framing.
    Snappy,
}

/// The chunks of a body, as its protocol delivers them.
pub trait ChunkSource {
    /// Returns the length in bytes that the sender declared, if any.
    fn declared_len(&self) -> Option<u64>;

    /// Returns whether it is already known that no chunk follows.
    fn is_finished(&self) -> bool;

    /// Polls for the next chunk. Returns `None` at the end of the body.
    fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>>;
}

/// A body that is already in memory.
impl ChunkSource for std::vec::IntoIter<Bytes> {
    fn declared_len(&self) -> Option<u64> {
        None
    }

    fn is_finished(&self) -> bool {
        self.as_slice().is_empty()
    }

    fn poll_chunk(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        Poll::Ready(Ok(self.next()))
    }
}

/// Maximum initial buffer capacity for a body with a declared length. The buffer grows beyond it as
/// bytes arrive.
const MAX_INITIAL_CAPACITY: usize = 4 << 20;
/// Maximum capacity of a buffer per byte received. Untouched capacity is only virtual memory, and a
/// large factor avoids copies.
const CAPACITY_PER_RECEIVED_BYTE: usize = 64;
/// Decompressed bytes after which the task yields to the runtime.
const BYTES_PER_YIELD: usize = 1 << 20;
/// Weight of a compressed byte, in decompressed bytes, towards `BYTES_PER_YIELD`. Some input is
/// expensive to decode but produces no output.
const COMPRESSED_BYTE_WEIGHT: usize = 64;
/// Compressed bytes fed to the decoder at a time. At gzip's maximum ratio they expand to
/// `BYTES_PER_YIELD`.
const INFLATE_CHUNK_BYTES: usize = 1 << 10;
/// A gzip body may have this many members, plus one per `BYTES_PER_MEMBER` compressed bytes. Each
/// member needs a new decoder, and an empty one is only 20 bytes long. Real clients flush members
/// of several kilobytes.
const BASE_MAX_MEMBERS: u64 = 1_000;
const BYTES_PER_MEMBER: u64 = 256;
/// An upper bound on the compression ratio of Snappy, in which three bytes copy at most 64.
const MAX_SNAPPY_RATIO: usize = 22;

/// Returns the declared length of `body`, if any, or an error if it exceeds `limit`.
pub fn declared_length(body: &impl ChunkSource, limit: u64) -> Result<Option<u64>, Error> {
    match body.declared_len() {
        Some(bytes) if bytes > limit => Err(too_large_as_sent(limit)),
        declared_len => Ok(declared_len),
    }
}

/// Returns the buffer capacity for a message of `declared` bytes, of which `received` have arrived.
pub fn buffer_capacity(received: usize, declared: usize) -> usize {
    declared.min(received.saturating_mul(CAPACITY_PER_RECEIVED_BYTE))
}

/// Reads and decompresses `body`, charging its bytes to `permit`.
///
/// # Errors
///
/// Fails if the body exceeds `limit` bytes before or after decompression, is malformed, is
/// truncated or arrives too slowly, or if the server is overloaded.
pub async fn read(
    body: &mut impl ChunkSource,
    encoding: Encoding,
    limit: u64,
    permit: &mut AdmissionPermit,
) -> Result<Bytes, Error> {
    let declared_len = declared_length(body, limit)?;
    match encoding {
        Encoding::Identity => read_identity(body, declared_len, limit, permit).await,
        // Box the gzip path to keep the future small for uncompressed bodies.
        Encoding::Gzip => Box::pin(read_gzip(body, limit, permit)).await,
        Encoding::Snappy => {
            let block = read_identity(body, declared_len, limit, permit).await?;
            inflate_snappy(&block, limit, permit)
        }
    }
}

/// Decompresses `block`. The size in its header is checked and charged before it is allocated.
fn inflate_snappy(block: &[u8], limit: u64, permit: &AdmissionPermit) -> Result<Bytes, Error> {
    let invalid = |_| Error::InvalidBody {
        reason: "invalid Snappy data: compress the body in the block format, without framing"
            .to_owned(),
    };
    if block.is_empty() {
        return Ok(Bytes::new());
    }

    let bytes = snap::raw::decompress_len(block).map_err(invalid)?;
    if bytes as u64 > limit {
        return Err(Error::BodyTooLarge {
            limit,
            stage: "when inflated",
        });
    }
    if bytes > block.len() * MAX_SNAPPY_RATIO {
        return Err(invalid(snap::Error::Header));
    }

    permit.reserve((block.len() + bytes) as u64)?;
    let inflated = snap::raw::Decoder::new().decompress_vec(block);
    inflated.map(Bytes::from).map_err(invalid)
}

async fn read_identity(
    body: &mut impl ChunkSource,
    declared_len: Option<u64>,
    limit: u64,
    permit: &mut AdmissionPermit,
) -> Result<Bytes, Error> {
    let Some(first) = poll_fn(|cx| body.poll_chunk(cx)).await? else {
        return Ok(Bytes::new());
    };
    reserve_within_limit(permit, first.len(), limit)?;
    if body.is_finished() {
        return Ok(first);
    }
    let capacity = declared_len
        .map_or(first.len() * 2, |bytes| {
            buffer_capacity(first.len(), bytes as usize)
        })
        .min(MAX_INITIAL_CAPACITY.max(first.len()));
    let mut buffer = Vec::with_capacity(capacity);
    buffer.extend_from_slice(&first);
    drop(first);
    while let Some(chunk) = next_chunk(body, permit).await? {
        reserve_within_limit(permit, buffer.len() + chunk.len(), limit)?;
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.into())
}

/// Waits for the next chunk. Fails if the body is evicted meanwhile.
async fn next_chunk(
    body: &mut impl ChunkSource,
    permit: &mut AdmissionPermit,
) -> Result<Option<Bytes>, Error> {
    poll_fn(|cx| permit.poll_sender(cx, |cx| body.poll_chunk(cx))).await?
}

fn reserve_within_limit(
    permit: &mut AdmissionPermit,
    bytes: usize,
    limit: u64,
) -> Result<(), Error> {
    if bytes as u64 > limit {
        return Err(too_large_as_sent(limit));
    }
    permit.reserve(bytes as u64)
}

async fn read_gzip(
    body: &mut impl ChunkSource,
    limit: u64,
    permit: &mut AdmissionPermit,
) -> Result<Bytes, Error> {
    let mut members = MultiMemberDecoder::new(LimitedBuffer {
        bytes: Vec::new(),
        limit,
        permit,
        limit_error: None,
    });

    let mut received = 0;
    let mut work_since_yield = 0;
    while let Some(chunk) = next_chunk(body, members.decoder().get_mut().permit).await? {
        received += chunk.len() as u64;
        if received > limit {
            return Err(too_large_as_sent(limit));
        }

        for slice in chunk.chunks(INFLATE_CHUNK_BYTES) {
            let before = members.output_len();
            if let Err(error) = members.write_all(slice, received) {
                return Err(gzip_error(members.take_limit_error(), &error));
            }
            work_since_yield +=
                members.output_len() - before + slice.len() * COMPRESSED_BYTE_WEIGHT;
            if work_since_yield >= BYTES_PER_YIELD {
                work_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    if received == 0 {
        return Ok(Bytes::new());
    }
    members.finish().map(Bytes::from)
}

/// Decodes consecutive gzip members into one buffer.
struct MultiMemberDecoder<'a> {
    /// Decoder of the current member. It is `None` only while switching members.
    decoder: Option<GzDecoder<LimitedBuffer<'a>>>,
    /// Number of members seen so far.
    count: u64,
}

impl<'a> MultiMemberDecoder<'a> {
    fn new(output: LimitedBuffer<'a>) -> MultiMemberDecoder<'a> {
        MultiMemberDecoder {
            decoder: Some(GzDecoder::new(output)),
            count: 1,
        }
    }

    fn decoder(&mut self) -> &mut GzDecoder<LimitedBuffer<'a>> {
        self.decoder
            .as_mut()
            .expect("the decoder is only absent between members")
    }

    fn output_len(&mut self) -> usize {
        self.decoder().get_ref().bytes.len()
    }

    fn take_limit_error(&mut self) -> Option<Error> {
        self.decoder().get_mut().limit_error.take()
    }

    /// Decompresses the next `bytes`. `received` is the total number of compressed bytes received
    /// so far.
    fn write_all(&mut self, mut bytes: &[u8], received: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.decoder().write(bytes)? {
                // The member has ended, and the remaining bytes start another one.
                0 => self.next_member(received)?,
                consumed => bytes = &bytes[consumed..],
            }
        }
        Ok(())
    }

    fn next_member(&mut self, received: u64) -> io::Result<()> {
        self.decoder().try_finish()?;
        self.count += 1;
        if self.count > BASE_MAX_MEMBERS + received / BYTES_PER_MEMBER {
            let limit = format!(
                "more than {BASE_MAX_MEMBERS} members and one for every {BYTES_PER_MEMBER} bytes \
                 (limit max_gzip_members, fixed)"
            );
            return Err(io::Error::other(limit));
        }
        let output = self
            .decoder
            .take()
            .expect("the decoder is only absent between members")
            .finish()?;
        self.decoder = Some(GzDecoder::new(output));
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<u8>, Error> {
        if let Err(error) = self.decoder().try_finish() {
            return Err(gzip_error(self.take_limit_error(), &error));
        }
        Ok(std::mem::take(&mut self.decoder().get_mut().bytes))
    }
}

fn gzip_error(limit_error: Option<Error>, error: &io::Error) -> Error {
    limit_error.unwrap_or_else(|| Error::InvalidBody {
        reason: format!("gzip: {error}"),
    })
}

fn too_large_as_sent(limit: u64) -> Error {
    Error::BodyTooLarge {
        limit,
        stage: "as sent",
    }
}

/// Output buffer of the decoder. It enforces the size limit and admission control.
struct LimitedBuffer<'a> {
    bytes: Vec<u8>,
    limit: u64,
    permit: &'a mut AdmissionPermit,
    limit_error: Option<Error>,
}

impl Write for LimitedBuffer<'_> {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let size = (self.bytes.len() + chunk.len()) as u64;
        let reserved = if size > self.limit {
            Err(Error::BodyTooLarge {
                limit: self.limit,
                stage: "when inflated",
            })
        } else {
            self.permit.reserve(size)
        };
        if let Err(limit_error) = reserved {
            self.limit_error = Some(limit_error);
            return Err(io::Error::other("size or admission limit exceeded"));
        }
        self.bytes.extend_from_slice(chunk);
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;
    use crate::admission::AdmissionController;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn chunks(bytes: &[u8], size: usize) -> std::vec::IntoIter<Bytes> {
        let chunks: Vec<_> = bytes.chunks(size).map(Bytes::copy_from_slice).collect();
        chunks.into_iter()
    }

    async fn read_chunked(
        bytes: &[u8],
        size: usize,
        encoding: Encoding,
        limit: u64,
    ) -> Result<Bytes, Error> {
        let mut permit = AdmissionController::new(1 << 30).admit(0).unwrap();
        read(&mut chunks(bytes, size), encoding, limit, &mut permit).await
    }

    #[tokio::test]
    async fn single_chunk_body_is_not_copied() {
        let original = Bytes::from_static(b"cpu v=1");
        let mut permit = AdmissionController::new(100).admit(7).unwrap();
        let read = read(
            &mut vec![original.clone()].into_iter(),
            Encoding::Identity,
            100,
            &mut permit,
        )
        .await
        .unwrap();
        assert_eq!(read.as_ptr(), original.as_ptr());
        assert_eq!(read, original);
    }

    #[tokio::test]
    async fn chunks_are_reassembled_for_any_chunk_size() {
        let text = b"cpu,host=a v=1 1\ncpu,host=b v=2 2\n".repeat(50);
        for size in [1, 7, 1_000, 100_000] {
            assert_eq!(
                read_chunked(&text, size, Encoding::Identity, 1 << 20)
                    .await
                    .unwrap(),
                text,
                "{size}"
            );
            let mut members = gzip(&text[..100]);
            members.extend(gzip(&text[100..]));
            assert_eq!(
                read_chunked(&members, size, Encoding::Gzip, 1 << 20)
                    .await
                    .unwrap(),
                text,
                "{size}"
            );
        }
    }

    #[tokio::test]
    async fn limit_applies_before_and_after_decompression() {
        assert_eq!(
            read_chunked(&[b'x'; 100], 10, Encoding::Identity, 100)
                .await
                .unwrap()
                .len(),
            100
        );
        let error = read_chunked(&[b'x'; 101], 10, Encoding::Identity, 100)
            .await
            .unwrap_err();
        assert!(matches!(
            error,
            Error::BodyTooLarge {
                limit: 100,
                stage: "as sent"
            }
        ));

        let bomb = gzip(&vec![0; 10_000_000]);
        assert!(bomb.len() < 20_000);
        let admission = AdmissionController::new(1 << 30);
        let mut permit = admission.admit(0).unwrap();
        let error = read(
            &mut chunks(&bomb, 4096),
            Encoding::Gzip,
            1_000_000,
            &mut permit,
        )
        .await
        .unwrap_err();

        assert!(matches!(
            error,
            Error::BodyTooLarge {
                limit: 1_000_000,
                stage: "when inflated"
            }
        ));
        assert!(
            admission.in_flight() <= 1_000_000 + 65_536,
            "{} bytes were reserved",
            admission.in_flight()
        );
    }

    /// Reads a gzip body that arrives in one chunk. Returns the result and the number of times the
    /// future was polled.
    async fn read_counting_polls(bytes: &[u8]) -> (Result<Bytes, Error>, usize) {
        let mut polls = 0;
        let mut permit = AdmissionController::new(1 << 30).admit(0).unwrap();
        let mut body = chunks(bytes, bytes.len());
        let mut reading = std::pin::pin!(read(&mut body, Encoding::Gzip, 1 << 30, &mut permit));
        let read = poll_fn(|context| {
            polls += 1;
            reading.as_mut().poll(context)
        });
        (read.await, polls)
    }

    #[tokio::test]
    async fn too_many_gzip_members_are_rejected_and_decoding_yields() {
        let empty = gzip(b"");
        assert_eq!(empty.len(), 20);
        for members in [1_000, 1_080] {
            assert_eq!(
                read_counting_polls(&empty.repeat(members)).await.0.unwrap(),
                Bytes::new(),
                "{members} members"
            );
        }

        let (rejected, polls) = read_counting_polls(&empty.repeat(50_000)).await;
        let expected = "could not read the body: gzip: more than 1000 members and one for every 256 bytes \
             (limit max_gzip_members, fixed)";
        assert_eq!(rejected.unwrap_err().to_string(), expected);
        assert!(polls >= 1);

        // Members with several lines each are large enough to stay within the limit.
        let mut text = Vec::new();
        let mut members = Vec::new();
        let mut random = 1u64;
        for _ in 0..2_000 {
            let lines: String = (0..30)
                .map(|_| {
                    random = random
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1);
                    format!("cpu,host=a v={random} {random}\n")
                })
                .collect();
            text.extend_from_slice(lines.as_bytes());
            members.extend(gzip(lines.as_bytes()));
        }

        let (read, polls) = read_counting_polls(&members).await;
        assert_eq!(read.unwrap(), text);
        assert!(
            polls >= members.len() / (16 << 10),
            "{polls} polls for {} bytes",
            members.len()
        );
    }

    #[tokio::test]
    async fn decoding_yields_on_input_without_output() {
        // Empty stored blocks.
        let mut body = gzip(b"")[..10].to_vec();
        body.extend([0, 0, 0, 0xff, 0xff].repeat(100_000));
        body.extend([1, 0, 0, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0]);
        let (read, polls) = read_counting_polls(&body).await;
        assert_eq!(read.unwrap(), Bytes::new());
        assert!(
            polls >= body.len() / (16 << 10),
            "{polls} polls for {} bytes",
            body.len()
        );
    }

    #[tokio::test]
    async fn overload_is_detected_while_reading_a_body() {
        let admission = AdmissionController::new(100_000);
        let first = admission.admit(0).unwrap();
        first.reserve(50_000).unwrap();
        for (bytes, encoding) in [
            (vec![b'x'; 60_000], Encoding::Identity),
            (gzip(&[b'x'; 60_000]), Encoding::Gzip),
        ] {
            let mut permit = admission.admit(0).unwrap();
            let error = read(&mut chunks(&bytes, 1_000), encoding, 1 << 20, &mut permit)
                .await
                .unwrap_err();
            assert!(
                matches!(error, Error::Overloaded { limit: 100_000 }),
                "{error}"
            );
        }
        assert_eq!(admission.in_flight(), 50_000);
    }

    #[tokio::test]
    async fn invalid_gzip_is_a_client_error() {
        let valid = gzip(b"cpu v=1");
        let mut bad_crc = valid.clone();
        let crc = bad_crc.len() - 8;
        bad_crc[crc] ^= 1;
        for bad in [
            &b"cpu v=1"[..],
            &valid[..valid.len() - 1],
            &valid[..5],
            &bad_crc,
        ] {
            let error = read_chunked(bad, 3, Encoding::Gzip, 1 << 20)
                .await
                .unwrap_err();
            assert!(
                error
                    .to_string()
                    .starts_with("could not read the body: gzip: "),
                "{error}"
            );
        }
        assert_eq!(
            read_chunked(b"", 1, Encoding::Gzip, 10).await.unwrap(),
            Bytes::new()
        );
    }
}
