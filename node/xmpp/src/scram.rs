//! SCRAM-SHA-256 (RFC 5802 and 7677): the client proves that it knows a password without sending
//! it.
//!
//! A user has one password per device, but a client identifies only the user, so the proof is
//! checked against all of the user's passwords. All functions are pure: [`login`](crate::login)
//! exchanges the messages.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_base::auth::{Hash, PASSWORD_ITERATIONS, SECRET_BYTES, hmac_sha256};
use roost_proto::storage::Device;

/// The client's first message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClientFirst {
    pub(crate) user: String,
    /// The message's header, which negotiates channel binding. This server does not offer channel
    /// binding.
    gs2_header: String,
    nonce: String,
    /// The rest of the message, `client-first-message-bare`.
    client_first_bare: String,
}

/// The server's first message, plus the data that the client's proof must cover.
pub(crate) struct Challenge {
    pub(crate) text: String,
    gs2_header: String,
    nonce: String,
    client_first_bare: String,
}

/// The result of a valid proof, which identifies the device whose password the client knows.
pub(crate) struct VerifiedProof {
    pub(crate) device: u32,
    /// The device's key.
    pub(crate) key: [u8; SECRET_BYTES],
    /// The server's final message, which authenticates the server to the client.
    pub(crate) server_final: String,
}

impl ClientFirst {
    /// Parses `n,,n=USER,r=NONCE`. Returns `None` for any unsupported message.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (binding, rest) = text.split_once(',')?;
        let (_, bare) = rest.split_once(',')?;
        let mut fields = bare.split(',');
        let user = fields.next()?.strip_prefix("n=")?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        ["n", "y"].contains(&binding).then(|| Self {
            user: user.replace("=2C", ",").replace("=3D", "="),
            gs2_header: text[..text.len() - bare.len()].to_owned(),
            nonce: nonce.to_owned(),
            client_first_bare: bare.to_owned(),
        })
    }

    /// Builds the challenge from the salt of the user's passwords. `server_nonce` must be random.
    pub(crate) fn challenge(self, salt: &str, server_nonce: &str) -> Challenge {
        let nonce = self.nonce + server_nonce;
        let salt = STANDARD.encode(salt);
        Challenge {
            text: format!("r={nonce},s={salt},i={PASSWORD_ITERATIONS}"),
            gs2_header: self.gs2_header,
            nonce,
            client_first_bare: self.client_first_bare,
        }
    }
}

impl Challenge {
    /// Parses the client's final message, `c=BINDING,r=NONCE,p=PROOF`, and finds the device whose
    /// password produced the proof.
    pub(crate) fn verify(&self, message: &str, devices: &[Device]) -> Option<VerifiedProof> {
        let (without_proof, proof) = message.rsplit_once(",p=")?;
        let header = STANDARD.encode(&self.gs2_header);
        let expected = format!("c={header},r={}", self.nonce);
        let rest = without_proof.strip_prefix(&expected)?;
        let proof: [u8; SECRET_BYTES] = STANDARD.decode(proof).ok()?.try_into().ok()?;
        if !rest.is_empty() && !rest.starts_with(',') {
            return None;
        }
        let auth_message = format!("{},{},{without_proof}", self.client_first_bare, self.text);
        // ClientKey = ClientProof XOR HMAC(StoredKey, AuthMessage) (RFC 5802, section 3).
        devices.iter().find_map(|device| {
            let stored_key = Hash::from_stored(&device.key_hash)?;
            let mut key = hmac_sha256(stored_key.as_bytes(), auth_message.as_bytes());
            for (byte, proof) in key.iter_mut().zip(proof) {
                *byte ^= proof;
            }
            (Hash::of(&key) == stored_key).then(|| {
                let signature = hmac_sha256(&device.server_key, auth_message.as_bytes());
                VerifiedProof {
                    device: device.device,
                    key,
                    server_final: format!("v={}", STANDARD.encode(signature)),
                }
            })
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_base::auth::PasswordKeys;

    use super::*;

    const USER: &str = "+4915100000001";

    fn device(device: u32, password: &str) -> Device {
        let keys = PasswordKeys::derive(USER, password);
        Device {
            device,
            key_hash: Hash::of(&keys.client).as_bytes().to_vec().into(),
            server_key: keys.server.to_vec().into(),
            ..Device::default()
        }
    }

    /// Builds the final message of a client that knows this password.
    fn client_final(challenge: &Challenge, password: &str) -> String {
        let keys = PasswordKeys::derive(USER, password);
        let without_proof = format!("c=biws,r={}", challenge.nonce);
        let auth_message = format!(
            "{},{},{without_proof}",
            challenge.client_first_bare, challenge.text
        );
        let signature = hmac_sha256(Hash::of(&keys.client).as_bytes(), auth_message.as_bytes());
        let proof = std::iter::zip(keys.client, signature)
            .map(|(key, signature_byte)| key ^ signature_byte);
        let proof = STANDARD.encode(proof.collect::<Vec<u8>>());
        format!("{without_proof},p={proof}")
    }

    /// A client authenticates only as the device whose password it knows.
    #[test]
    fn proof_identifies_device() {
        let first = ClientFirst::parse(&format!("n,,n={USER},r=abc")).unwrap();
        assert_eq!(first.user, USER);
        let challenge = first.challenge(USER, "def");
        assert!(challenge.text.starts_with("r=abcdef,s=") && challenge.text.ends_with(",i=4096"));
        let devices = [device(3, "one"), device(7, "two")];
        let matched_device = |message: &str| {
            challenge
                .verify(message, &devices)
                .map(|proof| proof.device)
        };
        assert_eq!(matched_device(&client_final(&challenge, "two")), Some(7));
        assert_eq!(matched_device(&client_final(&challenge, "three")), None);
        let valid_message = client_final(&challenge, "one");
        let proof = challenge.verify(&valid_message, &devices).unwrap();
        assert_eq!(proof.key, PasswordKeys::derive(USER, "one").client);
        for invalid_message in [
            valid_message.replace("abcdef", "abcdeg"),
            valid_message.replace("biws", "eSws"),
            valid_message.replace(",p=", ""),
            String::new(),
        ] {
            assert_eq!(matched_device(&invalid_message), None, "{invalid_message}");
        }
    }

    #[test]
    fn rejects_unsupported_first_messages() {
        let with_binding = "p=tls-exporter,,n=ann,r=abc";
        for text in [
            with_binding,
            "n,,r=abc",
            "n,,n=ann",
            "ann",
            "",
            "n,,m=x,n=a,r=b",
        ] {
            assert_eq!(ClientFirst::parse(text), None, "{text}");
        }
        assert_eq!(
            ClientFirst::parse("y,a=ann,n=a=2Cb,r=c").unwrap().user,
            "a,b"
        );
    }
}
