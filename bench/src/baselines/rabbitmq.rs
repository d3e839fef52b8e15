//! Three-node RabbitMQ cluster, with quorum queues replicated on every node.

use std::fs;
use std::path::Path;

use anyhow::Result;
use roost_local::free_base_port;

use super::erlang::{Erlang, node_name};
use super::system::System;
use crate::wire::Amqp;

const NODES: u16 = 3;
/// Server script from the Debian package. It is run directly, because the wrapper in `PATH` would
/// switch users.
const SERVER_SCRIPT: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

pub(super) async fn start(directory: &Path, queues: u32) -> Result<System> {
    let mut system = System::new(directory)?;
    let base = free_base_port(NODES)?;
    let erlang = Erlang::start(&mut system, base + 200 + 1)?;
    for k in 1..=NODES {
        spawn(&mut system, &erlang, base, k)?;
        system.servers.push(format!("127.0.0.1:{}", base + k));
        // The other nodes join the first node, so it must be running. The second and third nodes
        // could start concurrently.
        system.wait_listening().await?;
    }
    let nodes = format!(
        "rpc:call('{}', mnesia, system_info, [running_db_nodes])",
        node_name(1)
    );
    erlang
        .evaluate(&format!("{NODES} = length({nodes})"))
        .await?;
    // A queue's initial leader is the node that declares it.
    for (queue, server) in (0..queues).zip(system.servers.iter().cycle()) {
        let mut amqp = Amqp::open(server).await?;
        amqp.declare_quorum_queue(queue).await?;
    }
    Ok(system)
}

fn spawn(system: &mut System, erlang: &Erlang, base: u16, k: u16) -> Result<()> {
    let name = format!("node-{k}");
    let node_dir = system.directory.join(&name);
    fs::create_dir_all(&node_dir)?;
    let config = node_dir.join("rabbitmq.conf");
    let text = format!(
        "listeners.tcp.1 = 127.0.0.1:{}\nlog.file = false\nlog.console = true\nlog.console.level \
         = warning\ncluster_formation.peer_discovery_backend = \
         classic_config\ncluster_formation.classic_config.nodes.1 = {}\n",
        base + k,
        node_name(1)
    );
    fs::write(&config, text)?;
    let mut command = erlang.command(SERVER_SCRIPT);
    command
        .env("RABBITMQ_NODENAME", node_name(k))
        .env("RABBITMQ_CONFIG_FILE", &config)
        .env("RABBITMQ_CONF_ENV_FILE", "/dev/null")
        .env("RABBITMQ_ENABLED_PLUGINS_FILE", node_dir.join("plugins"))
        .env("RABBITMQ_MNESIA_BASE", &node_dir)
        .env("RABBITMQ_LOG_BASE", &node_dir)
        .env("RABBITMQ_DIST_PORT", (base + 100 + k).to_string())
        // The three nodes share the CPUs, so disable thread pinning.
        .env("RABBITMQ_SCHEDULER_BIND_TYPE", "u")
        // Makes the script exec the node instead of spawning it as a child process.
        .env("RABBITMQ_ALLOW_INPUT", "true")
        .env(
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
            Erlang::flags().join(" "),
        );
    system.spawn(&name, &mut command)
}
