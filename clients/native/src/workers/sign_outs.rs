//! Removes the devices that have signed out of this store while offline. Until then, the server
//! keeps sending them push notifications.

use roost_api::accounts::SignOutRequest;
use roost_api::v1::Code;
use tokio::time::sleep;

use super::BACKOFF;
use crate::Result;
use crate::context::{Context, call};

/// Returns once the server has confirmed every sign-out.
pub(crate) async fn finish_sign_outs(context: &Context) {
    let mut backoff = BACKOFF;
    while attempt(context).await.is_err() {
        sleep(backoff.next_delay()).await;
    }
}

async fn attempt(Context { database, rpc, .. }: &Context) -> Result<()> {
    for sign_out in database.transact(|tx| tx.secrets()).await?.sign_outs {
        let request = SignOutRequest {
            user: sign_out.user.clone(),
            device: sign_out.device,
            key_hash: sign_out.key_hash.clone().into(),
        };
        if let Err(error) = call!(rpc, sign_out, request)
            && error.final_code() != Some(Code::Invalid)
        {
            return Err(error);
        }
        let forget = database.transact(move |tx| {
            tx.update_secrets(|secrets| secrets.sign_outs.retain(|it| *it != sign_out))
        });
        forget.await?;
    }
    Ok(())
}
