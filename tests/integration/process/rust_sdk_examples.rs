//! Runs the examples in the API documentation of the Rust clients against `roost dev`.

use anyhow::{Result, anyhow, ensure};
use roost_admin_client::Admin;
use roost_client::{Accounts, Options};
use roost_test_harness::test_cluster::with_timeout;

use crate::STEP_TIMEOUT;
use crate::dev_cluster::start_with_output;
use crate::sign_up::read_pin;

#[path = "../../../clients/rust/doc-examples/create_group.rs"]
mod create_group;
#[path = "../../../clients/admin/doc-examples/list_ready_nodes.rs"]
mod list_ready_nodes;
#[path = "../../../clients/rust/doc-examples/send_and_receive.rs"]
mod send_and_receive;
#[path = "../../../clients/rust/doc-examples/sign_up.rs"]
mod sign_up;

const ANN: &str = "+4915100000001";
const BOB: &str = "+4915100000002";

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn examples_sign_up_and_exchange_a_group_message() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let data_dir = directory.path().join("dev");
    let base_port = roost_dev_cluster::free_base_port(1)?;
    let args = ["--nodes", "1", "--shards", "4"];
    let (mut process, mut output) = start_with_output(&data_dir, base_port, &args).await?;
    let servers = vec![format!("127.0.0.1:{}", base_port + 1)];

    let accounts = Accounts::new(servers.clone())?;
    let mut register = async |phone| {
        let pin = async {
            read_pin(&mut output, phone)
                .await
                .expect("the SMS should be printed")
        };
        let result = sign_up::sign_up(&accounts, phone, directory.path(), pin).await;
        result.map_err(|error| anyhow!("failed to sign up: {error}"))
    };
    let ann = register(ANN).await?;
    let bob = register(BOB).await?;

    let group = create_group::create_group(&accounts, &ann, BOB).await?;
    let send = send_and_receive::send(Options::new(servers.clone(), ann), &group);
    ensure!(with_timeout(STEP_TIMEOUT, "a response", send).await??);
    let mut history = Vec::new();
    let receive = send_and_receive::receive(Options::new(servers, bob), &mut history);
    with_timeout(STEP_TIMEOUT, "the message", receive).await??;
    ensure!(history == ["Good morning"], "{history:?}");

    let token = std::fs::read_to_string(data_dir.join("admin.token"))?;
    let admin = Admin::new(vec![format!("127.0.0.1:{}", base_port + 251)], token.trim())?;
    ensure!(list_ready_nodes::list_ready_nodes(&admin).await? == ["node-1"]);
    Ok(process.kill().await?)
}
