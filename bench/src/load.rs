//! Load generator: sends pre-built requests over keep-alive connections with minimal overhead.
//!
//! It implements just enough HTTP/1.1 to send a body and read a 204, and enough MQTT 3.1.1 to
//! publish with QoS 1, which leaves the CPU to the server. All connections of a load share one
//! thread.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use simulator::{Fleet, FleetOptions, LatencyHistogram};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// CONNECT with a clean session, no keep-alive and no client id.
pub(crate) const MQTT_CONNECT: &[u8] = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00";
pub(crate) const MQTT_CONNACK: [u8; 4] = [0x20, 2, 0, 0];
/// The topic and the packet id of each PUBLISH.
const MQTT_PUBLISH_HEADER: &[u8] = b"\x00\x0ealluvium/bench\x00\x01";
const MQTT_PUBACK: [u8; 4] = [0x40, 2, 0, 1];

/// Pre-serialized requests, each with its headers and body in one contiguous range.
pub(crate) struct Bodies {
    /// Whether the requests are MQTT packets instead of HTTP requests.
    is_mqtt: bool,
    bytes: Vec<u8>,
    requests: Vec<Range<usize>>,
    lines: u64,
    text_bytes: u64,
}

impl Bodies {
    /// Generates requests until the simulated fleet is exhausted.
    pub(crate) fn generate(fleet: FleetOptions, lines_per_request: usize) -> Bodies {
        Bodies::generate_as(
            fleet,
            lines_per_request,
            "/api/v2/write?bucket=bench&precision=ns",
            |_| {},
        )
    }

    /// Like [`generate`](Bodies::generate), for the route `target`. `convert` rewrites the line
    /// protocol of each body.
    pub(crate) fn generate_as(
        fleet: FleetOptions,
        lines_per_request: usize,
        target: &str,
        convert: impl Fn(&mut Vec<u8>),
    ) -> Bodies {
        let mut fleet = Fleet::new(fleet);
        let next_line = |text: &mut Vec<u8>| fleet.next_line(text).is_some();
        Bodies::from_lines(next_line, lines_per_request, target, convert)
    }

    /// Like [`generate_as`](Bodies::generate_as), for any source of lines. `next_line` appends one
    /// line to its argument, or returns `false` if none is left.
    pub(crate) fn from_lines(
        mut next_line: impl FnMut(&mut Vec<u8>) -> bool,
        lines_per_request: usize,
        target: &str,
        convert: impl Fn(&mut Vec<u8>),
    ) -> Bodies {
        let mut bodies = Bodies {
            is_mqtt: false,
            bytes: Vec::new(),
            requests: Vec::new(),
            lines: 0,
            text_bytes: 0,
        };
        let mut text = Vec::new();
        loop {
            text.clear();
            let mut lines = 0;
            while lines < lines_per_request && next_line(&mut text) {
                lines += 1;
            }
            if lines == 0 {
                return bodies;
            }
            convert(&mut text);
            let start = bodies.bytes.len();
            let headers = format!(
                "POST {target} HTTP/1.1\r\n\
                 Host: 127.0.0.1\r\n\
                 Content-Length: {}\r\n\
                 \r\n",
                text.len()
            );
            bodies.bytes.extend_from_slice(headers.as_bytes());
            bodies.bytes.extend_from_slice(&text);
            bodies.requests.push(start..bodies.bytes.len());
            bodies.lines += lines as u64;
            bodies.text_bytes += text.len() as u64;
        }
    }

    /// Returns the bodies of these HTTP requests as QoS 1 messages.
    pub(crate) fn to_mqtt(&self) -> Bodies {
        let mut bytes = Vec::new();
        let mut requests = Vec::new();
        for range in &self.requests {
            let request = &self.bytes[range.clone()];
            let headers_end = request.windows(4).position(|w| w == b"\r\n\r\n");
            let body = &request[headers_end.expect("a request has headers") + 4..];
            let start = bytes.len();
            bytes.push(0x32);
            let mut length = MQTT_PUBLISH_HEADER.len() + body.len();
            while length >= 0x80 {
                bytes.push(length as u8 | 0x80);
                length >>= 7;
            }
            bytes.push(length as u8);
            bytes.extend_from_slice(MQTT_PUBLISH_HEADER);
            bytes.extend_from_slice(body);
            requests.push(start..bytes.len());
        }
        Bodies {
            is_mqtt: true,
            bytes,
            requests,
            ..*self
        }
    }

