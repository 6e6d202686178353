//! Topic templates, which map MQTT topics to tables. The MQTT port and `alluvium subscribe` share
//! them.

mod bodies;

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use model::schema::{TIME_COLUMN, validate_database_name, validate_name};

pub use self::bodies::{Bodies, group_by_topic};

/// A rule such as `tele/{device_id}/SENSOR=home.tasmota`: a topic pattern, a database and a table.
///
/// A level of the pattern is literal text, `{name}` (any level, which becomes the tag `name`), or
/// one of MQTT's wildcards `+` and `#`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicTemplate {
    pattern: String,
    /// The target database.
    pub database: String,
    /// The target table.
    pub table: String,
}

impl TopicTemplate {
    /// Returns the tags of `topic` as (name, value), or `None` if the topic does not match.
    pub fn extract_tags(&self, topic: &str) -> Option<Vec<(String, String)>> {
        let mut levels = topic.split('/');
        let mut tags = Vec::new();
        for pattern in self.pattern.split('/') {
            if pattern == "#" {
                return Some(tags);
            }
            let level = levels.next()?;
            match tag_name(pattern) {
                Some(name) => tags.push((name.to_owned(), level.to_owned())),
                None if pattern == "+" || pattern == level => {}
                None => return None,
            }
        }
        levels.next().is_none().then_some(tags)
    }

    /// Returns the MQTT topic filter that selects the matching topics.
    pub fn filter(&self) -> String {
        let levels = self.pattern.split('/');
        let levels = levels.map(|level| tag_name(level).map_or(level, |_| "+"));
        levels.collect::<Vec<_>>().join("/")
    }
}

fn tag_name(level: &str) -> Option<&str> {
    level.strip_prefix('{')?.strip_suffix('}')
}

impl FromStr for TopicTemplate {
    type Err = String;

    fn from_str(text: &str) -> Result<TopicTemplate, String> {
        let (pattern, (database, table)) = text
            .rsplit_once('=')
            .filter(|(pattern, _)| !pattern.is_empty())
            .and_then(|(pattern, target)| Some((pattern, target.split_once('.')?)))
            .ok_or("expected TEMPLATE=DB.TABLE, such as tele/{device_id}/SENSOR=home.tasmota")?;
        validate_database_name(database).map_err(|error| error.to_string())?;
        validate_name("table", table).map_err(|error| error.to_string())?;

        let mut names = vec![TIME_COLUMN];
        let levels = pattern.strip_suffix("/#").unwrap_or(pattern).split('/');
        for level in levels.filter(|level| *level != "+" && pattern != "#") {
            let name = tag_name(level);
            if name.unwrap_or(level).contains(['{', '}', '+', '#']) {
                return Err(format!(
                    "invalid topic level '{level}': a tag in braces and + must fill a whole \
                     level, and # must be the last level"
                ));
            }

            let Some(name) = name else { continue };
            validate_name("tag", name).map_err(|error| error.to_string())?;
            if names.contains(&name) {
                return Err(format!("the name '{name}' is in use: rename the tag"));
            }
            names.push(name);
        }

        Ok(TopicTemplate {
            pattern: pattern.to_owned(),
            database: database.to_owned(),
            table: table.to_owned(),
        })
    }
}

impl fmt::Display for TopicTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}.{}", self.pattern, self.database, self.table)
    }
}

/// Turns a bare number or word into a JSON object with the key `value`. Returns any other payload
/// unchanged, for the JSON decoder to accept or reject.
pub fn wrap_bare_value(payload: &Bytes) -> Bytes {
    match bare_value_to_json(payload) {
        Some(value) => format!("{{\"value\":{value}}}").into(),
        None => payload.clone(),
    }
}

fn bare_value_to_json(payload: &[u8]) -> Option<String> {
    let payload = payload.trim_ascii();
    if matches!(payload.first(), None | Some(b'{' | b'[')) {
        return None;
    }
    let text = std::str::from_utf8(payload).ok()?;
    if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() {
        return Some(text.to_owned());
    }
    // A failed sensor may report "nan", which must not make `value` a string column.
    if let Ok(number) = text.parse::<f64>() {
        return number.is_finite().then(|| number.to_string());
    }
    let is_word = !text.contains(|c: char| c.is_whitespace() || c.is_control() || c == '"');
    is_word.then(|| serde_json::Value::from(text).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_in_braces_become_tags() {
        for (pattern, topic, expected) in [
            ("tele/{id}/SENSOR", "tele/p1/SENSOR", Some("id=p1")),
            ("tele/{id}/SENSOR", "tele/p1/STATE", None),
            ("tele/{id}/SENSOR", "tele/p1", None),
            ("tele/{id}", "tele/p1/SENSOR", None),
            ("{room}/+/{id}/#", "hall/x/p1/a/b", Some("room=hall,id=p1")),
            ("a=b/#", "a=b", Some("")),
            ("#", "any/topic", Some("")),
        ] {
            let template: TopicTemplate = format!("{pattern}=home.t").parse().unwrap();
            let tags = template.extract_tags(topic).map(|tags| {
                let tags = tags.iter().map(|(name, value)| format!("{name}={value}"));
                tags.collect::<Vec<_>>().join(",")
            });
            assert_eq!(tags.as_deref(), expected, "{pattern} on {topic}");
        }
        let template: TopicTemplate = "{room}/+/x/#=home.t".parse().unwrap();
        assert_eq!(template.filter(), "+/+/x/#");
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for text in [
            "a/{id}",
            "a/{id}=home",
            "=home.t",
            "a=.t",
            "a=home.",
            "a/x{id}=home.t",
            "a/{}=home.t",
            "{id}/{id}=home.t",
            "{time}=home.t",
            "a/#/b=home.t",
            "a+=home.t",
        ] {
            assert!(text.parse::<TopicTemplate>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_numbers_and_words_are_wrapped() {
        for (payload, value) in [
            ("21.5\n", Some("21.5")),
            ("9007199254740993", Some("9007199254740993")),
            ("+.5", Some("0.5")),
            ("true", Some("true")),
            ("ON", Some("\"ON\"")),
            ("\"two words\"", Some("\"two words\"")),
            ("two words", None),
            ("nan", None),
            ("{\"v\":", None),
            ("", None),
        ] {
            let expected = value.map_or(payload.to_owned(), |v| format!("{{\"value\":{v}}}"));
            assert_eq!(wrap_bare_value(&Bytes::from(payload)), expected);
        }
    }
}
