//! The wire format of a link.
//!
//! ```text
//! frame = | call id u64 | kind u8 | path length u8 | body length u32 | path … | body … |
//! kind  = 0 call, 1 cancellation, 2 response, 3 error (`rpc::error_codec`)
//! ```
//!
//! Integers are little-endian. Only a call has a path, and a cancellation has no body.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;

const HEADER_BYTES: usize = 14;
/// Maximum size of a frame's body, which is also that of an ordinary request.
const MAX_BODY_BYTES: usize = 256 << 20;
/// Parts of a body up to this size are copied. Larger ones are worth their own system call.
const MAX_COPY_BYTES: usize = 64 << 10;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameKind {
    Call = 0,
    Cancellation = 1,
    Response = 2,
    Error = 3,
}

/// A decoded frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LinkFrame {
    pub(super) id: u64,
    pub(super) kind: FrameKind,
    pub(super) path: String,
    /// Has its own allocation, so that holding it retains no other frame.
    pub(super) body: Bytes,
}

/// Frames that are sent together.
#[derive(Default)]
pub(super) struct FrameBatch {
    chunks: Vec<Bytes>,
    /// The bytes that follow `chunks`.
    tail: BytesMut,
    bytes: usize,
}

impl FrameBatch {
    /// Appends a frame whose body is the concatenation of `body`.
    ///
    /// # Panics
    /// If the path is longer than 255 bytes.
    pub(super) fn push(&mut self, id: u64, kind: FrameKind, path: &str, body: &[Bytes]) {
        let body_bytes: usize = body.iter().map(Bytes::len).sum();
        self.tail.put_u64_le(id);
        self.tail.put_u8(kind as u8);
        self.tail
            .put_u8(u8::try_from(path.len()).expect("internal paths are short"));
        // The receiver rejects an oversized frame.
        self.tail
            .put_u32_le(u32::try_from(body_bytes).unwrap_or(u32::MAX));
        self.tail.extend_from_slice(path.as_bytes());
        for part in body {
            if part.len() <= MAX_COPY_BYTES {
                self.tail.extend_from_slice(part);
            } else {
                self.end_chunk();
                self.chunks.push(part.clone());
            }
        }
        self.bytes += HEADER_BYTES + path.len() + body_bytes;
    }

    /// Returns the encoded size of the frames.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the encoded frames as non-empty chunks.
    pub(super) fn into_chunks(mut self) -> Vec<Bytes> {
        self.end_chunk();
        self.chunks
    }

    fn end_chunk(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push(self.tail.split().freeze());
        }
    }
}

#[derive(Clone, Copy)]
struct FrameHeader {
    id: u64,
    kind: FrameKind,
    path_bytes: usize,
    body_bytes: usize,
}

impl FrameHeader {
    /// Decodes exactly [`HEADER_BYTES`].
    fn decode(mut bytes: &[u8]) -> io::Result<FrameHeader> {
        let id = bytes.get_u64_le();
        let kind = match bytes.get_u8() {
            0 => FrameKind::Call,
            1 => FrameKind::Cancellation,
            2 => FrameKind::Response,
            3 => FrameKind::Error,
            _ => return Err(malformed("unknown kind")),
        };
        let path_bytes = usize::from(bytes.get_u8());
        let body_bytes = bytes.get_u32_le() as usize;
        if body_bytes > MAX_BODY_BYTES {
            return Err(malformed("the body is too large"));
        }
        Ok(FrameHeader {
            id,
            kind,
            path_bytes,
            body_bytes,
        })
    }
}

fn malformed(detail: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("malformed link frame from peer: {detail}"),
    )
}

/// Assembles frames from chunks that may end anywhere.
#[derive(Default)]
struct FrameDecoder {
    /// The header of the current frame, once it is complete.
    header: Option<FrameHeader>,
    /// The incomplete header, or the incomplete rest of the frame.
    buffer: Vec<u8>,
}

