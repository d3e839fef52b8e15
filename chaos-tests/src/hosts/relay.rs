//! Ports of one host's loopback address that are also open on another host. Faults on the network have no effect on them.

use std::net::{SocketAddr, TcpListener as StdTcpListener};
use std::thread;

use anyhow::Result;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Builder;

use super::namespace::{enter, open_socket};

/// Opens `port` on host `from`, and relays its connections to the same address on host `to`, until the process ends.
pub(super) fn open(from: u16, to: u16, port: SocketAddr) -> Result<()> {
    let listener = open_socket(from, move || StdTcpListener::bind(port))?;
    listener.set_nonblocking(true)?;
    // Connections belong to the host on which they are made, so they need a thread there.
    thread::spawn(move || -> Result<()> {
        enter(to)?;
        let runtime = Builder::new_current_thread().enable_io().build()?;
        runtime.block_on(relay(listener, port))
    });
    Ok(())
}

async fn relay(listener: StdTcpListener, port: SocketAddr) -> Result<()> {
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (mut inbound, _) = listener.accept().await?;
        tokio::spawn(async move {
            // If no process listens there, the connection is closed, and its client tries again.
            if let Ok(mut outbound) = TcpStream::connect(port).await {
                let _ = copy_bidirectional(&mut inbound, &mut outbound).await;
            }
        });
    }
}
