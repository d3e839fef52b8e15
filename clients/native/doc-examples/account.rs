use roost_sdk::{Account, Error, Roost};

/// Returns this device's account, and signs up first if it has none.
pub(crate) async fn sign_up(
    roost: &Roost,
    phone: &str,
    prompt_for_pin: impl Future<Output = String>,
) -> Result<Account, Error> {
    if let Some(account) = roost.account().await?.filter(|it| !it.is_removed) {
        return Ok(account);
    }
    let request = roost.request_pin(phone.into(), None).await?;
    let pin = prompt_for_pin.await;
    roost.sign_up(request, pin, "phone".into(), None).await
}

/// Signs out all devices except this one, and makes them delete their chats.
pub(crate) async fn wipe_other_devices(roost: &Roost) -> Result<(), Error> {
    for device in roost.list_devices().await?.devices {
        if !device.is_current {
            roost.remove_device(device.number, Some(true)).await?;
        }
    }
    Ok(())
}
