//! Tracks nodes of other clusters that respond at this cluster's addresses or contact this node.
//!
//! This happens when the old cluster is still running after a restore. Both clusters then accept
//! messages, and users connected to one cluster never receive messages sent through the other.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long a foreign node is still reported after the last contact with it.
const CONTACT_TTL: Duration = Duration::from_secs(30);
/// Maximum number of foreign nodes listed in a warning. Any others are omitted.
const FOREIGN_NODES_MAX: usize = 16;

/// Recently seen nodes of other clusters, by peer address.
#[derive(Default)]
pub(super) struct ForeignNodes(BTreeMap<String, Contact>);

struct Contact {
    /// `None` if the node rejects this cluster's tokens.
    cluster_id: Option<String>,
    last_seen: Instant,
}

impl ForeignNodes {
    /// Records a contact. Returns true if the address was not listed before.
    pub(super) fn record(&mut self, address: &str, cluster_id: Option<&str>) -> bool {
        if self.0.len() >= FOREIGN_NODES_MAX && !self.0.contains_key(address) {
            return false;
        }
        let contact = Contact {
            cluster_id: cluster_id.map(str::to_owned),
            last_seen: Instant::now(),
        };
        self.0.insert(address.to_owned(), contact).is_none()
    }

    /// Drops expired contacts and returns a warning about the remaining ones.
    pub(super) fn warning(&mut self) -> Option<String> {
        self.0
            .retain(|_, contact| contact.last_seen.elapsed() < CONTACT_TTL);
        let describe = |(address, contact): (&String, &Contact)| match &contact.cluster_id {
            Some(id) => format!("{address} (cluster {id})"),
            None => format!("{address} (different cluster.tokens)"),
        };
        let nodes: Vec<String> = self.0.iter().map(describe).collect();
        (!nodes.is_empty()).then(|| {
            format!(
                "another cluster is running at {}; messages that clients send there never reach \
                 this cluster. Compare cluster.tokens and cluster.initial_nodes on all nodes. Only \
                 after a restore, stop the nodes of the old cluster",
                nodes.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warning_expires_after_last_contact() {
        let mut foreign = ForeignNodes::default();
        assert!(foreign.record("b:7500", Some("old")));
        tokio::time::advance(CONTACT_TTL / 2).await;
        assert!(
            !foreign.record("b:7500", Some("old")),
            "a known address must not be reported as new"
        );
        tokio::time::advance(CONTACT_TTL / 2).await;
        assert!(foreign.warning().is_some());
        tokio::time::advance(CONTACT_TTL).await;
        assert_eq!(foreign.warning(), None);
    }
}
