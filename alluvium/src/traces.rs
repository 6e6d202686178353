//! Traces: each request's span, sent to whoever collects them, under the trace that its client has begun.
//!
//! Where `OTEL_EXPORTER_OTLP_ENDPOINT` (or `…_TRACES_ENDPOINT`) is set, spans that the log filter lets through are sent there
//! by OTLP over gRPC, in batches, beside the work; what the collector does not take in time is dropped, never waited for.
//! The other `OTEL_…` variables have the meaning that OpenTelemetry gives them; a protocol other than `grpc` is refused. A collector
//! that cannot be used is no reason for a node not to start.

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

use crate::tls;

/// The first that is set says where the collector is.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
/// The first that is set says how it wants to be spoken to.
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
/// The first that is set names the authorities that may vouch for it; else everyone's may.
const AUTHORITIES: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE", "OTEL_EXPORTER_OTLP_CERTIFICATE"];
const SERVICE: &str = "alluvium";

/// Why no traces are sent although there is a collector.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Its address, or something else about it, is wrong.
    #[error(transparent)]
    Collector(#[from] ExporterBuildError),
    /// It wants to be spoken to in a way that is not known here.
    #[error("OTLP is spoken over gRPC only, not {protocol}: name the collector's gRPC port, mostly 4317, and set the protocol to grpc")]
    Protocol {
        /// The way.
        protocol: String,
    },
    /// The file of those who may vouch for it.
    #[error("could not read certificate authorities from {}: {why}", path.display())]
    Authorities {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        why: io::Error,
    },
}

/// Traces on their way; what is still here is sent by [`end`](Traces::end).
#[derive(Debug)]
pub struct Traces {
    provider: SdkTracerProvider,
}

impl Traces {
    /// Sends to the collector of the environment, if there is one. Must be called inside the runtime that sends.
    pub fn to_collector() -> Result<Option<Traces>, Error> {
        let is_disabled = first_set(&["OTEL_SDK_DISABLED"]).is_some_and(|value| value.trim().eq_ignore_ascii_case("true"));
        let Some(endpoint) = first_set(&ENDPOINTS).filter(|_| !is_disabled) else { return Ok(None) };
        if let Some(protocol) = first_set(&PROTOCOLS).filter(|protocol| !protocol.trim().eq_ignore_ascii_case("grpc")) {
            return Err(Error::Protocol { protocol });
        }
        let mut exporter = SpanExporter::builder().with_tonic();
        if !endpoint.starts_with("http://") {
            exporter = exporter.with_tls_config(trusted()?);
        }
        let exporter = exporter.build()?;
        // OTEL_SERVICE_NAME wins over this.
        let resource = match std::env::var_os("OTEL_SERVICE_NAME") {
            Some(_) => Resource::builder().build(),
            None => Resource::builder().with_service_name(SERVICE).build(),
        };
        Ok(Some(Traces { provider: SdkTracerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build() }))
    }

    /// What turns spans into traces.
    pub fn layer<S: Subscriber + for<'span> LookupSpan<'span>>(&self) -> OpenTelemetryLayer<S, Tracer> {
        tracing_opentelemetry::layer().with_tracer(self.provider.tracer(SERVICE))
    }

    /// Sends what is left; waits for it a few seconds at most.
    pub fn end(self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::warn!(%error, "the last traces were not sent");
        }
    }
}

fn first_set(names: &[&str]) -> Option<String> {
    names.iter().filter_map(std::env::var_os).map(|value| value.to_string_lossy().into_owned()).find(|value| !value.is_empty())
}

fn trusted() -> Result<ClientTlsConfig, Error> {
    let tls = ClientTlsConfig::new();
    let Some(path) = first_set(&AUTHORITIES).map(PathBuf::from).or_else(tls::everyones_authorities) else { return Ok(tls) };
    let authorities = std::fs::read(&path).map_err(|why| Error::Authorities { path, why })?;
    Ok(tls.ca_certificate(Certificate::from_pem(authorities)))
}
