//! Splits SQL text into statements at each `;` outside strings, quoted identifiers and comments.

/// Returns the statements of a script without their `;`. Parts that contain only comments and
/// whitespace are skipped.
pub(super) fn split(script: &str) -> Vec<&str> {
    let mut statements = Vec::new();
    let mut start = 0;
    let terminator_offsets = terminator_offsets(script);
    for end in terminator_offsets.into_iter().chain([script.len()]) {
        let statement = script[start..end].trim();
        if has_tokens(statement) {
            statements.push(statement);
        }
        start = (end + 1).min(script.len());
    }
    statements
}

/// Returns whether `text` ends with a terminated statement, so that Enter should run it.
pub(super) fn is_complete(text: &str) -> bool {
    let after_last = terminator_offsets(text).last().map_or(0, |end| end + 1);
    after_last > 0 && !has_tokens(&text[after_last..])
}

/// Splits shell input into meta-command lines and the SQL between them.
pub(super) fn split_shell_input(mut text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while let Some(offset) = find_meta_command(text) {
        let (command, rest) = text[offset..]
            .split_once('\n')
            .unwrap_or((&text[offset..], ""));
        parts.extend([&text[..offset], command]);
        text = rest;
    }
    parts
        .into_iter()
        .chain([text])
        .map(str::trim)
        .filter(|part| has_tokens(part))
        .collect()
}

/// Returns the offset of the first `\` that appears at the start of a statement.
fn find_meta_command(text: &str) -> Option<usize> {
    let mut scanner = Scanner {
        bytes: text.as_bytes(),
        offset: 0,
    };
    let mut code_bytes = std::iter::from_fn(|| scanner.next_code_byte())
        .filter(|(_, byte)| !byte.is_ascii_whitespace());
    let mut previous = b';';
    code_bytes
        .find(|&(_, byte)| std::mem::replace(&mut previous, byte) == b';' && byte == b'\\')
        .map(|(offset, _)| offset)
}

/// Returns the offsets of the semicolons that terminate statements.
fn terminator_offsets(text: &str) -> Vec<usize> {
    let mut terminator_offsets = Vec::new();
    let mut scanner = Scanner {
        bytes: text.as_bytes(),
        offset: 0,
    };
    while let Some((offset, byte)) = scanner.next_code_byte() {
        if byte == b';' {
            terminator_offsets.push(offset);
        }
    }
    terminator_offsets
}

fn has_tokens(text: &str) -> bool {
    let mut scanner = Scanner {
        bytes: text.as_bytes(),
        offset: 0,
    };
    std::iter::from_fn(|| scanner.next_code_byte()).any(|(_, byte)| !byte.is_ascii_whitespace())
}

