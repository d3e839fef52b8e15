//! Cursor pagination, shared by all lists. A cursor holds the key of the last item, so concurrent
//! changes never make a listing skip or repeat an unchanged item.

use std::collections::BTreeMap;

use axum::Json;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use roost_base::app_id_mapping::address;
use roost_base::ids::UserId;
use roost_messaging::accounts::Accounts;
use roost_proto::storage::AccessList;
use serde::Deserialize;
use serde_json::{Value, json};

use super::request::{JsonResult, invalid};
use crate::edge::http_auth_and_errors::HttpError;

/// Maximum number of items in a page of an HTTP API list.
const PAGE_ITEMS_MAX: usize = 500;

/// The query of a list endpoint.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PageRequest {
    #[serde(default)]
    cursor: String,
}

impl PageRequest {
    /// Returns the decoded cursor, which is empty for the first page.
    pub(super) fn position(&self) -> Result<Vec<u8>, HttpError> {
        URL_SAFE_NO_PAD
            .decode(&self.cursor)
            .map_err(|_| invalid("invalid cursor"))
    }

    /// Returns the requested page of these items, each of which has a unique key.
    pub(super) fn select(&self, items: impl Iterator<Item = (String, Value)>) -> JsonResult {
        let position = self.position()?;
        let rest: BTreeMap<_, _> = items
            .filter(|(key, _)| key.as_bytes() > &position[..])
            .collect();
        let last = rest
            .keys()
            .nth(PAGE_ITEMS_MAX - 1)
            .filter(|_| rest.len() > PAGE_ITEMS_MAX)
            .cloned();
        let items: Vec<_> = rest.into_values().take(PAGE_ITEMS_MAX).collect();
        Ok(page(&items, last.unwrap_or_default().as_bytes()))
    }

    /// Returns the requested page of an access list.
    pub(super) async fn access_list(
        &self,
        accounts: &Accounts,
        owner: &UserId,
        list: AccessList,
    ) -> JsonResult {
        let after = String::from_utf8_lossy(&self.position()?).into_owned();
        let users = accounts
            .access_list(owner, list, &after, PAGE_ITEMS_MAX as u32 + 1)
            .await?;
        self.select(
            users
                .iter()
                .map(|user| (user.clone(), json!({"address": address(user)}))),
        )
    }
}

/// Formats a page. `position` is empty for the last page.
pub(super) fn page(items: &[Value], position: &[u8]) -> Json<Value> {
    let next_cursor = (!position.is_empty()).then(|| URL_SAFE_NO_PAD.encode(position));
    Json(json!({"items": items, "next_cursor": next_cursor}))
}
