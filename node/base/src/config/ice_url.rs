//! The URLs of STUN and TURN servers (RFC 7064 and 7065, section 3.1).

use reqwest::Url;

/// The URL of a STUN or TURN server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IceUrl {
    /// `stun`, `turn` or `turns`.
    pub scheme: &'static str,
    /// A domain name or an IP address, without brackets.
    pub host: String,
    /// The port, or the scheme's default.
    pub port: u16,
    /// `udp` or `tcp`.
    pub transport: &'static str,
}

impl IceUrl {
    /// Parses a URL. Returns `None` for one that a browser would reject, which would fail each call.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once(':')?;
        let (authority, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let (scheme, default_port, transport) = match (scheme, query) {
            ("stun", "") => ("stun", 3478, "udp"),
            ("turn", "" | "?transport=udp") => ("turn", 3478, "udp"),
            ("turn", "?transport=tcp") => ("turn", 3478, "tcp"),
            ("turns", "" | "?transport=tcp") => ("turns", 5349, "tcp"),
            _ => return None,
        };
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-:[]".contains(c);
        let is_valid = authority.chars().all(is_allowed) && !authority.ends_with(':');
        let url = Url::parse(&format!("ice://{authority}")).ok()?;
        let port = url.port().unwrap_or(default_port);
        let host = url.host_str().filter(|_| is_valid && port != 0)?;
        Some(Self {
            scheme,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            transport,
        })
    }

    /// Whether the server relays media, and therefore requires credentials.
    #[must_use]
    pub fn is_relay(&self) -> bool {
        self.scheme != "stun"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_that_browsers_accept_are_parsed() {
        let parse = |text| {
            let url = IceUrl::parse(text)?;
            let (scheme, host) = (url.scheme, url.host);
            Some(format!("{scheme} {host} {} {}", url.port, url.transport))
        };
        for (text, expected) in [
            ("stun:a.example", "stun a.example 3478 udp"),
            ("turn:192.0.2.1:80?transport=tcp", "turn 192.0.2.1 80 tcp"),
            ("turn:[2001:db8::1]:443", "turn 2001:db8::1 443 udp"),
            ("turns:a.example", "turns a.example 5349 tcp"),
        ] {
            assert_eq!(parse(text).as_deref(), Some(expected));
        }
        for text in [
            "a.example:3478",
            "turn:",
            "turn://a.example",
            "turn:user@a.example",
            "turn:a.example:",
            "turn:a.example:0",
            "turn:a.example:65536",
            "turn:2001:db8::1",
            "turns:a.example?transport=udp",
            "stun:a.example?transport=udp",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
