//! `roost shard`: admin commands for shards.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use clap::Subcommand;
use roost_admin_client::{Admin, AdminError};
use roost_base::ids::ShardId;
use roost_proto::admin::{RecoverShardRequest, RecoverShardResponse, Shard, StatusResponse};

use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};

const ROLLBACK_WARNING: &str = "warning: a recovered shard loses its most recent changes. Removed \
     devices and erased or suspended accounts may become active again: rerun the most recent \
     commands from each node's admin.log";

/// Interval between polls while a shard's data is being copied.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Interval between status checks. Each one queries every node.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Time allowed for a recovered shard to apply a split that was left in its log.
const SPLIT_TIME: Duration = Duration::from_secs(3);

/// Time allowed for the shards to be available after the last recovery.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of attempts to recover each of several shards.
const ATTEMPTS_MAX: u32 = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Double the number of shards while the cluster is in use, and show the progress. If a
    /// doubling is already in progress, follow that one. Interrupting the command does not stop the
    /// splits.
    Double {
        /// The expected result. Makes the command safe to repeat: it does nothing if the cluster
        /// already has this many shards.
        #[arg(long, value_name = "SHARDS")]
        to: Option<u32>,
        /// Start the splits and return immediately.
        #[arg(long)]
        no_wait: bool,
        /// Cancel the splits that have not happened yet. The cluster keeps its current shards.
        #[arg(long, conflicts_with_all = ["no_wait", "to"])]
        cancel: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Recover a shard that has lost a majority of its replicas, using the data on one node.
    /// Messages stored only on other nodes are lost.
    Recover {
        /// The shard number, "meta" for the cluster metadata shard, or "all" for every shard
        /// without a leader.
        #[arg(value_name = "SHARD", value_parser = ShardSelector::parse)]
        shard: ShardSelector,
        /// The node whose data to keep. By default, each shard keeps the newest surviving data.
        #[arg(
            long,
            value_name = "NODE",
            default_value = "",
            hide_default_value = true
        )]
        from: String,
        /// Nodes whose disks are permanently lost. They can never rejoin. Make sure that they are
        /// stopped: if they are still serving behind a network partition, you will end up with two
        /// clusters.
        #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
        lost: Vec<String>,
        /// Show what each shard would lose, without changing anything.
        #[arg(long)]
        dry_run: bool,
        /// Confirm that messages may be lost.
        #[arg(long)]
        accept_data_loss: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Pause replica moves. Moves that are already in progress run to completion, and corrupt
    /// replicas are still replaced.
    PauseMoves(AdminArgs),
    /// Resume replica moves.
    ResumeMoves(AdminArgs),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardSelector {
    /// Every shard without a leader or a reachable majority.
    All,
    One(ShardId),
}

impl ShardSelector {
    /// Returns the selected shards that are down. The meta shard comes first, because it records
    /// the other shards' recoveries.
    fn down_shards(self, status: &StatusResponse) -> Vec<ShardId> {
        let shards = status.shards.iter().filter(|shard| is_down(shard));
        let mut shards: Vec<_> = shards.map(|shard| ShardId(shard.id)).collect();
        shards.retain(|shard| self == Self::All || self == Self::One(*shard));
        shards.sort_by_key(|shard| *shard != ShardId::META);
        shards
    }

