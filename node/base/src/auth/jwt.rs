//! Validates JSON Web Tokens (RFC 7519) against the public keys in a JSON Web Key Set (RFC 7517).
//! Supports EdDSA and the public-key algorithms of RFC 7518, section 3.1, except ES512.
//!
//! The algorithm must match the key type and is never taken from the token alone. Keys that a token
//! references or embeds are ignored (RFC 8725, sections 3.1 and 3.10). The caller validates the
//! timestamps. Errors never include any part of the token.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Hash;

/// Maximum size of an app token in bytes. Longer tokens are rejected with `UNAUTHENTICATED`.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of keys used from a key set. A token without a key id is checked against each of
/// them.
const KEYS_MAX: usize = 16;

/// Reason for rejecting a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The token is malformed.
    #[error("expected a JSON Web Token with `sub` and `exp` claims")]
    Malformed,
    /// The token is unsigned or uses an unsupported algorithm.
    #[error(
        "the token must be signed with EdDSA, ES256, ES384, RS256, RS384, RS512, PS256, PS384 or \
         PS512"
    )]
    Algorithm,
    /// The signature is invalid, or its key is unknown.
    #[error("the token is not signed by any of the app's keys (app.jwks)")]
    Signature,
    /// The token is intended for a different audience.
    #[error("the token's `aud` claim does not match this server (app.audience)")]
    Audience,
    /// The token is from a different issuer.
    #[error("the token's `iss` claim does not match the app (app.issuer)")]
    Issuer,
}

/// An app's public keys.
#[derive(Default)]
pub struct PublicKeys(Vec<(Option<String>, Key)>);

/// Claims of a token with a valid signature. Times are in milliseconds since the Unix epoch.
#[derive(Debug, PartialEq, Eq)]
pub struct Claims {
    /// The app's id for the user.
    pub subject: String,
    /// The user's display name; may be empty.
    pub name: String,
    /// Issue time (`iat`), if present.
    pub issued_ms: Option<u64>,
    /// Start of the validity period (`nbf`); 0 if absent.
    pub not_before_ms: u64,
    /// Expiry time (`exp`).
    pub expires_ms: u64,
    /// Hash that identifies the token. It excludes the signature, because ES256 signatures are
    /// malleable: each has a second valid form.
    pub hash: Hash,
}

enum Key {
    Ed25519(Vec<u8>),
    P256(Vec<u8>),
    P384(Vec<u8>),
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    crit: Option<Value>,
}

#[derive(Deserialize)]
struct Payload {
    sub: Value,
    exp: f64,
    iat: Option<f64>,
    nbf: Option<f64>,
    #[serde(default)]
    aud: Value,
    iss: Option<String>,
    name: Option<String>,
}

