//! The head of a plain write, and how the next one of its connection is known by it.
//!
//! A head is plain if nothing in it bears on the connection or leaves a doubt about where the request ends (RFC 9112, 6.3 and 11.2): `POST` of
//! a path by HTTP/1.1, one `Content-Length` of digits, lines that end with CRLF, and no `Transfer-Encoding`, `Expect`, `Upgrade` or
//! `Connection` other than `keep-alive`. It is read by hyper's own parser. Nothing is refused here: what is not plain is not understood.

use http::{HeaderName, HeaderValue, Method, Request, header};

/// Bytes and headers of a plain head.
const HEAD_BYTES: usize = 4 << 10;
const HEADERS: usize = 32;
/// Bytes of a plain body. They are read before admission hears of them; hyper holds more of a head.
pub(super) const BODY_BYTES: usize = 64 << 10;
const LENGTH_DIGITS: usize = BODY_BYTES.ilog10() as usize + 1;

/// A plain head without the digits of its length.
#[derive(Debug)]
pub(super) struct Template {
    before: Box<[u8]>,
    behind: Box<[u8]>,
}

/// Bytes of a request's parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lengths {
    pub(super) head: usize,
    pub(super) body: usize,
}

impl Template {
    /// That of the request which `bytes` begin with, and what its head says; `None` unless all of it is there, and plain.
    pub(super) fn learn(bytes: &[u8]) -> Option<(Template, Request<()>)> {
        if !bytes.starts_with(b"POST /") {
            return None;
        }
        let mut headers = [httparse::EMPTY_HEADER; HEADERS];
        let mut parsed = httparse::Request::new(&mut headers);
        let httparse::Status::Complete(len) = parsed.parse(&bytes[..bytes.len().min(HEAD_BYTES)]).ok()? else { return None };
        let head = &bytes[..len];
        if parsed.version != Some(1) || head.windows(2).any(|pair| pair[1] == b'\n' && pair[0] != b'\r') {
            return None;
        }
        let mut request = Request::builder().method(Method::POST).uri(parsed.path?).body(()).ok()?;
        let mut length = None;
        for &httparse::Header { name, value } in &*parsed.headers {
            let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
            let is_plain = match name {
                header::CONTENT_LENGTH => length.replace(value).is_none() && !value.is_empty() && value.iter().all(u8::is_ascii_digit),
                header::CONNECTION => value.eq_ignore_ascii_case(b"keep-alive"),
                header::TRANSFER_ENCODING | header::EXPECT | header::UPGRADE => false,
                _ => true,
            };
            request.headers_mut().append(name, HeaderValue::from_bytes(value).ok().filter(|_| is_plain)?);
        }
        let digits = length?;
        let (before, rest) = head.split_at(digits.as_ptr().addr() - head.as_ptr().addr());
        Some((Template { before: before.into(), behind: rest[digits.len()..].into() }, request))
    }

    /// Those of the request which `bytes` begin with, if its head is this one byte for byte, with the length of a plain body.
    pub(super) fn lengths(&self, bytes: &[u8]) -> Option<Lengths> {
        let rest = bytes.strip_prefix(&*self.before)?;
        let (digits, rest) = rest.split_at(rest.iter().take(LENGTH_DIGITS).take_while(|byte| byte.is_ascii_digit()).count());
        let body = digits.iter().fold(0, |length, digit| length * 10 + usize::from(digit - b'0'));
        let head = self.before.len() + digits.len() + self.behind.len();
        (!digits.is_empty() && body <= BODY_BYTES && rest.starts_with(&self.behind)).then_some(Lengths { head, body })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "POST /write?db=d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\nConnection: Keep-Alive\r\n\r\n";

    fn lengths_of(text: &str) -> Option<Lengths> {
        Template::learn(text.as_bytes())?.0.lengths(text.as_bytes())
    }

    #[test]
    fn a_head_is_known_again_with_another_length_and_with_no_other_change() {
        let (template, request) = Template::learn(HEAD.as_bytes()).unwrap();
        assert_eq!((request.uri().query(), request.headers().len()), (Some("db=d"), 3));
        for (digits, body) in [("0", Some(0)), ("007", Some(7)), ("65536", Some(BODY_BYTES)), ("65537", None), ("000009", None), ("", None)]
        {
            let head = HEAD.replace('9', digits);
            let lengths = body.map(|body| Lengths { head: head.len(), body });
            assert_eq!(template.lengths(format!("{head}12 more").as_bytes()), lengths, "{digits}");
        }
        for at in 0..HEAD.len() {
            assert_eq!(template.lengths(&HEAD.as_bytes()[..at]), None, "cut at {at}");
            let mut other = HEAD.as_bytes().to_vec();
            other[at] ^= 0x40;
            assert_eq!(template.lengths(&other), None, "changed at {at}");
        }
    }

    #[test]
    fn a_head_that_bears_on_its_connection_or_leaves_a_doubt_is_not_plain() {
        assert_eq!(lengths_of(HEAD), Some(Lengths { head: HEAD.len(), body: 9 }));
        let (long, many) = (format!("X: {}\r\nHost", "x".repeat(HEAD_BYTES)), "X: x\r\n".repeat(HEADERS) + "Host");
        for (plain, other) in [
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
            assert_eq!(lengths_of(&HEAD.replace(plain, other)), None, "{other:?}");
        }
    }
}
