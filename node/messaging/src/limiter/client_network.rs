//! Identifies the network of an unauthenticated client: a single IPv4 address or an IPv6 prefix.
//!
//! Non-public addresses, such as loopback, are not rate limited. An external client appears to have
//! a non-public address only if it connects through a proxy that is missing from the `[proxy]`
//! settings, and in that case all clients share that address.

use std::net::{IpAddr, Ipv4Addr};

use roost_base::auth::ClusterSecret;
use roost_cluster::listener::{Connection, embedded_ipv4, network_of};

/// Prefix length of an IPv6 network. ISPs assign up to a /48 to one customer, so limiting per /64
/// would give that customer 65,536 budgets.
const IPV6_PREFIX_BITS: u32 = 48;

/// The network of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientNetwork {
    /// A keyed hash of the network, identical on all nodes.
    pub hash: u64,
    /// Whether rate limits apply. False for a non-public address, which all clients may share.
    pub is_limited: bool,
}

impl ClientNetwork {
    /// Returns the network of a connection. In-process calls are not rate limited.
    #[must_use]
    pub fn from_connection(connection: &Connection, secret: &ClusterSecret) -> Self {
        let Some(address) = connection.address else {
            return Self {
                hash: 0,
                is_limited: false,
            };
        };
        Self::from_address(address, secret)
    }

    pub(crate) fn from_address(address: IpAddr, secret: &ClusterSecret) -> Self {
        let network = network_of(address, IPV6_PREFIX_BITS);
        Self {
            hash: secret.hash_u64("network", &[network.to_string().as_bytes()]),
            is_limited: is_public(address) || embedded_ipv4(address).is_some(),
        }
    }

    /// Maps the network to one of 65,536 buckets, which caps the memory used by per-node budgets.
    /// Networks in the same bucket share those budgets, but an attacker cannot predict which
    /// networks collide.
    pub(super) fn bucket(self) -> Option<u64> {
        self.is_limited.then_some(self.hash & 0xffff)
    }
}

/// Whether this is a public unicast address.
pub(crate) fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            // Carriers and clusters use 100.64.0.0/10 behind NAT (RFC 6598). The other ranges are
            // reserved (RFC 6890).
            let is_reserved = matches!(
                address.octets(),
                [100, 64..=127, ..] | [0 | 224.., ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
            );
            let is_local = address.is_loopback() || address.is_link_local();
            !(address.is_private() || is_local || is_reserved)
        }
        // Global addresses are in 2000::/3. Teredo and 6to4 addresses can embed any IPv4 address.
        IpAddr::V6(address) => match address.segments() {
            [0x2001, 0, ..] | [0x2002, ..] => false,
            // A NAT64 address represents the IPv4 address in its low bits (RFC 6052).
            [0x64, 0xff9b, 0, 0, 0, 0, ..] => {
                is_public(Ipv4Addr::from_bits(address.to_bits() as u32).into())
            }
            [first, ..] => (0x2000..0x4000).contains(&first),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(address: &str) -> ClientNetwork {
        ClientNetwork::from_address(
            address.parse().expect("the IP address should be valid"),
            &ClusterSecret::default(),
        )
    }

    #[test]
    fn tunnel_address_counts_as_embedded_ipv4_address() {
        let six_to_four = "2002:c000:201:7::1";
        let teredo = "2001:0:1:2:3:4:3fff:fdfe";
        for address in [six_to_four, teredo, "64:ff9b::c000:201"] {
            assert_eq!(network(address), network("192.0.2.1"), "{address}");
        }
        assert!(
            network("2002:a00:1::1").is_limited,
            "a 6to4 address that embeds 10.0.0.1 should be limited"
        );
    }

    #[test]
    fn groups_addresses_by_customer_prefix() {
        assert_eq!(network("2001:db8:1:2::1"), network("2001:db8:1:ffff::2"));
        assert_ne!(network("2001:db8:1::1"), network("2001:db8:2::1"));
        assert_eq!(network("192.0.2.1"), network("::ffff:192.0.2.1"));
        assert_ne!(network("192.0.2.1"), network("192.0.2.2"));
    }

    #[test]
    fn only_public_addresses_are_limited() {
        for address in ["127.0.0.1", "::1", "10.1.2.3", "100.64.0.1", "fd00::1"] {
            assert!(!network(address).is_limited, "{address}");
        }
        for address in ["192.0.2.1", "100.128.0.1", "2001:db8::1"] {
            assert!(network(address).is_limited, "{address}");
        }
    }
}
