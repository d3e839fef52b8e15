//! The choice of the next server, and the check of server addresses.

use std::collections::VecDeque;

use rand::Rng;
use tonic::transport::Uri;

use crate::tls::{Authorities, NoAuthorities, Trust};

/// Maximum number of servers kept from a goodbye.
const HINTS_MAX: usize = 16;

/// Why there is no server to connect to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("name at least one server")]
    Nothing,
    #[error("only some of the servers use TLS: write https:// before all of them or before none")]
    Mixed,
    #[error("{0:?} is not the address of a server: write host:port, or https://host:port for TLS")]
    Address(String),
}

/// The listed servers in turn, from a random start to spread the clients. Servers named by a goodbye come first.
#[derive(Clone, Debug)]
pub(crate) struct Servers {
    list: Vec<String>,
    next: usize,
    hints: VecDeque<String>,
    use_tls: bool,
}

impl Servers {
    /// # Errors
    /// When one of the addresses is invalid, or only some use TLS. Then no server is contacted.
    pub(crate) fn new(list: &[String]) -> Result<Self, Unusable> {
        let urls = list.iter().map(|server| url(server, "http"));
        let list: Vec<String> = urls.collect::<Result<_, _>>()?;
        let use_tls = is_https(list.first().ok_or(Unusable::Nothing)?);
        if list.iter().any(|url| is_https(url) != use_tls) {
            return Err(Unusable::Mixed);
        }
        Ok(Self {
            next: rand::rng().random_range(0..list.len()),
            list,
            hints: VecDeque::new(),
            use_tls,
        })
    }

    /// Takes the servers named by a goodbye. Invalid addresses are left out. A goodbye cannot end the use of TLS.
    pub(crate) fn hint(&mut self, servers: &[String]) {
        let usable = servers.iter().filter_map(|server| {
            self.hinted(server)
                .inspect_err(|error| tracing::warn!(%error, "a server named an invalid address"))
                .ok()
        });
        self.hints = usable.take(HINTS_MAX).collect();
    }

    pub(crate) fn next(&mut self) -> String {
        if let Some(hint) = self.hints.pop_front() {
            return hint;
        }
        let server = self.list[self.next].clone();
        self.next = (self.next + 1) % self.list.len();
        server
    }

    /// The server that [`next`](Self::next) will return.
    pub(crate) fn peek(&self) -> String {
        let hint = self.hints.front();
        hint.unwrap_or(&self.list[self.next]).clone()
    }

    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    /// The authorities that are needed to check the servers' certificates. `None` without TLS.
    pub(crate) fn authorities(&self, trust: &Trust) -> Result<Option<Authorities>, NoAuthorities> {
        let load = || Authorities::load(trust);
        self.use_tls.then(load).transpose()
    }

    fn hinted(&self, server: &str) -> Result<String, Unusable> {
        let url = url(server, if self.use_tls { "https" } else { "http" })?;
        let fits = is_https(&url) == self.use_tls;
        fits.then_some(url).ok_or(Unusable::Mixed)
    }
}

fn is_https(url: &str) -> bool {
    url.starts_with("https:")
}

/// The URL of `host:port`, `http://host:port` or `https://host:port`. Another scheme, a path or a user is rejected,
/// because the transport would ignore it.
fn url(server: &str, default_scheme: &str) -> Result<String, Unusable> {
    let wrong = || Unusable::Address(server.to_owned());
    let (scheme, rest) = server.split_once("://").unwrap_or((default_scheme, server));
    let scheme = scheme.to_ascii_lowercase();
    if !["http", "https"].contains(&scheme.as_str()) {
        return Err(wrong());
    }
    let address = rest.strip_suffix('/').unwrap_or(rest);
    let url = format!("{scheme}://{address}");
    let uri: Uri = url.parse().map_err(|_| wrong())?;
    let is_host_port = uri.authority().is_some_and(|authority| {
        authority.as_str() == address
            && !authority.host().is_empty()
            && authority.port_u16().is_some_and(|port| port != 0)
            && !address.contains('@')
    });
    is_host_port.then_some(url).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_first_then_all_in_turn() {
        let list = ["a:1".to_owned(), "http://b:2".to_owned()];
        let mut servers = Servers::new(&list).expect("servers");
        servers.hint(&["https://d:4".to_owned(), "c:3".to_owned()]);
        assert_eq!(servers.peek(), "http://c:3");
        assert_eq!(servers.next(), "http://c:3");
        let peeked = servers.peek();
        let mut two = [servers.next(), servers.next()];
        assert_eq!(two[0], peeked);
        two.sort();
        assert_eq!(two, ["http://a:1", "http://b:2"]);
    }

    #[test]
    fn a_goodbye_does_not_end_the_use_of_tls() {
        let mut servers = Servers::new(&["https://a:1".to_owned()]).expect("servers");
        servers.hint(&["http://b:2".to_owned(), "c:3".to_owned()]);
        assert_eq!(servers.next(), "https://c:3");
        assert_eq!(servers.next(), "https://a:1");
        let mixed = Servers::new(&["https://a:1".to_owned(), "b:2".to_owned()]);
        assert_eq!(mixed.err(), Some(Unusable::Mixed));
    }

    /// Regression: `https://` and every other scheme were read as `http://`, so messages and the admin token were sent
    /// unencrypted.
    #[test]
    fn nothing_in_an_address_is_ignored() {
        for (server, read) in [
            ("127.0.0.1:7400", "http://127.0.0.1:7400"),
            ("http://roost.example:7400/", "http://roost.example:7400"),
            ("HTTP://[::1]:7400", "http://[::1]:7400"),
            ("HTTPS://a:1", "https://a:1"),
        ] {
            assert_eq!(url(server, "http").as_deref(), Ok(read));
        }
        for server in [
            "",
            "a",
            "http://a",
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
            let rejected = Err(Unusable::Address(server.to_owned()));
            assert_eq!(url(server, "http"), rejected, "{server:?}");
        }
    }
}
