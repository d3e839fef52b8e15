//! Client addresses behind a reverse proxy: `X-Forwarded-For`, and versions 1 and 2 of the [PROXY
//! protocol](https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt).
//!
//! A port accepts only the configured forwarding method, and only from trusted proxies. The method
//! is never auto-detected, because a TCP proxy passes on whatever the client sends, including a
//! forged header of either kind.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hyper::HeaderMap;
use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxyHeader};
use roost_base::config::Forwarding;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// Maximum size of a PROXY protocol header, including its extensions. A longer header closes the
/// connection.
const HEADER_BYTES_MAX: usize = 4096;

/// The trusted proxies of one port. By default, no proxy is trusted.
#[derive(Clone, Debug, Default)]
pub struct Proxies {
    trusted: Arc<[IpNet]>,
    forwarding: Forwarding,
}

impl Proxies {
    /// Creates the set of proxies in the `trusted` networks, which use `forwarding` on this port.
    #[must_use]
    pub fn new(trusted: &[IpNet], forwarding: Forwarding) -> Self {
        Self {
            trusted: trusted.into(),
            forwarding,
        }
    }

    /// Returns the forwarding method that applies to a connection from `peer`.
    pub(super) fn forwarding_from(&self, peer: IpAddr) -> Forwarding {
        if self.is_trusted(peer) {
            self.forwarding
        } else {
            Forwarding::Off
        }
    }

    /// Returns the client address of a request from `peer`: the rightmost hop that is not a trusted
    /// proxy. Everything to the left of that hop was written by the client and is not parsed. If
    /// the list ends or is malformed before an untrusted hop is found, returns the address of the
    /// last trusted proxy.
    pub(super) fn forwarded_for(&self, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
        let lines = headers.get_all("x-forwarded-for").iter().rev();
        let hops = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
        let mut hops = hops.map(parse_hop);
        let mut client = peer;
        while self.is_trusted(client)
            && let Some(Some(hop)) = hops.next()
        {
            client = hop;
        }
        client
    }

    fn is_trusted(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.trusted
            .iter()
            .any(|network| network.contains(&address))
    }
}

/// Reads exactly one PROXY protocol header, without consuming any bytes after it. Returns the
/// client's address, or `None` for the proxy's own connections, such as health checks.
///
/// # Errors
/// `InvalidData` if the connection does not start with a valid header; an I/O error if it closes
/// before the header is complete.
pub(super) async fn read_header(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut buffer = vec![0; HEADER_BYTES_MAX];
    let mut consumed_len = 0;
    while consumed_len < HEADER_BYTES_MAX {
        let available_len = match stream.peek(&mut buffer[consumed_len..]).await? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            peeked_len => consumed_len + peeked_len,
        };
        match ProxyHeader::parse(&buffer[..available_len], ParseConfig::default()) {
            Ok((header, length)) => {
                let client = header.proxied_address().map(|address| address.source.ip());
                stream.read_exact(&mut buffer[consumed_len..length]).await?;
                return Ok(client);
            }
            Err(proxy_header::Error::BufferTooShort) => {
                stream
                    .read_exact(&mut buffer[consumed_len..available_len])
                    .await?;
                consumed_len = available_len;
            }
            Err(_) => break,
        }
    }
    Err(ErrorKind::InvalidData.into())
}

/// Parses one entry of `X-Forwarded-For`. Some load balancers append the client's port.
fn parse_hop(hop: &[u8]) -> Option<IpAddr> {
    let hop = str::from_utf8(hop).ok()?.trim();
    let parse_with_port = || hop.parse::<SocketAddr>().ok().map(|address| address.ip());
    hop.trim_matches(['[', ']'])
        .parse()
        .ok()
        .or_else(parse_with_port)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use hyper::header::HeaderValue;

    use super::*;

    fn client_address(peer: &str, lines: &[&[u8]]) -> String {
        let proxies = Proxies::new(&["10.0.0.0/24".parse().unwrap()], Forwarding::XForwardedFor);
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append("x-forwarded-for", HeaderValue::from_bytes(line).unwrap());
        }
        let client = proxies.forwarded_for(peer.parse().unwrap(), &headers);
        client.to_string()
    }

    #[test]
    fn client_is_rightmost_untrusted_hop() {
        assert_eq!(client_address("10.0.0.1", &[b"192.0.2.1"]), "192.0.2.1");
        assert_eq!(
            client_address("::ffff:10.0.0.1", &[b"192.0.2.1"]),
            "192.0.2.1"
        );
        assert_eq!(
            client_address("10.0.0.1", &[b"192.0.2.1, 10.0.0.2"]),
            "192.0.2.1"
        );
        assert_eq!(
            client_address("10.0.0.1", &[b"192.0.2.1:4711"]),
            "192.0.2.1"
        );
        assert_eq!(
            client_address("10.0.0.1", &[b"[2001:db8::1]:4711"]),
            "2001:db8::1"
        );
        assert_eq!(client_address("10.0.0.1", &[b"2001:db8::1"]), "2001:db8::1");
        assert_eq!(client_address("10.0.0.1", &[]), "10.0.0.1");
    }

    #[test]
    fn client_cannot_forge_or_hide_its_address() {
        assert_eq!(client_address("192.0.2.1", &[b"198.51.100.1"]), "192.0.2.1");
        for forged in [&b"198.51.100.1"[..], b"10.0.0.2", b"", b"unknown", b"\xff"] {
            let appended = [forged, b", 192.0.2.1"].concat();
            assert_eq!(client_address("10.0.0.1", &[&appended]), "192.0.2.1");
            assert_eq!(
                client_address("10.0.0.1", &[forged, b"192.0.2.1"]),
                "192.0.2.1"
            );
        }
        assert_eq!(
            client_address("10.0.0.1", &[b"198.51.100.1, unknown"]),
            "10.0.0.1"
        );
    }
}
