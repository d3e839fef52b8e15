//! The accounts, devices and groups of the workload.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use roost_client::{Accounts, Trust};

use super::traffic::{Mix, Traffic};
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{self, Users};

/// Number of groups that are created concurrently.
const GROUP_CONCURRENCY: usize = 64;
/// File descriptors for returning users, connections that are still closing, and everything else.
const SPARE_FILES: usize = 2_000;
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
const JOIN_POLLS_MAX: u32 = 150;

/// The active users, who are spread evenly over a range of accounts.
pub(crate) struct Population {
    pub(super) traffic: Traffic,
    pub(super) mix: Mix,
    pub(super) group_addresses: Vec<String>,
    accounts: Users,
}

impl Population {
    /// Creates a population in which every account is active.
    pub(crate) fn new(options: &ScenarioOptions, mix: Mix) -> Self {
        Self {
            traffic: Traffic::new(options.users() as usize, mix, options.seed),
            mix,
            group_addresses: Vec::new(),
            accounts: Users::new(0, options.users()),
        }
    }

    /// Spreads the active users over a larger number of accounts.
    pub(crate) fn spread_over(self, accounts: Users) -> Self {
        Self { accounts, ..self }
    }

    /// Checks that a process with this open file limit can have one connection per online device.
    ///
    /// # Errors
    /// Fails if it cannot.
    pub(crate) fn check_open_file_limit(&self, limit: u64) -> Result<()> {
        let online = (0..self.users()).filter(|user| self.traffic.is_online[*user]);
        let devices: usize = online.map(|user| self.traffic.device_counts[user]).sum();
        let required = devices + SPARE_FILES;
        ensure!(
            required as u64 <= limit,
            "{} users need {required} open files, but the limit is {limit}; raise it with \
             `ulimit -Hn`, or lower --users",
            self.users()
        );
        Ok(())
    }

    /// Creates the accounts, second devices and groups.
    ///
    /// # Errors
    /// Fails if one of them cannot be created.
    pub(crate) async fn register(mut self, roost: &Roost) -> Result<Self> {
        roost.add_users(self.accounts).await?;
        let owners = (0..self.users()).filter(|user| self.traffic.device_counts[*user] > 1);
        let owners: Vec<u32> = owners.map(|user| self.account(user)).collect();
        users::add_second_devices(&roost.admin_urls(), &roost.cluster.admin_token()?, &owners)
            .await?;
        let groups = stream::iter(&self.traffic.groups);
        let groups = groups.map(|members| self.create_group(roost, members));
        let addresses = groups.buffered(GROUP_CONCURRENCY).try_collect().await;
        self.group_addresses = addresses.context("failed to create a group")?;
        Ok(self)
    }

    pub(super) fn users(&self) -> usize {
        self.traffic.device_counts.len()
    }

    /// Returns an active user's number in [`crate::users`].
    pub(super) fn account(&self, user: usize) -> u32 {
        self.accounts.first + (user * self.accounts.count as usize / self.users()) as u32
    }

    /// Returns the address of a new group, once all members have joined it.
    async fn create_group(&self, roost: &Roost, members: &[usize]) -> Result<String> {
        let trust = roost.certificate.clone().map_or(Trust::System, Trust::File);
        let accounts = Accounts::new(roost.target().servers)?.trust(trust);
        let owner = accounts.login(&users::credentials(self.account(members[0])))?;
        let others = members[1..]
            .iter()
            .map(|user| users::name(self.account(*user)));
        let address = owner.create_group("bench", others.collect()).await?.group;
        for _ in 0..JOIN_POLLS_MAX {
            tokio::time::sleep(JOIN_POLL_INTERVAL).await;
            let group = owner.group(&address).await?;
            if group.members.iter().all(|member| !member.is_invited) {
                return Ok(address);
            }
        }
        bail!("timed out waiting for the members of {address} to join")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn default_population_fits_in_20000_open_files() {
        let options = crate::RunArgs::parse_from(["run"]).options;
        let fits = |options: &ScenarioOptions| {
            let population = Population::new(options, Mix::Direct);
            population.check_open_file_limit(20_000).is_ok()
        };
        assert!(fits(&options));
        assert!(!fits(&options.with_users(21_000)));
    }
}
