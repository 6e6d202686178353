//! What the values of settings look like, in a file as on the command line: what cannot be is refused where it is read.

use std::fmt;
use std::num::{IntErrorKind, NonZeroU32, ParseIntError};
use std::str::FromStr;
use std::time::Duration;

/// A setting that may be absent, which is written as nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Maybe<T>(pub Option<T>);

impl<T: FromStr<Err: fmt::Display>> FromStr for Maybe<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Maybe<T>, String> {
        match text.trim() {
            "" => Ok(Maybe(None)),
            text => text.parse().map(|value| Maybe(Some(value))).map_err(|e: T::Err| e.to_string()),
        }
    }
}

/// Whether the text is written as `host:port`; whether the host has an address is seen when it is used.
fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok())
}

pub(super) fn maybe_address(text: &str) -> Result<Maybe<String>, String> {
    match text.trim() {
        "" => Ok(Maybe(None)),
        text => address(text).map(|address| Maybe(Some(address))),
    }
}

pub(super) fn count(text: &str) -> Result<u32, String> {
    some(text).map(NonZeroU32::get)
}

pub(super) fn maybe_count(text: &str) -> Result<Maybe<NonZeroU32>, String> {
    match text.trim() {
        "" => Ok(Maybe(None)),
        text => some(text).map(|count| Maybe(Some(count))),
    }
}

pub(super) fn shards(text: &str) -> Result<u32, String> {
    match count(text)? {
        count if count <= MOST_SHARDS => Ok(count),
        _ => Err(format!("{MOST_SHARDS} at most; a cluster splits them when it has to")),
    }
}

fn some(text: &str) -> Result<NonZeroU32, String> {
    text.trim().parse().map_err(|e: ParseIntError| match e.kind() {
        IntErrorKind::PosOverflow => format!("too large: {} at most", u32::MAX),
        _ => "no whole number from 1 on; write it like 3".to_owned(),
    })
}

pub(super) fn address(text: &str) -> Result<String, String> {
    match is_address(text) {
        true => Ok(text.to_owned()),
        false => Err("no address; write it like 127.0.0.1:2558".to_owned()),
    }
}

/// Shards that a new data directory may have.
const MOST_SHARDS: u32 = 1024;

/// A row must fit into one record of the log, with room for what stands beside it.
const LONGEST_LINE_BYTES: u64 = 8 << 20;

/// What the parser can take at once.
const LARGEST_BODY_BYTES: u64 = ingest::line_protocol::MAX_BODY_BYTES as u64;

pub(super) fn line_bytes(text: &str) -> Result<ByteCount, String> {
    up_to(LONGEST_LINE_BYTES, "a line", text)
}

pub(super) fn body_bytes(text: &str) -> Result<ByteCount, String> {
    up_to(LARGEST_BODY_BYTES, "a body", text)
}

fn up_to(most: u64, what: &str, text: &str) -> Result<ByteCount, String> {
    let bytes: ByteCount = text.parse()?;
    match (1..=most).contains(&bytes.0) {
        true => Ok(bytes),
        false => Err(format!("{what} has 1 byte at least and {} at most", ByteCount(most))),
    }
}

pub(super) fn log_filter(text: &str) -> Result<String, String> {
    crate::telemetry::filter(text).map(|_| text.to_owned())
}

/// Addresses, written as `host:port,host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses(pub Vec<String>);

impl FromStr for Addresses {
    type Err = String;

    fn from_str(text: &str) -> Result<Addresses, String> {
        let addresses: Vec<String> = text.split(',').map(str::trim).filter(|a| !a.is_empty()).map(str::to_owned).collect();
        match addresses.iter().find(|a| !is_address(a)) {
            Some(wrong) => Err(format!("'{wrong}' is no address; write it like storage-0:2559")),
            None => Ok(Addresses(addresses)),
        }
    }
}

/// A number of bytes, written as `1048576`, `64MiB`, `1 GiB`, `500kB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteCount(pub u64);

const BYTE_UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
    ("B", 1),
];

impl FromStr for ByteCount {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteCount, String> {
        let text = text.trim();
        let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (number, unit) = (&text[..digits], text[digits..].trim());
        let factor = if unit.is_empty() {
            Some(1)
        } else {
            BYTE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)).map(|(_, factor)| *factor)
        };
        let count = factor.zip(number.parse::<u64>().ok()).and_then(|(factor, number)| number.checked_mul(factor));
        count.map(ByteCount).ok_or_else(|| "not a number of bytes; write it like 67108864, 64MiB or 64MB".to_owned())
    }
}

impl fmt::Display for ByteCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match BYTE_UNITS.iter().find(|(name, factor)| name.len() == 3 && self.0 > 0 && self.0.is_multiple_of(*factor)) {
            Some((name, factor)) => write!(f, "{}{name}", self.0 / factor),
            None => write!(f, "{}", self.0),
        }
    }
}

/// A span of time, written as `500ms`, `5s`, `1m 30s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span(pub Duration);

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Span, String> {
        /// An instant so far ahead can still be reckoned with.
        const LONGEST: Duration = Duration::from_secs(1_000 * 366 * 86_400);
        match humantime::parse_duration(text.trim()) {
            Ok(span) if span <= LONGEST => Ok(Span(span)),
            Ok(_) => Err("1000years at most".to_owned()),
            Err(e) => Err(format!("{e}; write it like 500ms, 5s or 1m 30s")),
        }
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_read_as_people_write_them() {
        for (text, bytes) in [("0", 0), ("1048576", 1 << 20), ("64MiB", 64 << 20), ("1 GiB", 1 << 30), ("500kb", 500_000)] {
            assert_eq!(text.parse::<ByteCount>().unwrap().0, bytes, "{text}");
        }
        for bad in ["", "MiB", "-1", "1.5GiB", "64 MiBs", "99999999999TiB"] {
            assert!(bad.parse::<ByteCount>().is_err(), "{bad}");
        }
        assert_eq!(ByteCount(64 << 20).to_string(), "64MiB");
        assert_eq!(ByteCount(1500).to_string(), "1500");
    }
}
