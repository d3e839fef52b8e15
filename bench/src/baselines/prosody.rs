//! Single-node Prosody, which does not support clustering. It stores accounts and offline messages
//! in per-user files.

use std::fs;
use std::path::Path;

use anyhow::Result;
use roost_dev_cluster::free_base_port;
use tokio::process::Command;

use super::system::System;
use crate::users::Users;
use crate::wire::xmpp;

pub(super) async fn start(directory: &Path, accounts: &[Users]) -> Result<System> {
    let mut system = System::new(directory)?;
    let port = free_base_port(1)? + 1;
    let data = system.directory.join("data");
    let config = system.directory.join("prosody.cfg.lua");
    fs::write(&config, config_text(port, &data))?;
    let accounts_dir = data.join(xmpp::DOMAIN).join("accounts");
    fs::create_dir_all(&accounts_dir)?;
    for user in accounts.iter().flat_map(|users| users.iter()) {
        let account = format!("return {{ password = \"{}\" }};\n", xmpp::password(user));
        fs::write(accounts_dir.join(xmpp::name(user) + ".dat"), account)?;
    }
    let mut command = Command::new("prosody");
    system.spawn("prosody", command.arg("-F").arg("--config").arg(&config))?;
    system.servers.push(format!("127.0.0.1:{port}"));
    system.wait_listening().await?;
    Ok(system)
}

/// Returns the configuration: no encryption, no limits, and only the modules that the loads need.
fn config_text(port: u16, data: &Path) -> String {
    format!(
        "run_as_root = true\npidfile = \"{data}.pid\"\ndata_path = \"{data}\"\nlog = {{ warn = \
         \"*console\" }}\ninterfaces = {{ \"127.0.0.1\" }}\nc2s_ports = {{ {port} \
         }}\nmodules_disabled = {{ \"s2s\" }}\nmodules_enabled = {{ \"saslauth\", \"offline\", \
         \"smacks\" }}\nstorage = \"internal\"\nauthentication = \
         \"internal_plain\"\nnetwork_settings = {{ tcp_backlog = 4096 }}\nc2s_require_encryption \
         = false\nallow_unencrypted_plain_auth = true\nVirtualHost \"{}\"\n",
        xmpp::DOMAIN,
        data = data.display()
    )
}
