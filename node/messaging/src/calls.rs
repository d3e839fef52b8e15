//! Issues the short-lived credentials with which a TURN server relays a user's calls. They follow
//! draft-uberti-behave-turn-rest-00, section 2.2, which coturn calls `use-auth-secret`. Neither
//! media nor signaling passes through this module: signals are ordinary messages.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;
use roost_base::admission_policy::Budget;
use roost_base::config::Calls;
use roost_proto::accounts::CallServers;
use roost_proto::v1::Error;

use crate::accounts::Identity;
use crate::jobs::http_client::{SetupError, read_secret};
use crate::limiter::Limiter;

/// Lifetime of the credentials. A call needs them to refresh its allocation.
const CREDENTIALS_TTL: Duration = Duration::from_hours(24);

/// The configured STUN and TURN servers.
#[derive(Default)]
pub struct IceServers {
    urls: Vec<String>,
    /// The secret shared with the TURN servers.
    key: Option<hmac::Key>,
}

impl IceServers {
    /// Reads the shared secret, if one is configured.
    ///
    /// # Errors
    /// Fails if `calls.secret_file` is unreadable or empty.
    pub fn load(settings: &Calls) -> Result<Self, SetupError> {
        let file = Some(&settings.secret_file).filter(|it| !it.as_os_str().is_empty());
        let secret = file.map(|file| read_secret("calls.secret_file", file));
        Ok(Self::new(settings.urls.clone(), secret.transpose()?))
    }

    fn new(urls: Vec<String>, secret: Option<String>) -> Self {
        let algorithm = hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY;
        let key = secret.map(|secret| hmac::Key::new(algorithm, secret.as_bytes()));
        Self { urls, key }
    }

    /// Returns the servers, with credentials for the calling user.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS` if the user's request budget is exhausted.
    pub async fn get(&self, limiter: &Limiter, identity: &Identity) -> Result<CallServers, Error> {
        (limiter.charge(&identity.caller(), Budget::Requests, 1)).await?;
        // The TURN server logs the name and applies its quota to it. It must not be a phone number.
        let secret = limiter.router().placement().secret.clone();
        let user_hash = secret.hash_u64("turn", &[identity.user.as_str().as_bytes()]);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Ok(self.with_credentials(user_hash, now.unwrap_or_default()))
    }

    fn with_credentials(&self, user_hash: u64, now: Duration) -> CallServers {
        let mut servers = CallServers {
            urls: self.urls.clone(),
            ..CallServers::default()
        };
        if let Some(key) = &self.key {
            let expires_s = (now + CREDENTIALS_TTL).as_secs();
            servers.username = format!("{expires_s}:{user_hash:016x}");
            servers.credential = STANDARD.encode(hmac::sign(key, servers.username.as_bytes()));
            servers.expires_ms = expires_s * 1000;
        }
        servers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The credential was computed with `openssl dgst -sha1 -hmac`.
    #[test]
    fn credentials_expire_after_a_day() {
        let servers = IceServers::new(Vec::new(), Some("secret".to_owned()));
        let servers = servers.with_credentials(0xab, Duration::from_secs(1_000));
        assert_eq!(servers.username, "87400:00000000000000ab");
        assert_eq!(servers.credential, "OOmaCylPdLrix2i0vPFWwprtzOs=");
    }
}
