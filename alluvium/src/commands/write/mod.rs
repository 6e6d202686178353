//! `alluvium write`: imports line protocol, InfluxDB exports, CSV, workbooks, JSON and Parquet.
//!
//! The [`import`] crate reads and sends the input. Rejected records are printed with their file and
//! position. Ctrl-C or SIGTERM exits immediately and reports the records that were read but not
//! sent.

mod report;

use std::path::{Path, PathBuf};

use clap::Args;
use import::{
    ConstantTag, Decimal, Destination, Duplicates, Encoding, Importer, Input, Mapping,
    QuotedNumbers, ReadOptions, SendOptions, Structure, TimeFormat, TimeZone, parse_column_type,
    parse_start_time,
};
use model::schema::TIME_COLUMN;
use model::{ColumnType, DatabaseSchema, Timestamp};
use server::config::HumanDuration;

use self::report::Report;
use super::connection::ServerArgs;
use super::random_run_id;
use crate::exit::ExitError;
use crate::output::table::{TextTable, escape_control_chars};

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium write --db home points.lp more.lp.gz\n  \
    alluvium write influxdb-export.gz\n  \
    alluvium write --table air --tags room --time-column ts --dry-run air.csv\n  \
    alluvium write --table m --time-column Date,Hour --time-zone CET meter.csv\n  \
    alluvium write --table fridge --tag device_id={file} kitchen.csv freezer.csv\n  \
    alluvium write --db home --table phone phone.parquet\n  \
    zstdcat points.lp.zst | alluvium write --db home --precision s\n  \
    alluvium simulate --points 1000 --out - | alluvium write")]
pub(crate) struct WriteArgs {
    /// Files of line protocol, InfluxDB exports, CSV, .xlsx, NDJSON or Parquet, optionally
    /// gzip-compressed; reads standard input if omitted or -
    files: Vec<PathBuf>,

    /// Table for the formats that name none: CSV, .xlsx, NDJSON and Parquet
    #[arg(long, value_name = "NAME")]
    table: Option<String>,

    /// Column or key whose value is stored in the device tag; a record without it is rejected
    #[arg(long, value_name = "NAME")]
    device_key: Option<String>,

    /// Columns to store as tags, in addition to the device tag and the table's tags; repeatable
    /// [default: for a new table, the leading text columns of CSV and Parquet]
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    tags: Option<Vec<String>>,

    /// Tag for all rows; {file} in the value is the file's name without its extension; repeatable
    #[arg(long = "tag", value_name = "NAME=VALUE")]
    constant_tags: Vec<ConstantTag>,

    /// Number of the header's line in CSV or a sheet, or 0 if there is none [default: the line
    /// above the rows]
    #[arg(long, value_name = "N", requires_if("0", "columns"))]
    header_line: Option<u32>,

    /// Names of the columns of CSV or a sheet, which replace the header; an empty one is skipped
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    columns: Option<Vec<String>>,

    /// Names or numbers of the columns to leave out, or keys of JSON; repeatable
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    ignore: Vec<String>,

    /// Sheet of a workbook; needed if several have rows
    #[arg(long, value_name = "NAME")]
    sheet: Option<String>,

    /// Encoding of text that is not UTF-8 and has no byte order mark, such as windows-1252
    #[arg(long, value_name = "NAME")]
    encoding: Option<Encoding>,

    /// Column or key with the times; several, such as Date,Hour, are joined by a space [default:
    /// time or timestamp; in CSV and Parquet also a column of dates]
    #[arg(long, alias = "time-key", value_name = "NAME")]
    time_column: Option<String>,

    /// strftime pattern of the times, such as '%d/%m/%Y %H:%M', or excel for a spreadsheet's day
    /// numbers [default: ISO 8601, Unix times, or the date order that the file shows]
    #[arg(long, value_name = "PATTERN|excel", value_parser = parse_time_format)]
    time_format: Option<TimeFormatArg>,

    /// Zone of times without an offset, such as Europe/Vienna or +01:00 [default: the zone
    /// in the name of the time column, or UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    time_zone: Option<TimeZone>,

