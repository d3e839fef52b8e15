//! Limits for calls without a session.
//!
//! [`AddressLimits`] are for calls without credentials and for failed logins. They keep strangers from writing to the log. A login that
//! succeeds costs nothing, because a mobile carrier puts thousands of people behind one address. Each node counts for itself, in its
//! memory. Limits per phone number are in the number's shard.
//!
//! [`UserLimit`]s are for what users do with their accounts. The leader of the user's own shard counts, so they are the same whichever
//! and however many nodes a user calls.
//!
//! A limit for addresses applies to a network: one IPv4 address, or an IPv6 prefix of [`NETWORK_BITS`]. It does not apply to addresses
//! that are not public, such as loopback. Strangers have such an address only behind a proxy that
//! is missing from the `[proxy]` settings, and then all clients have the same one.
//!
//! Networks are spread over 65,536 buckets by a hash that strangers cannot compute. Networks in the same bucket share its limits, so the
//! memory is bounded, and no network is ever forgotten to make room for another.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use roost_proto::peer::{Limited, Spend};
use roost_proto::v1::{Code, Error};

use super::Identity;
use crate::auth::ClusterSecret;
use crate::limits::{Meters, Quota};
use crate::listener::{Connection, network_of};
use crate::metrics;
use crate::router::{Router, refusal};
use crate::types::user_hash;

/// The longest IPv6 prefix that no single customer can choose from. Providers give up to 48 bits to one customer, who would have
/// 65,536 limits if each prefix of 64 bits had its own.
const NETWORK_BITS: u32 = 48;

/// Tries to enter a PIN. Each request for a PIN allows 5.
const PINS: Quota = Quota::per_hour(600, 100);
/// Tries to enter the code of a new device. The codes cannot be guessed; each try is an entry in the log.
const LINKS: Quota = Quota::per_hour(600, 100);
/// Logins with wrong credentials. Keys cannot be guessed; each try is a read that the shard's leader confirms with a quorum.
const FAILED_LOGINS: Quota = Quota::per_hour(3_600, 300);

/// Calls about the own account. Each is an entry in the log. Copying 1,000 blocked users and 2,000 contacts to a new number is allowed.
pub(super) const CHANGES: UserLimit = UserLimit {
    limited: Limited::Changes,
    calls: "changes",
    quota: Quota::per_hour(3_600, 3_100),
};

/// Profiles of others that one user may read. A full contact list is allowed, but nobody can try all phone numbers.
pub(super) const PROFILES: UserLimit = UserLimit {
    limited: Limited::Profiles,
    calls: "profiles",
    quota: Quota::per_hour(3_600, 2_100),
};

/// Where a call comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// Stands for the network on all nodes, and does not reveal it.
    pub(super) network: u64,
    pub(super) is_limited: bool,
}

impl Origin {
    pub(super) fn of(connection: &Connection, secret: &ClusterSecret) -> Self {
        // A call within the process has no address.
        let Some(address) = connection.address else {
            return Self {
                network: 0,
                is_limited: false,
            };
        };
        Self::at(address, secret)
    }

    pub(super) fn at(address: IpAddr, secret: &ClusterSecret) -> Self {
        let network = network_of(address, NETWORK_BITS);
        Self {
            network: secret.number("network", &[network.to_string().as_bytes()]),
            is_limited: is_public(address),
        }
    }
}

/// Whether this is the address of one host in the internet.
pub(crate) fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            // Carriers and clusters use 100.64.0.0/10 behind address translation (RFC 6598). The others are reserved (RFC 6890).
            let is_reserved = matches!(
                address.octets(),
                [100, 64..=127, ..] | [0 | 224.., ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
            );
            let is_local = address.is_loopback() || address.is_link_local();
            !(address.is_private() || is_local || is_reserved)
        }
        // Global addresses are in 2000::/3. Those of Teredo and 6to4 stand for any address of IPv4.
        IpAddr::V6(address) => match address.segments() {
            [0x2001, 0, ..] | [0x2002, ..] => false,
            // A translator stands for the address of IPv4 at the end (RFC 6052).
            [0x64, 0xff9b, 0, 0, 0, 0, ..] => {
                is_public(Ipv4Addr::from_bits(address.to_bits() as u32).into())
            }
            [first, ..] => (0x2000..0x4000).contains(&first),
        },
    }
}

/// A limit of each user, on all nodes together.
pub(super) struct UserLimit {
    limited: Limited,
    /// The kind of call, as a metric label.
    calls: &'static str,
    quota: Quota,
}

