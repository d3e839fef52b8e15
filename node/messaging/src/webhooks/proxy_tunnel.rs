//! HTTPS requests through an HTTP proxy to an IP address that the caller has validated.
//!
//! `reqwest` would send the proxy a host name and let the proxy resolve it. A name that resolves to
//! a public address for the node could then resolve to a private one for the proxy (DNS rebinding).
//! This module uses the validated address in `CONNECT` instead, while TLS and the `Host` header
//! still use the name.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use hyper::client::conn::http1;
use hyper::header;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use reqwest::{Body, Request, Response};
use roost_connector::Connector;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower::Service as _;

use crate::jobs::http_client;

/// Returns a TLS connector that trusts `roots`.
pub(super) fn connector(roots: RootCertStore) -> Result<TlsConnector, rustls::Error> {
    let config = ClientConfig::builder_with_provider(roost_proto::tls::crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Sends `request` over a new tunnel to the first of `addresses` that the proxy can reach. The
/// caller applies the response timeout; the connection closes when this future or the response is
/// dropped.
pub(super) async fn send(
    proxy: &Intercept,
    addresses: &[SocketAddr],
    tls: &TlsConnector,
    request: Request,
) -> anyhow::Result<Response> {
    let url = request.url().clone();
    let host = url.host_str().context("the URL has no host")?;
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
    let stream = tls
        .connect(name, open_tunnel(proxy, addresses).await?)
        .await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    let mut request =
        hyper::Request::<Body>::try_from(request).map_err(reqwest::Error::without_url)?;
    let target = request.uri().path_and_query().cloned();
    *request.uri_mut() = target.context("the URL has no path")?.into();
    request
        .headers_mut()
        .insert(header::HOST, url.authority().parse()?);
    Ok(sender.send_request(request).await?.map(Body::wrap).into())
}

async fn open_tunnel(proxy: &Intercept, addresses: &[SocketAddr]) -> anyhow::Result<TcpStream> {
    let is_plaintext = proxy.uri().scheme_str() == Some("http");
    ensure!(
        is_plaintext,
        "webhooks require an http:// URL in HTTPS_PROXY"
    );
    let connector = Connector::new(http_client::CONNECT_TIMEOUT);
    let mut tunnel = Tunnel::new(proxy.uri().clone(), connector);
    if let Some(credentials) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(credentials.clone());
    }
    let mut last_error = anyhow!("the host did not resolve to any address");
    for address in addresses {
        let target = format!("https://{address}").parse()?;
        match timeout(http_client::CONNECT_TIMEOUT, tunnel.call(target)).await {
            Ok(Ok(stream)) => return Ok(stream.into_inner()),
            Ok(Err(error)) => last_error = error.into(),
            Err(elapsed) => last_error = elapsed.into(),
        }
    }
    Err(last_error.context("failed to connect through HTTPS_PROXY"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use hyper_util::client::proxy::matcher::Matcher;
    use rustls::ServerConfig;
    use rustls::pki_types::PrivateKeyDer;
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            text.push(stream.read_u8().await.unwrap().into());
        }
        text
    }

    /// The test acts as both the proxy and, inside the tunnel, the webhook.
    #[tokio::test]
    async fn proxy_gets_validated_address_and_webhook_gets_host_name() {
        let identity = rcgen::generate_simple_self_signed(["bot.invalid".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let server = ServerConfig::builder_with_provider(roost_proto::tls::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key)
            .unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = format!("http://ann:secret@{}", listener.local_addr().unwrap());
        let server_side = async {
            let (mut first_stream, _) = listener.accept().await.unwrap();
            read_until(&mut first_stream, "\r\n\r\n").await;
            first_stream
                .write_all(b"HTTP/1.1 503 No\r\n\r\n")
                .await
                .unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            let connect = read_until(&mut stream, "\r\n\r\n").await;
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            let mut stream = TlsAcceptor::from(Arc::new(server))
                .accept(stream)
                .await
                .unwrap();
            let request = read_until(&mut stream, "ping").await;
            let response = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\npong";
            stream.write_all(response).await.unwrap();
            stream.flush().await.unwrap();
            (connect, request)
        };
        let client_side = async {
            let url = "https://bot.invalid:8443/roost?a=b";
            let proxy = Matcher::builder()
                .https(proxy)
                .build_lossy()
                .intercept(&url.parse().unwrap());
            let client = http_client::client("http:").unwrap();
            let request = client.post(url).body("ping").build().unwrap();
            let addresses =
                ["[2001:db8::1]:8443", "192.0.2.1:8443"].map(|address| address.parse().unwrap());
            let proxy = proxy.unwrap();
            let tls = connector(roots).unwrap();
            let response = send(&proxy, &addresses, &tls, request).await.unwrap();
            response.text().await.unwrap()
        };
        let ((connect, request), response) = tokio::join!(server_side, client_side);
        assert!(connect.starts_with("CONNECT 192.0.2.1:8443 "), "{connect}");
        assert!(connect.contains("Proxy-Authorization: Basic"), "{connect}");
        assert!(
            request.starts_with("POST /roost?a=b HTTP/1.1\r\n"),
            "{request}"
        );
        assert!(request.contains("host: bot.invalid:8443\r\n"), "{request}");
        assert_eq!(response, "pong");
    }
}
