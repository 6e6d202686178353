//! Construction of request URIs from a user-supplied server address.

use http::Uri;

use crate::error::Error;

/// Builds the URI of `path` on the server at `url`, with `parameters` as its query string. The
/// scheme and a trailing slash are optional in `url`.
///
/// # Errors
///
/// Returns [`Error::InvalidUrl`] if `url` is not a valid HTTP or HTTPS address.
pub fn build_uri(url: &str, path: &str, parameters: &[(&str, &str)]) -> Result<Uri, Error> {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    let separator = if query.is_empty() { "" } else { "?" };
    let uri = format!("{}{path}{separator}{query}", normalize_base_url(url)?);
    uri.parse::<Uri>().map_err(|error| Error::InvalidUrl {
        url: url.to_owned(),
        reason: error.to_string(),
    })
}

/// Normalizes a user-supplied URL to `scheme://host:port[/path]`. The scheme and a trailing slash
/// are optional in the input.
pub(crate) fn normalize_base_url(url: &str) -> Result<String, Error> {
    let invalid_url = |reason: &str| Error::InvalidUrl {
        url: url.to_owned(),
        reason: reason.to_owned(),
    };
    let with_scheme = if url.contains("://") {
        url.to_owned()
    } else {
        format!("http://{url}")
    };
    let uri: Uri = with_scheme
        .parse()
        .map_err(|e| invalid_url(&format!("{e}")))?;

    let scheme = uri
        .scheme_str()
        .filter(|s| matches!(*s, "http" | "https"))
        .ok_or_else(|| invalid_url("only http and https are supported"))?;
    let authority = uri
        .authority()
        .filter(|a| !a.host().is_empty())
        .ok_or_else(|| invalid_url("missing host"))?;

    // The connector would ignore an invalid port and connect to port 80.
    if authority.port().is_none() && !authority.as_str().ends_with(authority.host()) {
        return Err(invalid_url(
            "the port must be an integer between 0 and 65535",
        ));
    }

    // Drop any user information, which reqwest would send as a second `Authorization` header.
    let address = authority.as_str().rsplit('@').next().unwrap_or_default();
    Ok(format!(
        "{scheme}://{address}{}",
        uri.path().trim_end_matches('/')
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_is_normalized() {
        for (input, base_url) in [
            ("http://127.0.0.1:2558", "http://127.0.0.1:2558"),
            ("localhost:2558/", "http://localhost:2558"),
            ("http://user:secret@a:1", "http://a:1"),
            ("[::1]:2558", "http://[::1]:2558"),
            ("http://proxy/alluvium/", "http://proxy/alluvium"),
            ("https://proxy:443", "https://proxy:443"),
        ] {
            assert_eq!(normalize_base_url(input).unwrap(), base_url);
        }
        for invalid_url in [
            "",
            "http://",
            "ftp://x",
            "a b",
            "127.0.0.1:99999",
            "[::1]:x",
        ] {
            assert!(normalize_base_url(invalid_url).is_err(), "{invalid_url:?}");
        }
    }

    #[test]
    fn path_and_encoded_parameters_are_appended() {
        assert_eq!(
            build_uri("127.0.0.1:1", "/x", &[]).unwrap(),
            "http://127.0.0.1:1/x"
        );
        assert_eq!(
            build_uri("http://a:1/", "/x", &[("db", "a b/ü")]).unwrap(),
            "http://a:1/x?db=a+b%2F%C3%BC"
        );
        assert!(build_uri("http://a b", "/x", &[]).is_err());
    }
}