    fn parse(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(Self::All),
            "meta" => Ok(Self::One(ShardId::META)),
            number => match number.parse() {
                Ok(number) => Ok(Self::One(ShardId(number))),
                Err(_) => Err("expected a shard number, meta or all".to_owned()),
            },
        }
    }
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let outcome = match args.action {
        Action::Recover {
            accept_data_loss: false,
            dry_run: false,
            ..
        } => {
            let message = "messages stored only on other nodes will be lost: confirm with \
                 --accept-data-loss, or preview the loss with --dry-run";
            return Err(Failure::usage(message));
        }
        Action::Recover {
            shard,
            from,
            lost,
            dry_run,
            admin,
            ..
        } => {
            let request = RecoverShardRequest {
                shard: 0,
                node: from,
                lost_nodes: lost,
                dry_run,
            };
            return recover(shard, &request, &admin.admin(server)?).await;
        }
        Action::Double {
            cancel: true,
            admin,
            ..
        } => {
            let admin = admin.admin(server)?;
            let was_splitting = admin.status().await?.target_shards > 0;
            admin.set_shard_target(0).await?;
            if was_splitting {
                "no further splits will start; `roost status` shows the shard count"
            } else {
                "no doubling is in progress"
            }
        }
        Action::Double {
            to, no_wait, admin, ..
        } => {
            return double(&admin.admin(server)?, to, no_wait).await;
        }
        Action::PauseMoves(admin) => {
            admin.admin(server)?.pause_moves(true).await?;
            "replica moves are paused; see `roost shard resume-moves`"
        }
        Action::ResumeMoves(admin) => {
            admin.admin(server)?.pause_moves(false).await?;
            "replica moves resumed"
        }
    };
    writeln!(std::io::stdout(), "{outcome}")?;
    Ok(Exit::Done)
}

async fn double(admin: &Admin, expected: Option<u32>, no_wait: bool) -> Result<Exit, Failure> {
    let mut out = std::io::stdout();
    let status = admin.status().await?;
    let shards = user_shard_count(&status);
    let target = (shards + 1).next_power_of_two().max(status.target_shards);
    match expected {
        Some(expected) if expected <= shards => {
            writeln!(out, "the cluster already has {shards} shards")?;
            return Ok(Exit::Done);
        }
        Some(expected) if expected != target => {
            let message = format!("doubling gives {target} shards, not {expected}");
            return Err(Failure::usage(message));
        }
        _ => {}
    }
    admin.set_shard_target(target).await?;
    if status.target_shards == target {
        writeln!(out, "a doubling is already in progress")?;
    }
    writeln!(out, "splitting {shards} shards into {target}")?;
    if no_wait {
        return Ok(Exit::Done);
    }
    follow_splits(admin, &status, target).await
}

/// Prints the progress and the cluster's problems and warnings until there are `target` shards.
async fn follow_splits(
    admin: &Admin,
    initial_status: &StatusResponse,
    target: u32,
) -> Result<Exit, Failure> {
    let mut out = std::io::stdout();
    let mut shards = user_shard_count(initial_status);
    let mut warnings: Vec<String> = Vec::new();
    while shards < target {
        tokio::time::sleep(STATUS_INTERVAL).await;
        let status = admin.status().await.map_err(|error| {
            let message = format!(
                "{error}. The splits continue; to follow them, run `roost shard double --to \
                 {target}`"
            );
            Failure::new(Failure::from(error).exit(), message)
        })?;
        let problems = status.problems.iter().map(|it| it.message.clone());
        let current_warnings: Vec<String> = problems.chain(status.warnings.clone()).collect();
        for warning in current_warnings.iter().filter(|it| !warnings.contains(it)) {
            eprintln!("warning: {warning}");
        }
        if user_shard_count(&status) > shards {
            shards = user_shard_count(&status);
            writeln!(out, "{shards} of {target} shards")?;
        }
        // A node that cannot reach the meta shard may report a status from before the change.
        let is_current = status.epoch > initial_status.epoch;
        if shards < target && status.target_shards < target && is_current {
            return Err(Failure::new(
                Exit::Rejected,
                format!("canceled at {shards} shards"),
            ));
        }
        warnings = current_warnings;
    }
    Ok(Exit::Done)
}

pub(crate) fn user_shard_count(status: &StatusResponse) -> u32 {
    let shards = status.shards.iter();
    shards.filter(|shard| shard.id != ShardId::META.0).count() as u32
}