    /// Time from which the time column counts, such as 2026-03-01T12:00:00Z; its unit is that of
    /// --precision, or seconds
    #[arg(long, value_name = "TIME", conflicts_with_all = ["time_format", "arrival_time", "format"])]
    start_time: Option<String>,

    /// Give rows without a time their arrival time, instead of refusing the file
    #[arg(long, conflicts_with_all = ["time_column", "time_format"])]
    arrival_time: bool,

    /// Key of the JSON array whose elements are the rows; may pass through several arrays, as in
    /// data.metrics.data
    #[arg(long, value_name = "KEY")]
    records: Option<String>,

    /// Keys of JSON arrays whose elements are consecutive readings, and become a row each
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    samples: Vec<String>,

    /// Rate of the samples in hertz, or the key that holds it
    #[arg(long, value_name = "HZ|KEY", requires = "samples")]
    sample_rate: Option<String>,

    /// Type of a new column for numbers in quotes [default: text in JSON, number in CSV]
    #[arg(long, value_name = "number|text")]
    quoted_numbers: Option<QuotedNumbers>,

    /// Read JSON as SenML packs (RFC 8428)
    #[arg(long, value_name = "senml", value_parser = ["senml"], hide_possible_values = true)]
    format: Option<String>,

    /// Type of a new column: text, double, bigint, unsigned or boolean; repeatable
    #[arg(long = "type", value_name = "NAME=TYPE", value_parser = parse_column_type)]
    types: Vec<(String, ColumnType)>,

    /// Decimal separator of the CSV columns that do not show theirs, such as one with only 1,234
    #[arg(long, value_name = "point|comma", value_parser = parse_decimal)]
    decimal: Option<Decimal>,

    /// For rows of a file with the same tags and time: stop if their values differ, let the later
    /// value win, or store each a nanosecond after the other [default: reject]
    #[arg(long, value_name = "reject|overwrite|keep")]
    duplicates: Option<Duplicates>,

    /// Let rows without any tag replace other values, of an earlier file or of the table; makes
    /// overwrite the default of --duplicates
    #[arg(long)]
    overwrite: bool,

    /// Check the input and print its inferred schema, without storing anything
    #[arg(long)]
    dry_run: bool,

    /// Unit of numeric timestamps [default: ns for line protocol, otherwise auto]
    #[arg(long, value_name = "ns|us|ms|s|auto", value_parser = ["ns", "us", "ms", "s", "auto"])]
    precision: Option<String>,

    /// Maximum records per request; a partial batch is sent after one second [default: 5000; for
    /// Parquet, about 4 MiB]
    #[arg(long, value_name = "LINES", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    batch: Option<u32>,

    /// Compress request bodies with gzip
    #[arg(long)]
    gzip: bool,

    /// Maximum time to keep retrying a batch after transient errors
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    retry_timeout: HumanDuration,

    #[command(flatten)]
    server: ServerArgs,
}

/// The value of `--time-format`.
#[derive(Clone, Debug)]
enum TimeFormatArg {
    Excel,
    Pattern(TimeFormat),
}

