//! Parameters of a SQL request, parsed from its query string, body and headers.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use axum::body::{Body, Bytes};
use flate2::read::MultiGzDecoder;
use http::header::{ACCEPT, CONTENT_ENCODING};
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode};
use model::time::{self, Units};
use query::{AccessMode, Consistency, Engine, Format, Parameter, PartialResults, RunOptions};
use serde_json::Value;
use serde_json::value::RawValue;

use super::HandlerError;
use super::accept::negotiate_format;

/// The raw parameters of a request, from any of these sources.
#[derive(Default)]
pub(crate) struct SqlParams {
    pub database: Option<String>,
    pub sql: Option<String>,
    format: Option<String>,
    timeout: Option<String>,
    partial: Option<String>,
    pub consistency: Option<String>,
    max_lag: Option<String>,
    irreversible: Option<String>,
    parameters: BTreeMap<String, Parameter>,
}

/// A JSON object with unparsed values. `serde_json` does not always parse to the nearest float.
type RawObject = BTreeMap<String, Box<RawValue>>;

/// An invalid request: the status code and the error message.
pub(crate) struct RequestError(pub StatusCode, pub String);

impl SqlParams {
    /// Parses `a=b&c=d`. Empty values count as absent, and unknown names are ignored.
    pub(in crate::http) fn parse_form(&mut self, text: &[u8]) -> Result<(), RequestError> {
        let has_encoded_replacement = LazyCell::new(|| {
            text.windows(9)
                .any(|received| received.eq_ignore_ascii_case(b"%EF%BF%BD"))
        });

        for (name, value) in form_urlencoded::parse(text) {
            if value.is_empty() {
                continue;
            }

            let is_text = matches!(
                &*name,
                "db" | "database" | "bucket" | "q" | "sql" | "query" | "params"
            );
            // Invalid UTF-8 decodes to the replacement character, which would silently change the
            // query.
            if is_text && value.contains(char::REPLACEMENT_CHARACTER) && !*has_encoded_replacement {
                return Err(RequestError(
                    StatusCode::BAD_REQUEST,
                    format!(
                        "parameter {name} is not valid UTF-8: percent-encode its UTF-8 bytes, \
                         and a literal % as %25"
                    ),
                ));
            }

            match &*name {
                "db" | "database" | "bucket" => self.database = Some(value.into_owned()),
                "q" | "sql" | "query" => self.sql = Some(value.into_owned()),
                "format" => self.format = Some(value.into_owned()),
                "timeout" => self.timeout = Some(value.into_owned()),
                "partial" => self.partial = Some(value.into_owned()),
                "consistency" => self.consistency = Some(value.into_owned()),
                "max_lag" => self.max_lag = Some(value.into_owned()),
                "irreversible" => self.irreversible = Some(value.into_owned()),
                "params" => {
                    let params: &RawValue = serde_json::from_str(&value).map_err(|e| {
                        RequestError(
                            StatusCode::BAD_REQUEST,
                            format!("params is not a JSON object: {e}"),
                        )
                    })?;
                    self.parameters = parse_parameters(params)?;
                }
                _ => {}
            }
        }

        Ok(())
    }

    /// Parses an InfluxDB 3 JSON body.
    pub(super) fn parse_json(&mut self, body: &[u8]) -> Result<(), RequestError> {
        let bad_request = |message: String| RequestError(StatusCode::BAD_REQUEST, message);
        let fields: RawObject = serde_json::from_slice(body).map_err(|e| {
            if e.is_data() {
                bad_request("the body is not a JSON object".to_owned())
            } else {
                bad_request(format!("the body is not valid JSON: {e}"))
            }
        })?;

        for (name, raw) in fields {
            let value = parse_shallow(&raw)
                .map_err(|e| bad_request(format!("the body is not valid JSON: {e}")))?;
            match (name.as_str(), value) {
                (_, Value::Null) => {}
                (_, Value::String(s)) if s.is_empty() => {}
                ("timeout", Value::Number(seconds)) => self.timeout = Some(seconds.to_string()),
                ("max_lag", Value::Number(seconds)) => self.max_lag = Some(seconds.to_string()),
                ("params", _) => self.parameters = parse_parameters(&raw)?,
                ("db" | "database", Value::String(s)) => self.database = Some(s),
                ("q" | "query", Value::String(s)) => self.sql = Some(s),
                ("format", Value::String(s)) => self.format = Some(s),
                ("timeout", Value::String(s)) => self.timeout = Some(s),
                ("partial", Value::String(s)) => self.partial = Some(s),
                ("consistency", Value::String(s)) => self.consistency = Some(s),
                ("max_lag", Value::String(s)) => self.max_lag = Some(s),
                ("irreversible", Value::String(s)) => self.irreversible = Some(s),
                (
                    "db" | "database" | "q" | "query" | "format" | "timeout" | "partial"
                    | "consistency" | "max_lag" | "irreversible",
                    _,
                ) => {
                    return Err(bad_request(format!("{name} must be a string, not {raw}")));
                }
                _ => {}
            }
        }

        Ok(())
    }

