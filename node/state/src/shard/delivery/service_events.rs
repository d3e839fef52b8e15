//! Events and reports for a service account's webhook. They are notices in the account's queue, so
//! they are stored and retried like its messages.

use roost_base::ids::UserRef;
use roost_proto::storage::SubmitReport;
use roost_proto::v1::service_event::Event;
use roost_proto::v1::{Code, Envelope, ServiceEvent, notice};

use super::{inbox, notices};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::engine::results::Disposition;
use crate::shard::queue::entries;
use crate::shard::queue::eviction::{self, Capacity, Share};
use crate::storage::Error;

/// Number of a service account's latest reports whose retries are ignored. The webhook receives a
/// later retry again, under the same id.
const RECENT_REPORTS_MAX: usize = 64;

/// Queues an event if the account's webhook wants events. Beyond their share of the queue, events
/// are dropped and counted.
pub(crate) fn emit(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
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
    if inbox::offer(ctx, user, envelope(ctx, event), notices::TTL_MS, share)?
        == Disposition::Dropped
    {
        ctx.effects.dropped_receipts += 1;
    }
    Ok(())
}

/// Queues a report, charged to the reporter's share of the queue.
pub(crate) fn submit_report(ctx: &mut Context<'_>, submit: &SubmitReport) -> Handled {
    let service = UserRef::new(&submit.service);
    let user = ctx.account(service)?.filter(|_| service.is_service());
    let (Some(mut user), Some(report)) = (user, &submit.report) else {
        return reject(
            Code::NotFound,
            "the account in app.report_service does not exist",
        );
    };
    let mut account = ctx.settings(service)?;
    // The label is shared with lookups, and cannot change because the hashes are stored.
    let parts = [report.reporter.as_bytes(), report.id.as_bytes()];
    let hash = ctx.secret.hash_u64("lookup", &parts);
    if account.report_hashes.contains(&hash) {
        return Ok(done());
    }
    let envelope = envelope(ctx, Event::Report(report.clone()));
    let reporter = ctx.user_hash(UserRef::new(&report.reporter));
    let bytes = entry_bytes(&envelope);
    match eviction::ensure_capacity(ctx, &mut user, Share::Sender(reporter), bytes)? {
        Capacity::Available { holder } => {
            inbox::append(
                ctx,
                &mut user,
                entries::new(ctx, envelope, notices::TTL_MS, holder),
            )?;
            if account.report_hashes.len() == RECENT_REPORTS_MAX {
                account.report_hashes.remove(0);
            }
            account.report_hashes.push(hash);
            Ok(done())
        }
        Capacity::RetryLater => reject(Code::Overloaded, "queue entries are still being deleted"),
        Capacity::Exhausted(code) => reject(code, "too many reports are waiting"),
    }
}

fn envelope(ctx: &Context<'_>, event: Event) -> Envelope {
    notices::envelope(
        ctx,
        notice::Notice::ServiceEvent(ServiceEvent { event: Some(event) }),
    )
}
