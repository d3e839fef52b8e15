//! Who takes part in a run.

use anyhow::{Context as _, Result, bail};
use roost_client::{AccountClient, Accounts, Credentials, Trust};

use crate::test_cluster::TestCluster;
use crate::workload::{Photographer, Pictures, Sdk, Talkers};
use crate::xmpp::Account;

/// Users of the load.
const USERS: u32 = 10;

/// The users of the load, and those with a part of their own.
pub(super) struct Cast {
    pub(super) people: Vec<Credentials>,
    pub(super) writer: Credentials,
    pub(super) forgetful: Credentials,
    pub(super) hoarder: Credentials,
    pub(super) reader: Credentials,
    pub(super) talkers: Talkers,
    pub(super) friends: Friends,
    pub(super) pictures: Pictures,
    pub(super) sdk: Sdk,
}

impl Cast {
    /// The users of the load.
    pub(super) fn users(&self) -> Vec<String> {
        let users = self.people.iter().map(|device| device.user.clone());
        let mut users: Vec<String> = users.collect();
        users.dedup();
        users
    }
}

/// Adds these users to the cluster.
pub(super) async fn cast(cluster: &TestCluster, nodes: u16, seed: u64) -> Result<Cast> {
    let mut people = Vec::new();
    for number in 0..USERS {
        let user = format!("+1555{number:04}");
        people.push(cluster.add_device(&user, "phone").await?);
        if number % 3 == 0 {
            people.push(cluster.add_device(&user, "laptop").await?);
        }
    }
    Ok(Cast {
        people,
        writer: cluster.add_device("+15559001", "phone").await?,
        forgetful: cluster.add_device("+15559002", "phone").await?,
        hoarder: cluster.add_device("+15559003", "phone").await?,
        reader: cluster.add_device("+15559004", "phone").await?,
        talkers: talkers(cluster, nodes, seed).await?,
        friends: friends(cluster).await?,
        pictures: pictures(cluster, seed).await?,
        sdk: Sdk::add(cluster, seed).await?,
    })
}

/// A group, its owner's account, its members, and somebody who will come and go.
pub(super) struct Friends {
    pub(super) group: String,
    pub(super) owner: AccountClient,
    pub(super) writers: Vec<Credentials>,
    pub(super) guest: Credentials,
}

async fn friends(cluster: &TestCluster) -> Result<Friends> {
    let mut people = Vec::new();
    for number in 1..=4 {
        let user = format!("+1555920{number}");
        people.push(cluster.add_device(&user, "phone").await?);
    }
    let guest = people.pop().context("four people")?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let owner = accounts.login(&people[0])?;
    let members = people.iter().map(|person| person.user.clone()).collect();
    let group = owner.create_group("Friends", members).await?.group;
    Ok(Friends {
        group,
        owner,
        writers: people,
        guest,
    })
}

/// Two users who send files.
async fn pictures(cluster: &TestCluster, seed: u64) -> Result<Pictures> {
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let person = async |user| {
        let device = cluster.add_device(user, "phone").await?;
        let account = accounts.login(&device)?;
        anyhow::Ok(Photographer { device, account })
    };
    Ok(Pictures {
        sender: person("+15559301").await?,
        receiver: person("+15559302").await?,
        seed,
    })
}

/// Two users who have only a device with a password.
async fn talkers(cluster: &TestCluster, nodes: u16, seed: u64) -> Result<Talkers> {
    let Trust::File(certificate) = cluster.trust() else {
        bail!("the nodes have no certificate");
    };
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let mut people = Vec::new();
    for user in ["+15559101", "+15559102"] {
        let phone = cluster.add_device(user, "phone").await?;
        people.push(Account::add(&accounts, &phone).await?);
        accounts.login(&phone)?.remove_device("phone").await?;
    }
    let [sender, receiver] = people.try_into().ok().context("two people")?;
    let nodes = (1..=nodes).map(|k| cluster.local.node(k).xmpps_address());
    Ok(Talkers {
        nodes: nodes.collect(),
        certificate,
        sender,
        receiver,
        seed,
    })
}
