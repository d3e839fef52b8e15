//! Reconciles shards with each other after a recovery or a restore.
//!
//! A recovered shard has lost its most recent changes, including the outbox rows that it had
//! received. In a restored cluster, the shards' snapshots were taken a few milliseconds apart. The
//! table lists all state that spans two shards:
//!
//! | state | stored in | repair |
//! |---|---|---|
//! | membership, group name | `MemberRow`, `GroupRow`; `MembershipRow` | A join that the member's shard lost is replayed. Any other one-sided membership is removed, so a removal is never undone. |
//! | presence subscription | `Contact` of both users | A one-sided subscription is canceled. A pending request is resent. |
//! | outbox position | `OutboxHead`; `InboundMark` | The source skips numbers (`rows::restore`). |
//! | message status | the recipient's queue; the sender's receipts | Lost refs count as expired, and devices query again. |
//! | recipients of a group message | `GroupReceipts`; the members' queues | None. If an entry or a receipt is lost, the message stays *accepted*. |
//! | file of a message | `Media`; the recipient's entry | None. The download fails, or the file remains until it expires. |
//!
//! To repair memberships and subscriptions, a job scans the shard's users and groups and sends the
//! shard's view of that state through the outbox. The rolled-back shard sends its view to all
//! shards, and every other shard sends its view to the rolled-back shard.

