//! A minimal XMPP client that does nothing implicitly, so that tests can interrupt the protocol at
//! any point.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_client::{Accounts, Credentials};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::test_cluster::with_timeout;

/// The stream header.
pub const HEADER: &str = "<?xml version='1.0'?><stream:stream to='localhost' version='1.0' \
     xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams'>";

/// Timeout for each read from the node.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A device that logs in with a password.
#[derive(Clone)]
pub struct Account {
    /// The user id.
    pub user: String,
    /// The device's password.
    pub password: String,
}

impl Account {
    /// Adds a device with password login to the account that `phone` belongs to.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable or rejects the request.
    pub async fn add(accounts: &Accounts, phone: &Credentials) -> Result<Self> {
        let response = accounts
            .login(phone)?
            .add_password_device("desktop")
            .await?;
        Ok(Self {
            user: phone.user.clone(),
            password: response.password,
        })
    }
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// A connection and its buffer of unread input.
pub struct XmppClient {
    stream: Box<dyn Duplex>,
    buffer: Vec<u8>,
}

impl XmppClient {
    /// Logs in without TLS.
    ///
    /// # Errors
    /// Fails if the connection breaks or the node rejects the password.
    pub async fn log_in(node: SocketAddr, account: &Account) -> Result<Self> {
        Self::authenticate(Box::new(TcpStream::connect(node).await?), account).await
    }

    /// Logs in on a direct TLS port. `certificate` is the node's certificate, issued for
    /// `localhost`.
    ///
    /// # Errors
    /// Same as [`XmppClient::log_in`].
    pub async fn log_in_tls(
        node: SocketAddr,
        certificate: &Path,
        account: &Account,
    ) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(certificate)? {
            roots.add(certificate?)?;
        }
        let config = ClientConfig::builder_with_provider(roost_client::wire::crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let stream = TcpStream::connect(node).await?;
        let name = ServerName::try_from("localhost")?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream);
        Self::authenticate(Box::new(stream.await?), account).await
    }

    async fn authenticate(stream: Box<dyn Duplex>, account: &Account) -> Result<Self> {
        const SASL: &str = "urn:ietf:params:xml:ns:xmpp-sasl";
        let mut client = Self {
            stream,
            buffer: Vec::new(),
        };
        client.open_stream().await?;
        let login = STANDARD.encode(format!("\0{}\0{}", account.user, account.password));
        let login = format!("<auth xmlns='{SASL}' mechanism='PLAIN'>{login}</auth>");
        client.send_raw(&login).await?;
        let response = client.read_element().await?;
        ensure!(response.starts_with("<success"), "{response}");
        client.open_stream().await?;
        Ok(client)
    }

    async fn open_stream(&mut self) -> Result<()> {
        self.send_raw(HEADER).await?;
        self.read_until("</stream:features>").await.map(drop)
    }

    /// Binds a resource.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub async fn bind(&mut self) -> Result<()> {
        let bind = "<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>";
        self.send_raw(bind).await?;
        self.read_until("</iq>").await.map(drop)
    }

    /// Sends text verbatim.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub async fn send_raw(&mut self, text: &str) -> Result<()> {
        self.stream.write_all(text.as_bytes()).await?;
        Ok(self.stream.flush().await?)
    }

    /// Reads up to and including `text`.
    ///
    /// # Errors
    /// Fails if the connection breaks or a read times out.
    pub async fn read_until(&mut self, text: &str) -> Result<String> {
        self.read_frame(|buffer| buffer.find(text).map(|offset| offset + text.len()))
            .await
            .with_context(|| format!("while waiting for {text}"))
    }

    /// Reads the next element of the stream. Cancel-safe.
    ///
    /// # Errors
    /// Same as [`XmppClient::read_until`].
    pub async fn read_element(&mut self) -> Result<String> {
        let element = self.read_frame(find_element_end).await?;
        // Skip whitespace keepalives.
        Ok(element.trim_start().to_owned())
    }

    /// Reads the next element, and answers it if it is a ping. The node treats the answer as an
    /// acknowledgment, and stops sending to a stream that has skipped one.
    ///
    /// # Errors
    /// Same as [`XmppClient::read_until`].
    pub async fn read_stanza(&mut self) -> Result<String> {
        let element = self.read_element().await?;
        let is_ping = element.starts_with("<iq") && element.contains("urn:xmpp:ping");
        if let Some(id) = attribute(&element, "id").filter(|_| is_ping) {
            self.send_raw(&format!("<iq type='result' id='{id}' to='localhost'/>"))
                .await?;
        }
        Ok(element)
    }

    async fn read_frame(&mut self, find_end: impl Fn(&str) -> Option<usize>) -> Result<String> {
        let mut bytes = [0; 16 * 1024];
        loop {
            // A read may end in the middle of a character.
            let text = self.buffer.utf8_chunks().next().map_or("", |it| it.valid());
            if let Some(end) = find_end(text) {
                return Ok(String::from_utf8(self.buffer.drain(..end).collect())?);
            }
            let read = self.stream.read(&mut bytes);
            let count = with_timeout(READ_TIMEOUT, "data from the node", read).await??;
            if count == 0 {
                let rest = String::from_utf8_lossy(&self.buffer);
                bail!("the node closed the connection: {rest}");
            }
            self.buffer.extend_from_slice(&bytes[..count]);
        }
    }
}

/// Returns the offset where the first element ends. The node escapes every `>` that is not markup.
fn find_element_end(text: &str) -> Option<usize> {
    let mut depth = 0;
    let mut offset = 0;
    loop {
        let start = offset + text[offset..].find('<')?;
        let end = start + text[start..].find('>')?;
        let tag = &text[start..end];
        offset = end + 1;
        match (tag.starts_with("</"), tag.ends_with('/')) {
            (true, _) => depth -= 1,
            (false, false) => depth += 1,
            (false, true) => {}
        }
        if depth <= 0 {
            return Some(offset);
        }
    }
}

/// Returns an attribute of the outermost element.
#[must_use]
pub fn attribute<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    let tag = element.split('>').next()?;
    let (_, value) = tag.split_once(&format!(" {name}='"))?;
    value.split('\'').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_stream_into_elements() {
        let text = "<message id='7' to='a'><body>x &lt; y</body><a/></message><r xmlns='s'/><iq";
        let end = find_element_end(text).expect("the text should contain a complete element");
        assert_eq!(attribute(&text[..end], "id"), Some("7"));
        assert_eq!(attribute(&text[..end], "none"), None);
        let rest = &text[end..];
        assert_eq!(find_element_end(rest), Some("<r xmlns='s'/>".len()));
        assert_eq!(find_element_end("<iq"), None);
    }
}
