//! Checks JSON Web Tokens (RFC 7519) with the public keys of a JSON Web Key Set (RFC 7517).
//! The algorithms are those of RFC 7518, section 3.1, with public keys, except ES512; and EdDSA.
//!
//! The kind of the key decides the algorithm, never the token alone, and keys that a token names or brings are not used (RFC 8725,
//! sections 3.1 and 3.10). The caller checks the times. No error contains a part of the token.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Hash;

/// Bytes of a token of the app. A longer one gets `UNAUTHENTICATED`.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// Keys of a set that are used. A token without a key id is checked with each of them.
const KEYS_MAX: usize = 16;

/// Why a token is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It has not the form of a token.
    #[error("this is no JSON Web Token with the claims `sub` and `exp`")]
    Malformed,
    /// It is unsigned, or signed in another way.
    #[error("the token must be signed with EdDSA, ES256, ES384, or RS or PS with 256, 384 or 512")]
    Algorithm,
    /// The signature is wrong, or its key is unknown.
    #[error("the token is not signed by a key of the app (app.jwks)")]
    Signature,
    /// It is for another service.
    #[error("the token's claim `aud` does not name this server (app.audience)")]
    Audience,
    /// Another issuer has made it.
    #[error("the token's claim `iss` is not that of the app (app.issuer)")]
    Issuer,
}

/// The public keys of an app.
#[derive(Default)]
pub struct PublicKeys(Vec<(Option<String>, Key)>);

/// What a token with a right signature says. Times are milliseconds since the Unix epoch.
#[derive(Debug, PartialEq, Eq)]
pub struct Claims {
    /// The app's id of the user.
    pub subject: String,
    /// The user's name for people; may be empty.
    pub name: String,
    /// When the token was made, if it says so.
    pub issued_ms: Option<u64>,
    /// When its life begins; 0 if it does not say so.
    pub not_before_ms: u64,
    /// When its life ends.
    pub expires_ms: u64,
    /// Stands for the token. It leaves out the signature, because each ES256 signature has a second valid form.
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
    /// Reads a key set. Keys of other kinds, or for encryption, are left out. `None` if this is no key set.
    #[must_use]
    pub fn parse(json: &[u8]) -> Option<Self> {
        let set: Value = serde_json::from_slice(json).ok()?;
        let keys = set["keys"].as_array()?.iter().filter_map(|key| {
            let id = key["kid"].as_str().map(str::to_owned);
            Some((id, Key::parse(key)?))
        });
        Some(Self(keys.take(KEYS_MAX).collect()))
    }

    /// Checks a token's signature, audience and issuer. An empty `issuer` stands for any.
    ///
    /// # Errors
    /// Why the token is rejected.
    pub fn validate(&self, token: &str, audience: &str, issuer: &str) -> Result<Claims, Error> {
        let parts = Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX);
        let parts = parts.and_then(|token| token.rsplit_once('.'));
        let (signed, signature) = parts.ok_or(Error::Malformed)?;
        let (header, payload) = signed.split_once('.').ok_or(Error::Malformed)?;
        self.verify_signature(&decode_json(header)?, signed, signature)?;
        let payload: Payload = decode_json(payload)?;
        let audiences = payload.aud.as_array();
        if payload.aud != audience && !audiences.is_some_and(|all| all.contains(&audience.into())) {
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
            // No extension is understood here (RFC 7515, section 4.1.11).
            _ if header.crit.is_some() => return Err(Error::Malformed),
            // The name of RFC 9864 for the same.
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
        // Some libraries write a zero before a number, which `ring` rejects.
        let number = |name| Some(part(name)?.into_iter().skip_while(|it| *it == 0).collect());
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
                    .is_some_and(|it| key.verify(it, message, signature_bytes).is_ok());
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

    /// The keys and tokens are from the cryptography of Node.js.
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