/// Recovers the selected shards, and verifies that they are available.
async fn recover(
    selector: ShardSelector,
    request: &RecoverShardRequest,
    admin: &Admin,
) -> Result<Exit, Failure> {
    let mut out = std::io::stdout();
    eprintln!("{ROLLBACK_WARNING}");
    let mut attempts = BTreeMap::new();
    let mut errors = BTreeMap::new();
    if let ShardSelector::One(shard) = selector {
        let response = recover_one(shard, request, admin).await?;
        writeln!(out, "{}", format_recovery(shard, &response))?;
        attempts.insert(shard, ATTEMPTS_MAX);
    }
    let mut last_attempt = Instant::now();
    // A recovery may complete a split, whose child also lacks a majority, so look again after each
    // round.
    loop {
        let status = admin.status().await?;
        let down = selector.down_shards(&status);
        let mut is_settled = !status.has_unlisted_shard || selector != ShardSelector::All;
        is_settled &= status.target_shards == 0 || last_attempt.elapsed() >= SPLIT_TIME;
        errors.retain(|shard, _| down.contains(shard));
        for &shard in &down {
            let count = attempts.entry(shard).or_insert(0);
            if *count >= ATTEMPTS_MAX {
                is_settled &= errors.contains_key(&shard);
                continue;
            }
            match recover_one(shard, request, admin).await {
                Ok(response) => {
                    writeln!(out, "{}", format_recovery(shard, &response))?;
                    errors.remove(&shard);
                    *count = ATTEMPTS_MAX;
                }
                Err(error) if shard == ShardId::META && !request.dry_run => {
                    return Err(error.into());
                }
                Err(error) => {
                    errors.insert(shard, error);
                    *count += 1;
                }
            }
            (is_settled, last_attempt) = (false, Instant::now());
        }
        if is_settled || request.dry_run {
            break;
        }
        if last_attempt.elapsed() > VERIFY_TIMEOUT {
            let reason = "not all shards are available yet; see `roost status`, and run this \
                          command again";
            return Err(Failure::new(Exit::TimedOut, reason));
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
    for (shard, error) in &errors {
        writeln!(out, "failed to recover shard {shard}: {error}")?;
    }
    if !errors.is_empty() {
        let reason = format!(
            "failed to recover {} of {} shards",
            errors.len(),
            attempts.len()
        );
        return Err(Failure::new(Exit::Rejected, reason));
    }
    if attempts.is_empty() {
        writeln!(out, "every shard has a leader; nothing was changed")?;
    }
    Ok(Exit::Done)
}

/// Returns whether a shard is unable to commit. Having a leader is not enough: a leader still
/// reports that role after all other replicas are gone.
fn is_down(shard: &Shard) -> bool {
    let unreachable = shard
        .replicas
        .iter()
        .filter(|replica| replica.role == "unreachable");
    shard.leader.is_empty() || 2 * unreachable.count() >= shard.replicas.len()
}

/// Recovers one shard and waits until its data has been copied.
async fn recover_one(
    shard: ShardId,
    request: &RecoverShardRequest,
    admin: &Admin,
) -> Result<RecoverShardResponse, AdminError> {
    let request = RecoverShardRequest {
        shard: shard.0,
        ..request.clone()
    };
    loop {
        let response = admin.recover_shard(request.clone()).await?;
        if !response.in_progress || request.dry_run {
            return Ok(response);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn format_recovery(shard: ShardId, response: &RecoverShardResponse) -> String {
    match response.loss.as_str() {
        "" => format!(
            "recovered shard {shard} using the data on {}",
            response.node
        ),
        loss => format!("shard {shard}: {loss}"),
    }
}

#[cfg(test)]
mod tests {
    use roost_proto::admin::Replica;

    use super::*;

    #[test]
    fn shard_is_down_if_leader_lacks_quorum() {
        let shard = |roles: &[&str]| {
            let replica = |role: &&str| Replica {
                role: (*role).to_owned(),
                ..Replica::default()
            };
            Shard {
                leader: "node".to_owned(),
                replicas: roles.iter().map(replica).collect(),
                ..Shard::default()
            }
        };
        assert!(is_down(&shard(&["leader", "unreachable", "unreachable"])));
        assert!(!is_down(&shard(&["leader", "follower", "unreachable"])));
        assert!(!is_down(&shard(&["leader"])));
    }
}
