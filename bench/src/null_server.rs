//! Baseline for small requests: a server that reads each request, responds and stores nothing. Its
//! throughput is the limit set by the machine's sockets and scheduler; the gap to it is the cost of
//! storage.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// A server that responds to every request with 204 until it is dropped. Uses one thread per core.
pub(crate) struct NullServer {
    address: SocketAddr,
    _runtime: Runtime,
}

impl NullServer {
    pub(crate) fn start() -> Result<NullServer> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()?;
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?;
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve_connection(stream));
            }
        });
        Ok(NullServer {
            address,
            _runtime: runtime,
        })
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }
}

async fn serve_connection(mut stream: TcpStream) -> Result<()> {
    stream.set_nodelay(true)?;
    let mut received = Vec::with_capacity(8 << 10);
    while stream.read_buf(&mut received).await? > 0 {
        while let Some(end) = end_of_request(&received)? {
            received.drain(..end);
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        }
    }
    Ok(())
}

/// Returns the end offset of the first request, or `None` if it is incomplete.
fn end_of_request(received: &[u8]) -> Result<Option<usize>> {
    let Some(headers_end) = received.windows(4).position(|w| w == b"\r\n\r\n") else {
        return Ok(None);
    };
    let headers = std::str::from_utf8(&received[..headers_end])?;
    let (_, length) = headers
        .rsplit_once("Content-Length: ")
        .context("missing Content-Length header")?;
    let end = headers_end + 4 + length.parse::<usize>()?;
    Ok((received.len() >= end).then_some(end))
}
