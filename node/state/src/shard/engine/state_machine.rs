//! Applies batches by dispatching each command to its module.

use roost_base::admission_policy;
use roost_base::auth::ClusterSecret;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{ShardId, UserRef};
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::{Batch, Cleanup, Command, Outcome};
use roost_proto::v1::Code;

use super::apply_context::ApplyContext;
use super::effects::Effects;
use super::rejection::{done, rejected};
use super::txn::Txn;
use super::{outbox, outbox_inbound, prefetch, timer_jobs};
use crate::shard::accounts::{
    app_users, chat_states, contacts, devices, lifecycle, lookup_budget, media, peers, pubsub,
    push_targets_and_jobs, service_accounts, service_events, settings, sign_up, sms_budget,
    token_revocation,
};
use crate::shard::groups::management;
use crate::shard::queue::{
    accept, acks, dedup_sweep, expiry, moderation, receipt_inbox, sent_copies,
};
use crate::shard::recovery::advance_counters;
use crate::shard::recovery::seq_gaps::Leap;
use crate::shard::split;
use crate::storage::Error;

/// A replicated state machine, for either a user shard or the meta shard.
pub trait Machine: Send + Sync + 'static {
    /// Applies one batch. All reads and writes go through `txn`, so that the caller can commit them
    /// atomically with the log position.
    ///
    /// # Errors
    /// Fails only on storage errors. A rejected command is an outcome, not an error.
    fn apply(&self, txn: &mut Txn<'_>, batch: &Batch) -> Result<BatchOutcome, Error>;

    /// Advances externally visible numbers before the state is served after a recovery or restore.
    /// Starts after user `after` and processes a bounded number of rows. Returns the position for
    /// the next call, or `None` when done.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt row.
    fn renumber(
        &self,
        txn: &mut Txn<'_>,
        leap: Leap,
        after: Option<&str>,
    ) -> Result<Option<String>, Error>;

    /// Whether every replica applies entries immediately and acts on the effects. Otherwise only
    /// the leader does so.
    fn has_effects_on_all_replicas(&self) -> bool {
        false
    }
}

/// The result of applying one batch.
#[derive(Debug, Default)]
pub struct BatchOutcome {
    /// One outcome per command, in order.
    pub outcomes: Vec<Outcome>,
    /// Hints for the leader.
    pub effects: Effects,
}

/// The state machine of one user shard.
#[derive(Clone, Debug)]
pub struct UserShard {
    /// Shard id.
    pub shard: ShardId,
    /// Number of user shards, used only to renumber a state that has not applied any batch. Every
    /// other state stores its own count.
    pub shards: u32,
    /// Secret for hashing user ids. It must be the same on all replicas.
    pub secret: ClusterSecret,
}

impl Machine for UserShard {
    fn apply(&self, txn: &mut Txn<'_>, batch: &Batch) -> Result<BatchOutcome, Error> {
        let mut ctx = ApplyContext::begin(self.shard, &self.secret, txn, batch)?;
        split::learn_count(&mut ctx, batch.shards)?;
        prefetch::fetch(&mut ctx, batch)?;
        if let Some(cleanup) = &batch.cleanup {
            clean_up(&mut ctx, cleanup)?;
        }
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            let mut outcome = dispatch(&mut ctx, command)?;
            outcome.fan_out = ctx.fan_out.take();
            outcomes.push(outcome);
        }
        let effects = ctx.finish();
        Ok(BatchOutcome { outcomes, effects })
    }

    fn renumber(
        &self,
        txn: &mut Txn<'_>,
        leap: Leap,
        after: Option<&str>,
    ) -> Result<Option<String>, Error> {
        advance_counters::renumber_batch(txn, self.shards, leap, after)
    }
}

fn clean_up(ctx: &mut ApplyContext<'_, '_>, cleanup: &Cleanup) -> Result<(), Error> {
    for trim in &cleanup.outbox_trims {
        outbox::trim(ctx, trim)?;
    }
    for ack in &cleanup.receipt_acks {
        if ctx.owns(UserRef::new(&ack.user)) {
            receipt_inbox::ack(ctx, ack)?;
        }
    }
    Ok(())
}

