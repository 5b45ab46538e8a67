//! Converts passwords and TOTP keys to and from Keycloak's `CredentialRepresentation`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use iam_authn::{password, totp};
use serde_json::{Value, json};

use super::file::{Credential, is_placeholder, setting_value};
use crate::import::writer::Password;
use crate::password_hash::{HashError, PasswordHash, looks_like_hash};

impl Credential {
    /// Returns the parsed `secretData` and `credentialData`, or builds them from the flat fields if they are
    /// absent.
    fn data(&self) -> [Value; 2] {
        if let (Some(secret), Some(data)) = (&self.secret_data, &self.credential_data) {
            return [secret, data].map(|json| json.parse().unwrap_or_default());
        }
        let secret = json!({"value": self.hashed_salted_value, "salt": self.salt});
        let data = json!({"algorithm": self.algorithm, "hashIterations": self.hash_iterations,
            "subType": self.kind, "digits": self.digits, "period": self.period});
        [secret, data]
    }

    pub(super) fn password(&self) -> Result<Password, String> {
        if let Some(plain) = self.value.as_ref().filter(|plain| !plain.is_empty()) {
            if is_placeholder(plain) || plain.len() > password::MAX_LENGTH {
                return Err("it is a placeholder, or too long".to_owned());
            }
            if !looks_like_hash(plain) {
                return Ok(Password::Plain(plain.clone()));
            }
            return hashed_password(plain);
        }

        let [secret, data] = self.data();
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
                let [variant, version, memory, lanes] = ["type", "version", "memory", "parallelism"]
                    .map(|name| setting_value(&data["additionalParameters"][name]));
                // PHC strings write these versions as the numbers 0x10 and 0x13, in decimal.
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

    /// Returns the TOTP key and parameters. Unless `secretEncoding` is set, the key is the bytes of the
    /// secret's text, even if that looks like base32.
    pub(super) fn totp(&self) -> Option<(Vec<u8>, totp::Parameters)> {
        let [secret, data] = self.data();
        let secret = secret["value"]
            .as_str()
            .filter(|secret| data["subType"] == "totp" && !is_placeholder(secret))?;
        let key = match setting_value(&data["secretEncoding"]).to_uppercase().as_str() {
            "" => secret.into(),
            "BASE32" => totp::from_base32(secret)?,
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

fn credential(kind: &str, secret: &Value, data: &Value) -> Value {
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
            let version = if version == 16 { "1.0" } else { "1.3" };
            let data = json!({"algorithm": "argon2", "hashIterations": passes, "additionalParameters": {
                "type": [variant], "version": [version], "hashLength": [hash.len().to_string()],
                "memory": [memory_kib.to_string()], "parallelism": [lanes.to_string()]}});
            (STANDARD.encode(hash), salt, data)
        }
    };
    credential(
        "password",
        &json!({"value": value, "salt": STANDARD.encode(salt)}),
        &data,
    )
}

pub(super) fn write_totp(key: &[u8], parameters: totp::Parameters) -> Value {
    let data = json!({"subType": "totp", "digits": parameters.digits, "counter": 0, "period": parameters.period_s,
        "algorithm": parameters.algorithm, "secretEncoding": "BASE32"});
    credential("otp", &json!({"value": totp::base32(key)}), &data)
}
