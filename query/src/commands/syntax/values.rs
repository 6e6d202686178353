//! The cells of a `VALUES` list, read from its tokens without building a syntax tree.
//!
//! ```text
//! constant = NULL | TRUE | FALSE | [+ | -] number | 'text' | $name | (constant)
//!          | constant::type | CAST(constant AS type) | type 'text'
//! ```
//!
//! Any other cell is an expression, whose tokens are left to DataFusion's parser.

use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

/// Maximum number of tokens in a constant. It limits the recursion.
const MAX_CONSTANT_TOKENS: usize = 32;

/// One or more rows with the same number of cells.
pub(crate) struct ValuesList<'a> {
    /// Number of cells in a row. It is not 0.
    pub width: usize,
    /// The cells, row by row.
    pub cells: Vec<Cell<'a>>,
}

/// One value of a row.
pub(crate) struct Cell<'a> {
    pub tokens: &'a [TokenWithSpan],
    /// `None` for an expression.
    pub constant: Option<Constant<'a>>,
}

/// A literal or a parameter, with at most one type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Constant<'a> {
    pub operand: Operand<'a>,
    pub cast: Option<CastType>,
    /// Whether neither a sign nor parentheses are outermost. Only then does it take the type of its
    /// column.
    pub is_bare: bool,
}

/// A literal or a parameter as it is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operand<'a> {
    Null,
    Bool(bool),
    Number {
        digits: &'a str,
        is_negative: bool,
    },
    Text(&'a str),
    /// The name includes the `$`.
    Placeholder(&'a str),
}

/// The types that a constant can be cast to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CastType {
    SmallInt,
    Integer,
    BigInt,
    UnsignedBigInt,
    Real,
    Double,
    Boolean,
    Text,
    /// `VARCHAR(n)`, which truncates.
    Varchar(usize),
    Date,
    Timestamp,
    TimestampTz,
}

impl<'a> ValuesList<'a> {
    /// Parses `VALUES (…), …`. Returns `None` if `tokens` are any other query, or are invalid.
    pub(crate) fn parse(tokens: &'a [TokenWithSpan]) -> Option<ValuesList<'a>> {
        let (first, mut rest) = tokens.split_first()?;
        if keyword(first) != Keyword::VALUES {
            return None;
        }

        let mut cells = Vec::new();
        rest = parse_row(rest, &mut cells)?;
        let width = cells.len();
        while let [comma, row @ ..] = rest
            && comma.token == Token::Comma
        {
            let before = cells.len();
            rest = parse_row(row, &mut cells)?;
            if cells.len() != before + width {
                return None;
            }
        }

        let is_at_end = rest.iter().all(|token| token.token == Token::SemiColon);
        is_at_end.then_some(ValuesList { width, cells })
    }
}

/// Returns whether the statement with these `tokens` is an `INSERT` of constants.
pub(crate) fn inserts_constants(tokens: &[TokenWithSpan]) -> bool {
    let find = |wanted| tokens.iter().position(|token| keyword(token) == wanted);
    if tokens.first().map(keyword) != Some(Keyword::INSERT) || find(Keyword::SELECT).is_some() {
        return false;
    }

    let is_start = |pair: &[TokenWithSpan]| {
        keyword(&pair[0]) == Keyword::VALUES && pair[1].token == Token::LParen
    };
    let end = find(Keyword::ON).unwrap_or(tokens.len());
    let start = tokens[..end].windows(2).position(is_start);
    let list = start.and_then(|start| ValuesList::parse(&tokens[start..end]));
    list.is_some_and(|list| list.cells.iter().all(|cell| cell.constant.is_some()))
}

fn keyword(token: &TokenWithSpan) -> Keyword {
    match &token.token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    }
}

/// Appends the cells of the row at the start of `tokens`, and returns the tokens after it.
fn parse_row<'a>(
    tokens: &'a [TokenWithSpan],
    cells: &mut Vec<Cell<'a>>,
) -> Option<&'a [TokenWithSpan]> {
    if tokens.first()?.token != Token::LParen {
        return None;
    }

    let mut start = 1;
    let mut depth = 0_usize;
    for (position, token) in tokens.iter().enumerate().skip(1) {
        match token.token {
            Token::Comma | Token::RParen if depth == 0 => {
                let cell = Some(&tokens[start..position]).filter(|cell| !cell.is_empty())?;
                cells.push(Cell {
                    tokens: cell,
                    constant: parse_constant(cell),
                });
                start = position + 1;
                if matches!(token.token, Token::RParen) {
                    return Some(&tokens[start..]);
                }
            }
            Token::LParen | Token::LBracket | Token::LBrace => depth += 1,
            Token::RParen | Token::RBracket | Token::RBrace => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
    None
}

fn parse_constant(tokens: &[TokenWithSpan]) -> Option<Constant<'_>> {
    let is_sign = |token: &TokenWithSpan| matches!(token.token, Token::Minus | Token::Plus);
    match tokens {
        [only] => Some(Constant {
            operand: parse_operand(only)?,
            cast: None,
            is_bare: true,
        }),
        [sign, number] if is_sign(sign) => {
            let Operand::Number { digits, .. } = parse_operand(number)? else {
                return None;
            };
            let is_negative = sign.token == Token::Minus;
            Some(Constant {
                operand: Operand::Number {
                    digits,
                    is_negative,
                },
                cast: None,
                is_bare: false,
            })
        }
        // A cast binds more tightly than a sign.
        [first, ..] if is_sign(first) || tokens.len() > MAX_CONSTANT_TOKENS => None,
        _ if let Some((operand, cast)) = split_cast(tokens, |t| t.token == Token::DoubleColon) => {
            with_cast(operand, cast)
        }
        [open, inner @ .., close]
            if open.token == Token::LParen && close.token == Token::RParen =>
        {
            Some(Constant {
                is_bare: false,
                ..parse_constant(inner)?
            })
        }
        [name, open, inner @ .., close]
            if keyword(name) == Keyword::CAST
                && open.token == Token::LParen
                && close.token == Token::RParen =>
        {
            let (operand, cast) = split_cast(inner, |t| keyword(t) == Keyword::AS)?;
            with_cast(operand, cast)
        }
        [name @ .., text] if matches!(text.token, Token::SingleQuotedString(_)) => {
            match parse_type(name)? {
                cast @ (CastType::Date | CastType::Timestamp | CastType::TimestampTz) => {
                    with_cast(std::slice::from_ref(text), cast)
                }
                _ => None,
            }
        }
        _ => None,
    }
}

