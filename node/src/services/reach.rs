//! Which hosts a webhook may call.
//!
//! A webhook must not reach into the cluster's own network, unless `app.private_hosts` names its host. The addresses of a name are checked
//! when they are resolved for the connection itself, so a name that changes its address gains nothing. Redirects are not followed.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, Url};

use crate::accounts::is_public;
use crate::config::App;
use crate::jobs::calls;

/// Bytes of the URL of a webhook.
const URL_BYTES_MAX: usize = 2048;

const PRIVATE: &str =
    "a webhook needs https:// and a public address, unless app.private_hosts names its host";

/// How a webhook is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Reach {
    Public,
    Private { is_encrypted: bool },
}

/// The HTTP clients for webhooks. Each is made when it is first needed, because a system may have no certificate authorities.
#[derive(Default)]
pub(super) struct Clients(Mutex<HashMap<Reach, Client>>);

/// Checks the URL of a webhook, as far as that is possible without resolving its host.
///
/// # Errors
/// The reason, for the administrator.
pub(crate) fn check_url(app: &App, text: &str) -> Result<Reach, &'static str> {
    let url = Url::parse(text)
        .ok()
        .filter(|_| text.len() <= URL_BYTES_MAX);
    let url = url.filter(|url| ["http", "https"].contains(&url.scheme()));
    let url = url.ok_or("a webhook is a URL like https://example.com/roost")?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_encrypted = url.scheme() == "https";
    if app.private_hosts.iter().any(|allowed| allowed == host) {
        return Ok(Reach::Private { is_encrypted });
    }
    let is_private = host
        .parse()
        .is_ok_and(|address: IpAddr| !is_public(address));
    (is_encrypted && !is_private)
        .then_some(Reach::Public)
        .ok_or(PRIVATE)
}

impl Clients {
    pub(super) fn get(&self, reach: Reach) -> reqwest::Result<Client> {
        if let Some(client) = self.0.lock().get(&reach) {
            return Ok(client.clone());
        }
        let client = match reach {
            Reach::Public => calls::builder().dns_resolver(Arc::new(PublicOnly)).build(),
            Reach::Private { is_encrypted: true } => calls::client("https:"),
            Reach::Private { .. } => calls::client("http:"),
        }?;
        self.0.lock().insert(reach, client.clone());
        Ok(client)
    }
}

/// Resolves names to their public addresses.
struct PublicOnly;

impl Resolve for PublicOnly {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let public: Vec<SocketAddr> = found.filter(|it| is_public(it.ip())).collect();
            if public.is_empty() {
                return Err(io::Error::other(PRIVATE).into());
            }
            Ok(Box::new(public.into_iter()) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_webhook_reaches_only_private_hosts_that_are_named() {
        let app = App {
            private_hosts: vec!["bots.internal".to_owned()],
            ..App::default()
        };
        let reach = |url| check_url(&app, url).ok();
        assert_eq!(reach("https://example.com/roost"), Some(Reach::Public));
        let is_encrypted = false;
        let private = Some(Reach::Private { is_encrypted });
        assert_eq!(reach("http://bots.internal:8080/"), private);
        for refused in [
            "http://example.com/",
            "http://bots.internal@example.com/",
            "file:///etc/passwd",
            "https://127.0.0.1:7650/",
            "https://2130706433/",
            "https://0/",
            "https://10.0.0.1/",
            "https://169.254.169.254/",
            "https://[::]/",
            "https://[::ffff:10.0.0.1]/",
            "https://[64:ff9b::a00:1]/",
            "https://[fd00::1]/",
        ] {
            assert_eq!(reach(refused), None, "{refused}");
        }
    }

    #[tokio::test]
    async fn a_name_of_a_private_address_is_not_resolved() {
        let name = "localhost".parse().expect("a name");
        let refused = PublicOnly.resolve(name).await.err();
        assert_eq!(refused.map(|error| error.to_string()), Some(PRIVATE.into()));
    }
}