pub(crate) async fn run(mut args: WriteArgs) -> anyhow::Result<()> {
    server::os::sys::disable_huge_pages();

    if args.files.is_empty() {
        args.files.push(PathBuf::from("-"));
    }

    // `--tags ''` turns the inference off.
    let has_explicit_tags = args.tags.is_some();
    let tags = args.tags.iter().flatten().map(|tag| tag.trim().to_owned());
    let mapping = Mapping {
        device_key: args.device_key,
        tags: tags.filter(|tag| !tag.is_empty()).collect(),
        allows_no_tags: true,
        time_key: args.time_column,
        time_format: match &args.time_format {
            Some(TimeFormatArg::Pattern(pattern)) => Some(pattern.clone()),
            Some(TimeFormatArg::Excel) | None => None,
        },
        time_zone: args.time_zone,
        records: args.records,
        samples: args.samples,
        sample_rate: args.sample_rate,
        duplicates: args
            .duplicates
            .or(args.overwrite.then_some(Duplicates::Overwrite)),
        quoted_numbers: args.quoted_numbers,
        is_senml: args.format.is_some(),
    };
    let now = Timestamp(super::now_ns());
    let start_time = args.start_time.map(|text| {
        parse_start_time(&text, &mapping, now).map_err(|error| {
            ExitError::Usage(format!(
                "invalid value '{text}' for '--start-time': {error}"
            ))
        })
    });
    let options = ReadOptions {
        start_time: start_time.transpose()?,
        precision: args.precision,
        table: args.table,
        mapping,
        has_explicit_tags,
        structure: Structure {
            encoding: args.encoding.unwrap_or_default(),
            sheet: args.sheet,
            header_line: args.header_line.map(u64::from),
            columns: args.columns.as_deref().map(trim_names),
            ignored: trim_names(&args.ignore),
            constant_tags: args.constant_tags,
        },
        allows_overwrite: args.overwrite || args.duplicates == Some(Duplicates::Overwrite),
        decimal: args.decimal,
        types: args.types,
        has_day_numbers: matches!(args.time_format, Some(TimeFormatArg::Excel)),
        allows_arrival_time: args.arrival_time,
        now,
        batch_records: args.batch.map(|records| records as usize),
    };
    let destination = if args.dry_run {
        Destination::DryRun
    } else {
        Destination::Server(SendOptions {
            use_gzip: args.gzip,
            retry_timeout: args.retry_timeout.0,
            run_id: random_run_id(),
        })
    };

    let client = args.server.client()?;
    let mut report = Report::new(&args.files);
    let bar = report.bar.clone();
    let on_bytes_read = move |bytes| bar.set_position(bytes);
    let mut importer = Importer::new(client, options, destination, on_bytes_read);

    let to_input = |path: &PathBuf| {
        if path == Path::new("-") {
            Input::Stdin
        } else {
            Input::File(path.clone())
        }
    };
    let inputs: Vec<Input> = args.files.iter().map(to_input).collect();
    let result = super::interruptible(async {
        importer.check_inputs(&inputs).await?;
        for input in &inputs {
            importer
                .import(input, |event| report.show(input, event))
                .await?;
        }
        anyhow::Ok(())
    })
    .await;
    report.bar.finish_and_clear();

    if !args.dry_run {
        return report.finish(importer.counts(), result);
    }
    result?;
    print_schemas(&importer.dry_run_schemas())?;
    report.finish_dry_run(importer.counts())
}

fn trim_names(names: &[String]) -> Vec<String> {
    names.iter().map(|name| name.trim().to_owned()).collect()
}

fn parse_time_format(text: &str) -> Result<TimeFormatArg, String> {
    if text.eq_ignore_ascii_case("excel") {
        return Ok(TimeFormatArg::Excel);
    }
    text.parse().map(TimeFormatArg::Pattern)
}

fn parse_decimal(text: &str) -> Result<Decimal, &'static str> {
    match text {
        "point" | "dot" | "." => Ok(Decimal::Point),
        "comma" | "," => Ok(Decimal::Comma),
        _ => Err("use point or comma"),
    }
}

/// Prints all columns to stdout.
fn print_schemas(databases: &[&DatabaseSchema]) -> std::io::Result<()> {
    let mut rows = Vec::new();
    for database in databases {
        for table in database.tables.values() {
            let columns = table
                .tags()
                .into_iter()
                .chain(table.fields())
                .map(|column| (&*column.name, column.kind.name()));
            let time = (!table.is_attribute_table).then_some((TIME_COLUMN, "timestamp"));
            for (name, kind) in time.into_iter().chain(columns) {
                let row = [&*database.name, &*table.name, name, kind];
                rows.push(row.map(escape_control_chars).to_vec());
            }
        }
    }

    let table = TextTable::from_strings(&["database", "table", "column", "type"], rows);
    table.render(&mut std::io::stdout().lock(), None)
}
