//! Signing in and out, devices, and push registration.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use roost_api::{accounts as wire, app_ids};
use roost_client::Credentials;
use serde_json::Value;

use super::{Roost, SIGN_OUT_TIMEOUT};
use crate::context::{Context, call};
use crate::crypto::{Key, fingerprint};
use crate::text::to_device_name;
use crate::{Account, Device, DeviceList, Error, LinkCode, PinRequest, PushService, Result, clamp};

/// Longer than a link code's lifetime, because this device may be offline when the code is used.
const LINK_SECRET_TTL_MS: i64 = 15 * 60_000;

impl Roost {
    /// Returns this device's account, or nothing while it is signed out.
    pub async fn account(&self) -> Result<Option<Account>> {
        self.read(|tx| tx.account()).await
    }

    /// Sends a PIN by SMS. `country` is an ISO 3166-1 alpha-2 code, for a number without a country
    /// code.
    ///
    /// # Errors
    /// `Server` with `INVALID`, `SIGN_UP_DISABLED` or `TOO_MANY_REQUESTS`.
    pub async fn request_pin(&self, phone: String, country: Option<String>) -> Result<PinRequest> {
        let secret = Credentials::generate_key();
        let country = country.unwrap_or_default();
        let request = wire::RequestPinRequest {
            phone,
            secret: secret.clone(),
            country,
        };
        let response = self
            .spawn(async |context| call!(context.rpc, request_pin, request))
            .await?;
        Ok(PinRequest {
            user: response.user,
            secret: secret.into(),
            development_pin: Some(response.development_pin).filter(|pin| !pin.is_empty()),
            keeps_history: response.keeps_history,
        })
    }

    /// Verifies a PIN and makes this the account's only device. Like the other ways to sign in, it
    /// is safe to repeat after an error, and keeps the chats of a device that was removed.
    ///
    /// # Errors
    /// `Server` with `WRONG_PIN`, `PIN_EXPIRED`, or `LOCKED` unless `lock_code` opens an active
    /// lock; `Invalid` if the device is signed in or the store belongs to another user.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/account.rs")]
    /// ```
    pub async fn sign_up(
        &self,
        request: PinRequest,
        pin: String,
        device_name: String,
        lock_code: Option<String>,
    ) -> Result<Account> {
        let device_name = to_device_name(&device_name);
        let is_encrypted = (self.context.encryption).unwrap_or(!request.keeps_history);
        let (key, record) = self
            .begin_sign_in(request.user.clone(), is_encrypted)
            .await?;
        let request = wire::VerifyPinRequest {
            user: request.user,
            secret: request.secret.into(),
            pin,
            device_name: device_name.clone(),
            key: key.clone(),
            lock: lock_code.unwrap_or_default(),
            server_key: Bytes::new(),
            record,
        };
        self.spawn(async move |context| {
            let wire::Registration { user, device, .. } = call!(context.rpc, verify_pin, request)?;
            let credentials = Credentials {
                user,
                device,
                device_name,
                key,
            };
            complete_sign_in(&context, credentials, is_encrypted).await
        })
        .await
    }

    /// Adds this device to an account, with a code from `create_link_code` on another device.
    ///
    /// # Errors
    /// `Server` with `WRONG_PIN`, `PIN_EXPIRED`, `TOO_MANY_DEVICES`, or `ALREADY_EXISTS` if another
    /// device has this name; `Invalid` as for `sign_up`.
    pub async fn link_device(
        &self,
        phone: String,
        code: String,
        device_name: String,
        country: Option<String>,
    ) -> Result<Account> {
        let device_name = to_device_name(&device_name);
        let user = phone.replace(char::is_whitespace, "");
        let (key, record) = self.begin_sign_in(user.clone(), true).await?;
        let request = wire::LinkDeviceRequest {
            user,
            code,
            device_name: device_name.clone(),
            key: key.clone(),
            server_key: Bytes::new(),
            record,
            country: country.unwrap_or_default(),
        };
        self.spawn(async |context| {
            let wire::Registration {
                user,
                device,
                is_encrypted,
                ..
            } = call!(context.rpc, link_device, request)?;
            let credentials = Credentials {
                user,
                device,
                device_name,
                key,
            };
            complete_sign_in(&context, credentials, is_encrypted).await
        })
        .await
    }

