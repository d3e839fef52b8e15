//! An HTTP/1.1 connection with one request in flight at a time.

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::TcpStream;

/// Read buffer size.
const READ_BUFFER_BYTES: usize = 256 << 10;

pub(crate) struct HttpClient {
    stream: BufStream<TcpStream>,
    buffer: Vec<u8>,
}

/// The parts of a response that the benchmark needs.
pub(crate) struct HttpResponse {
    pub(crate) location: String,
    pub(crate) body_bytes: u64,
}

impl HttpClient {
    /// Connects to the given `host:port`.
    pub(crate) async fn open(server: &str) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream: BufStream::with_capacity(READ_BUFFER_BYTES, READ_BUFFER_BYTES, stream),
            buffer: vec![0; READ_BUFFER_BYTES],
        })
    }

    /// Starts a request with a body of `body_bytes`. `head` is the request line and headers,
    /// without a trailing line break.
    pub(crate) async fn begin_request(&mut self, head: &str, body_bytes: usize) -> Result<()> {
        let head = format!("{head}\r\nHost: bench\r\nContent-Length: {body_bytes}\r\n\r\n");
        self.stream.write_all(head.as_bytes()).await?;
        Ok(self.stream.flush().await?)
    }

    /// Sends a chunk of the body.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    /// Sends a complete request and reads the response.
    pub(crate) async fn request(&mut self, head: &str, body: &[u8]) -> Result<HttpResponse> {
        self.begin_request(head, body.len()).await?;
        self.write(body).await?;
        self.read_response().await.with_context(|| head.to_owned())
    }

    async fn read_response(&mut self) -> Result<HttpResponse> {
        let mut line = String::new();
        let mut location = String::new();
        let mut body_bytes = 0;
        self.stream.read_line(&mut line).await?;
        let is_success = line
            .split(' ')
            .nth(1)
            .is_some_and(|status| status.starts_with('2'));
        ensure!(is_success, "unexpected HTTP status line: {line:?}");
        loop {
            line.clear();
            self.stream.read_line(&mut line).await?;
            let Some((name, value)) = line.trim_end().split_once(": ") else {
                break;
            };
            match &*name.to_ascii_lowercase() {
                "location" => location = value.to_owned(),
                "content-length" => body_bytes = value.parse()?,
                _ => {}
            }
        }
        let mut remaining = body_bytes;
        while remaining > 0 {
            let chunk_bytes = self.buffer.len().min(remaining as usize);
            let count = self.stream.read(&mut self.buffer[..chunk_bytes]).await?;
            ensure!(count > 0, "truncated response");
            remaining -= count as u64;
        }
        Ok(HttpResponse {
            location,
            body_bytes,
        })
    }
}
