use roost_admin_client::{Admin, AdminError};

/// Returns the names of the nodes that are ready to serve clients.
pub(crate) async fn list_ready_nodes(admin: &Admin) -> Result<Vec<String>, AdminError> {
    let nodes = admin.status().await?.nodes.into_iter();
    let ready_nodes = nodes.filter(|node| node.ready);
    Ok(ready_nodes.map(|node| node.name).collect())
}
