//! Logging to stderr and the `/metrics` endpoint.
//!
//! Logs are human-readable text or one JSON object per line. Each line is written by the thread that
//! logs it. A queue in between would have to drop lines, including those of the audit log.
//!
//! All crates register their metrics in one [`Registry`], which `GET /metrics` serves. Process
//! metrics are read on each scrape.

pub(crate) mod ingest_history;
pub mod otlp;
pub(crate) mod shard_metrics;

use std::fmt::Write as _;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse;
use axum::routing::get;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::otlp::TraceExporter;
use crate::os;

/// Log output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

/// Error initializing logging.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// The filter cannot be parsed.
    #[error("invalid log filter '{filter}': {reason}")]
    InvalidFilter {
        /// The filter.
        filter: String,
        /// The cause, with an example of a valid filter.
        reason: String,
    },
    /// The subscriber could not be installed.
    #[error("could not initialize logging: {0}")]
    Init(String),
}

/// Parses a log filter, and adds directives that silence noisy dependencies. The result always
/// enables the audit log.
pub(crate) fn parse_filter(text: &str) -> Result<EnvFilter, String> {
    let invalid_filter =
        |reason: &str| format!("{reason}; expected a filter such as info or info,storage=debug");
    // Leading whitespace would be parsed as part of a directive.
    let mut parts: Vec<&str> = text.split(',').map(str::trim).collect();

    // A bare word that is not a level is parsed as a target and disables all other logs, so a typo
    // such as `warning` would hide all errors. An empty directive has the same effect: it parses as
    // a level but is omitted from the filter.
    let is_unambiguous = |part: &str| {
        part.contains(['=', '[', ']', '}'])
            || (!part.is_empty() && part.parse::<LevelFilter>().is_ok())
    };
    if let Some(part) = parts.iter().copied().find(|part| !is_unambiguous(part)) {
        return Err(invalid_filter(&format!(
            "'{part}' is not a log level (off, error, warn, info, debug, trace)"
        )));
    }

    // openraft logs every election step at info level, and alluvium logs the relevant events
    // itself. It also logs errors for requests and heartbeat responses that reach a stopped group,
    // although the caller is notified and retries elsewhere. h2 warns about every call that was
    // cancelled while this process was paused. DataFusion and sqlparser log hundreds of lines per
    // query at debug level.
    let quiet: String = [
        (
            "openraft",
            "openraft=error,openraft::raft=off,openraft::core::heartbeat=off,",
        ),
        ("h2", "h2=error,"),
        ("datafusion", "datafusion=warn,"),
        ("sqlparser", "sqlparser=warn,"),
    ]
    .into_iter()
    .filter(|(name, _)| !text.contains(name))
    .map(|(_, directives)| directives)
    .collect();

    let parse = |parts: &[&str]| {
        EnvFilter::try_new(format!("{quiet}{}", parts.join(",")))
            .map_err(|e| invalid_filter(&e.to_string()))
    };
    parse(&parts)?;

    // The directive with the longest target applies, so only one that names `audit` could prevail.
    parts.retain(|part| part.split(['=', '[']).next() != Some("audit"));
    parts.push("audit=info");
    parse(&parts)
}

/// Initializes logging to stderr and, if `traces` is given, trace export. Can be called only once
/// per process.
pub fn init_logging(
    format: LogFormat,
    filter: &str,
    traces: Option<&TraceExporter>,
) -> Result<(), LoggingError> {
    let filter = parse_filter(filter).map_err(|reason| LoggingError::InvalidFilter {
        filter: filter.to_owned(),
        reason,
    })?;
    install_subscriber(format, filter, traces)
}

/// Initializes logging of warnings only, without the audit log, for a temporary node.
pub fn init_warnings() -> Result<(), LoggingError> {
    let filter = parse_filter("warn").expect("a level is a valid filter");
    let directive = "audit=off".parse().expect("this is a valid directive");
    install_subscriber(LogFormat::Text, filter.add_directive(directive), None)
}

fn install_subscriber(
    format: LogFormat,
    filter: EnvFilter,
    traces: Option<&TraceExporter>,
) -> Result<(), LoggingError> {
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_span_events(FmtSpan::NONE);
    let registry = tracing_subscriber::registry()
        .with(filter)
        .with(traces.map(TraceExporter::layer));
    let started = match format {
        LogFormat::Text => registry
            .with(layer.with_ansi(console::colors_enabled_stderr()))
            .try_init(),
        LogFormat::Json => registry.with(layer.json().flatten_event(true)).try_init(),
    };
    started.map_err(|e| LoggingError::Init(e.to_string()))
}

/// Creates a registry with the metrics common to all alluvium processes: `alluvium_build_info` and
/// `alluvium_process_*`.
pub fn registry() -> Registry {
    let mut registry = Registry::default();
    let build = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
    registry.register("alluvium_build", "Build information", build);
    registry.register_collector(Box::new(ProcessCollector));
    registry
}

