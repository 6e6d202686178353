//! Body of a write response that lists rejected lines, in the format of InfluxDB 3.

use serde::Deserialize;

/// The lines that a server rejected in one write request.
#[derive(Debug, Deserialize)]
pub struct RejectedLines {
    error: String,
    /// Total number of rejected lines. InfluxDB does not send this field.
    #[serde(rename = "rejected_lines")]
    total: Option<u64>,
    /// Details of the first rejected lines. alluvium lists at most 1,000.
    #[serde(rename = "data")]
    pub listed: Vec<RejectedLine>,
}

/// One rejected line.
#[derive(Debug, Deserialize)]
pub struct RejectedLine {
    /// Position in the request body, starting at 1.
    pub line_number: u64,
    /// Text of the line, possibly truncated.
    #[serde(default)]
    pub original_line: String,
    /// Reason for the rejection.
    #[serde(default)]
    pub error_message: String,
}

impl RejectedLines {
    /// Parses the body of an error response. Returns `None` if it lists no line, in which case the
    /// request was rejected as a whole.
    pub fn parse(body: &[u8]) -> Option<RejectedLines> {
        let rejected: RejectedLines = serde_json::from_slice(body).ok()?;
        (!rejected.listed.is_empty()).then_some(rejected)
    }

    /// Returns whether all other lines were stored. InfluxDB's API signals this only by a fixed
    /// prefix of `error`.
    pub fn is_partial_write(&self) -> bool {
        self.error.starts_with("partial write")
    }

    /// Returns the number of rejected lines, including those that are not listed.
    pub fn count(&self) -> u64 {
        self.total.unwrap_or(0).max(self.listed.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(error: &str, fields: &str) -> Option<RejectedLines> {
        RejectedLines::parse(format!(r#"{{"error":"{error}",{fields}}}"#).as_bytes())
    }

    #[test]
    fn only_a_partial_write_stores_the_other_lines() {
        let data = r#""data":[{"line_number":2}]"#;
        let is_partial = |error| parse(error, data).unwrap().is_partial_write();
        assert!(is_partial("partial write of line protocol occurred"));
        assert!(!is_partial("parsing failed for write_lp endpoint"));
        assert!(parse("database not found", r#""data":[]"#).is_none());
        assert!(RejectedLines::parse(b"no json").is_none());
    }

    #[test]
    fn count_falls_back_to_the_listed_lines() {
        let data = r#""data":[{"line_number":2},{"line_number":7}]"#;
        assert_eq!(parse("", data).unwrap().count(), 2);
        let with_total = format!(r#""rejected_lines":1500,{data}"#);
        assert_eq!(parse("", &with_total).unwrap().count(), 1_500);
    }
}
