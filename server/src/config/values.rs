//! Value types and parsers for settings, shared by flags and the configuration file. Invalid values
//! are rejected at parse time.

use std::fmt;
use std::num::{IntErrorKind, NonZeroU32, ParseIntError};
use std::str::FromStr;
use std::time::Duration;

use crate::os::host::MAX_CORES;
use bytesize::{ByteSize, GIB, KIB, MIB, TIB};
use model::time::{DurationError, Units, format_duration, parse_duration};

/// Optional setting value. The empty string parses as `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OptionalValue<T>(pub Option<T>);

impl<T: FromStr<Err: fmt::Display>> FromStr for OptionalValue<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<OptionalValue<T>, String> {
        match text.trim() {
            "" => Ok(OptionalValue(None)),
            text => text
                .parse()
                .map(|value| OptionalValue(Some(value)))
                .map_err(|e: T::Err| e.to_string()),
        }
    }
}

/// Returns whether `text` has the form `host:port`. The host is not resolved until it is used.
fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok()
    })
}

pub(super) fn parse_optional_address(text: &str) -> Result<OptionalValue<String>, String> {
    match text.trim() {
        "" => Ok(OptionalValue(None)),
        text => parse_address(text).map(|address| OptionalValue(Some(address))),
    }
}

pub(super) fn parse_count(text: &str) -> Result<u32, String> {
    parse_positive(text).map(NonZeroU32::get)
}

pub(super) fn parse_optional_count(text: &str) -> Result<OptionalValue<NonZeroU32>, String> {
    match text.trim() {
        "" => Ok(OptionalValue(None)),
        text => parse_positive(text).map(|count| OptionalValue(Some(count))),
    }
}

pub(super) fn parse_cores(text: &str) -> Result<u32, String> {
    let cores = text.trim().parse().ok();
    cores
        .filter(|cores| (1..=MAX_CORES).contains(cores))
        .ok_or_else(|| format!("must be a whole number from 1 to {MAX_CORES}"))
}

/// Returns the default number of shards for a machine with `cores` cores. A write costs every shard
/// that it touches a log entry, while parsing and queries use all cores regardless.
pub(super) fn default_shard_count(cores: u32) -> u32 {
    (cores / 4).clamp(2, 16)
}

pub(super) fn parse_shard_count(text: &str) -> Result<OptionalValue<NonZeroU32>, String> {
    match parse_optional_count(text)? {
        count if count.0.is_none_or(|count| count.get() <= MAX_SHARDS) => Ok(count),
        _ => Err(format!(
            "must be at most {MAX_SHARDS}; shards can be split later"
        )),
    }
}

fn parse_positive(text: &str) -> Result<NonZeroU32, String> {
    text.trim()
        .parse()
        .map_err(|e: ParseIntError| match e.kind() {
            IntErrorKind::PosOverflow => format!("must be at most {}", u32::MAX),
            _ => "expected a positive integer, such as 3".to_owned(),
        })
}

pub(super) fn parse_address(text: &str) -> Result<String, String> {
    if is_address(text) {
        Ok(text.to_owned())
    } else {
        Err("expected HOST:PORT, such as 127.0.0.1:2558".to_owned())
    }
}

/// Maximum number of shards in a new data directory.
const MAX_SHARDS: u32 = 1024;

/// Upper limit for `max_line_bytes`. A row and its framing must fit in one WAL record.
const LINE_BYTES_LIMIT: u64 = 8 << 20;

/// Upper limit for `max_body_bytes`: the largest input that the parser supports.
const BODY_BYTES_LIMIT: u64 = ingest::rows::MAX_BODY_BYTES as u64;

pub(super) fn parse_line_bytes(text: &str) -> Result<ByteCount, String> {
    parse_bytes_up_to(LINE_BYTES_LIMIT, "line size", text)
}

pub(super) fn parse_body_bytes(text: &str) -> Result<ByteCount, String> {
    parse_bytes_up_to(BODY_BYTES_LIMIT, "body size", text)
}

fn parse_bytes_up_to(max: u64, label: &str, text: &str) -> Result<ByteCount, String> {
    let bytes: ByteCount = text.parse()?;
    if (1..=max).contains(&bytes.0) {
        Ok(bytes)
    } else {
        Err(format!(
            "{label} must be between 1 byte and {}",
            ByteCount(max)
        ))
    }
}

pub(super) fn parse_log_filter(text: &str) -> Result<String, String> {
    crate::telemetry::parse_filter(text).map(|_| text.to_owned())
}

/// List of addresses, written as `host:port,host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressList(pub Vec<String>);

impl FromStr for AddressList {
    type Err = String;