    /// Signs in one of your app's users with a JWT from your backend; see
    /// `docs/build/app-integration.md`. Does nothing if that user is signed in. A suffix makes the
    /// device's name unique.
    ///
    /// # Errors
    /// `Server` if the token is rejected, or with `FORBIDDEN` if the account is encrypted and the
    /// option `encryption` is not set; `Invalid` if it is malformed or is another user's.
    pub async fn sign_in_with_token(&self, token: String, device_name: String) -> Result<Account> {
        let user = token_user(&token)
            .ok_or_else(|| Error::invalid("the token has no valid `sub` claim"))?;
        if let Some(account) = self
            .account()
            .await?
            .filter(|account| account.user == user && !account.is_removed)
        {
            return Ok(account);
        }
        let is_wanted = self.context.encryption == Some(true);
        let (key, record) = self.begin_sign_in(user, is_wanted).await?;
        // A retry must use the same name.
        let device_name = format!(
            "{}-{:.6}",
            to_device_name(&device_name),
            fingerprint(&key).to_lowercase()
        );
        let request = wire::TokenLoginRequest {
            token,
            device_name: device_name.clone(),
            key: key.clone(),
            record,
        };
        self.spawn(async |context| {
            let wire::TokenLoginResponse {
                user,
                device,
                is_encrypted,
                ..
            } = call!(context.rpc, token_login, request)?;
            let credentials = Credentials {
                user,
                device,
                device_name,
                key,
            };
            complete_sign_in(&context, credentials, is_encrypted).await
        })
        .await
    }

    /// Signs in with the JSON in a credentials file from `roost account add`, for bots and tests.
    /// Does nothing if the store has those credentials.
    ///
    /// # Errors
    /// `Invalid` if the JSON is malformed, or as for `sign_up`.
    pub async fn sign_in_with_credentials(&self, json: String) -> Result<Account> {
        let credentials = serde_json::from_str(&json)
            .map_err(|_| Error::invalid("the credentials are malformed"))?;
        complete_sign_in(&self.context, credentials, false).await
    }

    /// Removes this device from its account and deletes all local data.
    ///
    /// Returns false if the server has not confirmed the removal within 5 s. The data is deleted
    /// anyway, and the client finishes the removal once it is online, whoever is signed in by then.
    pub async fn sign_out(&self) -> Result<bool> {
        let result = self.with_login(async |login| {
            let request = wire::RemoveDeviceRequest {
                device: login.me.device,
                ..wire::RemoveDeviceRequest::default()
            };
            let result = tokio::time::timeout(SIGN_OUT_TIMEOUT, async {
                call!(login.rpc, remove_device, request)
            })
            .await;
            let is_removed = result
                .is_ok_and(|result| result.err().is_none_or(|error| error.is_device_removed()));
            login.database.wipe(is_removed).await?;
            Ok(is_removed && login.has_credentials)
        });
        match result.await {
            Err(Error::NotSignedIn) => Ok(true),
            result => result,
        }
    }

    /// Deletes the account on the server, and all local data.
    ///
    /// # Errors
    /// `Server` with `LOCKED` unless `lock_code` opens an active lock.
    pub async fn delete_account(&self, lock_code: Option<String>) -> Result<()> {
        self.with_login(async |login| {
            let request = wire::DeleteAccountRequest {
                user: login.me.user,
                lock: lock_code.unwrap_or_default(),
            };
            call!(login.rpc, delete_account, request)?;
            login.database.wipe(true).await
        })
        .await
    }

    /// Sets the code that `sign_up` requires in addition to the PIN. An empty code removes it.
    /// An account's first lock takes effect after 7 days, so a thief cannot lock the owner out.
    ///
    /// # Errors
    /// `Server` with `LOCKED` if `current_code` is wrong, or `INVALID` unless the new code has 6 to
    /// 64 characters.
    pub async fn set_registration_lock(
        &self,
        lock_code: String,
        current_code: Option<String>,
    ) -> Result<()> {
        let request = wire::SetRegistrationLockRequest {
            lock: lock_code,
            current: current_code.unwrap_or_default(),
        };
        self.with_login(async |login| call!(login.rpc, set_registration_lock, request).map(drop))
            .await
    }

    /// Creates a code with which another device can join this account.
    pub async fn create_link_code(&self) -> Result<LinkCode> {
        self.with_login(async |login| {
            let link = call!(login.rpc, create_link_code, wire::CreateLinkCodeRequest {})?;
            let key = Key(rand::random());
            let secret = Some((key, login.database.now_ms() + LINK_SECRET_TTL_MS));
            login
                .database
                .transact(move |tx| tx.update_secrets(|secrets| secrets.link_secret = secret))
                .await?;
            Ok(LinkCode {
                code: link.code,
                valid_ms: clamp(link.valid_ms),
                link_secret: URL_SAFE_NO_PAD.encode(key.0),
            })
        })
        .await
    }