    pub(in crate::http) fn format(&self, headers: &HeaderMap) -> Result<Format, RequestError> {
        if let Some(name) = &self.format {
            return Format::from_name(name).ok_or_else(|| {
                RequestError(
                    StatusCode::BAD_REQUEST,
                    format!(
                        "unknown format {name}: use json, jsonl, csv, parquet, arrow, lp or table"
                    ),
                )
            });
        }
        let accepted: Vec<&str> = headers
            .get_all(ACCEPT)
            .iter()
            .filter_map(|v| v.to_str().ok())
            .collect();
        Ok(negotiate_format(&accepted.join(",")))
    }

    /// Returns the options of the request, and moves the values of its parameters into them.
    pub(in crate::http) fn take_run_options(
        &mut self,
        method: &Method,
    ) -> Result<RunOptions, RequestError> {
        let bad_request = |message: String| RequestError(StatusCode::BAD_REQUEST, message);
        let timeout = match &self.timeout {
            None => None,
            Some(text) => Some(parse_duration(text).ok_or_else(|| {
                bad_request(format!(
                    "invalid timeout {text}: expected a duration such as 5s or 500ms"
                ))
            })?),
        };
        let max_lag = match &self.max_lag {
            None => None,
            Some(text) => Some(parse_duration(text).ok_or_else(|| {
                bad_request(format!(
                    "invalid max_lag {text}: expected a duration such as 5s or 2h"
                ))
            })?),
        };

        let partial = match self.partial.as_deref() {
            None | Some("reject") => PartialResults::Reject,
            Some("allow") => PartialResults::Allow,
            Some(other) => {
                return Err(bad_request(format!(
                    "invalid partial={other}: expected allow or reject"
                )));
            }
        };

        if let Some(other) = self
            .consistency
            .as_deref()
            .filter(|c| !matches!(*c, "stale" | "strong"))
        {
            return Err(bad_request(format!(
                "invalid consistency={other}: expected stale or strong"
            )));
        }
        if max_lag.is_some() && self.consistency.as_deref() != Some("stale") {
            return Err(bad_request(
                "max_lag requires consistency=stale: other reads are never stale".to_owned(),
            ));
        }

        let previews_irreversible = match self.irreversible.as_deref() {
            None | Some("run") => false,
            Some("preview") => true,
            Some(other) => {
                return Err(bad_request(format!(
                    "invalid irreversible={other}: expected preview or run"
                )));
            }
        };

        let access_mode = if method == Method::POST {
            AccessMode::ReadWrite
        } else {
            AccessMode::ReadOnly
        };
        let consistency = match self.consistency.as_deref() {
            Some("stale") => Consistency::Stale,
            _ => Consistency::Linearizable,
        };

        Ok(RunOptions {
            timeout,
            parameters: std::mem::take(&mut self.parameters),
            partial,
            access_mode,
            consistency,
            max_lag,
            previews_irreversible,
            ..RunOptions::default()
        })
    }
}

/// Parses a value, but skips the contents of arrays and objects.
///
/// `serde_json` re-parses the string under one of its reserved keys as JSON, resetting the depth
/// limit each time, so a request could overflow the stack.
fn parse_shallow(raw: &RawValue) -> serde_json::Result<Value> {
    match raw.get().as_bytes().first() {
        Some(b'[') => Ok(Value::Array(Vec::new())),
        Some(b'{') => Ok(Value::Object(serde_json::Map::new())),
        _ => serde_json::from_str(raw.get()),
    }
}

/// Parses `5s`, `500ms`, or a number of seconds.
fn parse_duration(text: &str) -> Option<Duration> {
    if let Ok(nanoseconds @ 1..) = time::parse_duration(text, Units::Standard) {
        return Some(Duration::from_nanos(nanoseconds as u64));
    }
    text.parse()
        .ok()
        .filter(|s: &f64| *s > 0.0)
        .and_then(|s| Duration::try_from_secs_f64(s).ok())
}

fn parse_parameters(raw: &RawValue) -> Result<BTreeMap<String, Parameter>, RequestError> {
    let values: RawObject = serde_json::from_str(raw.get()).map_err(|_| {
        RequestError(
            StatusCode::BAD_REQUEST,
            "params is not a JSON object".to_owned(),
        )
    })?;
    let parameters = values.iter().map(|(name, value)| {
        let parameter = parse_parameter(name, value)?;
        Ok((name.trim_start_matches('$').to_owned(), parameter))
    });
    parameters.collect()
}

