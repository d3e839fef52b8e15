//! Sign-up by phone number and PIN, and device linking with a code shown on another device.

use roost_base::auth::{ClusterSecret, DeviceKey, Hash, SECRET_BYTES};
use roost_base::config::SmsProvider;
use roost_base::ids::{UserId, validate_device_name};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::accounts::{
    LinkDeviceRequest, Registration, RequestPinRequest, RequestPinResponse, VerifyPinRequest,
};
use roost_proto::storage::{AddDevice, DeviceOutcome, Register, RequestPin, command, outcome};
use roost_proto::v1::{Code, Error};
use roost_state::shard::PIN_TTL_MS;

use super::keys::validate_record;
use super::{Accounts, invalid, lock_hash, phone, unexpected_response};
use crate::limiter::Caller;

impl Accounts {
    /// Sends a PIN to a phone number. The response is the same whether or not the number has an
    /// account.
    ///
    /// # Errors
    /// `SIGN_UP_DISABLED` if this cluster does not send PINs, or not to this country; `INVALID`;
    /// `TOO_MANY_REQUESTS`.
    pub async fn request_pin(
        &self,
        connection: &Connection,
        request: RequestPinRequest,
    ) -> Result<RequestPinResponse, Error> {
        if self.sms.provider == SmsProvider::Off {
            let reason =
                "this server does not send PINs; accounts are created by its administrator";
            return Err(client_errors::permanent(Code::SignUpDisabled, reason));
        }
        let phone = phone::parse(&request.phone, phone::parse_country(&request.country)?)
            .ok_or_else(|| {
                invalid("expected a phone number with a country code, such as +4915112345678")
            })?;
        if !self.sms.allows(phone.as_str()) {
            let reason = "this server does not send PINs to this country";
            return Err(client_errors::permanent(Code::SignUpDisabled, reason));
        }
        if request.secret.len() != SECRET_BYTES {
            return Err(invalid(
                "the secret of a PIN request must be 32 random bytes",
            ));
        }
        let network = self.client_network(connection);
        let command = command::Command::RequestPin(RequestPin {
            user: phone.to_string(),
            request_secret_hash: pin_request_id(&request.secret),
            network: network.hash,
            call_id: rand::random(),
        });
        let caller = Caller::Network(network);
        let shard = self.router.shard_of(&phone);
        let development_pin = match self.limiter.propose(caller, shard, command).await {
            Ok(outcome::Outcome::Pin(pin)) if self.sms.reveal_pins => {
                let id = pin_request_id(&request.secret);
                self.secret().pin(phone.as_str(), &id, pin.requested_ms)
            }
            Ok(outcome::Outcome::Pin(_)) => String::new(),
            Ok(_) => return Err(unexpected_response()),
            // An earlier call with the same secret already sent the PIN.
            Err(error) if error.code() == Code::AlreadyExists => String::new(),
            Err(error) => return Err(error),
        };
        Ok(RequestPinResponse {
            user: phone.to_string(),
            valid_ms: PIN_TTL_MS,
            development_pin,
            keeps_history: self.router.context.config.queue.history_ms > 0,
        })
    }

    /// Verifies the PIN and registers the new device, which replaces all other devices of the
    /// account.
    ///
    /// # Errors
    /// `WRONG_PIN`, `PIN_EXPIRED`, `LOCKED`, `INVALID`, `TOO_MANY_REQUESTS`.
    pub async fn verify_pin(
        &self,
        connection: &Connection,
        request: VerifyPinRequest,
    ) -> Result<Registration, Error> {
        let user = UserId::parse(&request.user).map_err(invalid)?;
        let key_hash =
            validate_new_device(&request.device_name, &request.key, &request.server_key)?;
        validate_record(request.record.clone())?;
        let command = register_command(&self.secret(), request, key_hash);
        let outcome = self
            .propose_add_device(
                self.anonymous_caller(connection),
                &user,
                command::Command::Register(command),
            )
            .await?;
        Ok(registration(&user, outcome))
    }

    /// Adds a device to an account, using the link code shown on one of its other devices.
    ///
    /// # Errors
    /// `WRONG_PIN` or `PIN_EXPIRED` for the code, `ALREADY_EXISTS`, `TOO_MANY_DEVICES`, `INVALID`,
    /// `TOO_MANY_REQUESTS`.
    pub async fn link_device(
        &self,
        connection: &Connection,
        request: LinkDeviceRequest,
    ) -> Result<Registration, Error> {
        let country = phone::parse_country(&request.country)?;
        let number = country.and_then(|_| phone::parse(&request.user, country));
        let user = number.map_or_else(|| UserId::parse(&request.user), Ok);
        let user = user.map_err(invalid)?;
        let key_hash =
            validate_new_device(&request.device_name, &request.key, &request.server_key)?;
        let code = normalize_code(&request.code);
        let command = command::Command::AddDevice(AddDevice {
            user: user.to_string(),
            name: request.device_name,
            key_hash,
            server_key: request.server_key,
            record: validate_record(request.record)?,
            link_hash: self
                .secret()
                .code_hash(user.as_str(), &code)
                .to_vec()
                .into(),
            ..AddDevice::default()
        });
        let outcome = self
            .propose_add_device(self.anonymous_caller(connection), &user, command)
            .await?;
        Ok(registration(&user, outcome))
    }
}

/// Derives the id of a PIN request from a secret that only the requester knows.
fn pin_request_id(secret: &[u8]) -> bytes::Bytes {
    Hash::of(secret).as_bytes().to_vec().into()
}

/// Validates a new device's name and keys. Returns the hash of `key`.
fn validate_new_device(name: &str, key: &[u8], server_key: &[u8]) -> Result<bytes::Bytes, Error> {
    validate_device_name(name).map_err(invalid)?;
    let key = DeviceKey::parse(key).map_err(invalid)?;
    if !server_key.is_empty() {
        DeviceKey::parse(server_key).map_err(invalid)?;
    }
    Ok(key.hash().as_bytes().to_vec().into())
}

/// Builds the command for a PIN attempt. The command is deterministic, so a retried call counts as
/// a single attempt.
fn register_command(
    secret: &ClusterSecret,
    input: VerifyPinRequest,
    key_hash: bytes::Bytes,
) -> Register {
    let request = pin_request_id(&input.secret);
    let fields: [&[u8]; 5] = [
        &request,
        input.pin.trim().as_bytes(),
        input.lock.as_bytes(),
        input.device_name.as_bytes(),
        &key_hash,
    ];
    Register {
        attempt_hash: secret.hash_u64("attempt", &fields),
        pin_hash: secret
            .code_hash(&input.user, input.pin.trim())
            .to_vec()
            .into(),
        request_secret_hash: request,
        lock_hash: lock_hash(secret, &input.user, &input.lock),
        user: input.user,
        name: input.device_name,
        key_hash,
        server_key: input.server_key,
        record: input.record,
    }
}

/// Converts a code as typed by a user to the form that the server generated.
fn normalize_code(code: &str) -> String {
    let chars = code.chars().filter(char::is_ascii_alphanumeric);
    chars.map(|c| c.to_ascii_uppercase()).collect()
}

fn registration(user: &UserId, outcome: DeviceOutcome) -> Registration {
    Registration {
        user: user.to_string(),
        device: outcome.device,
        incarnation: outcome.incarnation,
        is_encrypted: outcome.is_encrypted,
    }
}
