use roost_sdk::{Error, Roost};

/// Adds an address book entry as a contact, and asks to see their presence. Returns their user id,
/// or `None` if the number has no account.
pub(crate) async fn add_contact(
    roost: &Roost,
    phone: &str,
    name: &str,
) -> Result<Option<String>, Error> {
    let mut found = roost.find_contacts(vec![phone.into()], None).await?;
    let Some(user) = found.remove(phone) else {
        return Ok(None);
    };
    roost.set_contact_name(user.clone(), name.into()).await?;
    // The contact sees `is_pending_in`, and answers with `set_presence_shared`.
    roost.subscribe_to_presence(user.clone()).await?;
    Ok(Some(user))
}

/// Updates the header of a chat that the user has opened. After the `Changed` and `Presence`
/// events, `get_cached_profile` and `is_online` return the new values.
pub(crate) async fn refresh_chat_header(roost: &Roost, user: &str) -> Result<(), Error> {
    roost.refresh_profile(user.into());
    roost.request_presence(user.into()).await
}
