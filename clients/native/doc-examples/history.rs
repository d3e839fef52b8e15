use roost_sdk::{Error, HistoryState, LinkCode, Roost};

/// On the new device: joins the account and requests its chats. The old device gets `link` from
/// `create_link_code`, and shows it as a QR code.
pub(crate) async fn link(roost: &Roost, phone: &str, link: LinkCode) -> Result<(), Error> {
    roost
        .link_device(phone.into(), link.code, "tablet".into(), None)
        .await?;
    // Without the secret, the user also compares digits and each device calls `confirm_history`.
    roost.request_history(Some(link.link_secret)).await
}

/// On the old device: waits for a request, and asks the user whether the named device may have the
/// chats. An approved transfer runs in the background.
pub(crate) async fn answer_request(
    roost: &Roost,
    ask_user: impl AsyncFnOnce(&str) -> bool,
) -> Result<(), Error> {
    let events = roost.subscribe();
    let request = loop {
        let mut transfers = roost.get_history_transfers().await?.into_iter();
        match transfers.find(|it| it.is_sender && it.state == HistoryState::Requested) {
            Some(request) => break request,
            None => events.next().await,
        };
    };
    if ask_user(&request.receiver_name).await {
        roost.approve_history(request.id).await
    } else {
        roost.dismiss_history(request.id).await
    }
}
