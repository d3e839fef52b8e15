//! The HTTP transport of every S3 bucket, for files and for backups (contract C11).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    DnsFuture, DnsResolver, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest,
    HttpResponse, HttpService, ReqwestConnector,
};
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreScheme};
use reqwest::Url;
use tokio::time::timeout;

use crate::jobs::http_client::{Resolver, resolve};

/// Time that a bucket has to start its response, in addition to the time for the request's body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Lowest upload rate at which a request's body does not count as stalled.
const BYTES_PER_SECOND_MIN: u64 = 16 << 10;
/// Time after which an idle connection is closed. It is shorter than [`RESPONSE_TIMEOUT`], so that
/// the retry after a silent connection does not use another one that is just as old.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Like [`object_store::parse_url_opts`], with Roost's transport.
pub(super) fn open(
    url: &Url,
    options: impl IntoIterator<Item = (String, String)>,
) -> object_store::Result<(Box<dyn ObjectStore>, Path)> {
    let (ObjectStoreScheme::AmazonS3, prefix) = ObjectStoreScheme::parse(url)? else {
        #[allow(clippy::disallowed_methods, reason = "the other stores are local")]
        return object_store::parse_url_opts(url, options);
    };
    #[allow(clippy::disallowed_methods, reason = "this sets the transport")]
    let mut builder = AmazonS3Builder::new().with_http_connector(Connector);
    for (key, value) in options {
        if let Ok(key) = key.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    let store = builder.with_url(url.as_str()).build()?;
    Ok((Box::new(store), Path::parse(prefix)?))
}

#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = options
            .clone()
            .with_dns_resolver(Arc::new(Resolver))
            .with_pool_idle_timeout(IDLE_TIMEOUT);
        let client = ReqwestConnector::default().connect(&options)?;
        Ok(HttpClient::new(ResponseDeadline(client)))
    }
}

impl DnsResolver for Resolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        let host = host.to_owned();
        Box::pin(async move { Ok(resolve(&host, 0).await?.iter().map(|it| it.ip()).collect()) })
    }
}

/// Fails a request on a silent connection early enough for `object_store` to retry it. The timeout
/// for a whole request is much longer, because it must fit the largest transfer.
#[derive(Debug)]
struct ResponseDeadline(HttpClient);

impl HttpService for ResponseDeadline {
    fn call<'a: 'future, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>> {
        let upload_secs = request.body().content_length() as u64 / BYTES_PER_SECOND_MIN;
        let duration = RESPONSE_TIMEOUT + Duration::from_secs(upload_secs);
        Box::pin(async move {
            let response = timeout(duration, self.0.execute(request)).await;
            response.map_err(|_| {
                let error = io::Error::new(io::ErrorKind::TimedOut, "the bucket did not respond");
                HttpError::new(HttpErrorKind::Timeout, error)
            })?
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use object_store::ObjectStoreExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn request_on_silent_connection_is_retried_on_a_new_one() {
        roost_cluster::tls::install_provider();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let options = [
            ("AWS_ENDPOINT_URL", &*format!("http://localhost:{port}")),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_SKIP_SIGNATURE", "true"),
            ("timeout", "1 day"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let (store, path) = open(&"s3://bucket/file".parse().unwrap(), options).unwrap();
        let bucket = async {
            let (mut silent, _) = listener.accept().await.unwrap();
            silent.read_u8().await.unwrap();
            tokio::time::pause();
            tokio::time::advance(RESPONSE_TIMEOUT).await;
            tokio::time::resume();
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            let response = b"HTTP/1.1 200 OK\r\netag: 1\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(response).await.unwrap();
            (silent, stream)
        };
        let exchange = async { tokio::join!(store.put(&path, "text".into()), bucket) };
        let (result, _streams) = timeout(3 * RESPONSE_TIMEOUT, exchange).await.unwrap();
        result.unwrap();
    }
}
