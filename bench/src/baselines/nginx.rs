//! Single-node nginx, which stores files at the path that the client chooses.

use std::fs;
use std::path::Path;

use anyhow::Result;
use roost_dev_cluster::free_base_port;
use tokio::process::Command;

use super::system::System;

pub(super) async fn start(directory: &Path) -> Result<System> {
    let mut system = System::new(directory)?;
    let address = format!("127.0.0.1:{}", free_base_port(1)? + 1);
    let config = system.directory.join("nginx.conf");
    fs::create_dir(system.directory.join("files"))?;
    fs::write(&config, config_text(&address, &system.directory))?;
    let mut command = Command::new("nginx");
    system.spawn("nginx", command.arg("-c").arg(&config))?;
    system.servers.push(address);
    system.wait_listening().await?;
    Ok(system)
}

/// Returns the configuration: a single process, so that its CPU time is easy to measure, and
/// zero-copy file serving.
fn config_text(address: &str, directory: &Path) -> String {
    format!(
        "daemon off;\nmaster_process off;\nuser root;\npid {directory}/nginx.pid;\nerror_log \
         {directory}/errors.log;\nevents {{ }}\nhttp {{\n access_log off;\n sendfile on;\n \
         keepalive_requests 1000000;\nclient_body_temp_path {directory}/uploads;\n \
         client_max_body_size 0;\nserver {{\n listen {address};\n root {directory}/files;\n \
         dav_methods PUT DELETE;\n }}\n}}\n",
        directory = directory.display()
    )
}
