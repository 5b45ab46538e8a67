//! The stored record of a BMC, and validation of its fields.

use hearth_service::error::ApiError;
use hearth_service::format::Format;
use kindling_client::bmc::{Bmc, BmcAuth, Password};
use kindling_client::metal::Mac;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::redfish::{Trust, parse_roots};
use crate::app::invalid;

pub(super) const VERSION: u32 = 1;
pub(super) const FORMAT: Format = Format::new("the BMC record", VERSION);
const MAX_TEXT_CHARS: usize = 256;
const MAX_CA_BYTES: usize = 16 << 10;
const SHA256_BYTES: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BmcRecord {
    pub(super) v: u32,
    /// An origin: `https://HOST[:PORT]`.
    pub(super) address: String,
    pub(super) trust: Trust,
    pub(super) username: String,
    pub(super) sealed_password: String,
    pub(super) auth: BmcAuth,
    /// Path of the `ComputerSystem` resource.
    pub(super) system: String,
    pub(super) model: String,
    pub(super) serial: String,
}

impl BmcRecord {
    pub(super) fn into_view(self, machine: Mac) -> Bmc {
        let (ca_pem, fingerprint) = match self.trust {
            Trust::Ca(pem) => (Some(pem), None),
            Trust::Fingerprint(hex) => (None, Some(hex)),
        };
        Bmc {
            machine,
            address: self.address,
            username: self.username,
            ca_pem,
            fingerprint,
            system: self.system,
            auth: self.auth,
            model: self.model,
            serial: self.serial,
        }
    }
}

pub(super) fn check_text(field: &str, text: String) -> Result<String, ApiError> {
    if (1..=MAX_TEXT_CHARS).contains(&text.chars().count()) && !text.contains(char::is_control) {
        return Ok(text);
    }
    Err(invalid(format!(
        "the {field} must have 1 to {MAX_TEXT_CHARS} characters, and no control characters"
    )))
}

pub(super) fn check_password(password: Password) -> Result<Password, ApiError> {
    check_text("password", password.0).map(Password)
}

pub(super) fn check_username(username: String) -> Result<String, ApiError> {
    // HTTP Basic authentication forbids a colon in the user name (RFC 7617 section 2).
    if username.contains(':') {
        return Err(invalid("the user name must not contain a colon"));
    }
    check_text("user name", username)
}

/// Normalizes a BMC address to an HTTPS origin. Errors do not quote the address, because it may contain a
/// password.
pub(super) fn parse_address(text: &str) -> Result<String, ApiError> {
    let refuse = |reason: &str| {
        invalid(format!("invalid BMC address: {reason}")).hint("give HOST, HOST:PORT or https://HOST:PORT")
    };
    let text = check_text("address", text.to_owned())?;
    let url = if text.contains("://") {
        text
    } else if text.parse::<std::net::Ipv6Addr>().is_ok() {
        format!("https://[{text}]")
    } else {
        format!("https://{text}")
    };
    let url = Url::parse(&url).map_err(|error| refuse(&error.to_string()))?;
    if url.scheme() != "https" {
        return Err(refuse("only HTTPS is supported"));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(refuse("it must not contain credentials"));
    }
    let is_root = matches!(url.path().trim_end_matches('/'), "" | "/redfish/v1");
    if !is_root || url.query().is_some() || url.fragment().is_some() {
        return Err(refuse("it must not have a path; `--system` selects a system"));
    }
    Ok(url.origin().ascii_serialization())
}

/// Parses the two alternative ways to trust a BMC's certificate. Returns `None` if neither is given.
pub(super) fn parse_trust(
    ca_pem: Option<String>,
    fingerprint: Option<String>,
) -> Result<Option<Trust>, ApiError> {
    match (ca_pem, fingerprint) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(invalid("give either a CA certificate or a fingerprint, not both")),
        (Some(pem), None) => parse_ca(pem).map(Some),
        (None, Some(text)) => parse_fingerprint(&text).map(Some),
    }
}

fn parse_ca(pem: String) -> Result<Trust, ApiError> {
    if pem.len() > MAX_CA_BYTES {
        return Err(invalid("the CA certificates are larger than 16 KiB")
            .hint("give only the CA that issued the BMC's certificate"));
    }
    // The PEM text is stored unencrypted and returned by the API, so it must not contain a private key.
    if pem.contains("PRIVATE KEY") {
        return Err(invalid("the CA file contains a private key").hint("give only the certificate"));
    }
    if parse_roots(&pem).is_none() {
        return Err(invalid("the CA file is not a list of certificates in PEM format"));
    }
    Ok(Trust::Ca(pem))
}

fn parse_fingerprint(text: &str) -> Result<Trust, ApiError> {
    match hex::decode(text.replace(':', "")) {
        Ok(digest) if digest.len() == SHA256_BYTES => Ok(Trust::Fingerprint(hex::encode(digest))),
        _ => Err(invalid("the fingerprint is not a SHA-256 digest")
            .hint("give 64 hexadecimal digits, with or without colons")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_become_origins() {
        for (text, origin) in [
            ("bmc7.example", "https://bmc7.example"),
            ("192.0.2.7:8443", "https://192.0.2.7:8443"),
            ("2001:db8::7", "https://[2001:db8::7]"),
            ("https://BMC7.example:443/redfish/v1/", "https://bmc7.example"),
        ] {
            assert_eq!(parse_address(text).unwrap(), origin);
        }
        for (text, expected) in [
            ("", "1 to 256"),
            ("http://bmc7.example", "only HTTPS"),
            ("root:hunter2@bmc7.example", "credentials"),
            ("bmc7.example/redfish/v1/Systems/1", "--system"),
            ("bmc7.example:99999", "port"),
        ] {
            let error = parse_address(text).unwrap_err().message;
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn trust_is_one_valid_ca_or_fingerprint() {
        let parse = |ca: Option<&str>, fingerprint: Option<&str>| {
            parse_trust(ca.map(Into::into), fingerprint.map(Into::into))
        };
        let colon_separated = ["AB"; 32].join(":");
        assert_eq!(
            parse(None, Some(&colon_separated)).unwrap(),
            Some(Trust::Fingerprint("ab".repeat(32)))
        );
        for (ca, fingerprint, expected) in [
            (None, Some("ab".repeat(20)), "SHA-256"),
            (Some("text".to_owned()), None, "PEM"),
            (
                Some("-----BEGIN PRIVATE KEY-----".to_owned()),
                None,
                "private key",
            ),
            (Some("a".repeat(MAX_CA_BYTES + 1)), None, "16 KiB"),
            (Some(String::new()), Some(colon_separated), "not both"),
        ] {
            let error = parse(ca.as_deref(), fingerprint.as_deref()).unwrap_err().message;
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn version_1_stays_readable() {
        let text = r#"{"v":1,"address":"https://bmc7.example","trust":{"fingerprint":"ab"},"username":"root","sealed_password":"00","auth":"auto","system":"/redfish/v1/Systems/1","model":"","serial":""}"#;
        let record: BmcRecord = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
