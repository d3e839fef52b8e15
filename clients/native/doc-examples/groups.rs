use roost_sdk::{Error, GroupMember, GroupPatch, GroupRole, Roost};

/// Creates a group, and returns its id and an invite code.
pub(crate) async fn create(roost: &Roost, name: &str) -> Result<(String, String), Error> {
    let group = roost.create_group(name.into(), Vec::new(), None).await?;
    let code = roost.create_group_invite(group.id.clone()).await?;
    Ok((group.id, code))
}

/// Joins a group and writes to it. A group's id is also the id of its chat.
pub(crate) async fn join_and_greet(roost: &Roost, group: &str, code: &str) -> Result<(), Error> {
    roost.join_group(group.into(), code.into()).await?;
    roost.send(group.into(), "Hello, all".into(), None).await?;
    Ok(())
}

/// Makes a member an admin. Only an owner can do this.
pub(crate) async fn make_admin(roost: &Roost, group: &str, user: &str) -> Result<(), Error> {
    let patch = GroupPatch {
        roles: vec![GroupMember {
            user: user.into(),
            role: GroupRole::Admin,
            is_invited: false,
        }],
        ..GroupPatch::default()
    };
    roost.change_group(group.into(), patch).await
}
