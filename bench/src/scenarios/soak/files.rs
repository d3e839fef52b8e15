//! Uploads and downloads over one HTTP/1.1 connection.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufStream};
use tokio::net::TcpStream;

use crate::users;

/// A user's connection to a node's web port.
pub(super) struct FileClient {
    stream: BufStream<TcpStream>,
    authorization: String,
}

struct Response {
    location: String,
    body: Vec<u8>,
}

impl FileClient {
    pub(super) async fn open(web_url: &str, user: u32) -> Result<Self> {
        let stream = TcpStream::connect(web_url.trim_start_matches("http://")).await?;
        stream.set_nodelay(true)?;
        let key = STANDARD.encode(users::key(user));
        let login = format!("{}/{}:{key}", users::name(user), users::DEVICE);
        Ok(Self {
            stream: BufStream::new(stream),
            authorization: format!("Authorization: Basic {}", STANDARD.encode(login)),
        })
    }

    /// Uploads a file and returns its path.
    pub(super) async fn upload(&mut self, content: &[u8]) -> Result<String> {
        let create = format!("POST /media HTTP/1.1\r\nUpload-Length: {}", content.len());
        let path = self.request(&create, &[]).await?.location;
        let append = format!(
            "PATCH {path} HTTP/1.1\r\nUpload-Offset: 0\r\n\
             Content-Type: application/offset+octet-stream"
        );
        self.request(&append, content).await?;
        Ok(path)
    }

    pub(super) async fn download(&mut self, path: &str) -> Result<Vec<u8>> {
        let head = format!("GET {path} HTTP/1.1");
        Ok(self.request(&head, &[]).await?.body)
    }

    /// Sends a request. `head` is the request line and headers, without a trailing line break.
    async fn request(&mut self, head: &str, body: &[u8]) -> Result<Response> {
        let (authorization, length) = (&self.authorization, body.len());
        let headers =
            format!("{head}\r\n{authorization}\r\nHost: bench\r\nContent-Length: {length}\r\n\r\n");
        self.stream.write_all(headers.as_bytes()).await?;
        self.stream.write_all(body).await?;
        self.stream.flush().await?;
        self.read_response().await.with_context(|| head.to_owned())
    }

    async fn read_response(&mut self) -> Result<Response> {
        let (mut line, mut location, mut body) = (String::new(), String::new(), Vec::new());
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
                "content-length" => body.resize(value.parse()?, 0),
                _ => {}
            }
        }
        self.stream.read_exact(&mut body).await?;
        Ok(Response { location, body })
    }
}
