//! A connection to a web server (HTTP/1.1), with one request at a time.

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::TcpStream;

/// Bytes that are read at once.
const READ_BYTES: usize = 256 << 10;

pub(crate) struct Http {
    stream: BufStream<TcpStream>,
    buffer: Vec<u8>,
}

/// What a benchmark needs of an answer.
pub(crate) struct HttpResponse {
    pub(crate) location: String,
    pub(crate) body_bytes: u64,
}

impl Http {
    /// Connects to this `host:port`.
    pub(crate) async fn open(server: &str) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream: BufStream::with_capacity(READ_BYTES, READ_BYTES, stream),
            buffer: vec![0; READ_BYTES],
        })
    }

    /// Begins a request with a body of this size. `head` is the request line, and headers without a line break at the end.
    pub(crate) async fn begin_request(&mut self, head: &str, body_bytes: usize) -> Result<()> {
        let head = format!("{head}\r\nHost: bench\r\nContent-Length: {body_bytes}\r\n\r\n");
        self.stream.write_all(head.as_bytes()).await?;
        Ok(self.stream.flush().await?)
    }

    /// Sends a part of the body.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).await?;
        Ok(self.stream.flush().await?)
    }

    /// Sends a whole request, and reads the answer.
    pub(crate) async fn request(&mut self, head: &str, body: &[u8]) -> Result<HttpResponse> {
        self.begin_request(head, body.len()).await?;
        self.write(body).await?;
        self.read_response().await.with_context(|| head.to_owned())
    }

    async fn read_response(&mut self) -> Result<HttpResponse> {
        let (mut line, mut location, mut body_bytes) = (String::new(), String::new(), 0);
        self.stream.read_line(&mut line).await?;
        let is_success = line.split(' ').nth(1).is_some_and(|it| it.starts_with('2'));
        ensure!(is_success, "the server answers {line:?}");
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
            ensure!(count > 0, "the answer ends too early");
            remaining -= count as u64;
        }
        Ok(HttpResponse {
            location,
            body_bytes,
        })
    }
}