    /// Returns the first `n` requests.
    pub(crate) fn first(&self, n: usize) -> RequestSlice<'_> {
        self.slice(0..n.min(self.requests.len()))
    }

    /// Returns the requests in the given index range.
    pub(crate) fn slice(&self, range: Range<usize>) -> RequestSlice<'_> {
        RequestSlice {
            bodies: self,
            requests: &self.requests[range],
        }
    }

    pub(crate) fn lines(&self) -> u64 {
        self.lines
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.text_bytes
    }
}

/// A contiguous subset of the requests.
pub(crate) struct RequestSlice<'a> {
    bodies: &'a Bodies,
    requests: &'a [Range<usize>],
}

/// A set of requests that a [`Load`] can send.
pub(crate) trait Requests {
    fn as_slice(&self) -> RequestSlice<'_>;
}

impl Requests for &Bodies {
    fn as_slice(&self) -> RequestSlice<'_> {
        self.first(self.requests.len())
    }
}

impl Requests for RequestSlice<'_> {
    fn as_slice(&self) -> RequestSlice<'_> {
        RequestSlice {
            bodies: self.bodies,
            requests: self.requests,
        }
    }
}

/// Closed-loop load: each connection sends its next request once it has received the previous
/// response.
pub(crate) struct Load<R> {
    pub(crate) connections: usize,
    pub(crate) bodies: R,
}

/// Measurements from one run of a [`Load`].
pub(crate) struct LoadResult {
    pub(crate) seconds: f64,
    pub(crate) latencies: LatencyHistogram,
    pub(crate) client_cpu_s: f64,
    pub(crate) failed: u64,
}

impl<R: Requests> Load<R> {
    pub(crate) fn run(&self, address: &str) -> Result<LoadResult> {
        let slice = self.bodies.as_slice();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let cpu_before = thread_cpu_s();
        let next = Cell::new(0usize);
        let failed = Cell::new(0u64);
        let latencies = Rc::new(RefCell::new(LatencyHistogram::default()));
        let started = Instant::now();
        runtime.block_on(async {
            let connections = (0..self.connections).map(|_| async {
                let mut stream = TcpStream::connect(address)
                    .await
                    .with_context(|| format!("could not connect to {address}"))?;
                stream.set_nodelay(true)?;
                if slice.bodies.is_mqtt {
                    stream.write_all(MQTT_CONNECT).await?;
                    if read_mqtt_response(&mut stream).await? != MQTT_CONNACK {
                        bail!("the server refused the MQTT connection");
                    }
                }
                let mut response = Vec::with_capacity(4096);
                loop {
                    let index = next.get();
                    let Some(request) = slice.requests.get(index) else {
                        return anyhow::Ok(());
                    };
                    next.set(index + 1);
                    let sent_at = Instant::now();
                    stream
                        .write_all(&slice.bodies.bytes[request.clone()])
                        .await?;
                    let is_acknowledged = if slice.bodies.is_mqtt {
                        read_mqtt_response(&mut stream).await? == MQTT_PUBACK
                    } else {
                        read_response(&mut stream, &mut response).await? == 204
                    };
                    if !is_acknowledged {
                        failed.set(failed.get() + 1);
                    }
                    latencies
                        .borrow_mut()
                        .record(sent_at.elapsed().as_micros() as u64);
                }
            });
            futures::future::try_join_all(connections).await
        })?;
        let seconds = started.elapsed().as_secs_f64();
        let latencies = latencies.borrow().clone();
        Ok(LoadResult {
            seconds,
            latencies,
            client_cpu_s: thread_cpu_s() - cpu_before,
            failed: failed.get(),
        })
    }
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