impl PublicKeys {
    /// Parses a key set, skipping encryption keys and unsupported key types. Returns `None` if the
    /// input is not a key set.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        let set: Value = serde_json::from_slice(json).ok()?;
        let keys = set["keys"].as_array()?.iter().filter_map(|key| {
            let id = key["kid"].as_str().map(str::to_owned);
            Some((id, Key::parse(key)?))
        });
        Some(Self(keys.take(KEYS_MAX).collect()))
    }

    /// Validates a token's signature, audience and issuer. An empty `issuer` matches any issuer.
    ///
    /// # Errors
    /// Fails if the token is malformed, or if its algorithm, signature, audience or issuer is not
    /// accepted.
    pub fn validate(&self, token: &str, audience: &str, issuer: &str) -> Result<Claims, Error> {
        let parts = Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX);
        let parts = parts.and_then(|token| token.rsplit_once('.'));
        let (signed, signature) = parts.ok_or(Error::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(Error::Malformed)?;
        self.verify_signature(&decode_json(header)?, signed, signature)?;
        let payload: Payload = decode_json(payload)?;
        let audiences = payload.aud.as_array();
        if payload.aud != audience && !audiences.is_some_and(|list| list.contains(&audience.into()))
        {
            return Err(Error::Audience);
        }
        if !issuer.is_empty() && payload.iss.as_deref() != Some(issuer) {
            return Err(Error::Issuer);
        }
        let to_ms = |seconds: f64| (seconds * 1000.0) as u64;
        Ok(Claims {
            subject: match payload.sub {
                Value::String(id) => id,
                Value::Number(id) if !id.is_f64() => id.to_string(),
                _ => return Err(Error::Malformed),
            },
            name: payload.name.unwrap_or_default(),
            issued_ms: payload.iat.map(to_ms),
            not_before_ms: payload.nbf.map_or(0, to_ms),
            expires_ms: to_ms(payload.exp),
            hash: Hash::of(signed.as_bytes()),
        })
    }

    fn verify_signature(
        &self,
        header: &Header,
        signed: &str,
        signature: &str,
    ) -> Result<(), Error> {
        let algorithm = match &header.alg[..] {
            // No critical extensions are supported (RFC 7515, section 4.1.11).
            _ if header.crit.is_some() => return Err(Error::Malformed),
            // RFC 9864's name for the same algorithm.
            "Ed25519" => "EdDSA",
            supported @ ("EdDSA" | "ES256" | "ES384") => supported,
            supported if rsa_parameters(supported).is_some() => supported,
            _ => return Err(Error::Algorithm),
        };
        let signature = URL_SAFE_NO_PAD.decode(signature);
        let signature = signature.map_err(|_| Error::Malformed)?;
        let matches_key = |(id, key): &(Option<String>, Key)| {
            let id_matches = header.kid.is_none() || id.is_none() || *id == header.kid;
            id_matches && key.is_valid_signature(algorithm, signed.as_bytes(), &signature)
        };
        let is_signed = self.0.iter().any(matches_key);
        is_signed.then_some(()).ok_or(Error::Signature)
    }
}

impl Key {
    fn parse(key: &Value) -> Option<Self> {
        let part = |name: &str| URL_SAFE_NO_PAD.decode(key[name].as_str()?).ok();
        // Some libraries emit a leading zero byte, which `ring` rejects.
        let number = |name| {
            Some(
                part(name)?
                    .into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect(),
            )
        };
        Some(match (key["kty"].as_str()?, key["crv"].as_str()) {
            _ if key["use"] == "enc" => return None,
            ("OKP", Some("Ed25519")) => Self::Ed25519(part("x")?),
            // An uncompressed point (SEC 1, section 2.3.3).
            ("EC", Some("P-256")) => Self::P256([vec![4], part("x")?, part("y")?].concat()),
            ("EC", Some("P-384")) => Self::P384([vec![4], part("x")?, part("y")?].concat()),
            ("RSA", _) => Self::Rsa(RsaPublicKeyComponents {
                n: number("n")?,
                e: number("e")?,
            }),
            _ => return None,
        })
    }

    fn is_valid_signature(&self, algorithm: &str, message: &[u8], signature_bytes: &[u8]) -> bool {
        let (scheme, key): (&dyn signature::VerificationAlgorithm, _) = match (self, algorithm) {
            (Self::Ed25519(key), "EdDSA") => (&signature::ED25519, key),
            (Self::P256(key), "ES256") => (&signature::ECDSA_P256_SHA256_FIXED, key),
            (Self::P384(key), "ES384") => (&signature::ECDSA_P384_SHA384_FIXED, key),
            (Self::Rsa(key), _) => {
                let parameters = rsa_parameters(algorithm);
                return parameters
                    .is_some_and(|params| key.verify(params, message, signature_bytes).is_ok());
            }
            _ => return false,
        };
        let key = UnparsedPublicKey::new(scheme, key);
        key.verify(message, signature_bytes).is_ok()
    }
}