/// Iterates over the bytes outside comments. A string or quoted identifier yields only its opening
/// quote.
///
/// An unterminated comment yields its first byte. It may have swallowed statements, so it must be
/// sent to the server, which reports the error.
struct Scanner<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Scanner<'a> {
    fn next_code_byte(&mut self) -> Option<(usize, u8)> {
        loop {
            let offset = self.offset;
            let byte = *self.bytes.get(offset)?;
            self.offset += 1;
            match (byte, self.bytes.get(self.offset)) {
                (b'\'', _) if self.is_escape_string(offset) => {
                    self.skip_escape_string();
                    return Some((offset, byte));
                }
                (b'\'' | b'"' | b'`', _) => {
                    // A doubled quote is scanned as a close and a reopen, which has the same
                    // effect.
                    self.skip_past(&[byte]);
                    return Some((offset, byte));
                }
                (b'$', _) => {
                    if let Some(quote) = self.dollar_quote(offset) {
                        self.offset += quote.len() - 1;
                        self.skip_past(quote);
                    }
                    return Some((offset, byte));
                }
                (b'-', Some(b'-')) => self.skip_past(b"\n"),
                (b'/', Some(b'*')) => {
                    if !self.skip_comment() {
                        return Some((offset, byte));
                    }
                }
                _ => return Some((offset, byte)),
            }
        }
    }

    /// Returns whether the quote at `offset` starts an escape string such as `E'it\'s'`.
    fn is_escape_string(&self, offset: usize) -> bool {
        match self.bytes[..offset] {
            [.., previous, b'e' | b'E'] => !previous.is_ascii_alphanumeric() && previous != b'_',
            [b'e' | b'E'] => true,
            _ => false,
        }
    }

    /// Returns the `$$` or `$tag$` delimiter at `offset`, if one starts a string there. A `$`
    /// inside an identifier and a parameter such as `$1` do not.
    fn dollar_quote(&self, offset: usize) -> Option<&'a [u8]> {
        let is_identifier_byte =
            |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii();
        if self.bytes[..offset]
            .last()
            .is_some_and(|&previous| is_identifier_byte(previous) || b"$@#".contains(&previous))
        {
            return None;
        }
        let tag = self.bytes[offset + 1..]
            .iter()
            .take_while(|byte| is_identifier_byte(**byte))
            .count();
        let quote = self.bytes.get(offset..=offset + 1 + tag)?;
        quote.ends_with(b"$").then_some(quote)
    }

    fn skip_escape_string(&mut self) {
        loop {
            match self.bytes.get(self.offset..) {
                Some([b'\\', _, ..] | [b'\'', b'\'', ..]) => self.offset += 2,
                Some([b'\'', ..]) => return self.offset += 1,
                Some([_, ..]) => self.offset += 1,
                _ => return,
            }
        }
    }

    /// Skips a possibly nested block comment, starting at the second byte of `/*`. Returns whether
    /// the comment is terminated.
    fn skip_comment(&mut self) -> bool {
        self.offset += 1;
        let mut depth = 1;
        while depth > 0 {
            let step = match self.bytes.get(self.offset..) {
                Some([b'*', b'/', ..]) => {
                    depth -= 1;
                    2
                }
                Some([b'/', b'*', ..]) => {
                    depth += 1;
                    2
                }
                Some([_, ..]) => 1,
                _ => return false,
            };
            self.offset += step;
        }
        true
    }

    fn skip_past(&mut self, end: &[u8]) {
        let position = self.bytes[self.offset..]
            .windows(end.len())
            .position(|window| window == end);
        self.offset = position.map_or(self.bytes.len(), |p| self.offset + p + end.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_command_ends_at_newline_and_never_starts_inside_a_statement() {
        let pasted = "\\c it's\nSELECT ';\n\\q'; -- \\x\n\\d\nSELECT\n\\l";
        assert_eq!(
            split_shell_input(pasted),
            ["\\c it's", "SELECT ';\n\\q'; -- \\x", "\\d", "SELECT\n\\l"]
        );
    }

    #[test]
    fn script_is_split_at_terminating_semicolons() {
        for (script, statements) in [
            ("", vec![]),
            (" ;; -- nothing\n;", vec![]),
            ("SELECT 1", vec!["SELECT 1"]),
            ("SELECT 1; SELECT 2;\n", vec!["SELECT 1", "SELECT 2"]),
            (
                "SELECT ';', 'it''s;', \"a;b\"; x",
                vec!["SELECT ';', 'it''s;', \"a;b\"", "x"],
            ),
            ("SELECT 1 -- a; b\n; y", vec!["SELECT 1 -- a; b", "y"]),
            ("SELECT /* ; */ 1;", vec!["SELECT /* ; */ 1"]),
            (
                "SELECT 1 /* a /* b; */ ; */ x; y",
                vec!["SELECT 1 /* a /* b; */ ; */ x", "y"],
            ),
            (
                r"SELECT E'it\'s; x' a; e'\\'; name'\'; x",
                vec![r"SELECT E'it\'s; x' a", r"e'\\'", r"name'\'", "x"],
            ),
            (r"E'a''b\'; c'; x", vec![r"E'a''b\'; c'", "x"]),
            (r"E'\", vec![r"E'\"]),
            ("SELECT $$a;b$$ AS z; x", vec!["SELECT $$a;b$$ AS z", "x"]),
            ("SELECT $ö1$a;$$;$ö1$; x", vec!["SELECT $ö1$a;$$;$ö1$", "x"]),
            (
                "SELECT $1; SELECT a$$; x",
                vec!["SELECT $1", "SELECT a$$", "x"],
            ),
            ("SELECT 1 AS `a;b`; x", vec!["SELECT 1 AS `a;b`", "x"]),
            ("x; /* oops\ny;", vec!["x", "/* oops\ny;"]),
            ("SELECT $$a;", vec!["SELECT $$a;"]),
        ] {
            assert_eq!(split(script), statements, "{script:?}");
        }
    }

    #[test]
    fn only_terminated_statements_are_complete() {
        for (text, complete) in [
            ("SELECT 1", false),
            ("SELECT 1;", true),
            ("SELECT 1; -- done", true),
            ("SELECT ';", false),
            ("SELECT 1; SELECT", false),
            ("-- x;", false),
            ("/* x;", false),
        ] {
            assert_eq!(is_complete(text), complete, "{text:?}");
        }
    }
}
