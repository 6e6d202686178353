//! Load generator: sends pre-built requests over keep-alive connections with minimal overhead.
//!
//! It implements just enough HTTP/1.1 to send a body and read a 204, and enough MQTT 3.1.1 to
//! publish with QoS 1, which leaves the CPU to the server. All connections of a load share one
//! thread.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use simulator::LatencyHistogram;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::tokens::Tokens;

/// CONNECT with a clean session, no keep-alive and no client id.
const MQTT_CONNECT: &[u8] = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00";
const MQTT_CONNACK: [u8; 4] = [0x20, 2, 0, 0];
/// The topic and the packet id of each PUBLISH.
const MQTT_PUBLISH_HEADER: &[u8] = b"\x00\x0ealluvium/bench\x00\x01";
const MQTT_PUBACK: [u8; 4] = [0x40, 2, 0, 1];

/// The protocol that carries the bodies.
pub(crate) enum Protocol {
    /// POST requests to `target`, which is a path with a query string.
    Http { target: String, tokens: Tokens },
    /// Requests of Prometheus remote write to `target`.
    RemoteWrite { target: String },
    /// QoS 1 messages.
    Mqtt,
}

impl Protocol {
    /// Reads the next body of up to `max_lines` lines or samples, and returns their number.
    fn read_body(
        &self,
        input: &mut impl BufRead,
        max_lines: usize,
        body: &mut Vec<u8>,
    ) -> io::Result<usize> {
        if matches!(self, Protocol::RemoteWrite { .. }) && !input.fill_buf()?.is_empty() {
            let mut length = [0; 4];
            input.read_exact(&mut length)?;
            body.resize(u32::from_le_bytes(length) as usize, 0);
            input.read_exact(body)?;
            return Ok(max_lines);
        }

        let mut lines = 0;
        while lines < max_lines && input.read_until(b'\n', body)? > 0 {
            lines += 1;
        }
        Ok(lines)
    }

    /// Appends the bytes that precede `body`.
    fn write_header(&mut self, body: &[u8], out: &mut Vec<u8>) {
        let body_len = body.len();
        match self {
            Protocol::Http { target, tokens } => {
                let authorization = tokens.token_for(body).map_or(String::new(), |token| {
                    format!("Authorization: Bearer {token}\r\n")
                });
                let header = format!(
                    "POST {target} HTTP/1.1\r\n\
                     Host: 127.0.0.1\r\n\
                     {authorization}Content-Length: {body_len}\r\n\
                     \r\n"
                );
                out.extend_from_slice(header.as_bytes());
            }
            Protocol::RemoteWrite { target } => {
                let header = format!(
                    "POST {target} HTTP/1.1\r\n\
                     Host: 127.0.0.1\r\n\
                     Content-Encoding: snappy\r\n\
                     Content-Type: application/x-protobuf\r\n\
                     Content-Length: {body_len}\r\n\
                     \r\n"
                );
                out.extend_from_slice(header.as_bytes());
            }
            Protocol::Mqtt => {
                out.push(0x32);
                let mut length = MQTT_PUBLISH_HEADER.len() + body_len;
                while length >= 0x80 {
                    out.push(length as u8 | 0x80);
                    length >>= 7;
                }
                out.push(length as u8);
                out.extend_from_slice(MQTT_PUBLISH_HEADER);
            }
        }
    }
}

/// Pre-serialized requests, each with its header and body in one contiguous range.
pub(crate) struct Requests {
    protocol: Protocol,
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
    lines: usize,
}

/// Measurements from one call of [`Requests::send`].
pub(crate) struct LoadResult {
    pub(crate) seconds: f64,
    pub(crate) latencies: LatencyHistogram,
    pub(crate) client_cpu_s: f64,
    pub(crate) failed: u64,
}

impl Requests {
    /// Builds requests from all lines of `input`. The last request may have fewer lines.
    pub(crate) fn read(
        mut input: impl BufRead,
        lines_per_request: usize,
        protocol: Protocol,
    ) -> io::Result<Requests> {
        let mut requests = Requests {
            protocol,
            bytes: Vec::new(),
            ranges: Vec::new(),
            lines: 0,
        };
        let mut body = Vec::new();
        loop {
            body.clear();
            let lines = requests
                .protocol
                .read_body(&mut input, lines_per_request, &mut body)?;
            if lines == 0 {
                return Ok(requests);
            }

            let start = requests.bytes.len();
            requests.protocol.write_header(&body, &mut requests.bytes);
            requests.bytes.extend_from_slice(&body);
            requests.ranges.push(start..requests.bytes.len());
            requests.lines += lines;
        }
    }

    /// Returns the number of lines in all requests.
    pub(crate) fn lines(&self) -> usize {
        self.lines
    }

    /// Returns the number of requests.
    pub(crate) fn count(&self) -> usize {
        self.ranges.len()
    }

    /// Sends every request once.
    ///
    /// Without `rate`, the loop is closed: each connection sends its next request when it has
    /// received the previous response. With `rate`, in requests per second, it is open: each
    /// connection is a device with a fixed interval and a random phase. A latency then starts when
    /// its request is due, and a broken connection counts as a failed request.
    pub(crate) fn send(
        &self,
        address: &str,
        connections: usize,
        rate: Option<f64>,
    ) -> Result<LoadResult> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;

        let next = Cell::new(0usize);
        let failed = Cell::new(0u64);
        let latencies = RefCell::new(LatencyHistogram::default());

