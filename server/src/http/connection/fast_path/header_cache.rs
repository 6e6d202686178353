//! Header template with which the fast path recognizes repeated requests on a connection.
//!
//! Headers qualify if they do not affect the connection and leave the request's length unambiguous
//! (RFC 9112, sections 6.3 and 11.2): an HTTP/1.1 `POST` to a path, exactly one all-digit
//! `Content-Length`, CRLF line endings, no `Transfer-Encoding`, `Expect` or `Upgrade`, and no
//! `Connection` other than `keep-alive`. A request with an `Origin` needs further response headers,
//! and does not qualify either.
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

/// Raw request headers, split around the values that may differ between requests.
#[derive(Debug)]
pub(super) struct HeaderTemplate {
    /// Each such value, after the bytes that precede it.
    parts: Vec<(Box<[u8]>, Variable)>,
    suffix: Box<[u8]>,
}

/// A header whose value may differ between requests.
#[derive(Clone, Copy, Debug)]
enum Variable {
    ContentLength,
    Authorization,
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
        let mut variables = Vec::new();
        for &httparse::Header { name, value } in &*parsed.headers {
            let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
            let is_single_value = !value.is_empty() && !request.headers().contains_key(&name);
            let is_supported = match name {
                header::CONTENT_LENGTH => {
                    variables.push((value, Variable::ContentLength));
                    is_single_value && value.iter().all(u8::is_ascii_digit)
                }
                header::AUTHORIZATION => {
                    variables.push((value, Variable::Authorization));
                    is_single_value
                }
                header::CONNECTION => value.eq_ignore_ascii_case(b"keep-alive"),
                header::TRANSFER_ENCODING | header::EXPECT | header::UPGRADE | header::ORIGIN => {
                    false
                }
                _ => true,
            };
            request.headers_mut().append(
                name,
                HeaderValue::from_bytes(value)
                    .ok()
                    .filter(|_| is_supported)?,
            );
        }

        let mut parts = Vec::new();
        let mut rest = header_bytes;
        for (value, variable) in variables {
            let start = value.as_ptr().addr() - rest.as_ptr().addr();
            parts.push((rest[..start].into(), variable));
            rest = &rest[start + value.len()..];
        }
        Some((
            HeaderTemplate {
                parts,
                suffix: rest.into(),
            },
            request,
        ))
    }

    /// Returns the lengths and the `Authorization` of the request at the start of `bytes`, if its
    /// other headers match this template exactly and its `Content-Length` is within the limit.
    ///
    /// The caller must check that a new `Authorization` is a valid header value.
    pub(super) fn match_request<'a>(&self, bytes: &'a [u8]) -> Option<(RequestLengths, &'a [u8])> {
        let mut rest = bytes;
        let mut digits = &bytes[..0];
        let mut authorization = &bytes[..0];
        for (prefix, variable) in &self.parts {
            rest = rest.strip_prefix(&**prefix)?;
            match variable {
                Variable::ContentLength => {
                    let limited = rest.iter().take(MAX_LENGTH_DIGITS);
                    (digits, rest) =
                        rest.split_at(limited.take_while(|byte| byte.is_ascii_digit()).count());
                }
                Variable::Authorization => {
                    let limited = &rest[..rest.len().min(MAX_HEADER_BYTES)];
                    (authorization, rest) = rest.split_at(memchr::memchr2(b'\r', b'\n', limited)?);
                }
            }
        }

        let headers = bytes.len() - rest.strip_prefix(&*self.suffix)?.len();
        let body = digits
            .iter()
            .fold(0, |length, digit| length * 10 + usize::from(digit - b'0'));
        (!digits.is_empty() && body <= MAX_BODY_BYTES)
            .then_some((RequestLengths { headers, body }, authorization))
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
            .map(|(lengths, _)| lengths)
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
                lengths.map(|lengths| (lengths, &b""[..])),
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
    fn another_token_matches_but_cannot_hide_a_header() {
        let with = |value: &str| {
            REQUEST_HEADERS.replace("Host", &format!("Authorization: {value}\r\nHost"))
        };
        let (template, _) = HeaderTemplate::parse(with("Bearer a").as_bytes()).unwrap();

        let other = with("Bearer other");
        let (lengths, authorization) = template.match_request(other.as_bytes()).unwrap();
        assert_eq!(
            (lengths.headers, authorization),
            (other.len(), &b"Bearer other"[..])
        );
        for line_break in ["\r\n", "\n", "\r"] {
            let smuggled = with(&format!("Bearer a{line_break}Transfer-Encoding: chunked"));
            assert_eq!(template.match_request(smuggled.as_bytes()), None);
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