use roost_base::ids::{ShardId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{Job, JobId, Reconciliation, job};
use roost_proto::v1::Contact;

use crate::rows::{self, Leap, Txn, View as _};
use crate::shard::accounts::memberships;
use crate::shard::engine::context::Context;
use crate::shard::engine::results::Disposition;
use crate::shard::engine::{outbox, timers};
use crate::shard::groups::group_state::{self, Group};
use crate::shard::groups::management;
use crate::storage::Error;

/// Number of rows that one job may read. The job finishes the current user before it stops.
const STEP_ROW_BUDGET: usize = 512;

/// Outbox backlog for a shard at which the scan pauses, to leave capacity for messages.
const BACKLOG_ROWS_MAX: u64 = 4096;

/// Delay before a paused scan resumes.
const RESUME_DELAY_MS: u64 = 1_000;

/// Schedules reconciliation with all shards. Called before the shard starts serving.
pub(crate) fn start_after_leap(txn: &Txn<'_>, leap: Leap) -> Result<(), Error> {
    let mut applied = txn.modify_or_default(rows::Applied, ())?;
    if let Some(unfinished) = applied.reconciliation {
        txn.delete(rows::Job, (unfinished.due_ms, unfinished.number));
    }
    let id = JobId {
        due_ms: applied.time_ms,
        number: applied.next_job,
    };
    let scan = Reconciliation {
        must_notify: leap.is_recovery,
        ..Reconciliation::default()
    };
    let job = Job {
        failures: 0,
        job: Some(job::Job::Reconcile(scan)),
    };
    txn.put(rows::Job, (id.due_ms, id.number), job);
    applied.next_job += 1;
    applied.reconciliation = Some(id);
    Ok(())
}

/// Schedules reconciliation with a recovered shard. If a scan is already in progress, it restarts
/// with that shard included. Returns `Dropped` if the shard does not exist.
pub(crate) fn start_for_shard(
    ctx: &mut Context<'_>,
    recovered_shard: u32,
) -> Result<Disposition, Error> {
    if recovered_shard >= ctx.shards() {
        return Ok(Disposition::Dropped);
    }
    let mut scan = Reconciliation {
        shards: vec![recovered_shard],
        ..Reconciliation::default()
    };
    if let Some(id) = ctx.applied.reconciliation {
        if let Some(job::Job::Reconcile(running_scan)) =
            timers::get(ctx, id)?.and_then(|row| row.job)
        {
            let is_included = includes_shard(&running_scan, ShardId(recovered_shard));
            scan = running_scan;
            scan.after.clear();
            scan.shards
                .extend((!is_included).then_some(recovered_shard));
        }
        timers::remove(ctx, id);
    }
    schedule(ctx, ctx.now(), scan);
    Ok(Disposition::Applied)
}

/// Runs job `id` by scanning the next batch of users. The job's row has already been deleted.
pub(crate) fn run(ctx: &mut Context<'_>, id: JobId, scan: &Reconciliation) -> Result<(), Error> {
    ctx.applied.reconciliation = None;
    let mut scan = scan.clone();
    if std::mem::take(&mut scan.must_notify) {
        notify_other_shards(ctx)?;
    }
    let mut rows = 0;
    while rows < STEP_ROW_BUDGET {
        let Some(name) = next_id(ctx, &scan.after)? else {
            return Ok(());
        };
        let result = match UserRef::new(&name) {
            group if group.is_group() => reconcile_group(ctx, &scan, group)?,
            user => reconcile_account(ctx, &scan, user)?,
        };
        let Some(rows_read) = result else {
            schedule(ctx, ctx.now().saturating_add(RESUME_DELAY_MS), scan);
            return Ok(());
        };
        rows += 1 + rows_read;
        scan.after = name;
    }
    schedule(ctx, id.due_ms, scan);
    Ok(())
}

fn schedule(ctx: &mut Context<'_>, due_ms: u64, scan: Reconciliation) {
    ctx.applied.reconciliation = Some(timers::add(ctx, due_ms, job::Job::Reconcile(scan)));
}

fn notify_other_shards(ctx: &mut Context<'_>) -> Result<(), Error> {
    let own_shard = ctx.shard;
    for shard in (0..ctx.shards())
        .map(ShardId)
        .filter(|shard| *shard != own_shard)
    {
        let item = outbox::item("", Content::RecoveredShard(own_shard.0));
        outbox::enqueue_item(ctx, shard, item)?;
    }
    Ok(())
}

/// Returns the first user or group whose id sorts after `after`.
fn next_id(ctx: &Context<'_>, after: &str) -> Result<Option<String>, Error> {
    let after = Some(UserRef::new(after));
    let user = ctx
        .txn
        .scan_after(rows::User, (), after)
        .next()
        .transpose()?;
    let group = ctx
        .txn
        .scan_after(rows::Group, (), after)
        .next()
        .transpose()?;
    Ok(user
        .map(|it| it.0)
        .into_iter()
        .chain(group.map(|it| it.0))
        .min())
}

/// Sends a group's view of its memberships to the members' shards. Returns the number of rows read,
/// or `None` if an outbox backlog prevented sending.
fn reconcile_group(
    ctx: &mut Context<'_>,
    scan: &Reconciliation,
    id: UserRef<'_>,
) -> Result<Option<usize>, Error> {
    let group = Group::borrow(ctx, id)?;
    let members = group_state::recipients(&group.members, |_, it| {
        includes_shard(scan, ctx.shard_of(UserRef::new(&it.user)))
    });
    if has_backlog(ctx, members.iter().map(|member| &member.user))? {
        return Ok(None);
    }
    management::check_members(ctx, &group, &members)?;
    Ok(Some(group.members.len()))
}

/// Like [`reconcile_group`], but sends an account's view of its memberships and subscriptions.
fn reconcile_account(
    ctx: &mut Context<'_>,
    scan: &Reconciliation,
    user_id: UserRef<'_>,
) -> Result<Option<usize>, Error> {
    let Some(user) = ctx.account(user_id)? else {
        return Ok(Some(0));
    };
    let mut groups = memberships::load_all(ctx, user_id)?;
    let mut contacts: Vec<_> = ctx
        .txn
        .scan(rows::Contact, user_id)
        .collect::<Result<_, _>>()?;
    let rows_read = groups.len() + contacts.len();
    let is_included = |peer: &str| includes_shard(scan, ctx.shard_of(UserRef::new(peer)));
    groups.retain(|(group, _)| is_included(group));
    contacts.retain(|((_, peer), it)| {
        is_included(peer)
            && (it.is_subscribed || it.is_subscriber || it.is_pending_out || it.is_pending_in)
    });
    let peers = contacts.iter().map(|((_, peer), _)| peer);
    if has_backlog(ctx, groups.iter().map(|(group, _)| group).chain(peers))? {
        return Ok(None);
    }
    memberships::confirm(ctx, &user, groups)?;
    for ((user, peer), contact) in contacts {
        // The peer must not learn the name and groups that the user has assigned to them.
        let contact = Contact {
            user,
            name: String::new(),
            groups: Vec::new(),
            ..contact
        };
        let item = outbox::item(&peer, Content::ContactCheck(contact));
        outbox::enqueue_item(ctx, ctx.shard_of(UserRef::new(&peer)), item)?;
    }
    Ok(Some(rows_read))
}

fn includes_shard(scan: &Reconciliation, shard: ShardId) -> bool {
    scan.shards.is_empty() || scan.shards.contains(&shard.0)
}

fn has_backlog<'a>(
    ctx: &mut Context<'_>,
    users: impl Iterator<Item = &'a String>,
) -> Result<bool, Error> {
    for user in users {
        if outbox::backlog(ctx, ctx.shard_of(UserRef::new(user)))? >= BACKLOG_ROWS_MAX {
            return Ok(true);
        }
    }
    Ok(false)
}
