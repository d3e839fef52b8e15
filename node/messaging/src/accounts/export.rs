//! Exports a user's data: first their own rows, and then their bans and mutes, which are stored
//! with the groups in all shards.

use bytes::Bytes;
use roost_base::ids::{ShardId, UserId};
use roost_proto::peer::shard_request::Request;
use roost_proto::peer::shard_response::Response;
use roost_proto::peer::{ExportUser, UserExport};
use roost_proto::v1::Error;
use roost_state::shard::read::EXPORT_ROWS_MAX;

use super::{Accounts, invalid, unexpected_response};
use crate::limiter::Caller;

/// Starts a page token that continues with a shard's number and a position in its restrictions. No
/// row's position starts with this byte.
const RESTRICTIONS: u8 = 0xff;

/// Maximum number of queries for restrictions per page of an export.
const QUERIES_MAX: usize = 64;

impl Accounts {
    /// Returns a page of a user's data, which may be empty even if more pages follow. `page_token`
    /// is empty for the first page. A split during the export can repeat a restriction.
    ///
    /// # Errors
    /// `INVALID` for a malformed token; `UNAVAILABLE`.
    pub async fn export(&self, user: &UserId, page_token: Bytes) -> Result<UserExport, Error> {
        let request = |page_token| ExportUser {
            user: user.to_string(),
            page_token,
        };
        let mut page = UserExport::default();
        let mut shard = 0;
        let mut position = Bytes::new();
        if let [RESTRICTIONS, rest @ ..] = &page_token[..] {
            let (number, rest) = rest.split_first_chunk().ok_or(invalid("invalid cursor"))?;
            (shard, position) = (u32::from_be_bytes(*number), page_token.slice_ref(rest));
        } else {
            let own_rows = Request::ExportUser(request(page_token));
            page = self
                .query_export(self.router.shard_of(user), own_rows)
                .await?;
            if !page.next_page_token.is_empty() || !UserId::is_app_user(user.as_str()) {
                return Ok(page);
            }
        }
        if shard >= self.router.placement().shards {
            return Err(invalid("invalid cursor"));
        }
        for _ in 0..QUERIES_MAX {
            if page.rows.len() > EXPORT_ROWS_MAX / 2 {
                break;
            }
            let restrictions = Request::ExportRestrictions(request(position));
            let part = self.query_export(ShardId(shard), restrictions).await?;
            page.rows.extend(part.rows);
            position = part.next_page_token;
            shard += u32::from(position.is_empty());
            if shard >= part.shards.max(self.router.placement().shards) {
                return Ok(page);
            }
        }
        page.next_page_token = [&[RESTRICTIONS][..], &shard.to_be_bytes(), &position]
            .concat()
            .into();
        Ok(page)
    }

    async fn query_export(&self, shard: ShardId, request: Request) -> Result<UserExport, Error> {
        match self.limiter.query(&Caller::Trusted, shard, request).await? {
            Response::Export(page) => Ok(page),
            _ => Err(unexpected_response()),
        }
    }
}
