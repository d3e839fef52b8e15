//! The public URL of the web port (`web.url`), which may have a base path such as `/chat`.
//!
//! Some proxies strip the base path and others cannot, so the node accepts requests with and
//! without it.

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Redirect};
use reqwest::Url;
use roost_base::config::Config;
use tower::Layer as _;

/// Serves `routes` both at the root and under `base_path`.
pub(super) fn mount(routes: Router, base_path: String) -> Router {
    if base_path.is_empty() {
        return routes;
    }
    let strip = middleware::from_fn(move |mut request: Request, next: Next| {
        let uri = request.uri();
        // Redirect to add the trailing slash, because the web app loads its assets by relative
        // URLs.
        let redirect = (uri.path() == base_path).then(|| {
            let query = uri.query().map(|query| format!("?{query}"));
            Redirect::temporary(&format!("{base_path}/{}", query.unwrap_or_default()))
        });
        let rest = uri
            .path_and_query()
            .and_then(|target| target.as_str().strip_prefix(&base_path));
        let rest = rest.filter(|rest| rest.starts_with('/'));
        if let Some(stripped_uri) = rest.and_then(|rest| rest.parse().ok()) {
            *request.uri_mut() = stripped_uri;
        }
        async move {
            match redirect {
                Some(redirect) => redirect.into_response(),
                None => next.run(request).await,
            }
        }
    });
    Router::new().fallback_service(strip.layer(routes))
}

/// Returns the URL of the WebSocket at `path`. Without `web.url`, uses the request's `Host`.
pub(super) fn websocket_url(config: &Config, headers: &HeaderMap, path: &str) -> String {
    let mut base = config.web_url();
    if config.web.url.is_empty()
        && let Some(host) = headers
            .get(header::HOST)
            .and_then(|host| host.to_str().ok())
        && let Some((scheme, _)) = base.split_once("://")
    {
        let is_host_char = |c: &char| c.is_ascii_alphanumeric() || "-.:[]".contains(*c);
        let host: String = host.chars().filter(is_host_char).collect();
        base = format!("{scheme}://{host}");
    }
    base.replacen("http", "ws", 1) + path
}

/// Returns the origin of `url`, as browsers send it in `Origin`.
pub(super) fn origin(url: &str) -> Option<String> {
    Some(Url::parse(url).ok()?.origin().ascii_serialization())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use axum::body::{Body, to_bytes};
    use axum::http::Uri;
    use tower::Service as _;

    use super::*;

    #[test]
    fn websocket_url_follows_public_url() {
        let mut config = Config::default();
        let headers = HeaderMap::from_iter([(header::HOST, "node:7700".parse().unwrap())]);
        assert_eq!(websocket_url(&config, &headers, "/ws"), "ws://node:7700/ws");
        config.web.url = "https://example.com/chat/".to_owned();
        assert_eq!(
            websocket_url(&config, &headers, "/ws"),
            "wss://example.com/chat/ws"
        );
    }

    #[tokio::test]
    async fn base_path_is_optional() {
        let echo = Router::new().fallback(async |uri: Uri| uri.to_string());
        let mut routes = mount(echo, "/chat".to_owned());
        let mut get = async |target: &str| {
            let request = Request::get(target).body(Body::empty()).unwrap();
            routes.call(request).await.unwrap()
        };
        for (target, expected_uri) in [
            ("/chat/", "/"),
            ("/chat/session?a=b", "/session?a=b"),
            ("/chat/chat.json", "/chat.json"),
            ("/chat.json", "/chat.json"),
            ("/session", "/session"),
        ] {
            let body = to_bytes(get(target).await.into_body(), usize::MAX).await;
            assert_eq!(body.unwrap(), expected_uri);
        }
        assert_eq!(
            get("/chat?a=b").await.headers()[header::LOCATION],
            "/chat/?a=b"
        );
    }
}
