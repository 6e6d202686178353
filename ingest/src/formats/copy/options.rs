//! The options of a `COPY` statement, with PostgreSQL's defaults and rules.

/// The encoding of the rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Delimited text with backslash escapes.
    Text,
    /// Delimited text with quotes.
    Csv,
    /// Values in PostgreSQL's binary formats, each preceded by its length.
    Binary,
}

/// The role of the first line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Header {
    /// It is a row.
    Absent,
    /// It has the names of the columns.
    Present,
    /// It must have exactly the names of the columns.
    Match,
}

/// The columns that an option names. `*` stands for all.
#[derive(Clone, Debug, Default)]
pub struct ColumnSet(Vec<String>);

impl ColumnSet {
    /// Returns whether the option applies to the column `name`.
    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|listed| listed == name || listed == "*")
    }
}

/// The validated options of a statement.
#[derive(Clone, Debug)]
pub struct Options {
    /// The encoding of the rows.
    pub format: Format,
    /// The role of the first line.
    pub header: Header,
    /// The byte between the values of a row.
    pub delimiter: u8,
    /// The text that stands for NULL.
    pub null: String,
    /// The byte around a quoted value of CSV.
    pub quote: u8,
    /// The byte that precedes a quote, or itself, in a quoted value.
    pub escape: u8,
    /// The columns whose values are always quoted in the output.
    pub force_quote: ColumnSet,
    /// The columns in which the unquoted text for NULL is a value.
    pub force_not_null: ColumnSet,
    /// The columns in which the quoted text for NULL is NULL.
    pub force_null: ColumnSet,
}

/// An invalid or unsupported option.
#[derive(Debug, thiserror::Error)]
#[error("COPY option {name} {reason}")]
pub struct OptionError {
    name: String,
    reason: String,
}

fn invalid(name: &str, reason: impl Into<String>) -> OptionError {
    OptionError {
        name: name.to_ascii_uppercase(),
        reason: reason.into(),
    }
}

impl Options {
    /// Returns the defaults of `format`.
    pub fn new(format: Format) -> Options {
        let is_csv = format == Format::Csv;
        Options {
            format,
            header: Header::Absent,
            delimiter: if is_csv { b',' } else { b'\t' },
            null: (if is_csv { "" } else { "\\N" }).to_owned(),
            quote: b'"',
            escape: b'"',
            force_quote: ColumnSet::default(),
            force_not_null: ColumnSet::default(),
            force_null: ColumnSet::default(),
        }
    }

    /// Validates the options of `COPY FROM` if `is_input`, and else those of `COPY TO`. Each has a
    /// name in lower case, and its arguments.
    ///
    /// # Errors
    ///
    /// Fails if an option is unknown or repeated, or does not fit the format or the direction.
    pub fn parse(listed: &[(&str, &[String])], is_input: bool) -> Result<Options, OptionError> {
        let find = |wanted: &str| listed.iter().find(|(name, _)| *name == wanted);
        let format = find("format").map(|(_, arguments)| arguments.concat().to_ascii_lowercase());
        let mut options = Options::new(match format.as_deref() {
            None | Some("text") => Format::Text,
            Some("csv") => Format::Csv,
            Some("binary") => Format::Binary,
            Some(other) => {
                let reason = format!("does not support '{other}': use text, csv or binary");
                return Err(invalid("format", reason));
            }
        });

        for (position, &(name, arguments)) in listed.iter().enumerate() {
            if listed[..position].iter().any(|(other, _)| *other == name) {
                return Err(invalid(name, "is specified more than once"));
            }
            options.set(name, arguments, is_input)?;
        }
        if find("escape").is_none() {
            options.escape = options.quote;
        }

        options.ensure_unambiguous()?;
        Ok(options)
    }

