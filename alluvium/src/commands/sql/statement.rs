//! Where a statement ends: at a `;` that is not inside a string, a name or a comment.

/// The statements of a script without their `;`; comments and blanks alone are none.
pub(super) fn split(script: &str) -> Vec<&str> {
    let mut statements = Vec::new();
    let mut start = 0;
    let ends = ends(script);
    for end in ends.into_iter().chain([script.len()]) {
        let statement = script[start..end].trim();
        if has_words(statement) {
            statements.push(statement);
        }
        start = (end + 1).min(script.len());
    }
    statements
}

/// Whether the text ends with a finished statement, so that Enter means "run it".
pub(super) fn is_complete(text: &str) -> bool {
    let after_last = ends(text).last().map_or(0, |end| end + 1);
    after_last > 0 && !has_words(&text[after_last..])
}

/// What was typed or pasted into the shell, as the lines that are its own commands and the SQL between them.
pub(super) fn commands_and_sql(mut text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    while let Some(at) = first_command(text) {
        let (command, rest) = text[at..].split_once('\n').unwrap_or((&text[at..], ""));
        parts.extend([&text[..at], command]);
        text = rest;
    }
    parts.into_iter().chain([text]).map(str::trim).filter(|part| has_words(part)).collect()
}

/// The first `\` that stands where a statement could begin.
fn first_command(text: &str) -> Option<usize> {
    let mut scanner = Scanner { bytes: text.as_bytes(), at: 0 };
    let mut words = std::iter::from_fn(|| scanner.next_plain()).filter(|(_, byte)| !byte.is_ascii_whitespace());
    let mut before = b';';
    words.find(|&(_, byte)| std::mem::replace(&mut before, byte) == b';' && byte == b'\\').map(|(at, _)| at)
}

/// Positions of the `;` that end statements.
fn ends(text: &str) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut scanner = Scanner { bytes: text.as_bytes(), at: 0 };
    while let Some((at, byte)) = scanner.next_plain() {
        if byte == b';' {
            ends.push(at);
        }
    }
    ends
}

fn has_words(text: &str) -> bool {
    let mut scanner = Scanner { bytes: text.as_bytes(), at: 0 };
    std::iter::from_fn(|| scanner.next_plain()).any(|(_, byte)| !byte.is_ascii_whitespace())
}

/// Walks over the bytes outside of comments; a string or a quoted name counts as its opening quote. A comment that never
/// ends counts too: it has swallowed statements, and the server is to say so.
struct Scanner<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Scanner<'a> {
    fn next_plain(&mut self) -> Option<(usize, u8)> {
        loop {
            let at = self.at;
            let byte = *self.bytes.get(at)?;
            self.at += 1;
            match (byte, self.bytes.get(self.at)) {
                (b'\'', _) if self.is_escaped(at) => {
                    self.skip_escaped();
                    return Some((at, byte));
                }
                (b'\'' | b'"' | b'`', _) => {
                    // A doubled quote inside closes and opens again, which comes to the same.
                    self.skip_past(&[byte]);
                    return Some((at, byte));
                }
                (b'$', _) => {
                    if let Some(quote) = self.dollar_quote(at) {
                        self.at += quote.len() - 1;
                        self.skip_past(quote);
                    }
                    return Some((at, byte));
                }
                (b'-', Some(b'-')) => self.skip_past(b"\n"),
                (b'/', Some(b'*')) => {
                    if !self.skip_comment() {
                        return Some((at, byte));
                    }
                }
                _ => return Some((at, byte)),
            }
        }
    }

    /// Whether the quote at `at` begins a string with escapes: `E'it\'s'`.
    fn is_escaped(&self, at: usize) -> bool {
        match self.bytes[..at] {
            [.., before, b'e' | b'E'] => !before.is_ascii_alphanumeric() && before != b'_',
            [b'e' | b'E'] => true,
            _ => false,
        }
    }

    /// The `$$` or `$tag$` at `at` that begins a string: in a name a `$` is a letter, and `$1` is a parameter.
    fn dollar_quote(&self, at: usize) -> Option<&'a [u8]> {
        let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii();
        if self.bytes[..at].last().is_some_and(|&before| is_letter(before) || b"$@#".contains(&before)) {
            return None;
        }
        let tag = self.bytes[at + 1..].iter().take_while(|byte| is_letter(**byte)).count();
        let quote = self.bytes.get(at..=at + 1 + tag)?;
        quote.ends_with(b"$").then_some(quote)
    }

    fn skip_escaped(&mut self) {
        loop {
            match self.bytes.get(self.at..) {
                Some([b'\\', _, ..] | [b'\'', b'\'', ..]) => self.at += 2,
                Some([b'\'', ..]) => return self.at += 1,
                Some([_, ..]) => self.at += 1,
                _ => return,
            }
        }
    }

    /// From the second byte of `/*` to behind the end of the comment, which may have others inside; whether it has an end.
    fn skip_comment(&mut self) -> bool {
        self.at += 1;
        let mut depth = 1;
        while depth > 0 {
            let step = match self.bytes.get(self.at..) {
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
            self.at += step;
        }
        true
    }

    fn skip_past(&mut self, end: &[u8]) {
        let found = self.bytes[self.at..].windows(end.len()).position(|window| window == end);
        self.at = found.map_or(self.bytes.len(), |p| self.at + p + end.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_ends_with_its_line_and_begins_in_no_statement() {
        let pasted = "\\c it's\nSELECT ';\n\\q'; -- \\x\n\\d\nSELECT\n\\l";
        assert_eq!(commands_and_sql(pasted), ["\\c it's", "SELECT ';\n\\q'; -- \\x", "\\d", "SELECT\n\\l"]);
    }

    #[test]
    fn a_script_is_cut_at_the_semicolons_that_end_statements() {
        for (script, statements) in [
            ("", vec![]),
            (" ;; -- nothing\n;", vec![]),
            ("SELECT 1", vec!["SELECT 1"]),
            ("SELECT 1; SELECT 2;\n", vec!["SELECT 1", "SELECT 2"]),
            ("SELECT ';', 'it''s;', \"a;b\"; x", vec!["SELECT ';', 'it''s;', \"a;b\"", "x"]),
            ("SELECT 1 -- a; b\n; y", vec!["SELECT 1 -- a; b", "y"]),
            ("SELECT /* ; */ 1;", vec!["SELECT /* ; */ 1"]),
            ("SELECT 1 /* a /* b; */ ; */ x; y", vec!["SELECT 1 /* a /* b; */ ; */ x", "y"]),
            (r"SELECT E'it\'s; x' a; e'\\'; name'\'; x", vec![r"SELECT E'it\'s; x' a", r"e'\\'", r"name'\'", "x"]),
            (r"E'a''b\'; c'; x", vec![r"E'a''b\'; c'", "x"]),
            (r"E'\", vec![r"E'\"]),
            ("SELECT $$a;b$$ AS z; x", vec!["SELECT $$a;b$$ AS z", "x"]),
            ("SELECT $ö1$a;$$;$ö1$; x", vec!["SELECT $ö1$a;$$;$ö1$", "x"]),
            ("SELECT $1; SELECT a$$; x", vec!["SELECT $1", "SELECT a$$", "x"]),
            ("SELECT 1 AS `a;b`; x", vec!["SELECT 1 AS `a;b`", "x"]),
            ("x; /* oops\ny;", vec!["x", "/* oops\ny;"]),
            ("SELECT $$a;", vec!["SELECT $$a;"]),
        ] {
            assert_eq!(split(script), statements, "{script:?}");
        }
    }

    #[test]
    fn enter_runs_only_a_finished_statement() {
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
