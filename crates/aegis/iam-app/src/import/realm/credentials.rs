//! Converts passwords and TOTP keys to and from Keycloak's `CredentialRepresentation`.
//!
//! A credential has two JSON documents, each stored as a string. `secretData` holds the hash or key, and
//! `credentialData` holds the algorithm and its parameters. Below they are called `secret` and `data`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use iam_authn::{password, totp};
use serde_json::{Value, json};

use super::file::{Credential, is_placeholder, setting_value};
use crate::import::writer::Password;
use crate::password_hash::{HashError, PasswordHash, looks_like_hash};

impl Credential {
    /// Returns the parsed `secretData` and `credentialData`. A document that is not valid JSON becomes
    /// `null`. Keycloak before version 8 wrote separate fields instead, which are converted to the same
    /// shape.
    fn secret_and_data(&self) -> (Value, Value) {
        if let (Some(secret), Some(data)) = (&self.secret_data, &self.credential_data) {
            return (
                secret.parse().unwrap_or_default(),
                data.parse().unwrap_or_default(),
            );
        }
        let secret = json!({"value": self.hashed_salted_value, "salt": self.salt});
        let data = json!({
            "algorithm": self.algorithm,
            "hashIterations": self.hash_iterations,
            "subType": self.kind,
            "digits": self.digits,
            "period": self.period,
        });
        (secret, data)
    }

    /// Returns the password, or the reason why it cannot be imported.
    pub(super) fn password(&self) -> Result<Password, String> {
        // `value` is meant for a password in plain text, but may hold a hash.
        if let Some(plain) = self.value.as_ref().filter(|plain| !plain.is_empty()) {
            if is_placeholder(plain) || plain.len() > password::MAX_LENGTH {
                return Err("it is a placeholder, or too long".to_owned());
            }
            if !looks_like_hash(plain) {
                return Ok(Password::Plain(plain.clone()));
            }
            return hashed_password(plain);
        }

        let (secret, data) = self.secret_and_data();
        let hash = setting_value(&secret["value"]);
        let salt = setting_value(&secret["salt"]);
        let algorithm = setting_value(&data["algorithm"]);
        let cost = setting_value(&data["hashIterations"]);

        // Assemble a PHC string, which `PasswordHash` then validates.
        match algorithm.as_str() {
            "bcrypt" => hashed_password(&hash),
            "pbkdf2" | "pbkdf2-sha256" | "pbkdf2-sha512" => {
                hashed_password(&format!("${algorithm}$i={cost}${salt}${hash}"))
            }
            "argon2" if hash.starts_with('$') => hashed_password(&hash),
            "argon2" => {
                let parameter = |name: &str| setting_value(&data["additionalParameters"][name]);
                let variant = parameter("type");
                let version = parameter("version");
                let memory = parameter("memory");
                let lanes = parameter("parallelism");
                // Argon2 numbers its versions 0x10 and 0x13. A PHC string has these numbers in decimal.
                let version = match version.as_str() {
                    "1.0" => "16",
                    "1.3" => "19",
                    other => other,
                };
                hashed_password(&format!(
                    "$argon2{variant}$v={version}$m={memory},t={cost},p={lanes}${salt}${hash}"
                ))
            }
            _ => Err(HashError::Unsupported.to_string()),
        }
    }

    /// Returns the TOTP key and parameters, or `None` if this is not a TOTP credential that Aegis supports.
    pub(super) fn totp(&self) -> Option<(Vec<u8>, totp::Parameters)> {
        let (secret, data) = self.secret_and_data();
        let key_text = secret["value"].as_str()?;
        if data["subType"] != "totp" || is_placeholder(key_text) {
            return None;
        }
        let key = match setting_value(&data["secretEncoding"]).to_uppercase().as_str() {
            // Without an encoding, the key is the bytes of the text, even if that looks like base32.
            "" => key_text.as_bytes().to_vec(),
            "BASE32" => totp::from_base32(key_text)?,
            _ => return None,
        };
        let parameters = totp::Parameters {
            algorithm: serde_json::from_value(data["algorithm"].clone()).ok()?,
            digits: setting_value(&data["digits"]).parse().ok()?,
            period_s: setting_value(&data["period"]).parse().ok()?,
        };
        let is_supported = (10..=128).contains(&key.len())
            && (6..=8).contains(&parameters.digits)
            && (1..=300).contains(&parameters.period_s);
        is_supported.then_some((key, parameters))
    }
}

fn hashed_password(hash: &str) -> Result<Password, String> {
    PasswordHash::parse(hash)
        .map(|hash| Password::Hash(hash.to_string()))
        .map_err(|error| error.to_string())
}

fn credential_json(kind: &str, secret: &Value, data: &Value) -> Value {
    json!({"type": kind, "secretData": secret.to_string(), "credentialData": data.to_string()})
}

pub(super) fn write_password(hash: PasswordHash) -> Value {
    let (value, salt, data) = match hash {
        PasswordHash::Bcrypt { cost, text } => (
            text,
            Vec::new(),
            json!({"algorithm": "bcrypt", "hashIterations": cost}),
        ),
        PasswordHash::Pbkdf2 {
            name,
            iterations,
            salt,
            hash,
        } => (
            STANDARD.encode(hash),
            salt,
            json!({"algorithm": name, "hashIterations": iterations}),
        ),
        PasswordHash::Argon2 {
            variant,
            version,
            memory_kib,
            passes,
            lanes,
            salt,
            hash,
        } => {
            // Keycloak writes version 0x10 as "1.0" and 0x13 as "1.3", and each parameter as a list of
            // strings.
            let version = if version == 0x10 { "1.0" } else { "1.3" };
            let data = json!({
                "algorithm": "argon2",
                "hashIterations": passes,
                "additionalParameters": {
                    "type": [variant],
                    "version": [version],
                    "hashLength": [hash.len().to_string()],
                    "memory": [memory_kib.to_string()],
                    "parallelism": [lanes.to_string()],
                },
            });
            (STANDARD.encode(hash), salt, data)
        }
    };
    credential_json(
        "password",
        &json!({"value": value, "salt": STANDARD.encode(salt)}),
        &data,
    )
}

pub(super) fn write_totp(key: &[u8], parameters: totp::Parameters) -> Value {
    let data = json!({
        "subType": "totp",
        "digits": parameters.digits,
        "counter": 0,
        "period": parameters.period_s,
        "algorithm": parameters.algorithm,
        "secretEncoding": "BASE32",
    });
    credential_json("otp", &json!({"value": totp::base32(key)}), &data)
}
