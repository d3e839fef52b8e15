//! The state of a chat's encryption, and verification.

use anyhow::Result;
use serde_json::json;

use super::views::{to_json, variant};
use super::{Device, text};

impl Device {
    /// Returns the name of a chat's `Encryption` in the TypeScript SDK.
    pub(crate) async fn encryption(&mut self, chat: &str) -> Result<String> {
        Ok(variant(&match self {
            Self::Native(roost) => to_json(roost.get_encryption(chat.into()).await?)?,
            Self::TypeScript(script) => script.call(json!(["getEncryption", chat])).await?,
        }))
    }

    /// Resumes a paused chat.
    pub(crate) async fn approve(&mut self, chat: &str) -> Result<()> {
        let seen = self.encryption(chat).await?;
        match self {
            Self::Native(roost) => {
                let seen = roost.get_encryption(chat.into()).await?;
                Ok(roost.approve_encryption_change(chat.into(), seen).await?)
            }
            Self::TypeScript(script) => {
                (script.run(json!(["approveEncryptionChange", chat, seen]))).await
            }
        }
    }

    /// Fetches a user's keys. Returns the digits of the safety number, if there is one.
    pub(crate) async fn safety_number(&mut self, user: &str) -> Result<String> {
        let number = match self {
            Self::Native(roost) => to_json(roost.get_safety_number(user.into()).await?)?,
            Self::TypeScript(script) => script.call(json!(["getSafetyNumber", user])).await?,
        };
        Ok(text(&number["digits"]))
    }

    pub(crate) async fn verify(&mut self, user: &str, digits: String) -> Result<bool> {
        Ok(match self {
            Self::Native(roost) => roost.set_verified(user.into(), Some(digits)).await?,
            Self::TypeScript(script) => {
                script.call(json!(["setVerified", user, digits])).await? == true
            }
        })
    }
}
