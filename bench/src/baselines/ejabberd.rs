//! Ejabberd: three nodes. Each has all of Mnesia's tables: accounts, sessions and waiting messages.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Result;
use roost_local::free_base_port;

use super::erlang::{Erlang, node};
use super::system::System;
use crate::users::Users;
use crate::wire::xmpp;

const NODES: u16 = 3;
const ACCOUNTS: &str = "accounts";

pub(super) async fn start(directory: &Path, accounts: &[Users]) -> Result<System> {
    let mut system = System::new(directory)?;
    let base = free_base_port(NODES)?;
    let erlang = Erlang::start(&mut system, base + 100 + 1)?;
    for k in 1..=NODES {
        let name = format!("node-{k}");
        let files = system.directory.join(&name);
        fs::create_dir_all(&files)?;
        let config = files.join("ejabberd.yml");
        fs::write(&config, text(base + k))?;
        let mut command = erlang.command("erl");
        command
            .env("ERL_LIBS", libraries())
            .env("EJABBERD_CONFIG_PATH", &config)
            .env("EJABBERD_LOG_PATH", files.join("ejabberd.log"))
            .args(["-sname", &node(k), "-s", "ejabberd"])
            .args(["-mnesia", "dir", &format!("{files:?}")])
            .args(Erlang::flags())
            // Three nodes share the processors, so they must not spin while they wait for work.
            .args(["+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"]);
        system.spawn(&name, &mut command)?;
        system.servers.push(format!("127.0.0.1:{}", base + k));
    }
    system.wait_open().await?;
    fs::write(system.directory.join(ACCOUNTS), terms(accounts))?;
    erlang.evaluate(&join()).await?;
    system.wait_open().await?;
    Ok(system)
}

/// The directory in which Debian installs the libraries of ejabberd.
fn libraries() -> String {
    format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH)
}

/// The configuration, without encryption and limits, and with only the modules that the loads use.
fn text(port: u16) -> String {
    format!(
        "loglevel: warning\nhosts: [{}]\nauth_password_format: plain\n\
         listen:\n  - {{port: {port}, ip: 127.0.0.1, module: ejabberd_c2s, shaper: none, backlog: 4096}}\n\
         access_rules: {{c2s: [{{allow: all}}]}}\n\
         shaper_rules: {{max_user_offline_messages: infinity}}\n\
         modules:\n  mod_offline: {{access_max_user_messages: max_user_offline_messages}}\n\
         \x20 mod_stream_mgmt: {{resume_timeout: 0}}\n",
        xmpp::DOMAIN
    )
}

/// Names and passwords in the format that Erlang reads from a file.
fn terms(accounts: &[Users]) -> String {
    let mut terms = String::new();
    for user in accounts.iter().flat_map(|users| users.iter()) {
        let (name, password) = (xmpp::name(user), xmpp::password(user));
        let _ = writeln!(terms, "{{<<\"{name}\">>, <<\"{password}\">>}}.");
    }
    terms
}

/// Creates the accounts at the first node while it is alone, which is faster. Then the other nodes join it and copy them.
fn join() -> String {
    let others: Vec<String> = (2..=NODES).map(|k| format!("'{}'", node(k))).collect();
    format!(
        "First = '{}', {{ok, Accounts}} = file:consult({ACCOUNTS:?}), \
         Add = fun({{Name, Password}}) -> ok = ejabberd_auth:try_register(Name, <<{:?}>>, Password) end, \
         ok = rpc:call(First, lists, foreach, [Add, Accounts]), \
         [ok = rpc:call(Node, ejabberd_cluster, join, [First]) || Node <- [{}]]",
        node(1),
        xmpp::DOMAIN,
        others.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_erlang_terms() {
        let terms = terms(&[Users::new(7, 1), Users::new(9, 1)]);
        assert_eq!(
            terms,
            "{<<\"u7\">>, <<\"p7\">>}.\n{<<\"u9\">>, <<\"p9\">>}.\n"
        );
    }
}
