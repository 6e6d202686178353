//! Formats of a query result: the row formats that all commands share, line protocol and charts.

use clap::ValueEnum;
use clap::builder::PossibleValue;

use crate::output::format::OutputFormat;

/// Format in which a query result is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResultFormat {
    Rows(OutputFormat),
    Chart,
}

impl ResultFormat {
    pub(crate) const TABLE: ResultFormat = ResultFormat::Rows(OutputFormat::Table);

    /// Returns whether the result is drawn locally for a person to read.
    pub(super) fn is_rendered(self) -> bool {
        matches!(self, ResultFormat::TABLE | ResultFormat::Chart)
    }

    /// Returns whether the output is a binary file, which holds a single result.
    pub(super) fn is_binary(self) -> bool {
        matches!(
            self,
            ResultFormat::Rows(OutputFormat::Parquet | OutputFormat::Arrow)
        )
    }

    /// Returns the format to request from the server.
    pub(super) fn wire_format(self) -> OutputFormat {
        match self {
            ResultFormat::TABLE | ResultFormat::Chart => OutputFormat::Arrow,
            ResultFormat::Rows(format) => format,
        }
    }
}

impl ValueEnum for ResultFormat {
    fn value_variants<'a>() -> &'a [ResultFormat] {
        &[
            ResultFormat::TABLE,
            ResultFormat::Chart,
            ResultFormat::Rows(OutputFormat::Csv),
            ResultFormat::Rows(OutputFormat::Json),
            ResultFormat::Rows(OutputFormat::Jsonl),
            ResultFormat::Rows(OutputFormat::Parquet),
            ResultFormat::Rows(OutputFormat::Arrow),
            ResultFormat::Rows(OutputFormat::LineProtocol),
        ]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            ResultFormat::Rows(OutputFormat::LineProtocol) => {
                Some(PossibleValue::new("lp").help("Line protocol, for a query on one table"))
            }
            ResultFormat::Rows(format) => format.to_possible_value(),
            ResultFormat::Chart => Some(
                PossibleValue::new("chart").help("Line chart of each numeric column over time"),
            ),
        }
    }
}
