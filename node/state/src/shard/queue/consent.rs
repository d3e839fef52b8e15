//! What a user has allowed others to do and to learn (C16).

use roost_base::ids::UserRef;
use roost_proto::storage::AccessList;
use roost_proto::v1::{Envelope, Relation};

use crate::rows::{self, View};
use crate::shard::engine::context::{Account, Context};
use crate::storage::Error;

/// Whether a user has blocked `peer`. Most users have not blocked anyone, so this rarely reads a
/// row.
pub(crate) fn has_blocked(
    ctx: &Context<'_>,
    user: &Account<'_>,
    peer: UserRef<'_>,
) -> Result<bool, Error> {
    Ok(user.blocked_count > 0 && ctx.txn.get(rows::Block, (user.id, peer))?.is_some())
}

/// Whether a user has accepted `peer`'s chat or has them in the contact list.
pub(crate) fn has_accepted(
    ctx: &Context<'_>,
    user: UserRef<'_>,
    peer: UserRef<'_>,
) -> Result<bool, Error> {
    Ok(ctx
        .txn
        .get_or_default(rows::ChatState, (user, peer))?
        .is_accepted()
        || ctx
            .txn
            .get_or_default(rows::Contact, (user, peer))?
            .is_listed)
}

/// Whether neither a user nor their app has agreed to contact with `peer`. Only an operator can
/// create a service account, so none is a stranger.
pub(crate) fn is_stranger(
    ctx: &Context<'_>,
    user: UserRef<'_>,
    peer: UserRef<'_>,
) -> Result<bool, Error> {
    let is_exempt = user == peer || user.is_service() || peer.is_service();
    Ok(!(is_exempt || has_accepted(ctx, user, peer)? || is_paired(ctx.txn, user, peer)?))
}

/// Whether `from` may contact `to` while app users are restricted.
pub(crate) fn may_contact(
    view: &impl View,
    from: UserRef<'_>,
    to: UserRef<'_>,
) -> Result<bool, Error> {
    let is_exempt = from == to || to.is_group() || from.is_service() || to.is_service();
    Ok(is_exempt || !(from.is_app_user() || to.is_app_user()) || is_paired(view, to, from)?)
}

/// Whether a message adds something to the recipient's chat.
pub(crate) fn is_visible(message: &Envelope) -> bool {
    !message.is_hidden && !is_update(message)
}

/// Whether a message only changes an earlier one.
pub(crate) fn is_update(message: &Envelope) -> bool {
    message
        .relates_to
        .as_ref()
        .is_some_and(|it| match it.relation() {
            Relation::Reaction | Relation::Edit | Relation::Deletion => true,
            Relation::Reply | Relation::Unspecified => false,
        })
}

fn is_paired(view: &impl View, user: UserRef<'_>, peer: UserRef<'_>) -> Result<bool, Error> {
    Ok(view
        .get(rows::Access, (user, AccessList::Peers, peer))?
        .is_some())
}
