//! Content negotiation for the `Accept` header.
//!
//! The format with the highest quality wins. Ties go to an explicit media type over a wildcard, and
//! then to the one listed first. A quality of 0 excludes a format.

use query::Format;

/// Candidates for a wildcard, in order of preference.
const FORMATS: [Format; 6] = [
    Format::Json,
    Format::JsonLines,
    Format::Csv,
    Format::Table,
    Format::Arrow,
    Format::Parquet,
];
/// Quality 1.0, in thousandths. Quality values have at most three decimal places.
const MAX_QUALITY: u16 = 1_000;

/// One media range of the header.
struct MediaRange {
    media_type: String,
    quality: u16,
}

impl MediaRange {
    fn parse(text: &str) -> MediaRange {
        let mut parts = text.split(';').map(str::trim);
        let media_type = parts.next().unwrap_or_default().to_ascii_lowercase();
        let quality = parts
            .filter_map(|part| part.split_once('='))
            .find(|(name, _)| name.trim().eq_ignore_ascii_case("q"))
            .and_then(|(_, value)| value.trim().parse::<f32>().ok())
            .map_or(MAX_QUALITY, |q| {
                (q.clamp(0.0, 1.0) * f32::from(MAX_QUALITY)) as u16
            });
        MediaRange {
            media_type,
            quality,
        }
    }

    /// Returns how specifically this range matches `format` (higher is more specific), or `None` if
    /// it does not match.
    fn specificity(&self, format: Format) -> Option<u8> {
        if Format::from_media_type(&self.media_type) == Some(format) {
            return Some(2);
        }
        match self.media_type.split_once('/')? {
            ("*", "*") => Some(0),
            (kind, "*")
                if format
                    .media_type()
                    .split_once('/')
                    .is_some_and(|(format_kind, _)| format_kind == kind) =>
            {
                Some(1)
            }
            _ => None,
        }
    }
}

/// Returns the best format for an `Accept` header, or the default if the header names no supported
/// format.
pub(super) fn negotiate_format(accept: &str) -> Format {
    let ranges: Vec<MediaRange> = accept.split(',').map(MediaRange::parse).collect();
    // If several ranges match a format, the most specific one applies, and of those the first.
    let best_match = |format: Format| {
        let matching = ranges
            .iter()
            .enumerate()
            .filter_map(|(index, range)| Some((range.specificity(format)?, index)));
        matching.min_by_key(|(specificity, index)| (std::cmp::Reverse(*specificity), *index))
    };

    let candidates = FORMATS.into_iter().filter_map(|format| {
        best_match(format)
            .map(|(specificity, index)| (format, ranges[index].quality, specificity, index))
    });
    let best = candidates
        .filter(|(_, quality, ..)| *quality > 0)
        .min_by_key(|(_, quality, specificity, index)| {
            (
                std::cmp::Reverse(*quality),
                std::cmp::Reverse(*specificity),
                *index,
            )
        });

    let first_unmentioned = || {
        FORMATS
            .into_iter()
            .find(|format| best_match(*format).is_none())
    };
    best.map(|(format, ..)| format)
        .or_else(first_unmentioned)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_ranked_by_quality_then_specificity_then_order() {
        for (accept, format) in [
            ("", Format::Json),
            ("*/*", Format::Json),
            ("text/csv", Format::Csv),
            ("Text/CSV ; Q=0.5", Format::Csv),
            ("application/json;q=0.2, text/csv;q=0.9", Format::Csv),
            ("application/json;q=0.9, text/csv;q=0.2", Format::Json),
            ("text/csv, application/json", Format::Csv),
            (
                "application/x-ndjson;q=0.501, text/csv;q=0.5",
                Format::JsonLines,
            ),
            ("*/*, text/csv", Format::Csv),
            ("text/csv;q=0.5, */*", Format::Json),
            ("text/html, application/xml;q=0.9, */*;q=0.8", Format::Json),
            ("text/html", Format::Json),
            ("application/json;q=0", Format::JsonLines),
            ("application/json;q=0, */*", Format::JsonLines),
            ("application/json;q=0.1, */*;q=0.5", Format::JsonLines),
            ("application/*;q=0, */*", Format::Csv),
            ("text/*", Format::Csv),
            ("text/*, text/csv;q=0.0", Format::Table),
            ("*/*;q=0", Format::Json),
            ("text/csv;q=nonsense", Format::Csv),
            ("text/csv;q=7, application/json", Format::Csv),
        ] {
            assert_eq!(negotiate_format(accept), format, "{accept}");
        }
    }
}