fn parse_parameter(name: &str, raw: &RawValue) -> Result<Parameter, RequestError> {
    let value = parse_shallow(raw)
        .map_err(|e| RequestError(StatusCode::BAD_REQUEST, format!("parameter {name}: {e}")))?;
    Ok(match &value {
        Value::Null => Parameter::Null,
        Value::Bool(b) => Parameter::Bool(*b),
        Value::String(s) => Parameter::Text(s.clone()),
        Value::Number(n) => match (n.as_i64(), n.as_u64(), raw.get().parse().ok()) {
            (Some(i), _, _) => Parameter::Int(i),
            (None, Some(u), _) => Parameter::UInt(u),
            (None, None, Some(f)) => Parameter::Float(f),
            (None, None, None) => {
                return Err(RequestError(
                    StatusCode::BAD_REQUEST,
                    format!("parameter {name} is not a valid SQL number"),
                ));
            }
        },
        Value::Array(_) | Value::Object(_) => {
            return Err(RequestError(
                StatusCode::BAD_REQUEST,
                format!("parameter {name} must be a string, number, boolean or null"),
            ));
        }
    })
}

/// Reads the parameters from the query string, and then from the body with `parse_body`.
///
/// The body may be about twice the maximum statement length, to allow for JSON escapes.
pub(super) async fn read_params(
    engine: &Engine,
    request_parts: &Parts,
    body: Body,
    parse_body: impl FnOnce(&mut SqlParams, &[u8]) -> Result<(), RequestError> + Send + 'static,
) -> Result<SqlParams, HandlerError> {
    let is_gzip = is_gzip(&request_parts.headers)?;
    let max_sql_bytes = engine.max_sql_bytes();
    let received = read_body(body, max_sql_bytes).await?;
    let is_compressed = is_gzip && !received.is_empty();

    let uri = request_parts.uri.clone();
    let input_bytes = if is_compressed {
        max_body_bytes(max_sql_bytes)
    } else {
        uri.query().map_or(0, str::len) + received.len()
    };
    let parse = move || -> Result<SqlParams, RequestError> {
        let mut params = SqlParams::default();
        params.parse_form(uri.query().unwrap_or_default().as_bytes())?;
        if is_compressed {
            parse_body(&mut params, &inflate(&received, max_sql_bytes)?)?;
        } else {
            parse_body(&mut params, &received)?;
        }
        Ok(params)
    };
    Ok(engine.process_input(input_bytes, parse).await??)
}

fn max_body_bytes(max_sql_bytes: usize) -> usize {
    2 * max_sql_bytes + (64 << 10)
}

fn too_long(max_sql_bytes: usize) -> RequestError {
    RequestError(
        StatusCode::BAD_REQUEST,
        format!(
            "the statement is too long, the limit is {max_sql_bytes} bytes (setting \
             query_max_sql_bytes)"
        ),
    )
}

async fn read_body(body: Body, max_sql_bytes: usize) -> Result<Bytes, RequestError> {
    axum::body::to_bytes(body, max_body_bytes(max_sql_bytes))
        .await
        .map_err(|e| {
            let mut source: &dyn std::error::Error = &e;
            while let Some(inner) = source.source() {
                source = inner;
            }
            if source.is::<http_body_util::LengthLimitError>() {
                too_long(max_sql_bytes)
            } else {
                // The transfer broke or timed out. The query itself is not at fault.
                RequestError(
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("incomplete request body: {source}: retry the request"),
                )
            }
        })
}

fn inflate(received: &[u8], max_sql_bytes: usize) -> Result<Bytes, RequestError> {
    let max_body_bytes = max_body_bytes(max_sql_bytes);
    let mut inflated = Vec::new();
    let result = MultiGzDecoder::new(received)
        .take(max_body_bytes as u64 + 1)
        .read_to_end(&mut inflated);
    result.map_err(|e| RequestError(StatusCode::BAD_REQUEST, format!("invalid gzip body: {e}")))?;
    if inflated.len() > max_body_bytes {
        Err(too_long(max_sql_bytes))
    } else {
        Ok(inflated.into())
    }
}

/// Returns whether the body is gzip-compressed. As for writes, no other encoding is supported.
fn is_gzip(headers: &HeaderMap) -> Result<bool, RequestError> {
    let encoding = headers.get(CONTENT_ENCODING).map(|v| {
        String::from_utf8_lossy(v.as_bytes())
            .trim()
            .to_ascii_lowercase()
    });
    match encoding.as_deref() {
        None | Some("" | "identity") => Ok(false),
        Some("gzip" | "x-gzip") => Ok(true),
        Some(other) => {
            let other: String = other.chars().take(64).collect();
            let message =
                format!("content encoding '{other}' is not supported: send gzip or no encoding");
            Err(RequestError(StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
        }
    }
}

pub(super) fn decode_utf8(body: &[u8]) -> Result<String, RequestError> {
    let text = std::str::from_utf8(body).map_err(|e| {
        RequestError(
            StatusCode::BAD_REQUEST,
            format!("the statement is not valid UTF-8: {e}"),
        )
    })?;
    Ok(text.to_owned())
}
