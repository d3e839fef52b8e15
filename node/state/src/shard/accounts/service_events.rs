//! Events and reports for a service account's webhook. They are notices in the account's queue, so
//! they are stored and retried like its messages.

use roost_base::ids::UserRef;
use roost_proto::storage::{Outcome, SubmitReport, User};
use roost_proto::v1::service_event::Event;
use roost_proto::v1::{Code, Envelope, MemberLeft, ServiceEvent, notice};

use super::settings;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::results::Disposition;
use crate::shard::queue::eviction::{Capacity, Share};
use crate::shard::queue::{entries, eviction, notices};
use crate::storage::Error;

/// Number of a service account's latest reports whose retries are ignored. The webhook receives a
/// later retry again, under the same id.
const RECENT_REPORTS_MAX: usize = 64;

/// Queues an event if the account's webhook wants events. Beyond their share of the queue, events
/// are dropped and counted. The caller stores `user`.
pub(crate) fn emit(
    ctx: &mut ApplyContext<'_, '_>,
    service: UserRef<'_>,
    user: &mut User,
    event: impl FnOnce() -> Event,
) -> Result<(), Error> {
    if !user
        .webhook
        .as_ref()
        .is_some_and(|webhook| webhook.wants_events)
    {
        return Ok(());
    }
    let event = event();
    let share = match &event {
        Event::Receipt(it) => {
            Share::Receipts(ctx.secret.user_hash(&format!("#receipts {}", it.peer)))
        }
        Event::MemberLeft(_) | Event::Report(_) => Share::Reserved(ctx.secret.user_hash("#events")),
    };
    let envelope = envelope(ctx, event);
    let bytes = entries::entry_bytes(&envelope);
    if let Capacity::Available { is_counted } =
        eviction::ensure_capacity_without_retry(ctx, service, user, share, bytes)?
    {
        entries::append(
            ctx,
            service,
            user,
            envelope,
            notices::TTL_MS,
            is_counted.then_some(share.holder()),
        )?;
    } else {
        ctx.effects.dropped_receipts += 1;
    }
    Ok(())
}

/// Handles an event from a group's shard. Returns `Dropped` if the account does not exist.
pub(crate) fn handle_member_left(
    ctx: &mut ApplyContext<'_, '_>,
    service: UserRef<'_>,
    event: &MemberLeft,
) -> Result<Disposition, Error> {
    if !ctx.owns(service) {
        return Ok(Disposition::Dropped);
    }
    let Some(mut user) = ctx.account(service)? else {
        return Ok(Disposition::Dropped);
    };
    emit(ctx, service, &mut user, || Event::MemberLeft(event.clone()))?;
    ctx.txn.put_user(service, user);
    Ok(Disposition::Applied)
}

/// Queues a report, charged to the reporter's share of the queue.
pub(crate) fn submit_report(
    ctx: &mut ApplyContext<'_, '_>,
    submit: &SubmitReport,
) -> Result<Outcome, Error> {
    let service = UserRef::new(&submit.service);
    let user = ctx.account(service)?.filter(|_| service.is_service());
    let (Some(mut user), Some(report)) = (user, &submit.report) else {
        return Ok(rejected(
            Code::NotFound,
            "the account in app.report_service does not exist",
        ));
    };
    let mut account = settings::load(ctx, service)?;
    // The label is shared with lookups, and cannot change because the hashes are stored.
    let parts = [report.reporter.as_bytes(), report.id.as_bytes()];
    let hash = ctx.secret.hash_u64("lookup", &parts);
    if account.report_hashes.contains(&hash) {
        return Ok(done());
    }
    let envelope = envelope(ctx, Event::Report(report.clone()));
    let reporter = ctx.user_hash(UserRef::new(&report.reporter));
    let bytes = entries::entry_bytes(&envelope);
    let outcome =
        match eviction::ensure_capacity(ctx, service, &mut user, Share::Sender(reporter), bytes)? {
            Capacity::Available { is_counted } => {
                let holder = is_counted.then_some(reporter);
                entries::append(ctx, service, &mut user, envelope, notices::TTL_MS, holder)?;
                if account.report_hashes.len() == RECENT_REPORTS_MAX {
                    account.report_hashes.remove(0);
                }
                account.report_hashes.push(hash);
                settings::put(ctx, service, &account);
                done()
            }
            Capacity::RetryLater => {
                rejected(Code::Overloaded, "queue entries are still being deleted")
            }
            Capacity::Exhausted(code) => rejected(code, "too many reports are waiting"),
        };
    ctx.txn.put_user(service, user);
    Ok(outcome)
}

fn envelope(ctx: &ApplyContext<'_, '_>, event: Event) -> Envelope {
    notices::envelope(
        ctx,
        notice::Notice::ServiceEvent(ServiceEvent { event: Some(event) }),
    )
}