fn parse_operand(token: &TokenWithSpan) -> Option<Operand<'_>> {
    Some(match &token.token {
        Token::Number(digits, false) => Operand::Number {
            digits,
            is_negative: false,
        },
        Token::SingleQuotedString(text) => Operand::Text(text),
        Token::Placeholder(name) => Operand::Placeholder(name),
        Token::Word(word) => match word.keyword {
            Keyword::NULL => Operand::Null,
            Keyword::TRUE => Operand::Bool(true),
            Keyword::FALSE => Operand::Bool(false),
            _ => return None,
        },
        _ => return None,
    })
}

/// Splits `tokens` into an operand and the type after the last separator.
fn split_cast(
    tokens: &[TokenWithSpan],
    is_separator: fn(&TokenWithSpan) -> bool,
) -> Option<(&[TokenWithSpan], CastType)> {
    let separator = tokens.iter().rposition(is_separator)?;
    Some((&tokens[..separator], parse_type(&tokens[separator + 1..])?))
}

/// Parses the operand of a cast, which may have the same type already.
fn with_cast(operand: &[TokenWithSpan], cast: CastType) -> Option<Constant<'_>> {
    let inner = parse_constant(operand)?;
    inner
        .cast
        .is_none_or(|own| own == cast)
        .then_some(Constant {
            operand: inner.operand,
            cast: Some(cast),
            is_bare: true,
        })
}

fn parse_type(tokens: &[TokenWithSpan]) -> Option<CastType> {
    use Keyword as K;

    if let [name, open, length, close] = tokens
        && keyword(name) == K::VARCHAR
        && open.token == Token::LParen
        && close.token == Token::RParen
        && let Token::Number(digits, false) = &length.token
    {
        return digits.parse().ok().map(CastType::Varchar);
    }

    let mut buffer = [K::NoKeyword; 4];
    let words = buffer.get_mut(..tokens.len())?;
    for (word, token) in words.iter_mut().zip(tokens) {
        *word = keyword(token);
    }
    Some(match *words {
        [K::SMALLINT | K::INT2] => CastType::SmallInt,
        [K::INT | K::INTEGER | K::INT4] => CastType::Integer,
        [K::BIGINT | K::INT8] => CastType::BigInt,
        [K::BIGINT, K::UNSIGNED] => CastType::UnsignedBigInt,
        [K::REAL | K::FLOAT4] => CastType::Real,
        [K::FLOAT | K::FLOAT8 | K::DOUBLE] | [K::DOUBLE, K::PRECISION] => CastType::Double,
        [K::BOOL | K::BOOLEAN] => CastType::Boolean,
        [K::TEXT | K::VARCHAR] | [K::CHARACTER, K::VARYING] => CastType::Text,
        [K::DATE] => CastType::Date,
        [K::TIMESTAMP] | [K::TIMESTAMP, K::WITHOUT, K::TIME, K::ZONE] => CastType::Timestamp,
        [K::TIMESTAMPTZ] | [K::TIMESTAMP, K::WITH, K::TIME, K::ZONE] => CastType::TimestampTz,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use sql::limits::tokenize;

    use super::*;

    #[test]
    fn only_literals_with_one_type_are_constants() {
        let is_constant = |cell: &str| {
            let sql = format!("INSERT INTO t (values) VALUES (1), ({cell})");
            inserts_constants(&tokenize(&sql, 1_000).unwrap())
        };
        for cell in [
            "-1.5e3",
            "$1::VARCHAR(20)",
            "('1'::int4)",
            "CAST(-1 AS DOUBLE PRECISION)",
            "CAST($1 AS TIMESTAMPTZ)::TIMESTAMP WITH TIME ZONE",
            "DATE '2026-01-01'",
        ] {
            assert!(is_constant(cell), "{cell}");
        }
        for cell in [
            "",
            "1, 2",
            "now()",
            "-1::INT",
            "(1) + (2)",
            "1.5::INT::DOUBLE",
            "'a' 'b'",
            "\"true\"",
            "'{a}'::TEXT[]",
            "1) LIMIT (1",
        ] {
            assert!(!is_constant(cell), "{cell}");
        }
    }
}
