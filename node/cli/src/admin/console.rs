//! `roost console`: prints the link to the operator console.

use std::io::{self, Write as _};
use std::time::Duration;

use roost_connector::Connector;
use roost_server::edge::admin_port::console_link;

use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    admin: AdminArgs,
}

/// Prints the link of the first server that accepts a connection. It makes no call, because the
/// console is needed most when calls fail.
pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let (servers, token) = args.admin.servers_and_token(server)?;
    let connector = Connector::new(CONNECT_TIMEOUT);
    for server in &servers {
        let address = server.trim_start_matches("http://").trim_end_matches('/');
        if connector.connect(address).await.is_ok() {
            writeln!(io::stdout(), "{}", console_link(address, &token))?;
            return Ok(Exit::Done);
        }
    }
    let reason = format!(
        "no node is listening on {}; run this command on the host of a running node",
        servers.join(", ")
    );
    Err(Failure::new(Exit::Unavailable, reason))
}
