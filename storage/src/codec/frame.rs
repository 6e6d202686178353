//! Checksummed framing for the manifest and for snapshots.
//!
//! ```text
//! framed = | magic, 8 bytes | format u32 | 0 u32 | body length u64 |
//!          | xxh3-64 of everything else u64 | body |                    little-endian
//! ```
//!
//! The frame layout is fixed across format versions. The checksum is verified before the version,
//! so an intact file of another format is distinguished from a corrupt one.

use std::path::Path;

use serde::Serialize;
use xxhash_rust::xxh3::Xxh3;

use crate::{Error, Result};

/// Size of the frame header in bytes.
pub(crate) const HEADER_BYTES: usize = 32;

/// The type of a framed file and the only format version that is written and read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FrameKind {
    pub(crate) magic: &'static [u8; 8],
    pub(crate) format: u32,
    /// The name used in errors, such as `a manifest`.
    pub(crate) name: &'static str,
}

/// Returns a frame whose body is `value` as JSON.
pub(crate) fn encode_json(kind: FrameKind, value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    serde_json::to_writer(&mut bytes, value).expect("serializing to memory cannot fail");
    let (header, body) = bytes.split_at_mut(HEADER_BYTES);
    header[..8].copy_from_slice(kind.magic);
    header[8..12].copy_from_slice(&kind.format.to_le_bytes());
    header[16..24].copy_from_slice(&(body.len() as u64).to_le_bytes());
    let digest = checksum(&header[..24], body);
    header[24..].copy_from_slice(&digest.to_le_bytes());
    bytes
}

/// Returns the frame at the start of `bytes` without validating it, or all of `bytes` if the frame
/// is incomplete.
pub(crate) fn first(bytes: &[u8]) -> &[u8] {
    let complete = || {
        let length = u64::from_le_bytes(bytes.get(16..24)?.try_into().ok()?);
        bytes.get(..usize::try_from(length).ok()?.checked_add(HEADER_BYTES)?)
    };
    complete().unwrap_or(bytes)
}

/// Validates the frame and returns the body. `path` is used only in errors.
pub(crate) fn decode<'a>(kind: FrameKind, path: &Path, bytes: &'a [u8]) -> Result<&'a [u8]> {
    let corrupt = |offset: usize, reason: String| Error::Corrupt {
        path: path.to_owned(),
        offset: offset as u64,
        reason,
    };

    if bytes.len() < HEADER_BYTES {
        return Err(corrupt(bytes.len(), "truncated header".to_owned()));
    }
    let (header, body) = bytes.split_at(HEADER_BYTES);
    if &header[..8] != kind.magic {
        return Err(corrupt(0, format!("bad magic number: not {}", kind.name)));
    }

    let length = u64::from_le_bytes(header[16..24].try_into().expect("eight bytes"));
    if length != body.len() as u64 {
        return Err(corrupt(
            16,
            format!("body has {} bytes, expected {length}", body.len()),
        ));
    }
    if checksum(&header[..24], body).to_le_bytes() != header[24..] {
        return Err(corrupt(24, "checksum mismatch".to_owned()));
    }

    let format = u32::from_le_bytes(header[8..12].try_into().expect("four bytes"));
    if format < kind.format {
        return Err(Error::OlderFormat {
            path: path.to_owned(),
            found: format,
            supported: kind.format,
        });
    }
    if format > kind.format {
        return Err(Error::NewerFormat {
            path: path.to_owned(),
            found: format,
            supported: kind.format,
        });
    }

    Ok(body)
}

fn checksum(header: &[u8], body: &[u8]) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(header);
    hash.update(body);
    hash.digest()
}

/// Overwrites the format version of a frame and updates its checksum.
#[cfg(test)]
pub(crate) fn set_format(bytes: &mut [u8], format: u32) {
    bytes[8..12].copy_from_slice(&format.to_le_bytes());
    let digest = checksum(&bytes[..24], &bytes[HEADER_BYTES..]);
    bytes[24..32].copy_from_slice(&digest.to_le_bytes());
}
