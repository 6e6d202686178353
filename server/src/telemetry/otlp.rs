//! OpenTelemetry export of request spans, as part of the client's trace.
//!
//! If `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` is set, spans that pass
//! the log filter are exported in background batches using OTLP over gRPC. Spans that the collector
//! does not accept in time are dropped; requests never wait for it.
//!
//! The other `OTEL_*` variables have their standard meanings, but the only supported protocol is
//! `grpc`. An unusable collector does not prevent the node from starting.

use std::io;
use std::path::PathBuf;

use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::tonic_types::transport::{Certificate, ClientTlsConfig};
use opentelemetry_otlp::{ExporterBuildError, SpanExporter, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SdkTracerProvider, Tracer};
use tracing::Subscriber;
use tracing_opentelemetry::OpenTelemetryLayer;
use tracing_subscriber::registry::LookupSpan;

/// Environment variables for the collector endpoint, in order of precedence.
const ENDPOINT_VARS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
];
/// Environment variables for the export protocol, in order of precedence.
const PROTOCOL_VARS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL",
    "OTEL_EXPORTER_OTLP_PROTOCOL",
];
/// Environment variables for the collector's CA file, in order of precedence. The default is the
/// system's trust store.
const CA_FILE_VARS: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE",
    "OTEL_EXPORTER_OTLP_CERTIFICATE",
];
const SERVICE_NAME: &str = "alluvium";

/// Error setting up trace export to a configured collector.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The endpoint or another exporter setting is invalid.
    #[error(transparent)]
    Collector(#[from] ExporterBuildError),
    /// The configured protocol is not supported.
    #[error(
        "unsupported OTLP protocol {protocol}: only gRPC is supported; set the protocol to grpc \
         and use the collector's gRPC port (usually 4317)"
    )]
    Protocol {
        /// Configured protocol.
        protocol: String,
    },
    /// The collector's CA file could not be read.
    #[error("could not read CA certificates from {}: {reason}", path.display())]
    CaFile {
        /// Path of the file.
        path: PathBuf,
        /// Underlying error.
        reason: io::Error,
    },
}

/// OTLP trace exporter. Call [`shutdown`](TraceExporter::shutdown) to flush buffered spans.
#[derive(Debug)]
pub struct TraceExporter {
    provider: SdkTracerProvider,
}

impl TraceExporter {
    /// Creates an exporter if the environment configures a collector. Must be called within the
    /// Tokio runtime that will send the spans.
    pub fn from_env() -> Result<Option<TraceExporter>, Error> {
        let is_disabled = first_env_value(&["OTEL_SDK_DISABLED"])
            .is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
        let Some(endpoint) = first_env_value(&ENDPOINT_VARS).filter(|_| !is_disabled) else {
            return Ok(None);
        };
        if let Some(protocol) = first_env_value(&PROTOCOL_VARS)
            .filter(|protocol| !protocol.trim().eq_ignore_ascii_case("grpc"))
        {
            return Err(Error::Protocol { protocol });
        }

        let mut exporter = SpanExporter::builder().with_tonic();
        if !endpoint.starts_with("http://") {
            exporter = exporter.with_tls_config(collector_tls_config()?);
        }
        let exporter = exporter.build()?;

        // `OTEL_SERVICE_NAME` overrides the default service name.
        let resource = match std::env::var_os("OTEL_SERVICE_NAME") {
            Some(_) => Resource::builder().build(),
            None => Resource::builder().with_service_name(SERVICE_NAME).build(),
        };
        Ok(Some(TraceExporter {
            provider: SdkTracerProvider::builder()
                .with_batch_exporter(exporter)
                .with_resource(resource)
                .build(),
        }))
    }

    /// Returns the `tracing` layer that exports spans.
    pub fn layer<S: Subscriber + for<'span> LookupSpan<'span>>(
        &self,
    ) -> OpenTelemetryLayer<S, Tracer> {
        tracing_opentelemetry::layer().with_tracer(self.provider.tracer(SERVICE_NAME))
    }

    /// Flushes buffered spans, waiting a few seconds at most.
    pub fn shutdown(self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::warn!(%error, "failed to flush traces");
        }
    }
}

fn first_env_value(names: &[&str]) -> Option<String> {
    names
        .iter()
        .filter_map(std::env::var_os)
        .map(|value| value.to_string_lossy().into_owned())
        .find(|value| !value.is_empty())
}

fn collector_tls_config() -> Result<ClientTlsConfig, Error> {
    let tls = ClientTlsConfig::new();
    let Some(path) = first_env_value(&CA_FILE_VARS).map(PathBuf::from) else {
        let roots = client::load_system_roots().map(|store| store.roots);
        return Ok(tls.trust_anchors(roots.unwrap_or_default()));
    };
    let ca_pem = std::fs::read(&path).map_err(|reason| Error::CaFile { path, reason })?;
    Ok(tls.ca_certificate(Certificate::from_pem(ca_pem)))
}
