//! The device's credentials, sealed with AES-256-GCM under the app's storage key.

use ring::aead::{Aad, NONCE_LEN, Nonce};
use roost_client::Credentials;

use super::Transaction;
use crate::Error;

impl Transaction<'_> {
    /// Returns the credentials, or `None` before sign-up.
    pub(crate) fn account(&self) -> Result<Option<Credentials>, Error> {
        Ok(Some(self.unseal()?).filter(|account| account.device != 0))
    }

    /// Returns the credentials to sign up with. Their key is already stored, so a sign-up whose
    /// response was lost can be repeated.
    pub(crate) fn pending_account(&self) -> Result<Credentials, Error> {
        let account = Some(self.unseal()?).filter(|account| account.device == 0);
        account.ok_or_else(|| Error::Invalid("this store already has an account".to_owned()))
    }

    pub(crate) fn put_account(&self, account: &Credentials) -> Result<(), Error> {
        let (nonce, mut data) = (
            rand::random::<[u8; NONCE_LEN]>(),
            serde_json::to_vec(account)?,
        );
        self.key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data)
            .expect("credentials are far below the size limit of AES-GCM");
        self.execute(
            "UPDATE device SET sealed_account = ?",
            [[&nonce[..], &data].concat()],
        )
    }

    pub(super) fn create_device(&self) -> Result<(), Error> {
        self.execute("INSERT INTO device (sealed_account) VALUES (x'')", [])?;
        self.put_account(&Credentials {
            user: String::new(),
            device: 0,
            device_name: String::new(),
            key: Credentials::generate_key(),
        })
    }

    fn unseal(&self) -> Result<Credentials, Error> {
        let mut sealed: Vec<u8> =
            self.sql
                .query_row("SELECT sealed_account FROM device", [], |row| row.get(0))?;
        let (nonce, data) = sealed.split_first_chunk_mut().ok_or(Error::WrongKey)?;
        let json = self
            .key
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), data);
        Ok(serde_json::from_slice(json.map_err(|_| Error::WrongKey)?)?)
    }
}