        let cpu_before = thread_cpu_s();
        let started = Instant::now();
        let record = |due: Instant, is_acknowledged: bool| {
            failed.set(failed.get() + u64::from(!is_acknowledged));
            latencies
                .borrow_mut()
                .record(due.elapsed().as_micros() as u64);
        };

        let run_connection = async |number: usize| {
            let mut connection = Connection {
                address,
                is_mqtt: matches!(self.protocol, Protocol::Mqtt),
                stream: None,
                response: Vec::with_capacity(4096),
            };
            let Some(rate) = rate else {
                connection.stream = Some(connect(address, connection.is_mqtt).await?);
                while let Some(range) = self.ranges.get(next.replace(next.get() + 1)) {
                    record(
                        Instant::now(),
                        connection.send(&self.bytes[range.clone()]).await?,
                    );
                }
                return anyhow::Ok(connection);
            };

            let interval = Duration::from_secs_f64(connections as f64 / rate);
            let phase = BuildHasherDefault::<DefaultHasher>::new().hash_one((address, number));
            let mut due = started + interval.mul_f64(phase as f64 / u64::MAX as f64);
            for range in self.ranges.iter().skip(number).step_by(connections) {
                tokio::time::sleep_until(due.into()).await;
                connection.stream.take_if(|stream| is_closed(stream));
                let sent = connection.send(&self.bytes[range.clone()]).await;
                record(
                    due,
                    sent.inspect_err(|error| eprintln!("{error:#}"))
                        .unwrap_or(false),
                );
                due += interval;
            }
            // The connection stays open until all have finished.
            Ok(connection)
        };
        runtime.block_on(futures::future::try_join_all(
            (0..connections).map(&run_connection),
        ))?;

        Ok(LoadResult {
            seconds: started.elapsed().as_secs_f64(),
            latencies: latencies.into_inner(),
            client_cpu_s: thread_cpu_s() - cpu_before,
            failed: failed.get(),
        })
    }
}

/// A keep-alive connection that is opened again after the server has closed it.
struct Connection<'a> {
    address: &'a str,
    is_mqtt: bool,
    stream: Option<TcpStream>,
    response: Vec<u8>,
}

impl Connection<'_> {
    /// Sends one request without a retry, and returns whether it was acknowledged.
    async fn send(&mut self, request: &[u8]) -> Result<bool> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => connect(self.address, self.is_mqtt).await?,
        };
        stream.write_all(request).await?;
        let is_acknowledged = if self.is_mqtt {
            read_mqtt_response(&mut stream).await? == MQTT_PUBACK
        } else {
            read_response(&mut stream, &mut self.response).await? == 204
        };

        // The first letter may have either case.
        if memchr::memmem::find(&self.response, b"onnection: close\r").is_none() {
            self.stream = Some(stream);
        }
        Ok(is_acknowledged)
    }
}

/// Returns whether the server has closed an idle connection.
fn is_closed(stream: &TcpStream) -> bool {
    !stream
        .try_read(&mut [0])
        .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Opens a connection and, for MQTT, a session.
async fn connect(address: &str, is_mqtt: bool) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(address)
        .await
        .with_context(|| format!("could not connect to {address}"))?;
    stream.set_nodelay(true)?;

    if is_mqtt {
        stream.write_all(MQTT_CONNECT).await?;
        if read_mqtt_response(&mut stream).await? != MQTT_CONNACK {
            bail!("the server refused the MQTT connection");
        }
    }
    Ok(stream)
}

/// Reads a CONNACK or a PUBACK.
async fn read_mqtt_response(stream: &mut TcpStream) -> Result<[u8; 4]> {
    // The spare byte makes the read short, which tells tokio that the socket is drained. That
    // saves a system call, as it does for HTTP.
    let mut response: Vec<u8> = Vec::with_capacity(5);
    while response.len() < 4 {
        if stream.read_buf(&mut response).await? == 0 {
            bail!("the server closed the connection");
        }
    }
    Ok(<[u8; 4]>::try_from(response.as_slice())?)
}

/// Reads one response and returns its status code.
async fn read_response(stream: &mut TcpStream, response: &mut Vec<u8>) -> Result<u16> {
    response.clear();
    loop {
        if stream.read_buf(response).await? == 0 {
            bail!("the server closed the connection");
        }
        // A 204 has no body (RFC 9110, 15.3.5) and requests are not pipelined, so the headers need
        // not be parsed.
        if response.starts_with(b"HTTP/1.1 204 ") && response.ends_with(b"\r\n\r\n") {
            return Ok(204);
        }

        let Some(headers_end) = response.windows(4).position(|w| w == b"\r\n\r\n") else {
            continue;
        };
        let headers = std::str::from_utf8(&response[..headers_end])?;
        let status: u16 = headers
            .get(9..12)
            .context("truncated status line")?
            .parse()?;

        let length = headers
            .lines()
            .filter_map(|l| l.split_once(':'))
            .find(|(name, _)| name.eq_ignore_ascii_case("content-length"))
            .map_or(Ok(0), |(_, value)| value.trim().parse::<usize>())?;
        let response_len = headers_end + 4 + length;
        while response.len() < response_len {
            if stream.read_buf(response).await? == 0 {
                bail!("the server closed the connection");
            }
        }

        if status != 204 {
            eprintln!(
                "{}",
                String::from_utf8_lossy(&response[..response.len().min(600)])
            );
        }
        return Ok(status);
    }
}

/// Returns the CPU time of this thread in seconds, from the scheduler's statistics.
fn thread_cpu_s() -> f64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    stat.split_whitespace()
        .next()
        .and_then(|ns| ns.parse::<f64>().ok())
        .unwrap_or(0.0)
        / 1e9
}
