//! The pairs of app users who may contact each other while `app.restrict_users` is set.
//!
//! Each user of a pair has a row for the other, so the recipient's shard can decide on its own.
//! Erasing an account also deletes the rows that its peers have for it.

use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{AccessList, ErasedPeer, Number, Outcome, SetPeer, User};
use roost_proto::v1::Code;

use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::results::Disposition;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error};

/// Maximum number of peers that one step of an erasure removes.
const ERASE_STEP_PEERS_MAX: usize = 512;

/// Whether the restriction applies to direct contact between two accounts.
pub(crate) fn needs_permission(from: UserRef<'_>, to: UserRef<'_>) -> bool {
    let is_exempt = from == to || to.is_group() || from.is_service() || to.is_service();
    !is_exempt && (from.is_app_user() || to.is_app_user())
}

/// Whether `from` may contact `to`, who belongs to this shard.
pub(crate) fn may_contact(
    ctx: &ApplyContext<'_, '_>,
    from: UserRef<'_>,
    to: UserRef<'_>,
) -> Result<bool, Error> {
    if !ctx.limits.restricts_app_users || !needs_permission(from, to) {
        return Ok(true);
    }
    let key = Key::Access(ctx.prefix(), to, AccessList::Peers, from);
    Ok(ctx.txn.get(&key.bytes())?.is_some())
}

/// Adds or removes one direction of a pair.
pub(crate) fn set(ctx: &mut ApplyContext<'_, '_>, set: &SetPeer) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&set.user);
    let peer = UserRef::new(&set.peer);
    if !user_id.is_app_user() || !peer.is_app_user() || set.user == set.peer {
        return Ok(rejected(
            Code::Invalid,
            "a pair consists of two different app users",
        ));
    }
    let key = Key::Access(ctx.prefix(), user_id, AccessList::Peers, peer);
    match (set.peer_incarnation, ctx.account(user_id)?) {
        (0, _) => ctx.txn.delete_row(&key),
        (number, Some(_)) => ctx.txn.put_row(&key, &Number { number }),
        (_, None) => return Ok(rejected(Code::NotFound, "no such user")),
    }
    Ok(done())
}

/// Ends a bounded number of a removed account's pairs. Returns their number, or `None` if the
/// account has no pairs left. The number is 0 if the outbox is full.
pub(crate) fn erase_step(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
) -> Result<Option<usize>, Error> {
    let range = keys::access_list_of(ctx.prefix(), user_id, AccessList::Peers, "");
    let rows: Vec<_> = ctx
        .txn
        .scan(range)
        .take(ERASE_STEP_PEERS_MAX + 1)
        .collect::<Result<_, _>>()?;
    for (count, (key, _)) in rows.into_iter().enumerate() {
        let Key::Access(_, _, _, peer) = Key::decode(Column::State, &key)? else {
            continue;
        };
        let erased = Content::ErasedPeer(ErasedPeer {
            user: user_id.to_owned(),
            incarnation: user.incarnation,
        });
        if count == ERASE_STEP_PEERS_MAX
            || outbox::enqueue_receipts(ctx, vec![(peer.to_owned(), erased)])?.is_outbox_full()
        {
            return Ok(Some(count));
        }
        ctx.txn.delete(key);
    }
    Ok(None)
}

/// Removes an erased peer, unless their account has been recreated and allowed again. Returns
/// `Dropped` if the item is malformed.
pub(crate) fn handle_erased(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    peer: &ErasedPeer,
) -> Result<Disposition, Error> {
    let peer_user = UserRef::new(&peer.user);
    if !ctx.owns(user_id) || !peer_user.is_valid() {
        return Ok(Disposition::Dropped);
    }
    let key = Key::Access(ctx.prefix(), user_id, AccessList::Peers, peer_user);
    if ctx
        .txn
        .row::<Number>(&key)?
        .is_some_and(|row| row.number <= peer.incarnation)
    {
        ctx.txn.delete_row(&key);
    }
    Ok(Disposition::Applied)
}
