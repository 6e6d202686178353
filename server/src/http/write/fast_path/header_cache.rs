//! Header template with which the fast path recognizes repeated requests on a connection.
//!
//! Headers qualify if they do not affect the connection and leave the request's length unambiguous
//! (RFC 9112, sections 6.3 and 11.2): an HTTP/1.1 `POST` to a path, exactly one all-digit
//! `Content-Length`, CRLF line endings, no `Transfer-Encoding`, `Expect` or `Upgrade`, and no
//! `Connection` other than `keep-alive`.
//!
//! They are parsed with `httparse`, as in hyper. Nothing is rejected here; other requests simply do
//! not match.

use http::{HeaderName, HeaderValue, Method, Request, header};

/// Maximum size of the headers on the fast path. `MAX_HEADERS` limits their number.
const MAX_HEADER_BYTES: usize = 4 << 10;
const MAX_HEADERS: usize = 32;
/// Maximum body size on the fast path.
pub(super) const MAX_BODY_BYTES: usize = 4 << 20;
const MAX_LENGTH_DIGITS: usize = MAX_BODY_BYTES.ilog10() as usize + 1;

/// Raw request headers, split around the digits of `Content-Length`.
#[derive(Debug)]
pub(super) struct HeaderTemplate {
    prefix: Box<[u8]>,
    suffix: Box<[u8]>,
}

/// Sizes of a request's headers and body, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestLengths {
    pub(super) headers: usize,
    pub(super) body: usize,
}

impl HeaderTemplate {
    /// Parses the request at the start of `bytes` into a template and a bodiless request. Returns
    /// `None` if the headers are incomplete or do not qualify.
    pub(super) fn parse(bytes: &[u8]) -> Option<(HeaderTemplate, Request<()>)> {
        if !bytes.starts_with(b"POST /") {
            return None;
        }

        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut parsed = httparse::Request::new(&mut headers);
        let httparse::Status::Complete(len) = parsed
            .parse(&bytes[..bytes.len().min(MAX_HEADER_BYTES)])
            .ok()?
        else {
            return None;
        };

        let header_bytes = &bytes[..len];
        if parsed.version != Some(1)
            || header_bytes
                .windows(2)
                .any(|pair| pair[1] == b'\n' && pair[0] != b'\r')
        {
            return None;
        }

        let mut request = Request::builder()
            .method(Method::POST)
            .uri(parsed.path?)
            .body(())
            .ok()?;
        let mut length = None;
        for &httparse::Header { name, value } in &*parsed.headers {
            let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
            let is_supported = match name {
                header::CONTENT_LENGTH => {
                    length.replace(value).is_none()
                        && !value.is_empty()
                        && value.iter().all(u8::is_ascii_digit)
                }
                header::CONNECTION => value.eq_ignore_ascii_case(b"keep-alive"),
                header::TRANSFER_ENCODING | header::EXPECT | header::UPGRADE => false,
                _ => true,
            };
            request.headers_mut().append(
                name,
                HeaderValue::from_bytes(value)
                    .ok()
                    .filter(|_| is_supported)?,
            );
        }

        let digits = length?;
        let (prefix, rest) =
            header_bytes.split_at(digits.as_ptr().addr() - header_bytes.as_ptr().addr());
        Some((
            HeaderTemplate {
                prefix: prefix.into(),
                suffix: rest[digits.len()..].into(),
            },
            request,
        ))
    }

    /// Returns the lengths of the request at the start of `bytes` if its headers match this
    /// template exactly, apart from a `Content-Length` within the limit.
    pub(super) fn match_request(&self, bytes: &[u8]) -> Option<RequestLengths> {
        let rest = bytes.strip_prefix(&*self.prefix)?;
        let (digits, rest) = rest.split_at(
            rest.iter()
                .take(MAX_LENGTH_DIGITS)
                .take_while(|byte| byte.is_ascii_digit())
                .count(),
        );
        let body = digits
            .iter()
            .fold(0, |length, digit| length * 10 + usize::from(digit - b'0'));
        let headers = self.prefix.len() + digits.len() + self.suffix.len();
        (!digits.is_empty() && body <= MAX_BODY_BYTES && rest.starts_with(&self.suffix))
            .then_some(RequestLengths { headers, body })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST_HEADERS: &str = "POST /write?db=d HTTP/1.1\r\n\
         Host: localhost\r\n\
         Content-Length: 9\r\n\
         Connection: Keep-Alive\r\n\
         \r\n";

    fn lengths_of(text: &str) -> Option<RequestLengths> {
        HeaderTemplate::parse(text.as_bytes())?
            .0
            .match_request(text.as_bytes())
    }

    #[test]
    fn template_matches_only_if_nothing_but_content_length_differs() {
        let (template, request) = HeaderTemplate::parse(REQUEST_HEADERS.as_bytes()).unwrap();
        assert_eq!(
            (request.uri().query(), request.headers().len()),
            (Some("db=d"), 3)
        );

        for (digits, body) in [
            ("0", Some(0)),
            ("007", Some(7)),
            ("4194304", Some(MAX_BODY_BYTES)),
            ("4194305", None),
            ("00000009", None),
            ("", None),
        ] {
            let headers = REQUEST_HEADERS.replace('9', digits);
            let lengths = body.map(|body| RequestLengths {
                headers: headers.len(),
                body,
            });
            assert_eq!(
                template.match_request(format!("{headers}12 more").as_bytes()),
                lengths,
                "{digits}"
            );
        }

        for at in 0..REQUEST_HEADERS.len() {
            assert_eq!(
                template.match_request(&REQUEST_HEADERS.as_bytes()[..at]),
                None,
                "truncated at {at}"
            );
            let mut other = REQUEST_HEADERS.as_bytes().to_vec();
            other[at] ^= 0x40;
            assert_eq!(template.match_request(&other), None, "changed at {at}");
        }
    }

    #[test]
    fn ambiguous_or_connection_level_headers_do_not_qualify() {
        assert_eq!(
            lengths_of(REQUEST_HEADERS),
            Some(RequestLengths {
                headers: REQUEST_HEADERS.len(),
                body: 9
            })
        );

        let long = format!("X: {}\r\nHost", "x".repeat(MAX_HEADER_BYTES));
        let many = "X: x\r\n".repeat(MAX_HEADERS) + "Host";
        for (original, other) in [
            ("POST", "PUT"),
            ("POST", "\r\nPOST"),
            ("/write", "http://localhost/write"),
            ("1.1", "1.0"),
            ("Keep-Alive", "close"),
            ("Keep-Alive", "keep-alive, close"),
            ("Host", "Transfer-Encoding: chunked\r\nHost"),
            ("Host", "transfer-encoding: identity\r\nHost"),
            ("Host", "Expect: 100-continue\r\nHost"),
            ("Host", "Upgrade: h2c\r\nHost"),
            ("Host", "Content-Length: 9\r\nHost"),
            ("Host", &long),
            ("Host", &many),
            ("Content-Length: 9\r\n", ""),
            ("Length:", "Length :"),
            ("9", "+9"),
            ("9", "9, 9"),
            ("9", "9\r\n 9"),
            ("9", "18446744073709551625"),
            ("localhost\r\n", "localhost\n"),
            ("\r\n\r\n", "\r\n\n"),
            ("\r\n\r\n", "\r\n"),
        ] {
            assert_eq!(
                lengths_of(&REQUEST_HEADERS.replace(original, other)),
                None,
                "{other:?}"
            );
        }
    }
}
