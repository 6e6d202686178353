//! Construction of request URIs from a user-supplied server address and a path.

use http::Uri;

use crate::error::SendError;

pub(crate) fn build_uri(url: &str, path: &str) -> Result<Uri, SendError> {
    let base = url.trim_end_matches('/');
    let base = if base.contains("://") {
        base.to_owned()
    } else {
        format!("http://{base}")
    };
    let invalid_url = || SendError::InvalidUrl {
        url: url.to_owned(),
    };
    let parsed: Uri = format!("{base}{path}").parse().map_err(|_| invalid_url())?;
    let is_supported = matches!(parsed.scheme_str(), Some("http" | "https"))
        && parsed.host().is_some_and(|host| !host.is_empty());
    is_supported.then_some(parsed).ok_or_else(invalid_url)
}

pub(crate) fn percent_encode(text: &str) -> String {
    text.bytes()
        .map(|b| match b {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => {
                (b as char).to_string()
            }
            b => format!("%{b:02X}"),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_with_and_without_scheme_are_accepted() {
        assert_eq!(
            build_uri("127.0.0.1:1", "/x").unwrap().to_string(),
            "http://127.0.0.1:1/x"
        );
        assert_eq!(
            build_uri("http://a:1/", "/x").unwrap().to_string(),
            "http://a:1/x"
        );
        assert!(build_uri("http://a b", "/x").is_err());
        assert_eq!(percent_encode("a b/ü"), "a%20b%2F%C3%BC");
    }
}