impl UserLimit {
    /// Counts calls before they are carried out.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS`, and nothing is counted. `UNAVAILABLE` if the user's shard does not answer.
    pub(super) async fn count(
        &self,
        router: &Router,
        by: &Identity,
        calls: usize,
    ) -> Result<(), Error> {
        let spend = Spend {
            who: user_hash(by.user.as_str()),
            limited: self.limited.into(),
            cost_us: self.quota.each.as_micros() as u64 * calls as u64,
            burst_us: self.quota.burst.as_micros() as u64,
            has_happened: false,
        };
        let wait = router.spend(by.shard, spend).await;
        match wait.map_err(|error| refusal::from_router(&error))? {
            Duration::ZERO => Ok(()),
            wait => Err(too_many(
                self.calls,
                wait,
                "you have made too many such calls",
            )),
        }
    }
}

/// The limits for addresses of this node.
pub(super) struct AddressLimits {
    pub(super) pins: AddressLimit,
    pub(super) links: AddressLimit,
    pub(super) failed_logins: AddressLimit,
}

impl AddressLimits {
    pub(super) fn new() -> Self {
        Self {
            pins: AddressLimit::new("pins", PINS),
            links: AddressLimit::new("links", LINKS),
            failed_logins: AddressLimit::new("failed_logins", FAILED_LOGINS),
        }
    }
}

/// How many calls of one kind a network may make.
pub(super) struct AddressLimit {
    /// The kind of call, as a metric label.
    calls: &'static str,
    quota: Quota,
    buckets: Meters<u16>,
}

impl AddressLimit {
    fn new(calls: &'static str, quota: Quota) -> Self {
        Self {
            calls,
            quota,
            buckets: Meters::default(),
        }
    }

    /// Counts a call.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS`, and the call is not counted.
    pub(super) fn count(&self, origin: Origin) -> Result<(), Error> {
        if !origin.is_limited {
            return Ok(());
        }
        let counted = self.buckets.take(origin.network as u16, self.quota);
        let why = "too many calls from this network address";
        counted.map_err(|wait| too_many(self.calls, wait, why))
    }

    /// Whether a call is allowed, without counting it.
    pub(super) fn allows(&self, origin: Origin) -> bool {
        let Quota { each, burst } = self.quota;
        let bucket = origin.network as u16;
        let wait = self
            .buckets
            .with(bucket, |taken, now| taken.wait(now, each, burst));
        !origin.is_limited || wait.is_zero()
    }
}

pub(super) fn too_many(calls: &'static str, wait: Duration, why: &str) -> Error {
    metrics::LIMITED_CALLS.of(calls).increment(1);
    let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    refusal::retryable(Code::TooManyRequests, why, wait_ms.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(address: &str) -> Origin {
        Origin::at(
            address.parse().expect("an address"),
            &ClusterSecret::default(),
        )
    }

    /// Goal: a network gets its burst, then one call for each period, and the refusal says when.
    #[tokio::test(start_paused = true)]
    async fn a_network_is_told_when_to_call_again() {
        let limit = AddressLimit::new("pins", Quota::per_hour(60, 3));
        let stranger = origin("192.0.2.1");
        for _ in 0..3 {
            assert!(limit.allows(stranger), "a question costs nothing");
            assert_eq!(limit.count(stranger), Ok(()));
        }
        assert!(!limit.allows(stranger));
        let error = limit.count(stranger).expect_err("a fourth call");
        assert_eq!(
            (error.code(), error.retryable),
            (Code::TooManyRequests, true)
        );
        assert_eq!(error.retry_after_ms, 60_000);
        assert_eq!(limit.count(origin("192.0.2.2")), Ok(()));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(limit.count(stranger), Ok(()));
        assert!(limit.count(stranger).is_err());
    }

    #[test]
    fn a_network_is_what_one_customer_may_have() {
        assert_eq!(origin("2001:db8:1:2::1"), origin("2001:db8:1:ffff::2"));
        assert_ne!(origin("2001:db8:1::1"), origin("2001:db8:2::1"));
        assert_eq!(origin("192.0.2.1"), origin("::ffff:192.0.2.1"));
        assert_ne!(origin("192.0.2.1"), origin("192.0.2.2"));
    }

    #[test]
    fn only_public_addresses_are_limited() {
        for address in ["127.0.0.1", "::1", "10.1.2.3", "100.64.0.1", "fd00::1"] {
            assert!(!origin(address).is_limited, "{address}");
        }
        for address in ["192.0.2.1", "100.128.0.1", "2001:db8::1"] {
            assert!(origin(address).is_limited, "{address}");
        }
    }
}
