//! Three-node RabbitMQ cluster, with quorum queues replicated on every node.

use std::fs;
use std::path::Path;

use anyhow::Result;
use roost_dev_cluster::free_base_port;

use super::erlang::{Erlang, node_name};
use super::system::System;
use crate::wire::AmqpClient;

const NODES: u16 = 3;
/// Server script from the Debian package. It is run directly, because the wrapper in `PATH` would
/// switch users.
const SERVER_SCRIPT: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";

pub(super) async fn start(directory: &Path, queues: u32) -> Result<System> {
    let mut system = System::new(directory)?;
    let base_port = free_base_port(NODES)?;
    let erlang = Erlang::start(&mut system, base_port + 200 + 1)?;
    for node_number in 1..=NODES {
        spawn(&mut system, &erlang, base_port, node_number)?;
        system
            .servers
            .push(format!("127.0.0.1:{}", base_port + node_number));
        // The other nodes join the first node, so wait until it is running. Only this first wait is
        // required: the second and third nodes could start concurrently.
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
        let mut amqp = AmqpClient::open(server).await?;
        amqp.declare_quorum_queue(queue).await?;
    }
    Ok(system)
}

fn spawn(system: &mut System, erlang: &Erlang, base_port: u16, node_number: u16) -> Result<()> {
    let name = format!("node-{node_number}");
    let node_dir = system.directory.join(&name);
    fs::create_dir_all(&node_dir)?;
    let config = node_dir.join("rabbitmq.conf");
    let text = format!(
        "listeners.tcp.1 = 127.0.0.1:{}\nlog.file = false\nlog.console = true\nlog.console.level \
         = warning\ncluster_formation.peer_discovery_backend = \
         classic_config\ncluster_formation.classic_config.nodes.1 = {}\n",
        base_port + node_number,
        node_name(1)
    );
    fs::write(&config, text)?;
    let mut command = erlang.command(SERVER_SCRIPT);
    command
        .env("RABBITMQ_NODENAME", node_name(node_number))
        .env("RABBITMQ_CONFIG_FILE", &config)
        .env("RABBITMQ_CONF_ENV_FILE", "/dev/null")
        .env("RABBITMQ_ENABLED_PLUGINS_FILE", node_dir.join("plugins"))
        .env("RABBITMQ_MNESIA_BASE", &node_dir)
        .env("RABBITMQ_LOG_BASE", &node_dir)
        .env(
            "RABBITMQ_DIST_PORT",
            (base_port + 100 + node_number).to_string(),
        )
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
