//! The URL template of the tiles on the console's maps.

use std::str::FromStr;

const EXAMPLE: &str = "https://tile.example.com/{z}/{x}/{y}.png";

/// An HTTP URL with the placeholders `{z}`, `{x}` and `{y}`, and a fixed host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TileUrl {
    /// The URL as it was given.
    pub template: String,
    /// Its scheme, host and port. They are safe to put into a content security policy.
    pub origin: String,
}

impl FromStr for TileUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<TileUrl, String> {
        let invalid = |problem: &str| format!("{problem}; expected a URL such as {EXAMPLE}");
        let url = url::Url::parse(text).map_err(|error| invalid(&error.to_string()))?;
        if !matches!(url.scheme(), "http" | "https") || url.authority().contains('@') {
            return Err(invalid("not an HTTP URL without a user"));
        }

        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-".contains(c);
        if !url
            .host_str()
            .is_some_and(|host| host.chars().all(is_plain))
        {
            return Err(invalid("the host must be one name, without {s}"));
        }

        let has_y = text.contains("{y}") || text.contains("{-y}");
        if !(text.contains("{z}") && text.contains("{x}") && has_y) {
            return Err(invalid("{z}, {x} or {y} is missing"));
        }
        let known = ["{z}", "{x}", "{y}", "{-y}", "{r}"];
        let rest = known
            .iter()
            .fold(text.to_owned(), |rest, name| rest.replace(name, ""));
        if rest.contains('{') {
            return Err(invalid("unknown placeholder"));
        }

        Ok(TileUrl {
            template: text.to_owned(),
            origin: url.origin().ascii_serialization(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fixed_origin_is_accepted() {
        let url: TileUrl = "https://T.example.com:8443/{z}/{x}/{y}.png?key=a;b"
            .parse()
            .unwrap();
        assert_eq!(url.origin, "https://t.example.com:8443");

        for text in [
            "https://{s}.example.com/{z}/{x}/{y}.png",
            "https://*.example.com/{z}/{x}/{y}.png",
            "https://a;script-src/{z}/{x}/{y}.png",
            "https://user@example.com/{z}/{x}/{y}.png",
            "https://example.com/{z}/{x}/{y}.png?key={key}",
            "https://example.com/tiles",
            "data:image/png,{z}{x}{y}",
        ] {
            assert!(text.parse::<TileUrl>().is_err(), "{text}");
        }
    }
}
