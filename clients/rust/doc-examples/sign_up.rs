use std::error::Error;
use std::path::Path;

use roost_client::{Accounts, Credentials, NewDevice};

/// Signs up a phone number and stores the device's credentials in `directory`.
pub(crate) async fn sign_up(
    accounts: &Accounts,
    phone: &str,
    directory: &Path,
    prompt_for_pin: impl Future<Output = String>,
) -> Result<Credentials, Box<dyn Error>> {
    let sent_pin = accounts.request_pin(phone).await?;
    // The key is stored before it is sent, so that a retry after a crash uses the same key.
    let device = NewDevice::begin(directory, &sent_pin.user, "laptop")?;
    let pin = prompt_for_pin.await;
    let registration = accounts.verify_pin(&sent_pin, &pin, "", &device).await?;
    let (credentials, _path) = device.finish(registration.device)?;
    Ok(credentials)
}