/// Builds the router for `/metrics`.
pub(crate) fn router(registry: Registry) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .with_state(Arc::new(registry))
}

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

async fn metrics(State(registry): State<Arc<Registry>>, headers: HeaderMap) -> impl IntoResponse {
    let mut text = String::new();
    // Writing to a `String` cannot fail. If a collector fails, the output is truncated and the
    // scraper rejects it.
    let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    if accept.contains("application/openmetrics-text") {
        ([(header::CONTENT_TYPE, OPEN_METRICS)], text)
    } else {
        (
            [(header::CONTENT_TYPE, PROMETHEUS_TEXT)],
            to_prometheus_text(&text),
        )
    }
}

/// Converts OpenMetrics to the Prometheus text format. In that format a counter's `# TYPE` line
/// includes the `_total` suffix, info metrics are gauges, and there are no `# UNIT` or `# EOF`
/// lines.
fn to_prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = None;

    for line in open_metrics.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ');
        } else if let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                other => ("", other),
            };
            if let Some((_, help_text)) = help.filter(|(help_name, _)| *help_name == name) {
                let _ = writeln!(text, "# HELP {name}{suffix} {help_text}");
            }
            let _ = writeln!(text, "# TYPE {name}{suffix} {kind}");
        } else if !line.starts_with("# ") {
            text.push_str(line);
            text.push('\n');
        }
    }

    text
}

/// Collector for process metrics, which are read on each scrape. The resident memory is reported
/// only if `/proc` is available.
#[derive(Debug)]
struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        if let Some(bytes) = os::status_bytes("VmRSS") {
            encode_gauge(
                &mut encoder,
                "alluvium_process_resident_memory_bytes",
                "Resident memory size in bytes",
                bytes as i64,
            )?;
        }

        if let Some(time) = os::sys::process_cpu_time() {
            let counter = ConstCounter::new(time.as_secs_f64());
            let metric = encoder.encode_descriptor(
                "alluvium_process_cpu_seconds",
                "Total user and system CPU time in seconds",
                None,
                counter.metric_type(),
            )?;
            counter.encode(metric)?;
        }

        let fd_dir = if os::USES_PROCFS {
            "/proc/self/fd"
        } else {
            "/dev/fd"
        };
        if let Ok(entries) = std::fs::read_dir(fd_dir) {
            // Exclude the descriptor used for the listing itself.
            encode_gauge(
                &mut encoder,
                "alluvium_process_open_fds",
                "Number of open file descriptors",
                entries.count().saturating_sub(1) as i64,
            )?;
        }
        Ok(())
    }
}

fn encode_gauge(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: i64,
) -> Result<(), std::fmt::Error> {
    let gauge = ConstGauge::new(value);
    gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_that_would_hide_all_errors_is_rejected() {
        for text in [
            "info",
            "WARN",
            "2",
            "off",
            "info,storage=debug",
            "storage=debug, info",
            "info,[request]=debug",
            "datafusion=debug",
        ] {
            assert!(parse_filter(text).is_ok(), "{text:?}");
        }
        for text in [
            "",
            "warning",
            "verbose",
            "inf",
            "info,storage",
            "info debug",
            "[",
        ] {
            assert!(parse_filter(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn no_filter_switches_the_audit_log_off() {
        for text in [
            "off",
            "error",
            "aud=off",
            "info, audit=off",
            "audit[{token}]=off",
            "[{token}]=off",
        ] {
            let subscriber = tracing_subscriber::registry().with(parse_filter(text).unwrap());
            let is_enabled = tracing::subscriber::with_default(
                subscriber,
                || tracing::event_enabled!(target: "audit", tracing::Level::INFO, token),
            );
            assert!(is_enabled, "{text:?}");
        }
    }

    #[test]
    fn metrics_are_prometheus_text() {
        let mut registry = registry();
        let counter = prometheus_client::metrics::counter::Counter::<u64>::default();
        counter.inc_by(3);
        registry.register("alluvium_lines", "Lines", counter);
        let mut open = String::new();
        prometheus_client::encoding::text::encode(&mut open, &registry).unwrap();
        let text = to_prometheus_text(&open);
        for line in [
            "# TYPE alluvium_lines_total counter",
            "alluvium_lines_total 3",
            "# HELP alluvium_build_info Build information.",
            "# TYPE alluvium_build_info gauge",
            "# TYPE alluvium_process_cpu_seconds_total counter",
            "# TYPE alluvium_process_open_fds gauge",
        ] {
            assert!(
                text.lines().any(|l| l == line),
                "missing {line:?} in\n{text}"
            );
        }
        assert_eq!(
            text.contains("# TYPE alluvium_process_resident_memory_bytes gauge"),
            os::USES_PROCFS
        );
        assert!(!text.contains("# EOF"));
    }
}
