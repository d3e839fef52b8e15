use roost_client::{Accounts, Credentials, Error};

/// Creates a group with one other member, and returns the id to send group messages to.
pub(crate) async fn create_group(
    accounts: &Accounts,
    owner: &Credentials,
    member: &str,
) -> Result<String, Error> {
    let account = accounts.login(owner)?;
    let members = vec![member.to_owned()];
    Ok(account.create_group("Friends", members).await?.group)
}
