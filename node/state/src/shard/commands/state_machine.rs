//! Applies batches by dispatching each command to its module.

use roost_base::admission_policy;
use roost_base::auth::ClusterSecret;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{ShardId, UserRef};
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::{Batch, Cleanup, Command, Outcome, outcome};
use roost_proto::v1::Code;

use super::{acknowledgments, deletion, inbound, jobs, send};
use crate::rows::{Leap, Txn};
use crate::shard::accounts::{
    app_users, chat_states, contacts, devices, keys, lifecycle, lockout, lookup_budget, peers,
    profiles, pubsub, service_accounts, settings, sign_up, sms_budget,
};
use crate::shard::delivery::{media, push_jobs, service_events};
use crate::shard::engine::context::Context;
use crate::shard::engine::effects::Effects;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, catch, done, reject};
use crate::shard::groups::management;
use crate::shard::queue::{dedup_sweep, expiry, receipt_inbox};
use crate::shard::recovery::advance_counters;
use crate::shard::split::shard_count;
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
    /// Starts after the position `after` and processes a bounded number of rows. Returns the
    /// position for the next call, or `None` when done.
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
        let mut ctx = Context::begin(self.shard, &self.secret, txn, batch)?;
        shard_count::learn_count(&mut ctx, batch.shards)?;

        if let Some(cleanup) = &batch.cleanup {
            clean_up(&mut ctx, cleanup)?;
        }
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            let outcome = catch(dispatch(&mut ctx, command))?;
            let mut outcome =
                outcome.unwrap_or_else(|error| outcome::Outcome::Rejected(error).into());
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

fn clean_up(ctx: &mut Context<'_>, cleanup: &Cleanup) -> Result<(), Error> {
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

fn dispatch(ctx: &mut Context<'_>, command: &Command) -> Handled {
    let Some(command) = &command.command else {
        return reject(Code::Internal, "empty command");
    };
    let subject = admission_policy::command_policy(command)
        .subject
        .map(UserRef::new);
    if let Some(user) = subject.filter(|user| !ctx.owns(*user)) {
        let is_moved = user.is_valid() && !failpoints::is_enabled(Failpoint::MovedUnchecked);
        return if is_moved {
            Ok(shard_count::moved(ctx.shards()))
        } else {
            reject(Code::Invalid, "the user id is malformed")
        };
    }
    match command {
        Kind::Send(command) => send::send(ctx, command),
        Kind::Ack(ack) => acknowledgments::ack(ctx, ack),
        Kind::MarkRead(read) => acknowledgments::mark_read(ctx, read),

        Kind::AddDevice(add) => devices::add(ctx, add),
        Kind::RemoveDevice(remove) => devices::remove(ctx, remove),
        Kind::RemoveAccount(remove) => lifecycle::remove_account(ctx, remove),
        Kind::Expire(expire) => expiry::expire(ctx, expire),
        Kind::Trim(trim) => lifecycle::trim(ctx, trim),
        Kind::Inbound(items) => inbound::apply(ctx, items),
        Kind::OutboxTrim(trim) => Ok(outbox::trim(ctx, trim)?),
        Kind::PauseTrimming(pause) => Ok(outbox::pause_trimming(ctx, pause)),
        Kind::SweepDedupEntries(_) => dedup_sweep::sweep(ctx),
        Kind::RequestPin(request) => sign_up::request_pin(ctx, request),
        Kind::ReserveSms(reserve) => sms_budget::reserve_sms(ctx, reserve),
        Kind::ChargeLookups(lookup) => lookup_budget::charge_lookups(ctx, lookup),
        Kind::Register(register) => sign_up::register(ctx, register),
        Kind::CreateLinkCode(link) => settings::create_link_code(ctx, link),
        Kind::RenameDevice(rename) => devices::rename(ctx, rename),
        Kind::TouchDevice(touch) => devices::touch(ctx, touch),
        Kind::SetBlocked(set) => settings::set_blocked(ctx, set),
        Kind::SetRegistrationLock(set) => settings::set_lock(ctx, set),
        Kind::Suspend(suspend) => lockout::suspend(ctx, suspend),
        Kind::WithdrawMessages(withdraw) => lockout::withdraw_messages(ctx, withdraw),
        Kind::RunJob(run) => jobs::run(ctx, run),
        Kind::FinishJob(finish) => jobs::finish(ctx, finish),
        Kind::MergeChatStates(merge) => chat_states::merge(ctx, merge),
        Kind::SetContact(set) => contacts::set(ctx, set),
        Kind::Subscribe(subscribe) => contacts::subscribe(ctx, subscribe),
        Kind::SetProfile(set) => profiles::set(ctx, set),
        Kind::Publish(publish) => pubsub::publish(ctx, publish),
        Kind::Retract(retract) => pubsub::retract(ctx, retract),
        Kind::ChangeGroup(change) => management::change(ctx, change),
        Kind::SetPushTarget(set) => push_jobs::set(ctx, set),
        Kind::PublishKeys(publish) => keys::publish(ctx, publish),
        Kind::WakeDevices(wake) => push_jobs::schedule(ctx, wake),
        Kind::ChangeMedia(change) => media::change(ctx, change),
        Kind::AddAppUser(add) => app_users::add(ctx, add),
        Kind::ChangeService(change) => service_accounts::change(ctx, change),
        Kind::SetPeer(set) => peers::set(ctx, set),
        Kind::SubmitReport(submit) => service_events::submit_report(ctx, submit),
        Kind::RemoveAllDevices(remove) => devices::remove_all(ctx, UserRef::new(&remove.user)),
        Kind::DeleteMessage(delete) => deletion::delete_message(ctx, delete),
        Kind::ReplayLockout(replay) => lockout::replay(ctx, replay),
        Kind::CheckConsistency(_) => {
            ctx.effects.checks_consistency = true;
            Ok(done())
        }
        Kind::Split(command) => shard_count::request(ctx, command),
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
        | Kind::PauseMoves(_) => reject(Code::Internal, "meta shard command sent to a user shard"),
    }
}
