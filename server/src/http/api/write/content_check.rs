//! Rejects bodies that cannot be in the format of their route, by their headers or first bytes.

use http::{HeaderMap, header};
use ingest::rows::BYTE_ORDER_MARK;
use model::text::{EXCERPT_BYTES, truncate};

use crate::http::errors::api_error::ApiError;
use crate::http::request::header_str;

/// Rejects content types and charsets that cannot be line protocol. This is a denylist because most
/// clients send no type or a meaningless one (curl defaults to
/// `application/x-www-form-urlencoded`).
pub(super) fn check_content_type(headers: &HeaderMap) -> Result<(), ApiError> {
    let content_type = header_str(headers, &header::CONTENT_TYPE);
    // Fast path for the values that almost all clients send.
    if matches!(
        content_type,
        "" | "text/plain; charset=utf-8" | "application/x-www-form-urlencoded"
    ) {
        return Ok(());
    }

    let media_type = content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let other_formats = [
        "json",
        "protobuf",
        "grpc",
        "msgpack",
        "xml",
        "multipart/",
        "image/",
        "parquet",
        "avro",
    ];
    if other_formats.iter().any(|word| media_type.contains(word)) {
        return Err(ApiError::NotLineProtocol {
            description: format!(
                "a body of type '{}'",
                truncate(&media_type, EXCERPT_BYTES).to_owned()
            ),
        });
    }

    let charset = content_type
        .split(';')
        .skip(1)
        .filter_map(|parameter| parameter.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("charset"))
        .map_or("utf-8", |(_, value)| {
            value.trim().trim_matches(['"', '\'']).trim()
        });
    if ["utf-8", "utf8", "us-ascii", "ascii", ""]
        .iter()
        .any(|supported| charset.eq_ignore_ascii_case(supported))
    {
        Ok(())
    } else {
        Err(ApiError::UnsupportedCharset {
            charset: truncate(charset, EXCERPT_BYTES).to_owned(),
        })
    }
}

/// Rejects the successors of remote write 1.0. On a 415, vmagent falls back from zstd to Snappy.
pub(super) fn check_remote_write(headers: &HeaderMap) -> Result<(), ApiError> {
    let remedy = "send remote write 1.0, which is a prometheus.WriteRequest with snappy";
    check_header(headers, "content-encoding", remedy, |encoding| {
        matches!(encoding, "" | "snappy")
    })?;
    check_header(headers, "content-type", remedy, |media_type| {
        !media_type.contains("proto=") || media_type.contains("prometheus.writerequest")
    })
}

/// Passes the value of a header to `is_supported`, in lowercase. An absent header is empty.
fn check_header(
    headers: &HeaderMap,
    name: &'static str,
    remedy: &'static str,
    is_supported: fn(&str) -> bool,
) -> Result<(), ApiError> {
    let value = header_str(headers, &header::HeaderName::from_static(name));
    if is_supported(&value.to_ascii_lowercase()) {
        return Ok(());
    }
    Err(ApiError::UnsupportedVariant {
        name,
        value: truncate(value, EXCERPT_BYTES).to_owned(),
        remedy,
    })
}

/// Rejects a body that is evidently gzip, UTF-16 or JSON, regardless of its headers. A list of
/// parse errors would not reveal the actual mistake.
pub(super) fn check_body_format(body: &[u8]) -> Result<(), ApiError> {
    match body {
        [0x1f, 0x8b, ..] => {
            return Err(ApiError::NotLineProtocol {
                description: "gzip without the header 'Content-Encoding: gzip'".to_owned(),
            });
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            return Err(ApiError::UnsupportedCharset {
                charset: "utf-16".to_owned(),
            });
        }
        _ => {}
    }

    let start = body
        .strip_prefix(BYTE_ORDER_MARK)
        .unwrap_or(body)
        .trim_ascii_start();
    if !matches!(start.first(), Some(b'{' | b'[')) {
        return Ok(());
    }

    // `{` is a valid table name. Treat the body as JSON only if it starts with a complete value
    // that is followed by nothing or by more JSON.
    let mut values =
        serde_json::Deserializer::from_slice(start).into_iter::<serde::de::IgnoredAny>();
    let first_is_json = matches!(values.next(), Some(Ok(_)));
    let rest = start[values.byte_offset().min(start.len())..].trim_ascii_start();
    if first_is_json && matches!(rest.first(), None | Some(b'{' | b'[')) {
        return Err(ApiError::NotLineProtocol {
            description: "JSON".to_owned(),
        });
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn json_is_distinguished_from_line_protocol() {
        for json in [
            "{}",
            "[]",
            " \n{\"a\":1}",
            "[{\"values\":[1]}]",
            "{\"a\":1}\n{\"b\":2}\n",
            "\u{feff}{}",
        ] {
            assert!(check_body_format(json.as_bytes()).is_err(), "{json}");
        }
        for lines in [
            "",
            "cpu v=1",
            "{} v=1",
            "{\"a\":1} v=1",
            "[1],host=a v=1",
            "{",
            "\"{}\" v=1",
        ] {
            assert!(check_body_format(lines.as_bytes()).is_ok(), "{lines}");
        }
    }

    #[test]
    fn unsupported_content_types_are_rejected() {
        let check = |kind: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
            check_content_type(&headers)
        };

        for kind in [
            "text/plain; charset=utf-8",
            "application/octet-stream",
            "application/x-www-form-urlencoded",
            "",
        ] {
            assert!(check(kind).is_ok(), "{kind}");
        }
        for kind in [
            "text/plain; charset=UTF-8",
            "text/plain;charset=\"utf-8\"",
            "text/plain; format=flowed; Charset=us-ascii",
            "text/plain; charset=",
        ] {
            assert!(check(kind).is_ok(), "{kind}");
        }

        for kind in [
            "text/plain; charset=utf-16",
            "text/plain;format=flowed;charset=\"UTF-16\"",
            "text/plain; CHARSET=iso-8859-1",
        ] {
            assert!(
                matches!(check(kind), Err(ApiError::UnsupportedCharset { .. })),
                "{kind}"
            );
        }

        for kind in ["application/grpc", "application/grpc-web+proto"] {
            assert!(
                matches!(check(kind), Err(ApiError::NotLineProtocol { .. })),
                "{kind}"
            );
        }
        let error = check("Application/JSON; charset=utf-8").unwrap_err();
        assert_eq!(
            error.to_string(),
            "a body of type 'application/json' is not line protocol: send lines like \
             table,tag=value field=1.5 1700000000000000000"
        );
    }
}
