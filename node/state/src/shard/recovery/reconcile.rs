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
//! | outbox position | `OutboxHead`; `InboundMark` | The source skips numbers ([`renumber`](super::advance_counters)). |
//! | message status | the recipient's queue; the sender's receipts | Lost seqs count as expired, and devices query again ([`seq_gaps`](super::seq_gaps)). |
//! | recipients of a group message | `GroupReceipts`; the members' queues | None. If an entry or a receipt is lost, the message stays *accepted*. |
//! | file of a message | `Media`; the recipient's entry | None. The download fails, or the file remains until it expires. |
//!
//! To repair memberships and subscriptions, a job scans the shard's users and sends the shard's
//! view of that state through the outbox. The rolled-back shard sends its view to all shards, and
//! every other shard sends its view to the rolled-back shard.

use roost_base::ids::{ShardId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    AppliedState, GroupResponse, Job, JobId, OutboxItem, Reconciliation, User, job,
};
use roost_proto::v1::Contact;

use super::seq_gaps::Leap;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::results::Disposition;
use crate::shard::engine::txn::Txn;
use crate::shard::engine::{outbox, timers};
use crate::shard::groups::group_state::GroupState;
use crate::shard::groups::{management, user_group_list};
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// Number of rows that one job may read. The job finishes the current user before it stops.
const STEP_ROW_BUDGET: usize = 512;

/// Outbox backlog for a shard at which the scan pauses, to leave capacity for messages.
const BACKLOG_ROWS_MAX: u64 = 4096;

/// Delay before a paused scan resumes.
const RESUME_DELAY_MS: u64 = 1_000;

