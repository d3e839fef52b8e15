//! Roost with XMPP clients, for comparison with other XMPP servers.

use std::num::NonZeroU32;
use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use ring::{hmac, pbkdf2};

use super::system::System;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{self, Users};
use crate::wire::xmpp;

const PBKDF2_ITERATIONS: NonZeroU32 =
    NonZeroU32::new(4096).expect("the iteration count should be nonzero");

pub(super) async fn start(
    directory: &Path,
    options: &ScenarioOptions,
    accounts: &[Users],
) -> Result<System> {
    let mut system = System::new(directory)?;
    let roost = Roost::start(options, options.shards).await?;
    let servers = roost.admin_urls();
    let token = roost.cluster.admin_token()?;
    for users in accounts {
        users::add_with(&servers, &token, *users, account).await?;
    }
    let nodes = roost.cluster.nodes().iter();
    system.servers = match &roost.certificate {
        None => nodes.map(|node| node.xmpp_address().to_string()).collect(),
        Some(certificate) => {
            let certificate = certificate.display();
            let servers = nodes.map(|node| format!("{} {certificate}", node.xmpps_address()));
            servers.collect()
        }
    };
    system.roost = Some(roost);
    Ok(system)
}

/// Returns the user name and the device key derived from the password: the SCRAM-SHA-256
/// `ClientKey` (RFC 5802), salted with the name.
fn account(user: u32) -> (String, Bytes) {
    let name = xmpp::name(user);
    let password = xmpp::password(user);
    let mut salted_password = [0; 32];
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
    pbkdf2::derive(
        algorithm,
        PBKDF2_ITERATIONS,
        name.as_bytes(),
        password.as_bytes(),
        &mut salted_password,
    );
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted_password);
    let key = hmac::sign(&key, b"Client Key");
    (name, Bytes::copy_from_slice(key.as_ref()))
}
