//! The options that map device messages and files to rows, and the rules for reading their text.
//!
//! The JSON route, topic templates and `alluvium write` share them, as specified in
//! `docs/reference/json.md`.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`topic`] | MQTT topic templates and the batching of messages |
//! | `time` | [`TimeParser`]: numbers, ISO 8601 and time zones |
//! | `time_format` | [`TimeFormat`], a strftime pattern |
//! | `repeated_hour` | [`RepeatedHour`] resolves the local times that occur twice in autumn |

mod repeated_hour;
mod time;
mod time_format;
#[cfg(test)]
mod time_tests;
pub mod topic;

pub use self::repeated_hour::RepeatedHour;
pub(crate) use self::time::scale_decimal;
pub use self::time::{ParsedTime, TimeError, TimeParser, TimeZone};
pub use self::time_format::TimeFormat;
pub use crate::rows::text_values::{is_placeholder, is_plain_number};

/// The names of the options, as [`Mapping::set`] takes them.
pub const OPTION_NAMES: [&str; 6] = [
    "tags",
    "time_key",
    "time_format",
    "time_zone",
    "records",
    "format",
];

/// The options that decide which rows a message or file becomes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mapping {
    /// The keys or columns that are tags, in addition to the routing tag and the table's tags.
    pub tags: Vec<String>,
    /// The key or column with the time, or several that are separated by commas. Their values are
    /// joined by a space.
    pub time_key: Option<String>,
    /// The pattern of times that are neither ISO 8601 nor Unix times.
    pub time_format: Option<TimeFormat>,
    /// The zone of times without an offset. The default is UTC.
    pub time_zone: Option<TimeZone>,
    /// The key of an array whose elements are the rows.
    pub records: Option<String>,
    /// Whether a message is a SenML pack (RFC 8428).
    pub is_senml: bool,
}

impl Mapping {
    /// Sets the option `name`. Only `tags` accumulates.
    ///
    /// # Errors
    ///
    /// Returns the remedy if the name is not in [`OPTION_NAMES`] or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        match name {
            "tags" => self.tags.extend(split_names(value).map(str::to_owned)),
            "time_key" => self.time_key = Some(value.to_owned()),
            "time_format" => self.time_format = Some(value.parse()?),
            "time_zone" => self.time_zone = Some(value.parse()?),
            "records" => self.records = Some(value.to_owned()),
            "format" => {
                self.is_senml = value.eq_ignore_ascii_case("senml");
                if !self.is_senml && !value.eq_ignore_ascii_case("json") {
                    return Err("use json or senml".to_owned());
                }
            }
            _ => return Err(format!("the options are {}", OPTION_NAMES.join(", "))),
        }
        Ok(())
    }

    /// Returns the options that are set, as names and values for [`set`](Mapping::set).
    pub fn options(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let tags = self.tags.iter().map(|tag| ("tags", tag.as_str()));
        let time_format = self.time_format.as_ref().map(TimeFormat::as_str);
        let others = [
            ("time_key", self.time_key.as_deref()),
            ("time_format", time_format),
            ("time_zone", self.time_zone.as_ref().map(TimeZone::as_str)),
            ("records", self.records.as_deref()),
            ("format", self.is_senml.then_some("senml")),
        ]
        .into_iter();
        tags.chain(others.filter_map(|(name, value)| Some((name, value?))))
    }

    /// Returns the parts of `time_key`, or nothing if it is not set.
    pub fn time_keys(&self) -> impl Iterator<Item = &str> {
        split_names(self.time_key.as_deref().unwrap_or_default())
    }
}

/// Returns whether the media type of an HTTP body or MQTT message is that of SenML in JSON.
pub fn is_senml_content_type(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    ["application/senml+json", "application/sensml+json"]
        .iter()
        .any(|known| media_type.eq_ignore_ascii_case(known))
}

fn split_names(list: &str) -> impl Iterator<Item = &str> {
    let names = list.split(',').map(str::trim);
    names.filter(|name| !name.is_empty())
}
