//! The actions on the connection, the account, groups and history.

use std::path::Path;

use anyhow::Result;
use roost_dev_cluster::SmsSink;
use roost_sdk::{ConnectionState, GroupPatch};
use roost_test_harness::test_cluster::with_timeout;
use serde_json::json;

use super::views::{to_json, variant};
use super::{Device, text};
use crate::STEP_TIMEOUT;

const PASSPHRASE: &str = "correct horse battery";

/// The user's actions on a history transfer.
#[derive(Clone, Copy)]
pub(crate) enum TransferStep {
    Approve,
    Confirm,
    Dismiss,
}

impl Device {
    pub(crate) async fn is_connected(&mut self) -> Result<bool> {
        Ok(match self {
            Self::Native(roost) => roost.connection() == ConnectionState::Online,
            Self::TypeScript(script) => script.call(json!(["isConnected"])).await? == true,
        })
    }

    pub(crate) async fn reconnect(&mut self) -> Result<()> {
        match self {
            Self::Native(roost) => roost.reconnect(),
            Self::TypeScript(script) => script.run(json!(["reconnect"])).await?,
        }
        Ok(())
    }

    /// Registers a number. `lock` may be empty.
    pub(crate) async fn sign_up(
        &mut self,
        sms: &mut SmsSink,
        [user, name, lock]: [&str; 3],
    ) -> Result<()> {
        let sms = with_timeout(STEP_TIMEOUT, "the PIN", sms.next());
        match self {
            Self::Native(roost) => {
                let request = roost.request_pin(user.into(), None).await?;
                let pin = sms.await?.pin().into();
                let lock = Some(lock.to_owned()).filter(|lock| !lock.is_empty());
                roost.sign_up(request, pin, name.into(), lock).await?;
                Ok(())
            }
            Self::TypeScript(script) => {
                script.run(json!(["requestPin", user])).await?;
                script
                    .run(json!(["signUp", sms.await?.pin(), name, lock]))
                    .await
            }
        }
    }

    /// Adds `other` to this device's account.
    pub(crate) async fn link(&mut self, other: &mut Self, user: &str, name: &str) -> Result<()> {
        let code = match self {
            Self::Native(roost) => roost.create_link_code().await?.code,
            Self::TypeScript(script) => {
                text(&script.call(json!(["createLinkCode"])).await?["code"])
            }
        };
        other.redeem(code, user, name).await
    }

    /// Joins an account with a link code.
    pub(crate) async fn redeem(&mut self, code: String, user: &str, name: &str) -> Result<()> {
        match self {
            Self::Native(roost) => {
                let linking = roost.link_device(user.into(), code, name.into(), None);
                Ok(linking.await.map(drop)?)
            }
            Self::TypeScript(script) => script.run(json!(["linkDevice", user, code, name])).await,
        }
    }

    /// Signs in with an app's token, and returns the user's id.
    pub(crate) async fn sign_in(&mut self, token: String, name: &str) -> Result<String> {
        Ok(match self {
            Self::Native(roost) => roost.sign_in_with_token(token, name.into()).await?.user,
            Self::TypeScript(script) => {
                text(&script.call(json!(["signInWithToken", token, name])).await?["user"])
            }
        })
    }

    /// Returns the device's number and whether it has been removed, unless it is signed out.
    pub(crate) async fn account(&mut self) -> Result<Option<(u32, bool)>> {
        let account = match self {
            Self::Native(roost) => to_json(roost.account().await?)?,
            Self::TypeScript(script) => script.call(json!(["account"])).await?,
        };
        let number = account["device"].as_u64();
        Ok(number.map(|number| (number as u32, account["isRemoved"] == true)))
    }

    pub(crate) async fn remove_device(&mut self, number: u32, wipe: bool) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.remove_device(number, Some(wipe)).await?),
            Self::TypeScript(script) => script.run(json!(["removeDevice", number, wipe])).await,
        }
    }

    pub(crate) async fn set_blocked(&mut self, user: &str, is_blocked: bool) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.set_blocked(user.into(), is_blocked).await?),
            Self::TypeScript(script) => script.run(json!(["setBlocked", user, is_blocked])).await,
        }
    }

    pub(crate) async fn set_contact_name(&mut self, user: &str, name: &str) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.set_contact_name(user.into(), name.into()).await?),
            Self::TypeScript(script) => script.run(json!(["setContactName", user, name])).await,
        }
    }

    /// Returns the address of a new group.
    pub(crate) async fn create_group(&mut self, members: &[&str]) -> Result<String> {
        let group = match self {
            Self::Native(roost) => {
                let members = members.iter().map(ToString::to_string).collect();
                to_json(roost.create_group("Group".into(), members, None).await?)?
            }
            Self::TypeScript(script) => {
                script
                    .call(json!(["createGroup", "Group", members]))
                    .await?
            }
        };
        Ok(text(&group["id"]))
    }

    pub(crate) async fn change_group(&mut self, group: &str, patch: GroupPatch) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.change_group(group.into(), patch).await?),
            Self::TypeScript(script) => {
                let mut patch = to_json(patch)?;
                for member in patch["roles"].as_array_mut().into_iter().flatten() {
                    member["role"] = variant(&member["role"]).into();
                }
                script.run(json!(["changeGroup", group, patch])).await
            }
        }
    }

    pub(crate) async fn export(&mut self, file: &Path) -> Result<()> {
        let file = file.display().to_string();
        match self {
            Self::Native(roost) => Ok(roost.export_history(file, PASSPHRASE.into()).await?),
            Self::TypeScript(script) => script.run(json!(["exportFile", file, PASSPHRASE])).await,
        }
    }

    pub(crate) async fn import(&mut self, file: &Path) -> Result<()> {
        let file = file.display().to_string();
        match self {
            Self::Native(roost) => Ok(roost.import_history(file, PASSPHRASE.into()).await?),
            Self::TypeScript(script) => script.run(json!(["importFile", file, PASSPHRASE])).await,
        }
    }

    pub(crate) async fn request_history(&mut self) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(roost.request_history(None).await?),
            Self::TypeScript(script) => script.run(json!(["requestHistory"])).await,
        }
    }

    /// Returns the id and the lowercase state of each history transfer, oldest first.
    pub(crate) async fn transfers(&mut self) -> Result<Vec<(String, String)>> {
        Ok(match self {
            Self::Native(roost) => (roost.get_history_transfers().await?.into_iter())
                .map(|transfer| (transfer.id, format!("{:?}", transfer.state).to_lowercase()))
                .collect(),
            Self::TypeScript(script) => (script.list(json!(["getHistoryTransfers"])).await?.iter())
                .map(|transfer| (text(&transfer["id"]), text(&transfer["state"])))
                .collect(),
        })
    }

    pub(crate) async fn advance_transfer(&mut self, id: &str, step: TransferStep) -> Result<()> {
        match self {
            Self::Native(roost) => Ok(match step {
                TransferStep::Approve => roost.approve_history(id.into()).await,
                TransferStep::Confirm => roost.confirm_history(id.into()).await,
                TransferStep::Dismiss => roost.dismiss_history(id.into()).await,
            }?),
            Self::TypeScript(script) => {
                let method = match step {
                    TransferStep::Approve => "approveHistory",
                    TransferStep::Confirm => "confirmHistory",
                    TransferStep::Dismiss => "dismissHistory",
                };
                script.run(json!([method, id])).await
            }
        }
    }
}
