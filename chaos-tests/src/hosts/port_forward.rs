//! Forwards a loopback port from one host to another, bypassing network faults.

use std::net::{SocketAddr, TcpListener as StdTcpListener};
use std::thread;

use anyhow::Result;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;

use super::namespace::{enter, open_socket};

/// Listens on `address` on host `from` and relays connections to the same address on host `to`,
/// until the process exits.
pub(super) fn open(from: u16, to: u16, address: SocketAddr) -> Result<()> {
    let listener = open_socket(from, move || StdTcpListener::bind(address))?;
    listener.set_nonblocking(true)?;
    // A socket belongs to the network namespace of the thread that opens it, so the relay needs
    // its own thread on the target host.
    thread::spawn(move || -> Result<()> {
        enter(to)?;
        let runtime = Builder::new_current_thread().enable_io().build()?;
        runtime.block_on(relay(listener, address))
    });
    Ok(())
}

async fn relay(listener: StdTcpListener, address: SocketAddr) -> Result<()> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (mut inbound, _) = listener.accept().await?;
        tokio::spawn(async move {
            // If nothing is listening, the connection is closed and the client retries.
            if let Ok(mut outbound) = TcpStream::connect(address).await {
                let _ = copy_bidirectional(&mut inbound, &mut outbound).await;
            }
        });
    }
}
