//! Listening sockets. The wildcard address `[::]` means every address of the host, whether the host
//! has IPv4, IPv6 or both.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use rustix::io::Errno;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections waiting to be accepted. The kernel caps it at
/// `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;

/// Binds `address`. `[::]` also accepts IPv4, and falls back to `0.0.0.0` on a kernel without IPv6.
///
/// # Errors
/// Fails if the port is in use or permission is denied.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    listen_with(address, TcpSocket::new_v6)
}

/// Returns the address that a client on this host should use to connect to a listener.
pub fn local_connect_address(listen_address: SocketAddr) -> SocketAddr {
    if listen_address.ip().is_unspecified() {
        (Ipv4Addr::LOCALHOST, listen_address.port()).into()
    } else {
        listen_address
    }
}

fn listen_with(
    mut address: SocketAddr,
    new_v6: impl FnOnce() -> io::Result<TcpSocket>,
) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) if !address.ip().is_unspecified() => new_v6()?,
        SocketAddr::V6(_) => match new_v6() {
            Ok(socket) => {
                // Set this explicitly, because the default depends on the sysctl
                // `net.ipv6.bindv6only`.
                set_ipv6_v6only(&socket, false)?;
                socket
            }
            Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
                address.set_ip(Ipv4Addr::UNSPECIFIED.into());
                TcpSocket::new_v4()?
            }
            Err(error) => return Err(error),
        },
    };
    // Allows binding a port whose previous connections are still closing.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    #![allow(
        clippy::disallowed_methods,
        reason = "connects to the server under test"
    )]

    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn ipv6_wildcard_accepts_ipv4_on_any_kernel() {
        let no_ipv6 = || Err(Errno::AFNOSUPPORT.into());
        let v6_only_by_default = || {
            let socket = TcpSocket::new_v6()?;
            set_ipv6_v6only(&socket, true)?;
            Ok(socket)
        };
        let wildcard = "[::]:0".parse().unwrap();
        for listener in [
            listen_with(wildcard, no_ipv6).unwrap(),
            listen_with(wildcard, v6_only_by_default).unwrap(),
        ] {
            let address = local_connect_address(listener.local_addr().unwrap());
            TcpStream::connect(address).await.unwrap();
        }
        let loopback_result = listen_with("[::1]:0".parse().unwrap(), no_ipv6);
        assert!(
            loopback_result.is_err(),
            "only the wildcard address should fall back to IPv4"
        );
    }
}
