//! Lists all accounts, and reads or exports a single account.

use roost_base::audit_log;
use roost_base::ids::{ShardId, UserId};
use roost_cluster::router::{Router, client_errors};
use roost_messaging::accounts::Accounts;
use roost_messaging::audit::Auditor;
use roost_proto::admin::{Account, Device, ExportedRow};
use roost_proto::peer::{ListUsers, UserSummary, shard_request, shard_response};
use roost_proto::v1::{Code, Cursor, Error};
use tokio::sync::mpsc;
use tonic::Status;

use super::{PAGE_SIZE, REQUEST_TIMEOUT, unexpected_response};
use crate::edge::to_status;

pub(super) async fn list_shard(
    router: &Router,
    (shard, shards): (ShardId, u32),
    accounts: &mpsc::Sender<Result<Account, Status>>,
) -> Result<(), Status> {
    let mut after = String::new();
    loop {
        let request = shard_request::Request::ListUsers(ListUsers {
            after: after.clone(),
            limit: PAGE_SIZE,
        });
        let response = router
            .request(shard, request, REQUEST_TIMEOUT)
            .await
            .map_err(|error| to_status(&client_errors::from_router(&error)))?;
        let shard_response::Response::Users(page) = response else {
            return Err(unexpected_response());
        };
        if page.shards > shards {
            router.replicas.learn_shard_count(page.shards);
            let reason = "a shard split during the listing, so it is incomplete; list again";
            return Err(to_status(&client_errors::retryable(
                Code::Unavailable,
                reason,
                0,
            )));
        }
        for user in page.users {
            if accounts.send(Ok(to_account(router, user))).await.is_err() {
                return Ok(());
            }
        }
        if !page.more {
            return Ok(());
        }
        after = page.last_scanned_user;
    }
}

/// Returns one account, or `NOT_FOUND`.
pub(super) async fn get(
    router: &Router,
    auditor: &Auditor,
    user: &UserId,
) -> Result<Account, Error> {
    let account = auditor.account(user).await?;
    if !account.exists {
        return Err(client_errors::permanent(Code::NotFound, "no such account"));
    }
    let devices = account.devices.into_iter().map(|device| Device {
        device: device.device,
        name: device.name,
        cursor: Some(Cursor {
            incarnation: account.incarnation,
            seq: device.cursor_seq,
        }),
    });
    Ok(Account {
        user: user.to_string(),
        audit_id: audit_log::audit_id(&router.placement().secret, user.as_str()),
        devices: devices.collect(),
        queued_entries: account.queued_entries,
        queued_bytes: account.queued_bytes,
        suspended: account.suspended,
    })
}

/// Streams all of a user's rows, one page at a time.
pub(super) async fn export(
    accounts: &Accounts,
    user: &UserId,
    rows: &mpsc::Sender<Result<ExportedRow, Status>>,
) -> Result<(), Status> {
    let mut start_key = bytes::Bytes::new();
    loop {
        let page = accounts.export(user, start_key).await;
        let page = page.map_err(|error| to_status(&error))?;
        for row in page.rows {
            if rows.send(Ok(row)).await.is_err() {
                return Ok(());
            }
        }
        if page.next_page_token.is_empty() {
            return Ok(());
        }
        start_key = page.next_page_token;
    }
}

fn to_account(router: &Router, user: UserSummary) -> Account {
    Account {
        audit_id: audit_log::audit_id(&router.placement().secret, &user.user),
        user: user.user,
        queued_entries: user.entries,
        queued_bytes: user.bytes,
        suspended: user.suspended,
        devices: user
            .devices
            .into_iter()
            .map(|device| Device {
                device: device.device,
                name: device.name,
                cursor: device.cursor,
            })
            .collect(),
    }
}