    /// Fetches the account's devices.
    pub async fn list_devices(&self) -> Result<DeviceList> {
        self.with_login(async |login| {
            let list = call!(login.rpc, list_devices, wire::ListDevicesRequest {})?;
            let devices = list.devices.into_iter().map(|device| Device {
                number: device.device,
                name: device.name,
                last_seen_day: device.last_seen_day,
                is_current: device.device == login.me.device,
            });
            Ok(DeviceList {
                devices: devices.collect(),
                has_registration_lock: list.has_registration_lock,
            })
        })
        .await
    }

    /// Renames a device.
    ///
    /// # Errors
    /// `Server` with `NOT_FOUND`, `INVALID` or `ALREADY_EXISTS`.
    pub async fn rename_device(&self, name: String, new_name: String) -> Result<()> {
        let new_name = to_device_name(&new_name);
        let request = wire::RenameDeviceRequest { name, new_name };
        self.with_login(async |login| call!(login.rpc, rename_device, request).map(drop))
            .await
    }

    /// Removes the device with this number from the account. Without `wipe`, it succeeds if there
    /// is none.
    ///
    /// With `wipe`, that device deletes all its data as soon as it connects. Use it for one that is
    /// lost or shared. Otherwise, it keeps its chats.
    ///
    /// # Errors
    /// `Server` with `NOT_FOUND` if `wipe` is set, but the device was removed without it.
    pub async fn remove_device(&self, number: u32, wipe: Option<bool>) -> Result<()> {
        let request = wire::RemoveDeviceRequest {
            device: number,
            name: String::new(),
            wipe: wipe.unwrap_or(false),
        };
        self.with_login(async |login| call!(login.rpc, remove_device, request).map(drop))
            .await
    }

    /// Registers this device for push notifications. `token` is FCM's registration token or APNs'
    /// device token in hexadecimal. Call it after signing in and whenever the token changes.
    ///
    /// # Errors
    /// `Server` with `INVALID` if the token is malformed or the service is not configured.
    pub async fn set_push_target(&self, service: PushService, token: String) -> Result<()> {
        let service = match service {
            PushService::Disabled => wire::PushService::Unspecified,
            PushService::Fcm => wire::PushService::Fcm,
            PushService::Apns => wire::PushService::Apns,
            PushService::Web => wire::PushService::Web,
            PushService::Webhook => wire::PushService::Webhook,
        };
        let request = wire::SetPushTargetRequest {
            service: service.into(),
            token,
        };
        self.with_login(async |login| call!(login.rpc, set_push_target, request).map(drop))
            .await
    }

    /// Converts your app's `user:ID` or `group:ID` to a Roost id. Other addresses stay unchanged.
    ///
    /// # Errors
    /// `Invalid` unless `ID` has 1 to 255 bytes.
    pub fn to_roost_id(&self, address: String) -> Result<String> {
        app_ids::parse(&address)
            .ok_or_else(|| Error::invalid("an app's id must have 1 to 255 bytes"))
    }

    /// Reverses `to_roost_id`. An id that was too long to encode was hashed, and stays unchanged.
    pub fn to_app_address(&self, id: String) -> String {
        app_ids::address(&id)
    }

    /// Returns the new device's key and its record, if it needs one. Both are stored before they are
    /// sent.
    async fn begin_sign_in(&self, user: String, needs_record: bool) -> Result<(Bytes, Bytes)> {
        self.read(move |tx| {
            let key = tx.begin_sign_in(&user)?.0.to_vec();
            let record = match needs_record || tx.me.is_encrypted {
                true => tx.keyring(|keyring| keyring.record())?,
                false => Vec::new(),
            };
            Ok((key.into(), record.into()))
        })
        .await
    }
}

async fn complete_sign_in(
    context: &Context,
    credentials: Credentials,
    is_encrypted: bool,
) -> Result<Account> {
    context
        .database
        .transact(move |tx| tx.complete_sign_in(credentials, is_encrypted))
        .await
}

/// Returns the Roost id of a JWT's subject. Only the server verifies the signature.
fn token_user(token: &str) -> Option<String> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    match serde_json::from_slice::<Value>(&claims).ok()?.get("sub")? {
        Value::String(id) => app_ids::parse(&format!("user:{id}")),
        Value::Number(id) => app_ids::parse(&format!("user:{id}")),
        _ => None,
    }
}
