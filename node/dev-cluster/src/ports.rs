//! Port layout of a cluster, and allocation of free ports.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::Error;

/// Maximum number of nodes per base port.
pub const NODES_MAX: u16 = 50;
/// Offsets of a node's other ports from its client port.
const PEER_OFFSET: u16 = 100;
const HTTP_OFFSET: u16 = 200;
const ADMIN_OFFSET: u16 = 250;
const WEB_OFFSET: u16 = 300;
const XMPP_OFFSET: u16 = 400;
const XMPPS_OFFSET: u16 = 450;
const OFFSETS: [u16; 7] = [
    0,
    PEER_OFFSET,
    HTTP_OFFSET,
    ADMIN_OFFSET,
    WEB_OFFSET,
    XMPP_OFFSET,
    XMPPS_OFFSET,
];
/// Minimum distance between base ports for two clusters to be guaranteed not to share a port.
pub(crate) const BASE_PORT_STRIDE: u16 = 500;

/// Range of base ports that [`reserve_ports`] tries. It lies below 32768, where the kernel's
/// ephemeral port range starts, so that a test's outgoing connection cannot take the port of a node
/// that is briefly down.
const FIRST_BASE_PORT: u16 = 20_000;
const LAST_BASE_PORT: u16 = 32_400;

const RECHECK_DELAY: Duration = Duration::from_millis(50);

/// Reservations that are held until this process exits.
static RESERVATIONS: Mutex<Vec<PortReservation>> = Mutex::new(Vec::new());

/// Listen addresses of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Addresses {
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) http: SocketAddr,
    /// Always on the loopback address.
    pub(crate) admin: SocketAddr,
    pub(crate) web: SocketAddr,
    pub(crate) xmpp: SocketAddr,
    pub(crate) xmpps: SocketAddr,
}

impl Addresses {
    /// Returns the addresses of a node on `host`. Nodes are numbered from 1.
    pub(crate) fn new(host: IpAddr, base_port: u16, node_number: u16) -> Self {
        let with_offset = |offset| SocketAddr::new(host, base_port + offset + node_number);
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        Self {
            client: with_offset(0),
            peer: with_offset(PEER_OFFSET),
            http: with_offset(HTTP_OFFSET),
            admin: SocketAddr::new(loopback, base_port + ADMIN_OFFSET + node_number),
            web: with_offset(WEB_OFFSET),
            xmpp: with_offset(XMPP_OFFSET),
            xmpps: with_offset(XMPPS_OFFSET),
        }
    }

    /// Returns an error if another process is listening on one of these addresses. The loopback
    /// address of a node on another host or in another network namespace cannot be checked from
    /// here.
    pub(crate) fn check_free(&self, node: &str) -> Result<(), Error> {
        let required = [
            (self.client, "client"),
            (self.peer, "peer"),
            (self.http, "http"),
            (self.admin, "admin"),
            (self.web, "web"),
            (self.xmpp, "xmpp"),
            (self.xmpps, "xmpps"),
        ];
        let is_local = self.client.ip().is_loopback();
        let mut required = required
            .into_iter()
            .filter(|(address, _)| is_local || *address != self.admin);
        match required.find(|(address, _)| is_in_use(*address)) {
            None => Ok(()),
            Some((address, purpose)) => Err(Error::PortInUse {
                address,
                node: node.to_owned(),
                purpose,
            }),
        }
    }
}

