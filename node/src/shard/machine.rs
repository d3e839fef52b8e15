//! Applies batches: dispatches each command to its module.

use roost_proto::storage::{Batch, Command, Outcome, command::Command as Kind};
use roost_proto::v1::Code;

use super::effects::Effects;
use super::lost::Leap;
use super::refusal::{done, refused};
use super::step::Step;
use super::txn::Txn;
use super::{
    account, app_users, budget, contacts, copies, devices, expiry, groups, inbound, jobs, lookups,
    media, outbox, prefetch, published, queue, receipts, renumber, senders, services, sign_up,
    sweep, users, wakes,
};
use crate::admission;
use crate::auth::ClusterSecret;
use crate::storage::Error;
use crate::types::ShardId;

/// A replicated state machine: a user shard's, or the meta shard's.
pub trait Machine: Send + Sync + 'static {
    /// Applies one batch. Reads and writes go through `txn` only, so that the caller can commit them together with
    /// the log position.
    ///
    /// # Errors
    /// Only errors of the store. A refused command is an outcome, not an error.
    fn apply(&self, txn: &mut Txn<'_>, batch: &Batch) -> Result<BatchOutcome, Error>;

    /// Advances the numbers that others remember, before the state is served after a recovery or a
    /// restore. Starts after the user `after`, stops after a bounded number of rows, and returns
    /// where the next call continues; `None` at the end.
    ///
    /// # Errors
    /// Errors of the store, and damage to a row.
    fn renumber(
        &self,
        txn: &mut Txn<'_>,
        leap: Leap,
        after: Option<&str>,
    ) -> Result<Option<String>, Error>;

    /// Whether every node applies entries at once and acts on the effects. Otherwise only the leader does.
    fn is_watched_everywhere(&self) -> bool {
        false
    }
}

/// The result of applying one batch.
#[derive(Debug, Default)]
pub struct BatchOutcome {
    /// One outcome per command, in the order of the commands.
    pub outcomes: Vec<Outcome>,
    /// Hints for the leader.
    pub effects: Effects,
}

/// The state machine of one user shard.
#[derive(Clone, Debug)]
pub struct UserShard {
    /// Which shard this is.
    pub shard: ShardId,
    /// How many user shards the cluster has; a power of two.
    pub shards: u32,
    /// Computes the hashes that stand for users. All replicas must have the same secret.
    pub secret: ClusterSecret,
}

impl Machine for UserShard {
    fn apply(&self, txn: &mut Txn<'_>, batch: &Batch) -> Result<BatchOutcome, Error> {
        let mut step = Step::begin(self.shard, self.shards, &self.secret, txn, batch)?;
        prefetch::fetch(&mut step, batch)?;
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            let mut outcome = dispatch(&mut step, command)?;
            outcome.fan_out = step.fan_out.take();
            outcomes.push(outcome);
        }
        let effects = step.finish();
        Ok(BatchOutcome { outcomes, effects })
    }

    fn renumber(
        &self,
        txn: &mut Txn<'_>,
        leap: Leap,
        after: Option<&str>,
    ) -> Result<Option<String>, Error> {
        renumber::step(txn, self.shards, leap, after)
    }
}

fn dispatch(step: &mut Step<'_, '_>, command: &Command) -> Result<Outcome, Error> {
    let Some(command) = &command.command else {
        return Ok(refused(Code::Internal, "an empty command"));
    };
    let subject = admission::command(command).subject;
    if subject.is_some_and(|user| !step.owns(user)) {
        return Ok(refused(
            Code::Invalid,
            "the user id is malformed or belongs to another shard",
        ));
    }
    match command {
        Kind::Send(send) => senders::send(step, send),
        Kind::Ack(ack) => queue::ack(step, ack),
        Kind::Read(read) => copies::read(step, read),
        Kind::ReceiptAck(ack) => receipts::ack(step, ack),
        Kind::AddDevice(add) => devices::add(step, add),
        Kind::RemoveDevice(remove) => devices::remove(step, remove),
        Kind::RemoveAccount(remove) => users::remove_account(step, remove),
        Kind::Expire(expire) => expiry::expire(step, expire),
        Kind::Trim(trim) => users::trim(step, trim),
        Kind::Inbound(inbound) => inbound::take(step, inbound),
        Kind::OutboxTrim(trim) => outbox::trim(step, trim),
        Kind::SweepIds(_) => sweep::sweep(step),
        Kind::RequestPin(request) => sign_up::request_pin(step, request),
        Kind::TakeText(take) => Ok(budget::take_text(step, take)),
        Kind::LookUp(up) => lookups::look_up(step, up),
        Kind::Register(register) => sign_up::register(step, register),
        Kind::CreateLink(link) => account::create_link(step, link),
        Kind::RenameDevice(rename) => devices::rename(step, rename),
        Kind::SeeDevice(see) => devices::see(step, see),
        Kind::SetBlocked(set) => account::set_blocked(step, set),
        Kind::SetLock(set) => account::set_lock(step, set),
        Kind::Suspend(suspend) => account::suspend(step, suspend),
        Kind::RunJob(run) => jobs::run(step, run),
        Kind::FinishJob(finish) => jobs::finish(step, finish),
        Kind::SetContact(set) => contacts::set(step, set),
        Kind::Subscribe(subscribe) => contacts::subscribe(step, subscribe),
        Kind::SetProfile(set) => contacts::set_profile(step, set),
        Kind::Publish(publish) => published::publish(step, publish),
        Kind::Retract(retract) => published::retract(step, retract),
        Kind::ChangeGroup(change) => groups::change(step, change),
        Kind::SetPush(set) => wakes::set(step, set),
        Kind::WakeDevices(wake) => wakes::plan(step, wake),
        Kind::ChangeMedia(change) => media::change(step, change),
        Kind::AddAppUser(add) => app_users::add(step, add),
        Kind::ChangeService(change) => services::change(step, change),
        Kind::Compare(_) => {
            step.effects.freezes = true;
            Ok(done(false))
        }
        Kind::Found(_)
        | Kind::RaiseLevel(_)
        | Kind::NoteBackup(_)
        | Kind::ChangeAdminToken(_)
        | Kind::UpdateNode(_)
        | Kind::JoinNode(_)
        | Kind::SetStanding(_)
        | Kind::RetireNode(_)
        | Kind::StartMove(_)
        | Kind::CancelMove(_)
        | Kind::FinishMove(_)
        | Kind::PreferLeader(_)
        | Kind::RecoverShard(_)
        | Kind::PauseMoves(_) => Ok(refused(Code::Internal, "a command for the meta shard")),
    }
}