fn dispatch(ctx: &mut ApplyContext<'_, '_>, command: &Command) -> Result<Outcome, Error> {
    let Some(command) = &command.command else {
        return Ok(rejected(Code::Internal, "empty command"));
    };
    let subject = admission_policy::command_policy(command)
        .subject
        .map(UserRef::new);
    if let Some(user) = subject.filter(|user| !ctx.owns(*user)) {
        let is_moved = user.is_valid() && !failpoints::is_enabled(Failpoint::MovedUnchecked);
        return Ok(if is_moved {
            split::moved(ctx.shards())
        } else {
            rejected(Code::Invalid, "the user id is malformed")
        });
    }
    match command {
        Kind::Send(send) => accept::send(ctx, send),
        Kind::Ack(ack) => acks::ack(ctx, ack),
        Kind::MarkRead(read) => sent_copies::mark_read(ctx, read),
        Kind::ReceiptAck(ack) => receipt_inbox::ack(ctx, ack),
        Kind::AddDevice(add) => devices::add(ctx, add),
        Kind::RemoveDevice(remove) => devices::remove(ctx, remove),
        Kind::RemoveAccount(remove) => lifecycle::remove_account(ctx, remove),
        Kind::Expire(expire) => expiry::expire(ctx, expire),
        Kind::Trim(trim) => lifecycle::trim(ctx, trim),
        Kind::Inbound(inbound) => outbox_inbound::apply(ctx, inbound),
        Kind::OutboxTrim(trim) => outbox::trim(ctx, trim),
        Kind::PauseTrimming(pause) => Ok(outbox::pause_trimming(ctx, pause)),
        Kind::SweepDedupEntries(_) => dedup_sweep::sweep(ctx),
        Kind::RequestPin(request) => sign_up::request_pin(ctx, request),
        Kind::ReserveSms(reserve) => Ok(sms_budget::reserve_sms(ctx, reserve)),
        Kind::ChargeLookups(lookup) => lookup_budget::charge_lookups(ctx, lookup),
        Kind::Register(register) => sign_up::register(ctx, register),
        Kind::CreateLinkCode(link) => settings::create_link_code(ctx, link),
        Kind::RenameDevice(rename) => devices::rename(ctx, rename),
        Kind::TouchDevice(touch) => devices::touch(ctx, touch),
        Kind::SetBlocked(set) => settings::set_blocked(ctx, set),
        Kind::SetRegistrationLock(set) => settings::set_lock(ctx, set),
        Kind::Suspend(suspend) => settings::suspend(ctx, suspend),
        Kind::RunJob(run) => timer_jobs::run(ctx, run),
        Kind::FinishJob(finish) => timer_jobs::finish(ctx, finish),
        Kind::MergeChatStates(merge) => chat_states::merge(ctx, merge),
        Kind::SetContact(set) => contacts::set(ctx, set),
        Kind::Subscribe(subscribe) => contacts::subscribe(ctx, subscribe),
        Kind::SetProfile(set) => contacts::set_profile(ctx, set),
        Kind::Publish(publish) => pubsub::publish(ctx, publish),
        Kind::Retract(retract) => pubsub::retract(ctx, retract),
        Kind::ChangeGroup(change) => management::change(ctx, change),
        Kind::SetPushTarget(set) => push_targets_and_jobs::set(ctx, set),
        Kind::WakeDevices(wake) => push_targets_and_jobs::schedule(ctx, wake),
        Kind::ChangeMedia(change) => media::change(ctx, change),
        Kind::AddAppUser(add) => app_users::add(ctx, add),
        Kind::ChangeService(change) => service_accounts::change(ctx, change),
        Kind::SetPeer(set) => peers::set(ctx, set),
        Kind::SubmitReport(submit) => service_events::submit_report(ctx, submit),
        Kind::RemoveAllDevices(remove) => devices::remove_all(ctx, UserRef::new(&remove.user)),
        Kind::DeleteMessage(delete) => moderation::delete_message(ctx, delete),
        Kind::RevokeTokens(revoke) => token_revocation::replay(ctx, revoke),
        Kind::CheckConsistency(_) => {
            ctx.effects.checks_consistency = true;
            Ok(done())
        }
        Kind::Split(command) => Ok(split::request(ctx, command)),
        Kind::Bootstrap(_)
        | Kind::SetShardTarget(_)
        | Kind::AddShard(_)
        | Kind::RaiseFeatureLevel(_)
        | Kind::RecordBackup(_)
        | Kind::RotateAdminToken(_)
        | Kind::UpdateNode(_)
        | Kind::JoinNode(_)
        | Kind::SetNodeState(_)
        | Kind::RetireNode(_)
        | Kind::StartMove(_)
        | Kind::CancelMove(_)
        | Kind::FinishMove(_)
        | Kind::PreferLeader(_)
        | Kind::RecoverShard(_)
        | Kind::PauseMoves(_) => Ok(rejected(
            Code::Internal,
            "meta shard command sent to a user shard",
        )),
    }
}
