//! Data that must never appear in a node's log or metrics.

use std::sync::{Mutex, PoisonError};

use roost_client::Credentials;

/// Account names, and keys in every format that a node might print.
#[derive(Debug, Default)]
pub(super) struct Secrets(Mutex<Vec<String>>);

impl Secrets {
    pub(super) fn add(&self, credentials: &Credentials) {
        let key = &credentials.key[..];
        let hex_key = hex::encode(key);
        let mut secrets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        secrets.extend([credentials.user.clone(), hex_key]);
        secrets.extend([format!("{key:?}"), format!("{:?}", credentials.key)]);
    }

    pub(super) fn appear_in(&self, text: &str) -> bool {
        let secrets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        secrets.iter().any(|secret| text.contains(secret.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_names_and_keys() {
        let credentials = Credentials {
            user: "+15550001".to_owned(),
            device: 1,
            device_name: "phone".to_owned(),
            key: vec![1, 171].into(),
        };
        let secrets = Secrets::default();
        secrets.add(&credentials);
        for line in ["user=+15550001", "key=01ab", "key=[1, 171]"] {
            assert!(secrets.appear_in(line), "{line}");
        }
        assert!(!secrets.appear_in("shard=1 device=171"));
    }
}
