//! What a request asks: read from its query string, its body and its headers.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use axum::body::{Body, Bytes};
use flate2::read::MultiGzDecoder;
use http::header::{ACCEPT, CONTENT_ENCODING};
use http::{HeaderMap, Method, StatusCode};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::engine::{Consistency, Engine, Parameter, Partial, RunOptions, Verbs};
use crate::formats::{Format, preferred};

/// What a request says, wherever it says it.
#[derive(Default)]
pub(super) struct Asked {
    pub database: Option<String>,
    pub sql: Option<String>,
    format: Option<String>,
    timeout: Option<String>,
    partial: Option<String>,
    consistency: Option<String>,
    max_lag: Option<String>,
    /// As they were written: `serde_json` does not always take the nearest float.
    parameters: Option<Box<RawValue>>,
}

/// An object whose values are not read yet.
type Written = BTreeMap<String, Box<RawValue>>;

/// A request that cannot be understood.
pub(super) struct Bad(pub StatusCode, pub String);

impl Asked {
    /// From `a=b&c=d`. Empty values count as absent, unknown names are somebody else's.
    pub(super) fn pairs(&mut self, text: &[u8]) -> Result<(), Bad> {
        for (name, value) in form_urlencoded::parse(text) {
            if value.is_empty() {
                continue;
            }
            let is_text = matches!(&*name, "db" | "database" | "bucket" | "q" | "sql" | "query" | "params");
            // What is no UTF-8 is read with this letter, and would be another question.
            if is_text
                && value.contains(char::REPLACEMENT_CHARACTER)
                && !text.to_ascii_uppercase().windows(9).any(|sent| sent == b"%EF%BF%BD")
            {
                return Err(Bad(
                    StatusCode::BAD_REQUEST,
                    format!("parameter {name} is no UTF-8: percent-encode its UTF-8, and a % itself as %25"),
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
                "params" => {
                    let params =
                        serde_json::from_str(&value).map_err(|e| Bad(StatusCode::BAD_REQUEST, format!("params is no JSON object: {e}")))?;
                    self.parameters = Some(params);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// From InfluxDB 3's JSON body.
    pub(super) fn json(&mut self, body: &[u8]) -> Result<(), Bad> {
        let bad = |what: String| Bad(StatusCode::BAD_REQUEST, what);
        let fields: Written = serde_json::from_slice(body).map_err(|e| match e.is_data() {
            true => bad("the body is no JSON object".to_owned()),
            false => bad(format!("the body is no JSON: {e}")),
        })?;
        for (name, written) in fields {
            let value = flat(&written).map_err(|e| bad(format!("the body is no JSON: {e}")))?;
            match (name.as_str(), value) {
                (_, Value::Null) => {}
                (_, Value::String(s)) if s.is_empty() => {}
                ("timeout", Value::Number(seconds)) => self.timeout = Some(seconds.to_string()),
                ("max_lag", Value::Number(seconds)) => self.max_lag = Some(seconds.to_string()),
                ("params", _) => self.parameters = Some(written),
                ("db" | "database", Value::String(s)) => self.database = Some(s),
                ("q" | "query", Value::String(s)) => self.sql = Some(s),
                ("format", Value::String(s)) => self.format = Some(s),
                ("timeout", Value::String(s)) => self.timeout = Some(s),
                ("partial", Value::String(s)) => self.partial = Some(s),
                ("consistency", Value::String(s)) => self.consistency = Some(s),
                ("max_lag", Value::String(s)) => self.max_lag = Some(s),
                ("db" | "database" | "q" | "query" | "format" | "timeout" | "partial" | "consistency" | "max_lag", _) => {
                    return Err(bad(format!("{name} must be a string, not {written}")));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn format(&self, headers: &HeaderMap) -> Result<Format, Bad> {
        if let Some(name) = &self.format {
            return Format::named(name)
                .ok_or_else(|| Bad(StatusCode::BAD_REQUEST, format!("unknown format {name}: json, jsonl, csv, parquet, arrow, table")));
        }
        let accepted: Vec<&str> = headers.get_all(ACCEPT).iter().filter_map(|v| v.to_str().ok()).collect();
        Ok(preferred(&accepted.join(",")))
    }

    pub(super) fn options(&self, method: &Method) -> Result<RunOptions, Bad> {
        let bad = |what: String| Bad(StatusCode::BAD_REQUEST, what);
        let timeout = match &self.timeout {
            None => None,
            Some(text) => Some(span(text).ok_or_else(|| bad(format!("timeout {text} is no span of time such as 5s or 500ms")))?),
        };
        let max_lag = match &self.max_lag {
            None => None,
            Some(text) => Some(span(text).ok_or_else(|| bad(format!("max_lag {text} is no span of time such as 5s or 2h")))?),
        };
        let partial = match self.partial.as_deref() {
            None | Some("refuse") => Partial::Refuse,
            Some("allow") => Partial::Allow,
            Some(other) => return Err(bad(format!("partial={other} is neither allow nor refuse"))),
        };
        if let Some(other) = self.consistency.as_deref().filter(|c| !matches!(*c, "stale" | "strong")) {
            return Err(bad(format!("consistency={other} is neither stale nor strong")));
        }
        if max_lag.is_some() && self.consistency.as_deref() != Some("stale") {
            return Err(bad("max_lag is for consistency=stale: what is read otherwise is never old".to_owned()));
        }
        let parameters = match &self.parameters {
            None => BTreeMap::new(),
            Some(written) => serde_json::from_str::<Written>(written.get())
                .map_err(|_| bad("params is no JSON object".to_owned()))?
                .iter()
                .map(|(name, value)| Ok((name.trim_start_matches('$').to_owned(), parameter(name, value)?)))
                .collect::<Result<_, Bad>>()?,
        };
        let verbs = if method == Method::POST { Verbs::AskAndChange } else { Verbs::Ask };
        let consistency = match self.consistency.as_deref() {
            Some("stale") => Consistency::Stale,
            _ => Consistency::Linearizable,
        };
        Ok(RunOptions { timeout, parameters, partial, verbs, consistency, max_lag, ..RunOptions::default() })
    }
}

/// A value, without what a list or an object has in it. `serde_json` reads the text under a key of its own as JSON again, with a
/// new bound on its depth each time: a request could overflow the stack.
fn flat(written: &RawValue) -> serde_json::Result<Value> {
    match written.get().as_bytes().first() {
        Some(b'[') => Ok(Value::Array(Vec::new())),
        Some(b'{') => Ok(Value::Object(serde_json::Map::new())),
        _ => serde_json::from_str(written.get()),
    }
}

/// `5s`, `500ms`, or a number of seconds.
fn span(text: &str) -> Option<Duration> {
    if let Some(nanoseconds) = crate::functions::time_bucket::nanoseconds(text) {
        return Some(Duration::from_nanos(nanoseconds as u64));
    }
    text.parse().ok().filter(|s: &f64| *s > 0.0).and_then(|s| Duration::try_from_secs_f64(s).ok())
}

fn parameter(name: &str, written: &RawValue) -> Result<Parameter, Bad> {
    let value = flat(written).map_err(|e| Bad(StatusCode::BAD_REQUEST, format!("parameter {name}: {e}")))?;
    Ok(match &value {
        Value::Null => Parameter::Null,
        Value::Bool(b) => Parameter::Bool(*b),
        Value::String(s) => Parameter::Text(s.clone()),
        Value::Number(n) => match (n.as_i64(), n.as_u64(), written.get().parse().ok()) {
            (Some(i), _, _) => Parameter::Int(i),
            (None, Some(u), _) => Parameter::UInt(u),
            (None, None, Some(f)) => Parameter::Float(f),
            (None, None, None) => return Err(Bad(StatusCode::BAD_REQUEST, format!("parameter {name} is no number that SQL has"))),
        },
        Value::Array(_) | Value::Object(_) => {
            return Err(Bad(StatusCode::BAD_REQUEST, format!("parameter {name} must be a string, number, boolean or null")));
        }
    })
}

/// The whole body, inflated, as far as a statement may be long (a JSON body may need twice that for its escapes).
pub(super) async fn read(engine: &Engine, headers: &HeaderMap, body: Body) -> Result<Bytes, Bad> {
    let is_gzip = is_gzip(headers)?;
    let limit = engine.max_sql_bytes();
    let most = 2 * limit + (64 << 10);
    let too_long =
        || Bad(StatusCode::BAD_REQUEST, format!("the statement is too long, the limit is {limit} bytes (setting query_max_sql_bytes)"));
    let sent = axum::body::to_bytes(body, most).await.map_err(|e| {
        let mut source: &dyn std::error::Error = &e;
        while let Some(inner) = source.source() {
            source = inner;
        }
        match source.is::<http_body_util::LengthLimitError>() {
            true => too_long(),
            // It broke off or took too long: nothing is wrong with the question.
            false => Bad(StatusCode::SERVICE_UNAVAILABLE, format!("the body did not arrive whole: {source}: send the same again")),
        }
    })?;
    if !is_gzip || sent.is_empty() {
        return Ok(sent);
    }
    let mut inflated = Vec::new();
    let read = MultiGzDecoder::new(&sent[..]).take(most as u64 + 1).read_to_end(&mut inflated);
    read.map_err(|e| Bad(StatusCode::BAD_REQUEST, format!("the body could not be read: gzip: {e}")))?;
    if inflated.len() > most { Err(too_long()) } else { Ok(inflated.into()) }
}

/// Whether the body is compressed; by gzip or not at all, as that of a write.
fn is_gzip(headers: &HeaderMap) -> Result<bool, Bad> {
    let encoding = headers.get(CONTENT_ENCODING).map(|v| String::from_utf8_lossy(v.as_bytes()).trim().to_ascii_lowercase());
    match encoding.as_deref() {
        None | Some("" | "identity") => Ok(false),
        Some("gzip" | "x-gzip") => Ok(true),
        Some(other) => {
            let other: String = other.chars().take(64).collect();
            let message = format!("content encoding '{other}' is not supported: send gzip or no encoding");
            Err(Bad(StatusCode::UNSUPPORTED_MEDIA_TYPE, message))
        }
    }
}

pub(super) fn utf8(body: &[u8]) -> Result<String, Bad> {
    let text = std::str::from_utf8(body).map_err(|e| Bad(StatusCode::BAD_REQUEST, format!("the statement is no UTF-8: {e}")))?;
    Ok(text.to_owned())
}
