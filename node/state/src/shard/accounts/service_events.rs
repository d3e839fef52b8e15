//! Events and reports for a service account's webhook. They are notices in the account's queue, so
//! they are stored and retried like its messages.

use roost_base::ids::UserId;
use roost_proto::storage::{Outcome, SubmitReport, User};
use roost_proto::v1::service_event::Event;
use roost_proto::v1::{Code, Envelope, MemberLeft, ServiceEvent, notice};

use super::lookup_budget::lookup_hash;
use super::settings;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, rejected};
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
    service: &str,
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
        Event::Receipt(it) => Share::Receipts(ctx.user_hash(&format!("#receipts {}", it.peer))),
        Event::MemberLeft(_) | Event::Report(_) => Share::Reserved(ctx.user_hash("#events")),
    };
    let envelope = envelope(ctx, event);
    let bytes = entries::entry_bytes(&envelope);
    if let Some(is_counted) =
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

/// Handles an event from a group's shard. Returns false if the account does not exist.
pub(crate) fn handle_member_left(
    ctx: &mut ApplyContext<'_, '_>,
    service: &str,
    event: &MemberLeft,
) -> Result<bool, Error> {
    if !ctx.owns(service) {
        return Ok(false);
    }
    let Some(mut user) = ctx.account(service)? else {
        return Ok(false);
    };
    emit(ctx, service, &mut user, || Event::MemberLeft(event.clone()))?;
    ctx.txn.put_user(service, user);
    Ok(true)
}

/// Queues a report, charged to the reporter's share of the queue.
pub(crate) fn submit_report(
    ctx: &mut ApplyContext<'_, '_>,
    submit: &SubmitReport,
) -> Result<Outcome, Error> {
    let service = &submit.service;
    let user = ctx
        .account(service)?
        .filter(|_| UserId::is_service(service));
    let (Some(mut user), Some(report)) = (user, &submit.report) else {
        return Ok(rejected(
            Code::NotFound,
            "the account in app.report_service does not exist",
        ));
    };
    let mut account = settings::load(ctx, service)?;
    let hash = lookup_hash(ctx.secret, &report.reporter, &report.id);
    if account.report_hashes.contains(&hash) {
        return Ok(done(false));
    }
    let envelope = envelope(ctx, Event::Report(report.clone()));
    let (reporter, bytes) = (
        ctx.user_hash(&report.reporter),
        entries::entry_bytes(&envelope),
    );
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
                done(false)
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
