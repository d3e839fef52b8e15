//! Three-node ejabberd cluster. Every node holds all Mnesia tables: accounts, sessions and offline
//! messages.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Result;
use roost_dev_cluster::free_base_port;

use super::erlang::{Erlang, node_name};
use super::system::System;
use crate::users::Users;
use crate::wire::xmpp;

const NODES: u16 = 3;
const ACCOUNTS_FILE: &str = "accounts";

pub(super) async fn start(
    directory: &Path,
    accounts: &[Users],
    has_carbons: bool,
) -> Result<System> {
    let mut system = System::new(directory)?;
    let base_port = free_base_port(NODES)?;
    let erlang = Erlang::start(&mut system, base_port + 100 + 1)?;
    for node_number in 1..=NODES {
        let name = format!("node-{node_number}");
        let node_dir = system.directory.join(&name);
        fs::create_dir_all(&node_dir)?;
        let config = node_dir.join("ejabberd.yml");
        fs::write(&config, config_text(base_port + node_number, has_carbons))?;
        let mut command = erlang.command("erl");
        command
            .env("ERL_LIBS", library_dir())
            .env("EJABBERD_CONFIG_PATH", &config)
            .env("EJABBERD_LOG_PATH", node_dir.join("ejabberd.log"))
            .args(["-sname", &node_name(node_number), "-s", "ejabberd"])
            .args(["-mnesia", "dir", &format!("{node_dir:?}")])
            .args(Erlang::flags())
            // The three nodes share the CPUs, so disable busy waiting.
            .args(["+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"]);
        system.spawn(&name, &mut command)?;
        system
            .servers
            .push(format!("127.0.0.1:{}", base_port + node_number));
    }
    system.wait_listening().await?;
    fs::write(
        system.directory.join(ACCOUNTS_FILE),
        account_terms(accounts),
    )?;
    erlang.evaluate(&join_script()).await?;
    system.wait_listening().await?;
    Ok(system)
}

/// Returns the directory where Debian installs ejabberd's libraries.
fn library_dir() -> String {
    format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH)
}

/// Returns the configuration: no encryption, no limits, and only the modules that the loads need.
fn config_text(port: u16, has_carbons: bool) -> String {
    let carbons = if has_carbons {
        "  mod_carboncopy: {}\n"
    } else {
        ""
    };
    format!(
        "loglevel: warning\nhosts: [{}]\nauth_password_format: plain\nlisten:\n  - {{port: \
         {port}, ip: 127.0.0.1, module: ejabberd_c2s, shaper: none, backlog: \
         4096}}\naccess_rules: {{c2s: [{{allow: all}}]}}\nshaper_rules: \
         {{max_user_offline_messages: infinity}}\nmodules:\n  mod_offline: \
         {{access_max_user_messages: max_user_offline_messages}}\n\x20 mod_stream_mgmt: \
         {{resume_timeout: 0, resend_on_timeout: true}}\n{carbons}",
        xmpp::DOMAIN
    )
}

/// Formats names and passwords as Erlang terms for `file:consult`.
fn account_terms(accounts: &[Users]) -> String {
    let mut terms = String::new();
    for user in accounts.iter().flat_map(|users| users.iter()) {
        let name = xmpp::name(user);
        let password = xmpp::password(user);
        let _ = writeln!(terms, "{{<<\"{name}\">>, <<\"{password}\">>}}.");
    }
    terms
}

/// Returns a script that creates the accounts on the first node while it is still standalone, which
/// is faster. The other nodes then join and copy them.
fn join_script() -> String {
    let other_nodes: Vec<String> = (2..=NODES)
        .map(|node_number| format!("'{}'", node_name(node_number)))
        .collect();
    format!(
        "First = '{}', {{ok, Accounts}} = file:consult({ACCOUNTS_FILE:?}), Add = fun({{Name, \
         Password}}) -> ok = ejabberd_auth:try_register(Name, <<{:?}>>, Password) end, ok = \
         rpc:call(First, lists, foreach, [Add, Accounts]), [ok = rpc:call(Node, ejabberd_cluster, \
         join, [First]) || Node <- [{}]]",
        node_name(1),
        xmpp::DOMAIN,
        other_nodes.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accounts_as_erlang_terms() {
        let terms = account_terms(&[Users::new(7, 1), Users::new(9, 1)]);
        assert_eq!(
            terms,
            "{<<\"u7\">>, <<\"p7\">>}.\n{<<\"u9\">>, <<\"p9\">>}.\n"
        );
    }
}
