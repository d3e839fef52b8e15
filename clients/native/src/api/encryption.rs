//! The state of end-to-end encryption, and the verification of other users.

use super::Roost;
use crate::text::{is_address, is_group};
use crate::workers::fetch_keys;
use crate::{Encryption, Error, Result, SafetyNumber};

impl Roost {
    /// Returns whether a chat is encrypted, and looks its recipient up if that is `Unknown`. Call it
    /// when the user opens a chat. It stays `Unknown` if there is no such user.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/encryption.rs")]
    /// ```
    pub async fn get_encryption(&self, chat: String) -> Result<Encryption> {
        let stored = async |chat: String| {
            (self.read(move |tx| Ok(tx.encryption(&tx.chat_row(&chat)?)))).await
        };
        if stored(chat.clone()).await? == Encryption::Unknown {
            let chat = chat.clone();
            (self.with_login(async move |login| fetch_keys(&login, &chat).await)).await?;
        }
        stored(chat).await
    }

    /// Resumes a paused chat. `encryption` is the state that the user has accepted, `NewKey` or
    /// `Downgraded`; nothing happens if the chat is in another one by now. The users with new
    /// devices are then no longer verified. After `Downgraded`, queued messages go out unencrypted.
    pub async fn approve_encryption_change(
        &self,
        chat: String,
        encryption: Encryption,
    ) -> Result<()> {
        self.write(move |tx| {
            tx.check_is_active()?;
            if tx.can_encrypt(&chat) && is_address(&chat) {
                tx.keyring(|keyring| keyring.approve(&chat, encryption.into()))?;
            }
            tx.resume_chats()
        })
        .await
    }

    /// Fetches a user's keys, and returns the safety number of the chat with them. Returns nothing
    /// unless both accounts are encrypted and have devices.
    pub async fn get_safety_number(&self, user: String) -> Result<Option<SafetyNumber>> {
        self.with_login(async |login| {
            if !login.me.is_encrypted || is_group(&user) || !is_address(&user) {
                return Ok(None);
            }
            fetch_keys(&login, &user).await?;
            let number = (login.database)
                .transact(move |tx| tx.keyring(|keyring| keyring.safety_number(&user)));
            Ok(number.await?.map(|number| SafetyNumber {
                digits: number.digits,
                is_verified: number.is_verified,
                device_count: number.device_count,
                own_device_count: number.own_device_count,
            }))
        })
        .await
    }

    /// Marks a user as verified on this device, if `digits` is the current safety number, and
    /// returns whether it is. Pass the digits that the user has compared or scanned, or nothing to
    /// remove the mark. From then on, a new device of either user pauses their chats.
    ///
    /// # Errors
    /// `Invalid` unless the account is encrypted and `user` is the id of a user.
    pub async fn set_verified(&self, user: String, digits: Option<String>) -> Result<bool> {
        self.write(move |tx| {
            tx.check_is_active()?;
            if !tx.me.is_encrypted || is_group(&user) || !is_address(&user) {
                return Err(Error::invalid(
                    "only an encrypted account can verify a user",
                ));
            }
            let is_match = tx.keyring(|keyring| keyring.verify(&user, digits.as_deref()))?;
            tx.resume_chats().map(|()| is_match)
        })
        .await
    }
}
