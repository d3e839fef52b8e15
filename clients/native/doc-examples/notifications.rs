use roost_sdk::{ChatNotification, Error, Roost};

/// Handles a push notification, which has no content. Calls `alert` for each chat with a new
/// message, and returns the badge count.
///
/// The server sends pushes after `set_push_target`, while the app is paused or not running.
pub(crate) async fn handle_push(
    roost: &Roost,
    mut alert: impl FnMut(ChatNotification),
) -> Result<u32, Error> {
    loop {
        let mut result = roost.sync_notifications(20_000).await?;
        result.notifications.retain(|it| it.is_new);
        // The call returns early to report a new message, and more may be waiting.
        let is_done = result.is_complete || result.notifications.is_empty();
        result.notifications.into_iter().for_each(&mut alert);
        if is_done {
            return Ok(result.badge_count);
        }
    }
}
