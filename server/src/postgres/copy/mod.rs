//! `COPY … FROM STDIN` and `COPY … TO STDOUT` ("COPY Operations" in PostgreSQL's manual).
//!
//! | Module | Responsibility |
//! |---|---|
//! | `input` | passes the client's data to the statement |
//! | `output` | sends the rows of a query in the format of `COPY` |

mod input;
mod output;

use ingest::formats::copy::{Format, OptionError, Options};
use query::client_session::{Bound, CopyStatement, PreparedStatement};

pub(super) use self::input::{DataRequests, watch_client};
use super::connection::Connection;
use super::error::{FEATURE_NOT_SUPPORTED, PgError, Result};

impl From<OptionError> for PgError {
    fn from(error: OptionError) -> PgError {
        PgError::new(FEATURE_NOT_SUPPORTED, error.to_string())
    }
}

impl Connection {
    /// Executes `statement`, which is `copy`.
    pub(super) async fn copy(
        &mut self,
        copy: &CopyStatement,
        statement: &PreparedStatement,
        bound: &Bound,
    ) -> Result<()> {
        let listed: Vec<(&str, &[String])> = copy
            .options
            .iter()
            .map(|option| (option.name.as_str(), option.arguments.as_slice()))
            .collect();
        let options = Options::parse(&listed, copy.is_input)?;
        self.ensure_allowed_in_transaction(statement)?;

        let rows = if copy.is_input {
            self.copy_in(options, copy.is_whole_table(), bound).await?
        } else {
            let results = self
                .session
                .copy_out(copy, bound)
                .await
                .map_err(|error| PgError::in_statement(error, statement))?;
            self.copy_out(&options, results).await?
        };
        self.send_complete(&format!("COPY {rows}"))
    }
}

/// Returns the format code of the data and of each of its columns.
fn format_code(options: &Options) -> i8 {
    (options.format == Format::Binary).into()
}
