//! The pairs of app users who may contact each other while `app.restrict_users` is set.
//!
//! Each user of a pair has a row for the other, so the recipient's shard can decide on its own.
//! Erasing an account also deletes the rows that its peers have for it.

use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{AccessList, AccessRow, ErasedPeer, SetPeer};
use roost_proto::v1::Code;

use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::engine::results::Disposition;
use crate::storage::Error;

/// Maximum number of peers that one step of an erasure removes.
const ERASE_STEP_PEERS_MAX: usize = 512;

/// Adds or removes one direction of a pair.
pub(crate) fn set(ctx: &mut Context<'_>, set: &SetPeer) -> Handled {
    let user_id = UserRef::new(&set.user);
    let peer = UserRef::new(&set.peer);
    if !user_id.is_app_user() || !peer.is_app_user() || set.user == set.peer {
        return reject(Code::Invalid, "a pair consists of two different app users");
    }
    let key = (user_id, AccessList::Peers, peer);
    match (set.peer_incarnation, ctx.account(user_id)?) {
        (0, _) => ctx.txn.delete(rows::Access, key),
        (number, Some(_)) => ctx.txn.put(
            rows::Access,
            key,
            AccessRow {
                number,
                seqs: Vec::new(),
            },
        ),
        (_, None) => return reject(Code::NotFound, "no such user"),
    }
    Ok(done())
}

/// Ends a bounded number of a removed account's pairs. Returns their number, or `None` if the
/// account has no pairs left. The number is 0 if the outbox is full.
pub(crate) fn erase_step(
    ctx: &mut Context<'_>,
    user: &Account<'_>,
) -> Result<Option<usize>, Error> {
    for (count, row) in ctx
        .txn
        .scan(rows::Access, (user.id, AccessList::Peers))
        .enumerate()
    {
        let ((_, list, peer), _) = row?;
        let erased = Content::ErasedPeer(ErasedPeer {
            user: user.id.to_owned(),
            incarnation: user.incarnation,
        });
        if count == ERASE_STEP_PEERS_MAX
            || outbox::enqueue_receipts(ctx, vec![outbox::item(&peer, erased)])?.is_outbox_full()
        {
            return Ok(Some(count));
        }
        ctx.txn
            .delete(rows::Access, (user.id, list, UserRef::new(&peer)));
    }
    Ok(None)
}

/// Removes an erased peer, unless their account has been recreated and allowed again. Returns
/// `Dropped` if the item is malformed.
pub(crate) fn handle_erased(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    peer: &ErasedPeer,
) -> Result<Disposition, Error> {
    let peer_user = UserRef::new(&peer.user);
    if !peer_user.is_valid() {
        return Ok(Disposition::Dropped);
    }
    let row = ctx
        .txn
        .modify(rows::Access, (user_id, AccessList::Peers, peer_user))?;
    if let Some(row) = row.filter(|row| row.number <= peer.incarnation) {
        row.delete();
    }
    Ok(Disposition::Applied)
}
