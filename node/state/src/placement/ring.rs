//! The consistent hash ring, which ranks all nodes by preference for each shard. The ranking
//! changes little when a node joins or leaves.
//!
//! The ring comes from the `consistent_hash` crate. The hash is defined here as XXH3-64 over
//! explicit bytes, because the standard library's `Hash` is not guaranteed to be stable.

use std::hash::{Hash, Hasher};

use consistent_hash::{Node, RingHash, StaticHashRing};
use roost_base::ids::{NodeId, ShardId};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

/// Number of ring points per node. A small number is enough because the ring only breaks ties
/// between equally loaded nodes.
const VIRTUAL_NODES: u32 = 32;

/// A ring over a set of nodes.
pub(super) struct Ring(StaticHashRing<'static, NodeKey, (), ExplicitHash>);

impl Ring {
    /// Builds a ring. Order and duplicates in `nodes` do not matter.
    pub(super) fn new(nodes: &[NodeId]) -> Self {
        let mut nodes = nodes.to_vec();
        // The crate also removes duplicates, but leaves the nodes unsorted when it does.
        nodes.sort_unstable();
        nodes.dedup();
        let nodes = nodes.into_iter().map(|id| {
            let node = Node::new(NodeKey(id));
            node.quantity(VIRTUAL_NODES as usize)
        });
        Self(StaticHashRing::new(ExplicitHash, nodes))
    }

    /// Returns every node once, most preferred first.
    pub(super) fn preference(&self, shard: ShardId) -> impl Iterator<Item = NodeId> + '_ {
        self.0
            .calc_candidates(&ShardKey(shard))
            .map(|node| node.key.0)
    }
}

/// Hashed as `n` followed by the 16 id bytes. A virtual node appends its number (4 bytes,
/// little-endian).
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NodeKey(NodeId);

/// Hashed as `s` followed by the shard number (4 bytes, little-endian).
struct ShardKey(ShardId);

impl Hash for NodeKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(b"n");
        state.write(self.0.as_bytes());
    }
}

impl Hash for ShardKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(b"s");
        state.write(&self.0.0.to_le_bytes());
    }
}

struct ExplicitHash;

impl RingHash for ExplicitHash {
    fn hash_item<T: Hash>(&self, item: &T) -> u64 {
        let mut bytes = BufferedHasher::default();
        item.hash(&mut bytes);
        bytes.finish()
    }

    fn hash_vnode<K: Hash>(&self, node_key: &K, vnode_seq: usize) -> u64 {
        let number = u32::try_from(vnode_seq).expect("the virtual node number fits in u32");
        let mut bytes = BufferedHasher::default();
        node_key.hash(&mut bytes);
        bytes.write(&number.to_le_bytes());
        bytes.finish()
    }
}

/// A hasher that buffers its input. The keys write only byte slices, so the hasher sees exactly the
/// documented bytes. The buffer is stored inline, because allocating would more than double the
/// time to build a large ring.
#[derive(Default)]
struct BufferedHasher(SmallVec<u8, 24>);

impl Hasher for BufferedHasher {
    fn finish(&self) -> u64 {
        xxh3_64(&self.0)
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0.extend(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Golden values: the hashed bytes and the hash must not change by accident.
    #[test]
    fn hash_is_stable() {
        let node = NodeKey(NodeId::from_random([1; 16]));
        let mut expected_bytes = b"n".to_vec();
        expected_bytes.extend_from_slice(node.0.as_bytes());
        expected_bytes.extend_from_slice(&[5, 0, 0, 0]);
        assert_eq!(ExplicitHash.hash_vnode(&node, 5), xxh3_64(&expected_bytes));
        let shard = ExplicitHash.hash_item(&ShardKey(ShardId(0x0102)));
        assert_eq!(shard, xxh3_64(&[b's', 2, 1, 0, 0]));
        assert_eq!(shard, GOLDEN_SHARD_HASH);
        assert_eq!(ExplicitHash.hash_vnode(&node, 5), GOLDEN_NODE_HASH);
    }

    const GOLDEN_SHARD_HASH: u64 = 1_656_904_873_114_429_539;
    const GOLDEN_NODE_HASH: u64 = 17_760_699_869_469_003_682;

    #[test]
    fn preference_is_complete_and_stable_after_node_loss() {
        let nodes: Vec<_> = (1..=5).map(|n| NodeId::from_random([n; 16])).collect();
        let full_ring = Ring::new(&nodes);
        let reduced_ring = Ring::new(&nodes[1..]);
        for shard in (0..64).map(ShardId) {
            let mut order: Vec<_> = full_ring.preference(shard).collect();
            assert_eq!(order.len(), 5);
            order.retain(|node| *node != nodes[0]);
            assert_eq!(order, reduced_ring.preference(shard).collect::<Vec<_>>());
        }
    }
}