/// Returns whether binding `address` fails with `AddrInUse`. Other errors do not count, because an
/// address in another network namespace cannot be bound from here at all. The check is repeated
/// after a delay: a listener that was just closed stays open in any child process that another
/// thread is spawning, until that child calls exec.
fn is_in_use(address: SocketAddr) -> bool {
    let bind_fails = || {
        let listener = TcpListener::bind(address);
        listener.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    bind_fails() && {
        std::thread::sleep(RECHECK_DELAY);
        bind_fails()
    }
}

/// A reserved range of ports. It is held with file locks, so that two tests never get the same
/// range, and is released on drop.
#[derive(Debug)]
pub struct PortReservation {
    base_port: u16,
    _lock_files: Vec<File>,
}

impl PortReservation {
    /// Returns the base port of the range.
    #[must_use]
    pub fn base_port(&self) -> u16 {
        self.base_port
    }
}

/// Reserves ports until this process exits, and returns their base port. There are only 125 ranges,
/// so code that runs many times in one process must use [`reserve_ports`] instead.
///
/// # Errors
///
/// [`Error::NoFreePorts`] if every range is taken.
pub fn free_base_port(nodes: u16) -> Result<u16, Error> {
    let reservation = reserve_ports(nodes)?;
    let base_port = reservation.base_port;
    let mut reservations = RESERVATIONS.lock().unwrap_or_else(PoisonError::into_inner);
    reservations.push(reservation);
    Ok(base_port)
}

/// Reserves a range in which all ports of `nodes` nodes are free on the loopback address.
///
/// # Errors
///
/// [`Error::NoFreePorts`] if every range is taken.
pub fn reserve_ports(nodes: u16) -> Result<PortReservation, Error> {
    let range_size = nodes.clamp(10, NODES_MAX);
    let base_ports = (FIRST_BASE_PORT..=LAST_BASE_PORT)
        .step_by(usize::from(BASE_PORT_STRIDE))
        .flat_map(|block| (0..NODES_MAX / range_size).map(move |i| block + i * range_size));
    for base_port in base_ports {
        // Reserve the ports before checking them: the check briefly binds them, which could disrupt
        // another process that is using them.
        let Some(lock_files) = try_reserve(base_port, nodes) else {
            continue;
        };
        if are_ports_free(base_port, nodes) {
            return Ok(PortReservation {
                base_port,
                _lock_files: lock_files,
            });
        }
    }
    Err(Error::NoFreePorts {
        nodes,
        from: FIRST_BASE_PORT,
        to: LAST_BASE_PORT,
    })
}

fn are_ports_free(base_port: u16, nodes: u16) -> bool {
    let localhost = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let mut ports =
        (1..=nodes).flat_map(|node_number| OFFSETS.map(|offset| base_port + offset + node_number));
    ports.all(|port| !is_in_use(SocketAddr::new(localhost, port)))
}

/// Locks one file per block of ten nodes, so that clusters of different sizes do not overlap.
fn try_reserve(base_port: u16, nodes: u16) -> Option<Vec<File>> {
    (0..nodes.max(1))
        .step_by(10)
        .map(|offset| try_lock_file(base_port + offset))
        .collect()
}

fn try_lock_file(base_port: u16) -> Option<File> {
    let path = std::env::temp_dir().join(format!("roost-ports-{base_port}.lock"));
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .ok()?;
    file.try_lock().ok().map(|()| file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_derive_from_node_number() {
        let addresses = Addresses::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7400, 2);
        let all = [
            addresses.client,
            addresses.peer,
            addresses.http,
            addresses.admin,
            addresses.web,
            addresses.xmpp,
            addresses.xmpps,
        ];
        assert_eq!(
            all.map(|address| address.port()),
            [7402, 7502, 7602, 7652, 7702, 7802, 7852]
        );
    }

    #[test]
    fn error_identifies_port_in_use() -> std::io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let peer = listener.local_addr()?;
        let free = SocketAddr::new(peer.ip(), 0);
        let addresses = Addresses {
            peer,
            ..Addresses {
                client: free,
                peer: free,
                http: free,
                admin: free,
                web: free,
                xmpp: free,
                xmpps: free,
            }
        };
        let error = addresses
            .check_free("node-1")
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        assert!(
            error.contains(&format!("port {} is in use", peer.port())),
            "{error}"
        );
        assert!(error.contains("node-1 for peer"), "{error}");
        Ok(())
    }

    #[test]
    fn free_base_ports_do_not_overlap() -> Result<(), Error> {
        let a = free_base_port(3)?;
        let b = free_base_port(3)?;
        assert!(a.abs_diff(b) >= 10, "base ports {a} and {b} overlap");
        Ok(())
    }

    /// Regression: `cargo test` runs all tests in one process, which ran out of port ranges.
    #[test]
    fn dropped_reservations_can_be_reused() -> Result<(), Error> {
        (0..200).try_for_each(|_| reserve_ports(1).map(drop))
    }
}