impl FrameDecoder {
    /// Consumes `chunk` up to the end of the next frame. Returns `None` if the frame continues in a
    /// later chunk.
    fn decode(&mut self, chunk: &mut Bytes) -> io::Result<Option<LinkFrame>> {
        loop {
            let wanted = self
                .header
                .map_or(HEADER_BYTES, |header| header.path_bytes + header.body_bytes);
            let missing = wanted - self.buffer.len();
            let count = missing.min(chunk.len());
            self.buffer.reserve_exact(missing);
            self.buffer.extend_from_slice(&chunk[..count]);
            chunk.advance(count);
            if count < missing {
                return Ok(None);
            }

            let Some(header) = self.header.take() else {
                self.header = Some(FrameHeader::decode(&self.buffer)?);
                self.buffer.clear();
                continue;
            };

            let path = std::str::from_utf8(&self.buffer[..header.path_bytes])
                .map_err(|_| malformed("the path is not UTF-8"))?
                .to_owned();
            let mut body = Bytes::from(std::mem::take(&mut self.buffer));
            body.advance(header.path_bytes);
            return Ok(Some(LinkFrame {
                id: header.id,
                kind: header.kind,
                path,
                body,
            }));
        }
    }
}

/// Reads the frames of one direction of a link.
pub(super) struct FrameReader {
    body: Incoming,
    /// The part of the last chunk that is not decoded yet.
    chunk: Bytes,
    decoder: FrameDecoder,
}

impl FrameReader {
    pub(super) fn new(body: Incoming) -> FrameReader {
        FrameReader {
            body,
            chunk: Bytes::new(),
            decoder: FrameDecoder::default(),
        }
    }

    /// Returns the next frame if the last chunk completes it.
    pub(super) fn buffered(&mut self) -> Option<io::Result<LinkFrame>> {
        self.decoder.decode(&mut self.chunk).transpose()
    }

    /// Returns the next frame. Cancelling the call loses nothing.
    ///
    /// # Errors
    ///
    /// Fails if the link has ended, or with [`io::ErrorKind::InvalidData`] for a malformed frame.
    pub(super) async fn read(&mut self) -> io::Result<LinkFrame> {
        loop {
            if let Some(frame) = self.buffered() {
                return frame;
            }
            let closed = || io::Error::new(io::ErrorKind::ConnectionReset, "the link was closed");
            let received = self.body.frame().await.ok_or_else(closed)?;
            self.chunk = received
                .map_err(io::Error::other)?
                .into_data()
                .unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_decoded_wherever_the_chunks_end() {
        let frame = |id, kind, path: &str, body: Vec<u8>| LinkFrame {
            id,
            kind,
            path: path.to_owned(),
            body: body.into(),
        };
        let frames = [
            frame(1, FrameKind::Call, "/a", vec![1; 20]),
            frame(2, FrameKind::Response, "", vec![2; MAX_COPY_BYTES + 1]),
            frame(u64::MAX, FrameKind::Error, "", vec![3]),
            frame(1, FrameKind::Cancellation, "", Vec::new()),
        ];

        let mut batch = FrameBatch::default();
        for frame in &frames {
            batch.push(
                frame.id,
                frame.kind,
                &frame.path,
                std::slice::from_ref(&frame.body),
            );
        }
        let bytes = batch.bytes();
        let encoded = batch.into_chunks().concat();
        assert_eq!(encoded.len(), bytes);

        for chunk_bytes in (1..40).chain([bytes]) {
            let mut decoder = FrameDecoder::default();
            let mut decoded = Vec::new();
            for chunk in encoded.chunks(chunk_bytes) {
                let mut chunk = Bytes::copy_from_slice(chunk);
                decoded.extend(std::iter::from_fn(|| decoder.decode(&mut chunk).unwrap()));
            }
            assert!(decoded == frames, "chunks of {chunk_bytes} bytes");
        }
    }

    #[test]
    fn malformed_headers_are_errors() {
        let mut oversized = [0xff; HEADER_BYTES];
        oversized[8] = FrameKind::Call as u8;
        for header in [[4; HEADER_BYTES], oversized] {
            let decoded = FrameDecoder::default().decode(&mut Bytes::copy_from_slice(&header));
            assert_eq!(decoded.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
