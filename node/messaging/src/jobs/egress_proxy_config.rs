//! The HTTP proxy for outbound requests, configured by `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
//! Requests to loopback always bypass it.

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::{ClientBuilder, NoProxy, Proxy};

/// Proxy settings. Does not implement `Debug`, because the URLs may contain a password.
#[derive(Clone)]
pub(crate) struct EgressProxy {
    https: Option<String>,
    http: Option<String>,
    /// Comma-separated hosts and networks that bypass the proxy.
    bypass: String,
}

impl EgressProxy {
    pub(crate) fn from_env() -> Self {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// Reads the settings through `lookup`. Uppercase names take precedence over lowercase ones.
    pub(crate) fn from_variables(lookup: impl Fn(&str) -> Option<String>) -> Self {
        let read = |name: &str| {
            let value = lookup(name).or_else(|| lookup(&name.to_lowercase()));
            value.filter(|value| !value.is_empty())
        };
        let bypass = read("NO_PROXY").unwrap_or_default();
        Self {
            https: read("HTTPS_PROXY"),
            http: read("HTTP_PROXY"),
            bypass: format!("localhost,127.0.0.0/8,::1,{bypass}"),
        }
    }

    /// Routes a client's requests through the proxy.
    ///
    /// # Errors
    /// Fails if a proxy URL is invalid.
    pub(crate) fn configure(&self, client: ClientBuilder) -> reqwest::Result<ClientBuilder> {
        let https = self.https.as_deref().map(Proxy::https);
        let http = self.http.as_deref().map(Proxy::http);
        https
            .into_iter()
            .chain(http)
            .try_fold(client, |client, proxy| {
                let proxy = proxy.map_err(reqwest::Error::without_url)?;
                Ok(client.proxy(proxy.no_proxy(NoProxy::from_string(&self.bypass))))
            })
    }

    /// Returns the proxy for an `https://` URI, or `None` for a direct connection.
    pub(crate) fn proxy_for(&self, uri: &Uri) -> Option<Intercept> {
        let matcher = Matcher::builder()
            .https(self.https.as_ref()?)
            .no(&self.bypass);
        matcher.build_lossy().intercept(uri)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::jobs::http_client;

    /// Requests `url` and returns the request line that `listener` receives.
    async fn request_line(egress: &EgressProxy, url: &str, listener: &TcpListener) -> String {
        let egress = egress.clone();
        let configure = move |builder: ClientBuilder| egress.configure(builder.tls_certs_only([]));
        let client = http_client::Client::new(configure).unwrap();
        let request = client.send(client.get(url));
        let received_line = async {
            let (stream, _) = listener.accept().await.unwrap();
            BufReader::new(stream)
                .lines()
                .next_line()
                .await
                .unwrap()
                .unwrap()
        };
        tokio::select! {
            line = received_line => line,
            result = request => panic!("request to {url} did not reach the listener: {result:?}"),
        }
    }

    #[tokio::test]
    async fn requests_use_proxy_except_for_loopback() {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let egress = EgressProxy::from_variables(|name| match name {
            "HTTPS_PROXY" | "http_proxy" => Some(format!("http://{}", proxy.local_addr().unwrap())),
            "NO_PROXY" => Some("direct.invalid".to_owned()),
            _ => None,
        });
        let line = request_line(&egress, "https://sms.invalid/send", &proxy).await;
        assert_eq!(line, "CONNECT sms.invalid:443 HTTP/1.1");
        let line = request_line(&egress, "http://sms.invalid/send", &proxy).await;
        assert_eq!(line, "GET http://sms.invalid/send HTTP/1.1");

        let local = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/send", local.local_addr().unwrap());
        assert_eq!(
            request_line(&egress, &url, &local).await,
            "GET /send HTTP/1.1"
        );
        let is_proxied = |url: &str| egress.proxy_for(&url.parse().unwrap()).is_some();
        assert!(is_proxied("https://bot.invalid/") && !is_proxied("https://direct.invalid/"));
    }
}
