//! Cursor pagination, shared by all lists. A cursor holds the key of the last item, so concurrent
//! changes never make a listing skip or repeat an unchanged item.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use roost_base::app_id_mapping::address;
use roost_base::ids::UserId;
use roost_proto::peer::AccessListEntry;
use roost_proto::storage::AccessList;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::request::{Caller, Json, JsonResult, invalid};
use crate::edge::http_auth_and_errors::HttpError;

/// Maximum number of items in a page of an HTTP API list.
const PAGE_ITEMS_MAX: usize = 500;

/// The query of a list endpoint.
#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PageRequest {
    /// The `next_cursor` of the previous page.
    #[serde(default)]
    cursor: String,
}

/// Up to 500 items. A page can be empty even though more follow.
#[derive(Serialize, ToSchema)]
pub(super) struct Page<T> {
    items: Vec<T>,
    /// Null on the last page.
    #[schema(required)]
    next_cursor: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct ListedUser {
    address: String,
}

impl PageRequest {
    /// Returns the decoded cursor, which is empty for the first page.
    pub(super) fn position(&self) -> Result<Vec<u8>, HttpError> {
        URL_SAFE_NO_PAD
            .decode(&self.cursor)
            .map_err(|_| invalid("invalid cursor"))
    }

    /// Returns the requested page of these items, each of which has a unique key.
    pub(super) fn select<T>(
        &self,
        items: impl Iterator<Item = (String, T)>,
    ) -> Result<Page<T>, HttpError> {
        let position = self.position()?;
        let rest: BTreeMap<_, _> = items
            .filter(|(key, _)| key.as_bytes() > &position[..])
            .collect();
        let last = rest
            .keys()
            .nth(PAGE_ITEMS_MAX - 1)
            .filter(|_| rest.len() > PAGE_ITEMS_MAX)
            .cloned();
        let items = rest.into_values().take(PAGE_ITEMS_MAX).collect();
        Ok(Page::new(items, last.unwrap_or_default().as_bytes()))
    }

    /// Returns the requested page of an access list, with the entries that `to_item` keeps.
    pub(super) async fn access_list<T>(
        &self,
        caller: &Caller,
        owner: &UserId,
        list: AccessList,
        to_item: impl Fn(AccessListEntry) -> Option<T>,
    ) -> JsonResult<Page<T>> {
        let after = String::from_utf8_lossy(&self.position()?).into_owned();
        let entries = caller
            .accounts()
            .access_list(owner, list, &after, PAGE_ITEMS_MAX as u32 + 1)
            .await?;
        let page = self.select(entries.into_iter().map(|it| (it.user.clone(), it)))?;
        Ok(Json(Page {
            items: page.items.into_iter().filter_map(to_item).collect(),
            next_cursor: page.next_cursor,
        }))
    }
}

impl<T> Page<T> {
    /// Creates a page. `position` is empty for the last one.
    pub(super) fn new(items: Vec<T>, position: &[u8]) -> Self {
        let next_cursor = (!position.is_empty()).then(|| URL_SAFE_NO_PAD.encode(position));
        Self { items, next_cursor }
    }
}

impl ListedUser {
    pub(super) fn of(entry: AccessListEntry) -> Option<Self> {
        let address = address(&entry.user);
        Some(Self { address })
    }
}
