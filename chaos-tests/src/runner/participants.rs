//! The users who take part in a run.

use anyhow::{Context as _, Result, bail};
use roost_client::{AccountClient, Accounts, Credentials, Trust};

use crate::workload::{MediaUser, MediaWorkload, SdkKind, SdkWorkload, XmppPair};
use roost_test_harness::test_cluster::TestCluster;
use roost_test_harness::xmpp_client::Account;

/// Number of users in the main workload. Every shard has at least one of them.
const USERS: u32 = 10;

/// The users of the main workload, and those with special roles.
pub(super) struct Participants {
    pub(super) devices: Vec<Credentials>,
    pub(super) writer: Credentials,
    pub(super) expiring_user: Credentials,
    pub(super) full_queue_user: Credentials,
    pub(super) reader: Credentials,
    pub(super) xmpp_pair: XmppPair,
    pub(super) group_members: GroupMembers,
    pub(super) media: MediaWorkload,
    pub(super) web_sdk: SdkWorkload,
    pub(super) native_sdk: SdkWorkload,
}

impl Participants {
    /// Returns the users of the main workload.
    pub(super) fn users(&self) -> Vec<String> {
        let users = self.devices.iter().map(|device| device.user.clone());
        let mut users: Vec<String> = users.collect();
        users.dedup();
        users
    }
}

/// Adds all participants to the cluster.
pub(super) async fn add_participants(
    cluster: &TestCluster,
    nodes: u16,
    seed: u64,
) -> Result<Participants> {
    let mut devices = Vec::new();
    for number in 0..USERS {
        let user = format!("+1555{number:04}");
        devices.push(cluster.add_device(&user, "phone").await?);
        if number % 3 == 0 {
            devices.push(cluster.add_device(&user, "laptop").await?);
        }
    }
    Ok(Participants {
        devices,
        writer: cluster.add_device("+15559001", "phone").await?,
        expiring_user: cluster.add_device("+15559002", "phone").await?,
        full_queue_user: cluster.add_device("+15559003", "phone").await?,
        reader: cluster.add_device("+15559004", "phone").await?,
        xmpp_pair: add_xmpp_pair(cluster, nodes, seed).await?,
        group_members: add_group(cluster).await?,
        media: add_media_users(cluster, seed).await?,
        web_sdk: SdkWorkload::add(cluster, SdkKind::TypeScript, seed).await?,
        native_sdk: SdkWorkload::add(cluster, SdkKind::Native, seed).await?,
    })
}

/// A group, its owner's account, its permanent members, and a guest who joins and leaves.
pub(super) struct GroupMembers {
    pub(super) group: String,
    pub(super) owner: AccountClient,
    pub(super) writers: Vec<Credentials>,
    pub(super) guest: Credentials,
}

async fn add_group(cluster: &TestCluster) -> Result<GroupMembers> {
    let mut devices = Vec::new();
    for number in 1..=4 {
        let user = format!("+1555920{number}");
        devices.push(cluster.add_device(&user, "phone").await?);
    }
    let guest = devices.pop().context("expected four users")?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let owner = accounts.login(&devices[0])?;
    let members = devices.iter().map(|device| device.user.clone()).collect();
    let group = owner.create_group("Friends", members).await?.group;
    Ok(GroupMembers {
        group,
        owner,
        writers: devices,
        guest,
    })
}

/// Adds two users who exchange files.
async fn add_media_users(cluster: &TestCluster, seed: u64) -> Result<MediaWorkload> {
    let add_user = async |user| {
        let device = cluster.add_device(user, "phone").await?;
        let account = cluster.servers().account(&device)?;
        anyhow::Ok(MediaUser { device, account })
    };
    Ok(MediaWorkload {
        sender: add_user("+15559301").await?,
        receiver: add_user("+15559302").await?,
        seed,
    })
}

/// Adds two users whose only device logs in with a password.
async fn add_xmpp_pair(cluster: &TestCluster, nodes: u16, seed: u64) -> Result<XmppPair> {
    let Trust::File(certificate) = cluster.trust() else {
        bail!("the nodes do not have a TLS certificate");
    };
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let mut xmpp_accounts = Vec::new();
    for user in ["+15559101", "+15559102"] {
        let phone = cluster.add_device(user, "phone").await?;
        xmpp_accounts.push(Account::add(&accounts, &phone).await?);
        accounts.login(&phone)?.remove_device("phone").await?;
    }
    let [sender, receiver] = xmpp_accounts
        .try_into()
        .ok()
        .context("expected two users")?;
    let nodes = (1..=nodes).map(|node| cluster.local.node(node).xmpps_address());
    Ok(XmppPair {
        nodes: nodes.collect(),
        certificate,
        sender,
        receiver,
        seed,
    })
}