/// Schedules reconciliation with all shards. Called before the shard starts serving. The caller
/// stores `applied`.
pub(crate) fn start_after_leap(txn: &mut Txn<'_>, applied: &mut AppliedState, leap: Leap) {
    let key = |id: JobId, txn: &Txn<'_>| Key::Job(txn.prefix(), id.due_ms, id.number);
    if let Some(unfinished_job) = applied.reconciliation {
        txn.delete_row(&key(unfinished_job, txn));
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
    txn.put_row(&key(id, txn), &job);
    applied.next_job += 1;
    applied.reconciliation = Some(id);
}

/// Schedules reconciliation with a recovered shard. If a scan is already in progress, it restarts
/// with that shard included. Returns `Dropped` if the shard does not exist.
pub(crate) fn start_for_shard(
    ctx: &mut ApplyContext<'_, '_>,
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
pub(crate) fn run(
    ctx: &mut ApplyContext<'_, '_>,
    id: JobId,
    scan: &Reconciliation,
) -> Result<(), Error> {
    ctx.applied.reconciliation = None;
    let mut scan = scan.clone();
    if std::mem::take(&mut scan.must_notify) {
        notify_other_shards(ctx)?;
    }
    ctx.txn.flush();
    let mut rows = 0;
    while rows < STEP_ROW_BUDGET {
        let Some((user_id, user)) = next_user(ctx, &scan.after)? else {
            return Ok(());
        };
        let result = if user.is_group {
            reconcile_group(ctx, &scan, UserRef::new(&user_id), user)?
        } else {
            reconcile_account(ctx, &scan, UserRef::new(&user_id), &user)?
        };
        let Some(rows_read) = result else {
            schedule(ctx, ctx.now().saturating_add(RESUME_DELAY_MS), scan);
            return Ok(());
        };
        rows += 1 + rows_read;
        scan.after = user_id;
    }
    schedule(ctx, id.due_ms, scan);
    Ok(())
}

fn schedule(ctx: &mut ApplyContext<'_, '_>, due_ms: u64, scan: Reconciliation) {
    ctx.applied.reconciliation = Some(timers::add(ctx, due_ms, job::Job::Reconcile(scan)));
}

fn notify_other_shards(ctx: &mut ApplyContext<'_, '_>) -> Result<(), Error> {
    let own_shard = ctx.shard;
    for shard in (0..ctx.shards())
        .map(ShardId)
        .filter(|shard| *shard != own_shard)
    {
        let item = OutboxItem {
            to: String::new(),
            content: Some(Content::RecoveredShard(own_shard.0)),
        };
        outbox::enqueue_item(ctx, shard, item)?;
    }
    Ok(())
}

fn next_user(ctx: &ApplyContext<'_, '_>, after: &str) -> Result<Option<(String, User)>, Error> {
    let after = Some(after).filter(|after| !after.is_empty());
    for row in ctx.txn.scan(keys::users(ctx.prefix(), after)) {
        let (key, bytes) = row?;
        if let Key::User(_, user_id) = Key::decode(Column::State, &key)? {
            return Ok(Some((
                user_id.to_owned(),
                value::decode("user", &key, bytes)?,
            )));
        }
    }
    Ok(None)
}

/// Sends a group's view of its memberships to the members' shards. Returns the number of rows read,
/// or `None` if an outbox backlog prevented sending.
fn reconcile_group(
    ctx: &mut ApplyContext<'_, '_>,
    scan: &Reconciliation,
    user_id: UserRef<'_>,
    user: User,
) -> Result<Option<usize>, Error> {
    let group = GroupState::load(ctx, user_id, user)?;
    let mut members = group.recipients(|_| true);
    members.retain(|member| includes_shard(scan, ctx.shard_of(UserRef::new(&member.user))));
    if has_backlog(ctx, members.iter().map(|member| &member.user))? {
        return Ok(None);
    }
    management::check_members(ctx, &group, &members)?;
    Ok(Some(group.members.len()))
}

/// Like [`reconcile_group`], but sends an account's view of its memberships and subscriptions.
fn reconcile_account(
    ctx: &mut ApplyContext<'_, '_>,
    scan: &Reconciliation,
    user_id: UserRef<'_>,
    user: &User,
) -> Result<Option<usize>, Error> {
    if user.removed {
        return Ok(Some(0));
    }
    let mut groups = user_group_list::load_all(ctx, user_id)?;
    let mut contacts = load_contacts(ctx, user_id)?;
    let rows_read = groups.len() + contacts.len();
    groups.retain(|(group, _)| includes_shard(scan, ctx.shard_of(UserRef::new(group))));
    contacts.retain(|entry| {
        entry.is_subscribed || entry.is_subscriber || entry.is_pending_out || entry.is_pending_in
    });
    contacts.retain(|entry| includes_shard(scan, ctx.shard_of(UserRef::new(&entry.user))));
    let peers = groups.iter().map(|(group, _)| group);
    if has_backlog(ctx, peers.chain(contacts.iter().map(|entry| &entry.user)))? {
        return Ok(None);
    }
    let responses = groups.into_iter().map(|(group, row)| {
        let response = GroupResponse {
            incarnation: row.incarnation,
            joined: vec![user_group_list::recipient(user_id, &row)],
            ..GroupResponse::default()
        };
        (group, Content::GroupResponse(response))
    });
    let admission = outbox::enqueue_receipts(ctx, responses.collect())?;
    debug_assert!(
        !admission.is_outbox_full(),
        "group responses always fit in the outbox"
    );
    for mut contact in contacts {
        let to = std::mem::replace(&mut contact.user, user_id.to_owned());
        let shard = ctx.shard_of(UserRef::new(&to));
        let content = Some(Content::ContactCheck(contact));
        outbox::enqueue_item(ctx, shard, OutboxItem { to, content })?;
    }
    Ok(Some(rows_read))
}

/// Loads a user's contacts without the names and groups that the user assigned to them.
fn load_contacts(ctx: &ApplyContext<'_, '_>, user_id: UserRef<'_>) -> Result<Vec<Contact>, Error> {
    let mut contacts = Vec::new();
    for row in ctx.txn.scan(keys::contacts_of(ctx.prefix(), user_id)) {
        let (key, bytes) = row?;
        if let Key::Contact(_, _, peer) = Key::decode(Column::State, &key)? {
            contacts.push(Contact {
                user: peer.to_owned(),
                name: String::new(),
                groups: Vec::new(),
                ..value::decode("contact", &key, bytes)?
            });
        }
    }
    Ok(contacts)
}

fn includes_shard(scan: &Reconciliation, shard: ShardId) -> bool {
    scan.shards.is_empty() || scan.shards.contains(&shard.0)
}

fn has_backlog<'a>(
    ctx: &mut ApplyContext<'_, '_>,
    users: impl Iterator<Item = &'a String>,
) -> Result<bool, Error> {
    for user in users {
        if outbox::backlog(ctx, ctx.shard_of(UserRef::new(user)))? >= BACKLOG_ROWS_MAX {
            return Ok(true);
        }
    }
    Ok(false)
}
