//! Paths and names of Parquet files, relative to the shard directory.
//!
//! ```text
//! parquet/<database>/<table>/day=2026-11-23/<level>-<from>-<to>-<replica uuid>-<n>.parquet
//! parquet/<database>/<table>/late/<level>-<from>-<to>-<replica uuid>-<n>.parquet
//! parquet/<database>/<table>/_latest/<level>-<from>-<to>-<replica uuid>-<n>.last
//! ```
//!
//! The name includes the writing replica and the covered log indexes, so no two files with
//! different rows get the same name. Only the manifest determines which files are live; no metadata
//! is derived from names.

use std::path::Path;

use chrono::DateTime;
use model::{LogIndex, ReplicaId};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use crate::file_meta::PARQUET_DIR;

/// Maximum length of an encoded name. With the hash suffix it stays below the 255-byte limit of
/// common file systems.
const MAX_ENCODED_BYTES: usize = 200;

/// Encodes a database or table name as a directory name. Bytes outside `A-Za-z0-9_-` become `%XX`.
/// An overlong name is truncated and suffixed with `~` and its hash; `~` occurs in no other encoded
/// name.
fn encode_name(name: &str) -> String {
    let mut encoded = String::with_capacity(name.len());
    for byte in name.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' => encoded.push(char::from(byte)),
            _ => {
                use std::fmt::Write;
                write!(encoded, "%{byte:02X}").expect("writing to a String cannot fail");
            }
        }
    }
    if encoded.len() > MAX_ENCODED_BYTES {
        let cut = encoded[..MAX_ENCODED_BYTES]
            .rfind('%')
            .filter(|&p| p + 3 > MAX_ENCODED_BYTES)
            .unwrap_or(MAX_ENCODED_BYTES);
        encoded.truncate(cut);
        encoded.push_str(&format!("~{:016x}", xxh3_64(name.as_bytes())));
    }
    encoded
}

/// Returns a partition's directory relative to the shard directory. A `day` of `None` selects
/// `late/`.
pub fn partition_dir(database: &str, table: &str, day: Option<i32>) -> String {
    let base = format!(
        "{PARQUET_DIR}/{}/{}",
        encode_name(database),
        encode_name(table)
    );
    match day {
        Some(day) => format!("{base}/day={}", format_day(day)),
        None => format!("{base}/late"),
    }
}

/// Returns the directory of a table's last-value file. Spark, Hive and pyarrow skip directories whose
/// names start with an underscore.
pub(super) fn last_values_dir(database: &str, table: &str) -> String {
    let database = encode_name(database);
    let table = encode_name(table);
    format!("{PARQUET_DIR}/{database}/{table}/_latest")
}

/// Formats a day as `YYYY-MM-DD`.
fn format_day(day: i32) -> String {
    match DateTime::from_timestamp(i64::from(day) * 86_400, 0) {
        Some(date) => date.format("%Y-%m-%d").to_string(),
        None => day.to_string(),
    }
}

/// Returns the name of a file within its partition directory.
pub fn file_name(level: u8, from: LogIndex, to: LogIndex, replica: ReplicaId, n: u64) -> String {
    format!(
        "{level}-{from}-{to}-{}-{n}.parquet",
        Uuid::from_u128(replica.0).simple()
    )
}

/// Returns whether the file name follows the pattern of [`file_name`].
pub(crate) fn is_file_name(path: &Path) -> bool {
    let name = path
        .file_name()
        .and_then(|name| name.to_str()?.strip_suffix(".parquet"))
        .unwrap_or_default();
    let parts: Vec<&str> = name.split('-').collect();
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    match parts[..] {
        [level, from, to, replica, n] => {
            [level, from, to, n].into_iter().all(is_number) && Uuid::try_parse(replica).is_ok()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_encoded_and_bounded() {
        assert_eq!(encode_name("phone_2-a"), "phone_2-a");
        assert_eq!(encode_name("a/b.ü"), "a%2Fb%2E%C3%BC");
        assert_eq!(encode_name(".."), "%2E%2E");
        let long = "ü".repeat(127);
        let encoded = encode_name(&long);
        assert!(encoded.len() <= MAX_ENCODED_BYTES + 17, "{}", encoded.len());
        assert!(encoded.contains('~'));
        assert_ne!(
            encode_name(&format!("{long}a")),
            encode_name(&format!("{long}b"))
        );
        for cut in 0..4 {
            let name = format!("{}{}", "a".repeat(196 + cut), "ü".repeat(20));
            let encoded = encode_name(&name);
            let prefix = encoded.split('~').next().unwrap();
            assert!(
                prefix.rfind('%').is_none_or(|p| p + 3 <= prefix.len()),
                "{encoded}"
            );
        }
    }

    #[test]
    fn days_are_calendar_days() {
        assert_eq!(
            partition_dir("default", "phone", Some(0)),
            "parquet/default/phone/day=1970-01-01"
        );
        assert_eq!(
            partition_dir("default", "phone", Some(-1)),
            "parquet/default/phone/day=1969-12-31"
        );
        assert_eq!(
            partition_dir("default", "phone", Some(20_780)),
            "parquet/default/phone/day=2026-11-23"
        );
        assert_eq!(
            partition_dir("default", "phone", None),
            "parquet/default/phone/late"
        );
    }

    #[test]
    fn file_name_contains_level_index_range_and_replica() {
        let name = file_name(1, LogIndex(7), LogIndex(90), ReplicaId(0xabc), 3);
        assert_eq!(name, "1-7-90-00000000000000000000000000000abc-3.parquet");
        assert!(is_file_name(&Path::new("day=2026-11-23").join(name)));
        for other in [
            "phone.parquet",
            "2026-11-23-00-00.parquet",
            "1-7-90-00000000000000000000000000000abc-3.csv",
            "",
        ] {
            assert!(!is_file_name(Path::new(other)), "{other}");
        }
    }
}
