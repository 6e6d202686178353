//! Test harness: a node in a temporary directory that is accessed over a real socket, with helpers
//! to read its rows without SQL.

pub(crate) mod two_nodes;

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use arrow::util::pretty::pretty_format_batches;
use cluster::{Clock, Cluster, ClusterOptions};
use ingest::rows::Precision;
use ingest::{Ingest, IngestOptions, WriteRequest, WriteSummary};
use model::Timestamp;
use prometheus_client::registry::Registry;
use serde_json::Value;
use server::http::{RequestIdGenerator, influx_router};
use storage::scan::arrow_schema;
use storage::{ScanColumn, ScanRequest};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The time on the node's clock until a test changes it.
pub(crate) const NOW: i64 = 1_700_000_000_000_000_000;

/// Returns a request that accepts partial writes and has no idempotency key.
pub(crate) fn write_request(database: &str, precision: Precision) -> WriteRequest<'_> {
    WriteRequest {
        access: &cluster::Access::UNRESTRICTED,
        database,
        decoder: ingest::LineProtocolDecoder::Influx.shared(),
        precision,
        accept_partial: true,
        idempotency_key: None,
        base_timestamp: None,
        may_create_database: true,
        statement: None,
    }
}

pub(crate) struct IngestNode {
    pub ingest: Arc<Ingest>,
    pub cluster: Arc<Cluster>,
    pub clock: Arc<AtomicI64>,
    address: String,
    _dir: TempDir,
}

pub(crate) struct HttpResponse {
    pub status: u16,
    pub headers: String,
    pub body: Vec<u8>,
}

impl HttpResponse {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.text()))
    }

    /// Returns the error body without `errorId`, which differs for every request.
    pub(crate) fn error(&self) -> Value {
        assert_eq!(
            self.header("content-type"),
            Some("application/json"),
            "{}",
            self.headers
        );
        let mut body = self.json();
        let id = body
            .as_object_mut()
            .expect("an object")
            .remove("errorId")
            .expect("an errorId");
        assert_eq!(id.as_str().map(str::len), Some(32), "{id}");
        body
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .lines()
            .filter_map(|line| line.split_once(": "))
            .find(|(n, _)| n.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }
}

impl IngestNode {
    pub(crate) async fn start() -> IngestNode {
        IngestNode::start_with(|_| {}).await
    }

    pub(crate) async fn start_with(
        configure_ingest: impl FnOnce(&mut IngestOptions),
    ) -> IngestNode {
        IngestNode::start_with_options(|_| {}, configure_ingest).await
    }

    /// Starts a node with customized cluster options, for example a different file system.
    pub(crate) async fn start_with_options(
        configure_cluster: impl FnOnce(&mut ClusterOptions),
        configure_ingest: impl FnOnce(&mut IngestOptions),
    ) -> IngestNode {
        let dir = TempDir::new().expect("a temporary directory");
        let time = Arc::new(AtomicI64::new(NOW));
        let clock: Clock = {
            let time = time.clone();
            Arc::new(move || Timestamp(time.load(Relaxed)))
        };

        let mut cluster = ClusterOptions {
            shards: 2,
            ..ClusterOptions::standalone("test", dir.path().to_owned(), clock.clone(), 7)
        };
        configure_cluster(&mut cluster);
        let cluster = Cluster::start(cluster).await.expect("the node starts");
        let engine = crate::start_engine(&cluster, dir.path(), clock.clone());

        let mut options = IngestOptions {
            auto_create_databases: true,
            max_body_bytes: 64 << 20,
            max_line_bytes: 1 << 20,
            max_in_flight_bytes: 256 << 20,
            series_cache_bytes: usize::MAX,
            clock,
            producer_id: 1,
        };
        configure_ingest(&mut options);
        let ingest = Ingest::new(cluster.clone(), options);

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let ids = Arc::new(RequestIdGenerator::new(1));
        let assign_id = move |mut request: axum::extract::Request| {
            request.extensions_mut().insert(ids.next());
            request
                .extensions_mut()
                .insert(cluster::Access::UNRESTRICTED);
            std::future::ready(request)
        };
        let router = influx_router(ingest.clone(), engine, cluster.clone())
            .layer(axum::middleware::map_request(assign_id));
        tokio::spawn(async move { axum::serve(listener, router).await });

        IngestNode {
            ingest,
            cluster,
            clock: time,
            address,
            _dir: dir,
        }
    }

