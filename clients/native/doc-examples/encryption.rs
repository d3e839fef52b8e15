use roost_sdk::{Encryption, Error, Roost};

/// Returns the text for the top of a chat.
pub(crate) async fn banner(roost: &Roost, chat: &str) -> Result<&'static str, Error> {
    Ok(match roost.get_encryption(chat.into()).await? {
        Encryption::On => "End-to-end encrypted",
        Encryption::Off | Encryption::Unknown => "Not encrypted",
        Encryption::NewKey => "There is a new device. Accept it to keep sending.",
        Encryption::Downgraded => "This chat is no longer encrypted. Send anyway?",
    })
}

/// Returns the content of the QR code that the other user scans.
pub(crate) async fn show_code(roost: &Roost, user: &str) -> Result<Option<String>, Error> {
    let number = roost.get_safety_number(user.into()).await?;
    Ok(number.map(|number| number.digits))
}

/// Verifies a user with the code on their screen. Returns false if the devices differ.
pub(crate) async fn scan_code(roost: &Roost, user: &str, code: String) -> Result<bool, Error> {
    // This fetches the user's current devices.
    roost.get_safety_number(user.into()).await?;
    // The web app puts a link before the digits.
    let digits = code.rsplit('/').next().map(str::to_owned);
    roost.set_verified(user.into(), digits).await
}