fn rsa_parameters(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

fn decode_json<T: DeserializeOwned>(part: &str) -> Result<T, Error> {
    let bytes = URL_SAFE_NO_PAD.decode(part).map_err(|_| Error::Malformed)?;
    serde_json::from_slice(&bytes).map_err(|_| Error::Malformed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    fn key_pair(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    fn keys() -> PublicKeys {
        let x = URL_SAFE_NO_PAD.encode(key_pair(1).public_key());
        let unsupported_key = json!({"kty": "oct", "k": "c2VjcmV0"});
        let key = json!({"kty": "OKP", "crv": "Ed25519", "kid": "a", "x": x});
        PublicKeys::parse(
            json!({"keys": [unsupported_key, key]})
                .to_string()
                .as_bytes(),
        )
        .unwrap()
    }

    fn token(seed: u8, header: &Value, claims: &Value) -> String {
        let parts = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = parts.join(".");
        let signature = URL_SAFE_NO_PAD.encode(key_pair(seed).sign(signed.as_bytes()));
        format!("{signed}.{signature}")
    }

    #[test]
    fn accepts_only_app_tokens_for_this_audience() {
        let header = json!({"alg": "EdDSA"});
        let valid_claims = json!({"sub": 42, "exp": 1.5, "aud": ["shop", "roost"], "iss": "app"});
        let with_claim = |claim: &str, value: Value| {
            let mut claims = valid_claims.clone();
            claims[claim] = value;
            token(1, &header, &claims)
        };
        let check = |token: &str| keys().validate(token, "roost", "app");
        let claims = check(&token(1, &header, &valid_claims)).unwrap();
        assert_eq!((&claims.subject[..], claims.expires_ms), ("42", 1_500));

        let unsigned = token(1, &json!({"alg": "none"}), &valid_claims);
        let unsigned = format!("{}.", unsigned.rsplit_once('.').unwrap().0);
        let x = URL_SAFE_NO_PAD.encode(key_pair(2).public_key());
        let embedded_key = json!({"alg": "EdDSA", "jwk": {"kty": "OKP", "crv": "Ed25519", "x": x}});
        let with_header = |header| token(1, &header, &valid_claims);
        for (token, expected) in [
            (unsigned, Error::Algorithm),
            (with_header(json!({"alg": "HS256"})), Error::Algorithm),
            (with_header(json!({"alg": "RS256"})), Error::Signature),
            (
                with_header(json!({"alg": "EdDSA", "kid": "b"})),
                Error::Signature,
            ),
            (
                with_header(json!({"alg": "EdDSA", "crit": []})),
                Error::Malformed,
            ),
            (token(2, &embedded_key, &valid_claims), Error::Signature),
            (with_claim("aud", json!("shop")), Error::Audience),
            (with_claim("aud", Value::Null), Error::Audience),
            (with_claim("iss", json!("other")), Error::Issuer),
            (with_claim("exp", Value::Null), Error::Malformed),
            (with_claim("sub", json!(4.2)), Error::Malformed),
            (
                with_claim("name", json!("x".repeat(16_000))),
                Error::Malformed,
            ),
            ("a.b".to_owned(), Error::Malformed),
        ] {
            assert_eq!(check(&token), Err(expected), "{token}");
        }
    }

    /// The keys and tokens were generated with Node.js's crypto library.
    #[test]
    fn accepts_tokens_from_another_library() {
        let fixtures: Value = serde_json::from_str(include_str!("test_tokens.json")).unwrap();
        let keys = PublicKeys::parse(fixtures.to_string().as_bytes()).unwrap();
        for algorithm in "EdDSA ES256 ES384 RS256 RS384 RS512 PS256 PS384 PS512".split(' ') {
            let token = fixtures[algorithm].as_str().unwrap();
            assert_eq!(keys.validate(token, "roost", "").unwrap().name, "Ann");
            let tampered = token.replacen(".eyJ", ".eyK", 1);
            assert_eq!(keys.validate(&tampered, "roost", ""), Err(Error::Signature));
        }
    }
}
