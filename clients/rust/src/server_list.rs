//! Server selection and address validation.

use std::collections::VecDeque;

use rand::RngExt;
use tonic::transport::Uri;

use crate::tls::{CaLoadError, TlsVerifier, Trust};
use crate::transport::{Proxy, Transport};

/// Maximum number of server hints retained from a `Goodbye`.
const HINTS_MAX: usize = 16;

/// Error for an invalid list of servers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerListError {
    #[error("at least one server is required")]
    Empty,
    #[error(
        "cannot mix TLS and plaintext servers: prefix either all or none of the addresses with \
         https://"
    )]
    MixedSchemes,
    #[error("{0:?} is not a valid server address: use host:port, or https://host[:port] for TLS")]
    InvalidAddress(String),
}

/// Round-robin over the configured servers, starting at a random server to spread the load. Hints
/// from a `Goodbye` are tried first.
#[derive(Clone, Debug)]
pub(crate) struct ServerList {
    urls: Vec<String>,
    next: usize,
    hints: VecDeque<String>,
    use_tls: bool,
    pub(crate) proxy: Option<Proxy>,
}

impl ServerList {
    /// Validates the addresses, without contacting any server.
    ///
    /// # Errors
    /// [`ServerListError::Empty`] if the list is empty, [`ServerListError::InvalidAddress`] if an
    /// address is invalid, or [`ServerListError::MixedSchemes`] if only some addresses use TLS.
    pub(crate) fn new(list: &[String]) -> Result<Self, ServerListError> {
        let urls = list.iter().map(|server| parse_url(server, "http"));
        let list: Vec<String> = urls.collect::<Result<_, _>>()?;
        let use_tls = is_https(list.first().ok_or(ServerListError::Empty)?);
        if list.iter().any(|url| is_https(url) != use_tls) {
            return Err(ServerListError::MixedSchemes);
        }
        Ok(Self {
            next: rand::rng().random_range(0..list.len()),
            urls: list,
            hints: VecDeque::new(),
            use_tls,
            proxy: None,
        })
    }

    /// Sets the hints from a `Goodbye`, skipping invalid addresses. Hints cannot downgrade from
    /// TLS.
    pub(crate) fn set_hints(&mut self, servers: &[String]) {
        let valid_hints = servers.iter().filter_map(|server| {
            self.parse_hint(server)
                .inspect_err(|error| tracing::warn!(%error, "ignoring invalid server hint"))
                .ok()
        });
        self.hints = valid_hints.take(HINTS_MAX).collect();
    }

    pub(crate) fn next(&mut self) -> String {
        if let Some(hint) = self.hints.pop_front() {
            return hint;
        }
        let server = self.urls[self.next].clone();
        self.next = (self.next + 1) % self.urls.len();
        server
    }

    /// Returns the server that [`next`](Self::next) will return.
    pub(crate) fn peek(&self) -> String {
        let hint = self.hints.front();
        hint.unwrap_or(&self.urls[self.next]).clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.urls.len()
    }

    /// Loads the trusted certificates, if the servers use TLS.
    pub(crate) fn load_transport(&self, trust: &Trust) -> Result<Transport, CaLoadError> {
        let load = || TlsVerifier::load(trust);
        Ok(Transport {
            verifier: self.use_tls.then(load).transpose()?,
            proxy: self.proxy.clone(),
        })
    }

    fn parse_hint(&self, server: &str) -> Result<String, ServerListError> {
        let url = parse_url(server, if self.use_tls { "https" } else { "http" })?;
        let scheme_matches = is_https(&url) == self.use_tls;
        scheme_matches
            .then_some(url)
            .ok_or(ServerListError::MixedSchemes)
    }
}

fn is_https(url: &str) -> bool {
    url.starts_with("https:")
}

/// Normalizes `host:port`, `http://host:port` or `https://host[:port]` to a URL. Rejects other
/// schemes, paths and userinfo, because the transport would ignore them.
fn parse_url(server: &str, default_scheme: &str) -> Result<String, ServerListError> {
    let invalid = || ServerListError::InvalidAddress(server.to_owned());
    let (scheme, rest) = server.split_once("://").unwrap_or((default_scheme, server));
    let scheme = scheme.to_ascii_lowercase();
    if !["http", "https"].contains(&scheme.as_str()) {
        return Err(invalid());
    }
    let address = rest.strip_suffix('/').unwrap_or(rest);
    let has_port = address
        .rsplit(']')
        .next()
        .is_some_and(|it| it.contains(':'));
    let address = if has_port || !server.contains("://") || scheme != "https" {
        address.to_owned()
    } else {
        format!("{address}:443")
    };
    let url = format!("{scheme}://{address}");
    let uri: Uri = url.parse().map_err(|_| invalid())?;
    let is_host_port = uri.authority().is_some_and(|authority| {
        authority.as_str() == address
            && !authority.host().is_empty()
            && authority.port_u16().is_some_and(|port| port != 0)
            && !address.contains('@')
    });
    is_host_port.then_some(url).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tries_hints_first_then_round_robin() {
        let list = ["a:1".to_owned(), "http://b:2".to_owned()];
        let mut servers = ServerList::new(&list).expect("the server list should be valid");
        servers.set_hints(&["https://d:4".to_owned(), "c:3".to_owned()]);
        assert_eq!(servers.peek(), "http://c:3");
        assert_eq!(servers.next(), "http://c:3");
        let peeked = servers.peek();
        let mut next_two = [servers.next(), servers.next()];
        assert_eq!(next_two[0], peeked);
        next_two.sort();
        assert_eq!(next_two, ["http://a:1", "http://b:2"]);
    }

    #[test]
    fn hints_cannot_downgrade_tls() {
        let mut servers =
            ServerList::new(&["https://a:1".to_owned()]).expect("the server list should be valid");
        servers.set_hints(&["http://b:2".to_owned(), "c:3".to_owned()]);
        assert_eq!(servers.next(), "https://c:3");
        assert_eq!(servers.next(), "https://a:1");
        let mixed = ServerList::new(&["https://a:1".to_owned(), "b:2".to_owned()]);
        assert_eq!(mixed.err(), Some(ServerListError::MixedSchemes));
    }

    /// Regression: `https://` and all other schemes were treated as `http://`, so messages and the
    /// admin token were sent unencrypted.
    #[test]
    fn rejects_unsupported_address_parts() {
        for (server, expected) in [
            ("127.0.0.1:7400", "http://127.0.0.1:7400"),
            ("http://roost.example:7400/", "http://roost.example:7400"),
            ("HTTP://[::1]:7400", "http://[::1]:7400"),
            ("HTTPS://a:1", "https://a:1"),
            ("https://chat.example.com/", "https://chat.example.com:443"),
            ("https://[::1]", "https://[::1]:443"),
        ] {
            assert_eq!(parse_url(server, "http").as_deref(), Ok(expected));
        }
        for server in [
            "",
            "a",
            "http://a",
            "https://",
            "https://a/chat",
            "a:0",
            "a:port",
            ":7400",
            "ftp://a:1",
            "://a:1",
            "a:1/path",
            "http://a:1?query",
            "http://user:secret@a:1",
            "a:1 b:2",
        ] {
            let expected_error = Err(ServerListError::InvalidAddress(server.to_owned()));
            assert_eq!(parse_url(server, "http"), expected_error, "{server:?}");
        }
    }
}