    fn set(&mut self, name: &str, arguments: &[String], is_input: bool) -> Result<(), OptionError> {
        let value = arguments.concat();
        let byte = || match value.as_bytes() {
            &[byte] if byte != b'\n' && byte != b'\r' => Ok(byte),
            _ => Err(invalid(name, "must be one byte, and not a line break")),
        };
        let columns = || ColumnSet(arguments.to_vec());

        match name {
            // Freezing only concerns PostgreSQL's vacuum.
            "format" | "freeze" => {}
            "encoding" if value.replace('-', "").eq_ignore_ascii_case("utf8") => {}
            "encoding" => return Err(invalid(name, "supports only UTF8: convert the data")),
            "header" => self.header = parse_header(&value, self.format, is_input)?,
            "delimiter" | "null" if self.format == Format::Binary => {
                return Err(invalid(name, "does not apply to the binary format"));
            }
            "delimiter" => self.delimiter = byte()?,
            "null" => self.null.clone_from(&value),
            "quote" | "escape" | "force_quote" | "force_not_null" | "force_null"
                if self.format != Format::Csv =>
            {
                return Err(invalid(name, "applies only to the format csv"));
            }
            "quote" => self.quote = byte()?,
            "escape" => self.escape = byte()?,
            "force_quote" if is_input => return Err(invalid(name, "applies only to COPY TO")),
            "force_quote" => self.force_quote = columns(),
            "force_not_null" | "force_null" if !is_input => {
                return Err(invalid(name, "applies only to COPY FROM"));
            }
            "force_not_null" => self.force_not_null = columns(),
            "force_null" => self.force_null = columns(),
            _ => {
                let reason = "is not supported: use FORMAT, HEADER, DELIMITER, NULL, QUOTE, \
                              ESCAPE, FORCE_QUOTE, FORCE_NOT_NULL or FORCE_NULL";
                return Err(invalid(name, reason));
            }
        }
        Ok(())
    }

    /// Checks that the special bytes can be distinguished from each other and from escapes.
    fn ensure_unambiguous(&self) -> Result<(), OptionError> {
        let is_csv = self.format == Format::Csv;
        let is_reserved = if is_csv {
            self.delimiter == self.quote
        } else {
            matches!(self.delimiter, b'\\' | b'.' | b'a'..=b'z' | b'0'..=b'9')
        };
        if is_reserved {
            let reason = format!("cannot be '{}'", char::from(self.delimiter));
            return Err(invalid("delimiter", reason));
        }

        let is_special = |byte: u8| {
            [b'\n', b'\r', self.delimiter].contains(&byte) || (is_csv && byte == self.quote)
        };
        if self.null.bytes().any(is_special) {
            let reason = "must not contain the delimiter, the quote or a line break";
            return Err(invalid("null", reason));
        }
        Ok(())
    }

    /// Checks that the options name only columns among `names`.
    ///
    /// # Errors
    ///
    /// Names the first other column.
    pub fn check_columns(&self, names: &[&str]) -> Result<(), OptionError> {
        for (option, set) in [
            ("force_quote", &self.force_quote),
            ("force_not_null", &self.force_not_null),
            ("force_null", &self.force_null),
        ] {
            let is_unknown = |name: &&String| *name != "*" && !names.contains(&name.as_str());
            if let Some(name) = set.0.iter().find(is_unknown) {
                let reason = format!("names the column '{name}', which is not copied");
                return Err(invalid(option, reason));
            }
        }
        Ok(())
    }
}

fn parse_header(value: &str, format: Format, is_input: bool) -> Result<Header, OptionError> {
    match value.to_ascii_lowercase().as_str() {
        "false" | "off" | "0" => Ok(Header::Absent),
        _ if format == Format::Binary => {
            Err(invalid("header", "does not apply to the binary format"))
        }
        "" | "true" | "on" | "1" => Ok(Header::Present),
        "match" if is_input => Ok(Header::Match),
        _ => Err(invalid(
            "header",
            "must be true or false, or match in COPY FROM",
        )),
    }
}
