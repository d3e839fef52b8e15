//! The tokens and webhook of a service account.
//!
//! A service account is an account with one extra device, which nodes use to send and receive on
//! behalf of the bot. A token is not a device: entries are not retained for it, and message ids are
//! still deduplicated after the token is replaced.

use roost_base::ids::UserRef;
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{AddDevice, ChangeService, ServiceAccount, WebhookState, outcome};
use roost_proto::v1::Code;

use super::devices;
use crate::shard::delivery::webhooks;
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::queue::history;

/// Maximum number of tokens per service account. Adding more fails with `QUEUE_FULL`.
const SERVICE_TOKENS_MAX: usize = 16;

/// Updates a service account, creating the account and its device if needed.
pub(crate) fn change(ctx: &mut Context<'_>, command: &ChangeService) -> Handled {
    let user_id = UserRef::new(&command.user);
    let change = command
        .change
        .as_ref()
        .and_then(|wrapper| wrapper.change.as_ref());
    let Some(change) = change.filter(|_| user_id.is_service()) else {
        let reason =
            "a service account name must not be a phone number or start with user. or group.";
        return reject(Code::Invalid, reason);
    };
    let mut service = ctx.settings(user_id)?.service.clone().unwrap_or_default();
    if !apply(&mut service, change) {
        return reject(
            Code::QueueFull,
            "a service account can have at most 16 tokens",
        );
    }
    // Revoking a token of a mistyped account name must not look like a success.
    if matches!(change, Change::Revoke(_)) && ctx.account(user_id)?.is_none() {
        return reject(Code::NotFound, "no such account");
    }
    let add = AddDevice {
        user: user_id.to_owned(),
        name: history::SERVICE_DEVICE_NAME.to_owned(),
        key_hash: command.key_hash.clone(),
        ..AddDevice::default()
    };
    let add_outcome = devices::add(ctx, &add)?;
    let Some(outcome::Outcome::Device(device)) = &add_outcome.outcome else {
        return Ok(add_outcome);
    };
    let mut user = ctx
        .account(user_id)?
        .expect("the account should exist after adding its device");
    let mut row = ctx.settings(user_id)?;
    let webhook_device = service.webhook.as_ref().map(|_| device.device);
    let old_webhook_device = user.webhook.as_ref().map(|calls| calls.device);
    // A retried command must not schedule another call.
    if row.service.as_ref() == Some(&service) && webhook_device == old_webhook_device {
        return Ok(done());
    }
    webhooks::cancel(ctx, &mut user);
    let seq = user
        .webhook
        .as_ref()
        .map_or(user.queue.last_seq(), |calls| calls.seq);
    user.webhook = webhook_device.map(|device| {
        Box::new(WebhookState {
            device,
            seq,
            job: None,
            wants_events: service
                .webhook
                .as_ref()
                .is_some_and(|webhook| webhook.wants_events),
        })
    });
    webhooks::schedule(ctx, &mut user);
    row.service = Some(service);
    Ok(done())
}

/// Applies a change. Returns false if the service account would have too many tokens.
fn apply(service: &mut ServiceAccount, change: &Change) -> bool {
    match change {
        Change::Grant(token) => {
            service
                .tokens
                .retain(|stored_token| stored_token.name != token.name);
            service.tokens.push(token.clone());
        }
        Change::Revoke(name) => service
            .tokens
            .retain(|stored_token| stored_token.name != *name),
        Change::Webhook(webhook) => {
            service.webhook =
                Some(webhook.clone()).filter(|new_webhook| !new_webhook.url.is_empty());
        }
    }
    service.tokens.len() <= SERVICE_TOKENS_MAX
}