    /// Sends a request with the given header lines and body.
    pub(crate) async fn send(&self, line: &str, headers: &[&str], body: &[u8]) -> HttpResponse {
        let mut request = format!("{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
        for header in headers {
            request.push_str(header);
            request.push_str("\r\n");
        }
        if !headers.iter().any(|h| h.starts_with("Transfer-Encoding")) {
            request.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }
        request.push_str("\r\n");
        let mut bytes = request.into_bytes();
        bytes.extend_from_slice(body);
        self.send_raw(&bytes).await
    }

    /// Sends raw bytes and reads the complete response.
    pub(crate) async fn send_raw(&self, bytes: &[u8]) -> HttpResponse {
        let mut stream = TcpStream::connect(&self.address)
            .await
            .expect("a connection");
        stream
            .write_all(bytes)
            .await
            .expect("the server reads the whole request");
        IngestNode::read_response(stream).await
    }

    /// Sends raw bytes, half-closes the connection and reads the complete response.
    pub(crate) async fn send_truncated(&self, bytes: &[u8]) -> HttpResponse {
        let mut stream = TcpStream::connect(&self.address)
            .await
            .expect("a connection");
        stream
            .write_all(bytes)
            .await
            .expect("the server reads the whole request");
        stream
            .shutdown()
            .await
            .expect("failed to half-close the connection");
        IngestNode::read_response(stream).await
    }

    async fn read_response(mut stream: TcpStream) -> HttpResponse {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.expect("a response");
        let end = bytes
            .windows(4)
            .position(|w| w == b"\r\n\r\n")
            .expect("response headers");
        let headers = String::from_utf8(bytes[..end].to_vec()).expect("headers are UTF-8");
        let status = headers[9..12].parse().expect("a status");
        HttpResponse {
            status,
            headers,
            body: bytes[end + 4..].to_vec(),
        }
    }

    pub(crate) async fn write(&self, line: &str, body: &str) -> HttpResponse {
        self.send(&format!("POST {line}"), &[], body.as_bytes())
            .await
    }

    /// Calls `Ingest::write` directly, with the defaults of InfluxDB 3. On a single-threaded
    /// runtime, writes that are started together are coalesced.
    pub(crate) async fn write_in_process(
        &self,
        database: &str,
        body: &str,
    ) -> Result<WriteSummary, ingest::Error> {
        self.write_request(write_request(database, Precision::Auto), body)
            .await
    }

    /// Calls `Ingest::write` directly with `request`.
    pub(crate) async fn write_request(
        &self,
        request: WriteRequest<'_>,
        body: &str,
    ) -> Result<WriteSummary, ingest::Error> {
        let mut permit = self.ingest.admission().empty_permit();
        permit.reserve(body.len() as u64)?;
        self.ingest
            .write(&request, body.to_owned().into(), &mut permit)
            .await
    }

    /// Returns the number of coalesced writes and the total number of bodies in them.
    pub(crate) fn coalescing_counts(&self) -> [usize; 2] {
        ["count", "sum"].map(|suffix| {
            self.metric_value(&format!("alluvium_ingest_coalesced_requests_{suffix}"))
        })
    }

    /// Returns the number of rows applied by this node's shards, including duplicates.
    pub(crate) fn applied_rows(&self) -> usize {
        self.metric_value("alluvium_applied_rows_total")
    }

    fn metric_value(&self, name: &str) -> usize {
        let mut registry = Registry::default();
        let mut text = String::new();
        self.ingest.metrics().register(&mut registry);
        self.cluster.metrics().register(&mut registry);
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("writing to memory");
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value
            .expect("the metric exists")
            .parse::<f64>()
            .expect("a number") as usize
    }

    /// Writes `body` and asserts that the response is 204.
    pub(crate) async fn write_ok(&self, line: &str, body: &str) {
        let response = self.write(line, body).await;
        assert_eq!(
            (response.status, response.text().as_str()),
            (204, ""),
            "{line}: {body}"
        );
    }

    /// Returns the rows of a table as sorted lines of text. The result is empty if the table does
    /// not exist.
    pub(crate) async fn rows(&self, database: &str, table: &str) -> Vec<String> {
        let catalog = self.cluster.catalog();
        let Some(table) = catalog.database(database).and_then(|d| d.tables.get(table)) else {
            return Vec::new();
        };

        let schema = arrow_schema(table);
        let scan_column = |name: &str| match table.column(name) {
            Some(column) => ScanColumn::Column(column.id),
            None => ScanColumn::Time,
        };
        let request = ScanRequest {
            table: table.clone(),
            projection: schema
                .fields()
                .iter()
                .map(|f| scan_column(f.name()))
                .collect(),
            times: i64::MIN..=i64::MAX,
            tags: Vec::new(),
            fields: Vec::new(),
            batch_rows: 1_000,
            cancelled: Arc::default(),
            starts: None,
            key_range: None,
            predicates: Vec::new(),
            page_cache: None,
        };

        let mut rows = Vec::new();
        for shard in self.cluster.metadata().shards() {
            let view = self.cluster.router().read(shard).await.expect("a view");
            for batch in view.scan(&request).expect("a scan") {
                let text = pretty_format_batches(&[batch.expect("a batch")])
                    .expect("a table")
                    .to_string();
                let cells = |line: &str| {
                    let cells: Vec<&str> =
                        line.trim_matches('|').split('|').map(str::trim).collect();
                    cells.join(" ").trim_end().to_owned()
                };
                rows.extend(
                    text.lines()
                        .skip(3)
                        .filter(|line| line.starts_with('|'))
                        .map(cells),
                );
            }
        }

        rows.sort();
        rows
    }
}