    fn from_str(text: &str) -> Result<AddressList, String> {
        let addresses: Vec<String> = text
            .split(',')
            .map(str::trim)
            .filter(|a| !a.is_empty())
            .map(str::to_owned)
            .collect();
        match addresses.iter().find(|a| !is_address(a)) {
            Some(invalid) => Err(format!(
                "invalid address '{invalid}'; expected HOST:PORT, such as storage-0:2559"
            )),
            None => Ok(AddressList(addresses)),
        }
    }
}

/// List of web origins in the form that browsers send. `*` stands for all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OriginList(pub Vec<String>);

impl FromStr for OriginList {
    type Err = String;

    fn from_str(text: &str) -> Result<OriginList, String> {
        let normalize = |origin: &str| match url::Url::parse(origin) {
            _ if origin == "*" => Ok(origin.to_owned()),
            Ok(url)
                if url.has_host() && matches!(url.path(), "" | "/") && !origin.contains('*') =>
            {
                Ok(url[..url::Position::BeforePath].to_owned())
            }
            _ => Err(format!(
                "invalid origin '{origin}'; expected * or SCHEME://HOST[:PORT], such as \
                 https://app.example.com"
            )),
        };
        let origins = text
            .split(',')
            .map(str::trim)
            .filter(|origin| !origin.is_empty());
        origins
            .map(normalize)
            .collect::<Result<_, _>>()
            .map(OriginList)
    }
}

/// Size in bytes, written as `1048576`, `64MiB`, `1 GiB` or `500kB`, or as in Kubernetes: `64Mi`
/// or `500k`. A decimal fraction, as in `1.5Gi`, is rounded down to whole bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteCount(pub u64);

impl FromStr for ByteCount {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteCount, String> {
        let text = text.trim();
        // A fraction of a byte means that the unit is missing. `m` is a thousandth in Kubernetes.
        let number = text.trim_end_matches(['B', 'b']).trim_end();
        let is_fraction = number.contains('.') && !number.ends_with(char::is_alphabetic);
        match text.parse() {
            // The parser saturates.
            Ok(ByteSize(bytes)) if bytes < u64::MAX && !is_fraction && !text.ends_with('m') => {
                Ok(ByteCount(bytes))
            }
            _ => Err("expected a size such as 67108864, 64MiB or 64MB".to_owned()),
        }
    }
}

/// Unlike `ByteSize`, this never rounds, so that a printed setting can be read back.
impl fmt::Display for ByteCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_exact = |(_, factor): &(&str, u64)| self.0 > 0 && self.0.is_multiple_of(*factor);
        let units = [("TiB", TIB), ("GiB", GIB), ("MiB", MIB), ("KiB", KIB)];
        match units.into_iter().find(is_exact) {
            Some((name, factor)) => write!(f, "{}{name}", self.0 / factor),
            None => write!(f, "{}", self.0),
        }
    }
}

/// Duration, written as `500ms`, `5s` or `1m 30s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HumanDuration(pub Duration);

impl FromStr for HumanDuration {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<HumanDuration, DurationError> {
        let nanos = parse_duration(text, Units::Setting)?;
        Ok(HumanDuration(Duration::from_nanos(nanos.unsigned_abs())))
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        format_duration(self.0.as_nanos().try_into().unwrap_or(i64::MAX)).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_shard_count_grows_slowly_with_the_cores() {
        let counts = [1, 8, 16, 64, 192].map(default_shard_count);
        assert_eq!(counts, [2, 2, 4, 16, 16]);
    }

    #[test]
    fn byte_counts_parse_with_units() {
        for (text, bytes) in [
            ("0", 0),
            ("1048576", 1 << 20),
            ("64MiB", 64 << 20),
            ("1 GiB", 1 << 30),
            ("500kb", 500_000),
            ("512Ki", 512 << 10),
            ("64Mi", 64 << 20),
            ("2Ti", 2 << 40),
            ("500k", 500_000),
            ("3G", 3_000_000_000),
            ("1.5Gi", 3 << 29),
            (".5 MiB", 1 << 19),
            ("4.35G", 4_350_000_000),
            ("0.1Ki", 102),
            ("0.99999999999999999999999999Ti", (1 << 40) - 1),
            ("18446744073709551.614k", u64::MAX - 1),
        ] {
            assert_eq!(text.parse::<ByteCount>().unwrap().0, bytes, "{text}");
        }
        for bad in [
            "",
            "MiB",
            "-1",
            "1.5",
            "1.5 B",
            ".Gi",
            "1.2.3Gi",
            "18446744073709551.616k",
            "64 MiBs",
            "64m",
            "64i",
            "99999999999TiB",
        ] {
            assert!(bad.parse::<ByteCount>().is_err(), "{bad}");
        }
        assert_eq!(ByteCount(64 << 20).to_string(), "64MiB");
        assert_eq!(ByteCount(1500).to_string(), "1500");
    }
}
