//! Quotes or escapes the cells of CSV and of PostgreSQL's `COPY` text.

use arrow::datatypes::DataType;
use model::escape::is_padded;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

#[derive(Debug)]
enum Method {
    Quotes { quote: u8, escape: u8 },
    Backslashes,
}

/// Rewrites the cells that a reader would otherwise misread. A cell is first appended as it is,
/// because few need a change.
#[derive(Debug)]
pub struct Quoter {
    method: Method,
    is_special: [bool; 256],
    /// The texts that have another meaning without quotes, such as that of NULL.
    reserved: Vec<String>,
    /// A copy of the cell that is being rewritten.
    cell: Vec<u8>,
}

impl Quoter {
    /// Creates the quoter of CSV. It also quotes padded cells and the `reserved` texts.
    pub fn csv(delimiter: u8, quote: u8, escape: u8, reserved: Vec<String>) -> Quoter {
        let special = [delimiter, quote, b'\n', b'\r'];
        Quoter::new(Method::Quotes { quote, escape }, &special, reserved)
    }

    /// Creates the quoter of PostgreSQL's text format.
    pub fn backslashes(delimiter: u8) -> Quoter {
        let special = [delimiter, b'\\', 0x08, b'\t', b'\n', 0x0b, 0x0c, b'\r'];
        Quoter::new(Method::Backslashes, &special, Vec::new())
    }

    fn new(method: Method, special: &[u8], reserved: Vec<String>) -> Quoter {
        let mut is_special = [false; 256];
        for &byte in special {
            is_special[usize::from(byte)] = true;
        }
        Quoter {
            method,
            is_special,
            reserved,
            cell: Vec::new(),
        }
    }

    /// Returns whether a cell of this type can need a change. With the usual options, numbers,
    /// booleans and timestamps cannot.
    pub fn can_affect(&self, data_type: &DataType) -> bool {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.: ".contains(&byte);
        let looks_plain = |text: &String| !text.is_empty() && text.bytes().all(is_plain);
        !(data_type.is_numeric()
            || matches!(data_type, DataType::Boolean | DataType::Timestamp(..)))
            || (0..=u8::MAX).any(|byte| self.is_special[usize::from(byte)] && is_plain(byte))
            || self.reserved.iter().any(looks_plain)
    }

    /// Rewrites the cell `out[start..]` if it needs that.
    #[inline]
    pub fn protect(&mut self, out: &mut Vec<u8>, start: usize) {
        let cell = &out[start..];
        let is_ambiguous = match self.method {
            Method::Quotes { .. } => {
                is_padded(cell) || self.reserved.iter().any(|text| text.as_bytes() == cell)
            }
            Method::Backslashes => cell.starts_with(BYTE_ORDER_MARK),
        };
        if is_ambiguous || cell.iter().any(|&byte| self.is_special[usize::from(byte)]) {
            self.rewrite(out, start);
        }
    }

    /// Rewrites the cell `out[start..]` in any case.
    pub fn rewrite(&mut self, out: &mut Vec<u8>, start: usize) {
        self.cell.clear();
        self.cell.extend_from_slice(&out[start..]);
        out.truncate(start);

        if let Method::Quotes { quote, escape } = self.method {
            out.push(quote);
            for &byte in &self.cell {
                if byte == quote || byte == escape {
                    out.push(escape);
                }
                out.push(byte);
            }
            return out.push(quote);
        }

        // At the start of the data, the mark would not be read back.
        if self.cell.starts_with(BYTE_ORDER_MARK) {
            out.push(b'\\');
        }
        for &byte in &self.cell {
            match byte {
                0x08..=0x0d => out.extend([b'\\', b"btnvfr"[usize::from(byte - 0x08)]]),
                _ if self.is_special[usize::from(byte)] => out.extend([b'\\', byte]),
                _ => out.push(byte),
            }
        }
    }
}
