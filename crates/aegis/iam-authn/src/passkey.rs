//! Passkeys: checks what a browser brings of one (Web Authentication Level 3, sections 7.1 and 7.2).
//!
//! No attestation is asked for: the key that comes with a registration is believed, as a new password is, and nothing is
//! known about the make of its device. That leaves no CBOR to read but the key, which devices must write in one form only
//! (section 6.5.1), so that it is compared byte by byte.

use std::fmt;

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ED25519, ParsedPublicKey, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents,
    UnparsedPublicKey,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The algorithms of [`PasskeyKey`]s, the preferred one first (RFC 9053: ES256, EdDSA; RFC 8812: RS256).
pub const ALGORITHMS: [i32; 3] = [-7, -8, -257];
/// Longest id of a passkey, in bytes (section 4, "Credential ID").
const MAX_ID: usize = 1023;

/// What a server insists on.
#[derive(Clone, Copy, Debug)]
pub struct Expectation<'a> {
    /// The origin of the page, `https://HOST:PORT`.
    pub origin: &'a str,
    /// The host: what passkeys are made for.
    pub rp_id: &'a str,
    /// What was given to the browser, base64url.
    pub challenge: &'a str,
    /// Whether the device must have checked who is there, by a PIN, a finger or a face.
    pub user_verified: bool,
}

/// The public key of a passkey, as its device wrote it (COSE, RFC 9052 section 7).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PasskeyKey(String);

/// A passkey that was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewPasskey {
    /// Its id, base64url.
    pub id: String,
    /// Its public key.
    pub key: PasskeyKey,
    /// How often it has signed; 0 when it does not count.
    pub counter: u32,
}

/// Why a passkey is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasskeyError {
    /// Not what a browser brings.
    #[error("malformed passkey response")]
    Malformed,
    /// For another page, another host or another request.
    #[error("the passkey was used for another page or request")]
    Elsewhere,
    /// Nobody touched the device, or it did not check who is there.
    #[error("the authenticator did not verify the user")]
    Unverified,
    /// A kind of key that is not used here.
    #[error("the authenticator's key type is not supported")]
    Key,
    /// The signature does not fit.
    #[error("the passkey's signature is invalid")]
    Signature,
    /// It has signed less often than before.
    #[error("the passkey's signature counter did not increase; it may have been cloned")]
    Copied,
}

/// The browser's part, which it hashes into the signature (section 5.8.1). More members may come.
#[derive(Deserialize)]
struct ClientData {
    #[serde(rename = "type")]
    kind: String,
    challenge: String,
    origin: String,
    #[serde(rename = "crossOrigin", default)]
    cross_origin: bool,
}

/// The device's part (section 6.1).
struct DeviceData<'a> {
    flags: u8,
    counter: u32,
    rest: &'a [u8],
}

const USER_PRESENT: u8 = 0x01;
const USER_VERIFIED: u8 = 0x04;
const BACKUP_ELIGIBLE: u8 = 0x08;
const BACKED_UP: u8 = 0x10;
const HAS_KEY: u8 = 0x40;

fn check_client(expect: &Expectation<'_>, kind: &str, client_data: &[u8]) -> Result<(), PasskeyError> {
    let data: ClientData = serde_json::from_slice(client_data).map_err(|_| PasskeyError::Malformed)?;
    let is_here = data.kind == kind
        && data.challenge == expect.challenge
        && data.origin == expect.origin
        // In a frame of another site.
        && !data.cross_origin;
    if is_here {
        Ok(())
    } else {
        Err(PasskeyError::Elsewhere)
    }
}

fn read_device<'a>(expect: &Expectation<'_>, data: &'a [u8]) -> Result<DeviceData<'a>, PasskeyError> {
    let split = data.split_first_chunk::<32>().and_then(|(host, rest)| {
        let (flags, rest) = rest.split_first()?;
        let (counter, rest) = rest.split_first_chunk::<4>()?;
        let counter = u32::from_be_bytes(*counter);
        Some((
            host,
            DeviceData {
                flags: *flags,
                counter,
                rest,
            },
        ))
    });
    let (host, data) = split.ok_or(PasskeyError::Malformed)?;
    if host.as_slice() != Sha256::digest(expect.rp_id.as_bytes()).as_slice() {
        return Err(PasskeyError::Elsewhere);
    }
    if data.flags & (BACKUP_ELIGIBLE | BACKED_UP) == BACKED_UP {
        return Err(PasskeyError::Malformed);
    }
    let needed = if expect.user_verified {
        USER_PRESENT | USER_VERIFIED
    } else {
        USER_PRESENT
    };
    if data.flags & needed != needed {
        return Err(PasskeyError::Unverified);
    }
    Ok(data)
}

/// A key taken apart.
enum Parts<'a> {
    Es256 { x: &'a [u8], y: &'a [u8] },
    Ed25519(&'a [u8]),
    Rs256(&'a [u8]),
}

impl<'a> Parts<'a> {
    /// The key at the beginning, and what follows it. What stands between the numbers are their names, types and lengths.
    fn read(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        if let Some(rest) = bytes.strip_prefix(b"\xa5\x01\x02\x03\x26\x20\x01\x21\x58\x20") {
            let (x, rest) = rest.split_at_checked(32)?;
            let (y, rest) = rest.strip_prefix(b"\x22\x58\x20")?.split_at_checked(32)?;
            return Some((Self::Es256 { x, y }, rest));
        }
        if let Some(rest) = bytes.strip_prefix(b"\xa4\x01\x01\x03\x27\x20\x06\x21\x58\x20") {
            let (x, rest) = rest.split_at_checked(32)?;
            return Some((Self::Ed25519(x), rest));
        }
        let rest = bytes.strip_prefix(b"\xa4\x01\x03\x03\x39\x01\x00\x20\x59")?;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (n, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        // The exponent 65537.
        Some((Self::Rs256(n), rest.strip_prefix(b"\x21\x43\x01\x00\x01")?))
    }

    fn accepts(&self, message: &[u8], signature: &[u8]) -> bool {
        let outcome = match self {
            Self::Es256 { x, y } => {
                let point = [[4].as_slice(), x, y].concat();
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point).verify(message, signature)
            }
            Self::Ed25519(x) => UnparsedPublicKey::new(&ED25519, x).verify(message, signature),
            Self::Rs256(n) => {
                let key = RsaPublicKeyComponents {
                    n: *n,
                    e: [1, 0, 1].as_slice(),
                };
                key.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature)
            }
        };
        outcome.is_ok()
    }
}

impl fmt::Debug for PasskeyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasskeyKey(..)")
    }
}

/// Checks a registration: `client_data` is `clientDataJSON`, `device_data` is what `getAuthenticatorData()` gives.
///
/// # Errors
/// [`PasskeyError`].
pub fn register(
    expect: &Expectation<'_>,
    client_data: &[u8],
    device_data: &[u8],
) -> Result<NewPasskey, PasskeyError> {
    check_client(expect, "webauthn.create", client_data)?;
    let data = read_device(expect, device_data)?;
    if data.flags & HAS_KEY == 0 {
        return Err(PasskeyError::Malformed);
    }
    // After 16 bytes that name the device's make (section 6.5.1).
    let id_and_key = data.rest.split_first_chunk::<16>().and_then(|(_, rest)| {
        let (length, rest) = rest.split_first_chunk::<2>()?;
        rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
    });
    let (id, rest) = id_and_key.ok_or(PasskeyError::Malformed)?;
    if !(1..=MAX_ID).contains(&id.len()) {
        return Err(PasskeyError::Malformed);
    }
    let (parts, after) = Parts::read(rest).ok_or(PasskeyError::Key)?;
    if let Parts::Es256 { x, y } = parts {
        // A point that is not on the curve could never sign in.
        ParsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, [[4].as_slice(), x, y].concat())
            .map_err(|_| PasskeyError::Key)?;
    }
    let key = rest.strip_suffix(after).unwrap_or(rest);
    Ok(NewPasskey {
        id: URL_SAFE_NO_PAD.encode(id),
        key: PasskeyKey(URL_SAFE_NO_PAD.encode(key)),
        counter: data.counter,
    })
}

/// Checks a signature of a passkey that had signed `counter` times. Returns how often it has now.
///
/// # Errors
/// [`PasskeyError`].
pub fn verify(
    expect: &Expectation<'_>,
    key: &PasskeyKey,
    counter: u32,
    client_data: &[u8],
    device_data: &[u8],
    signature: &[u8],
) -> Result<u32, PasskeyError> {
    check_client(expect, "webauthn.get", client_data)?;
    let data = read_device(expect, device_data)?;
    let key = URL_SAFE_NO_PAD.decode(&key.0).map_err(|_| PasskeyError::Key)?;
    let (parts, _) = Parts::read(&key).ok_or(PasskeyError::Key)?;
    let message = [device_data, Sha256::digest(client_data).as_slice()].concat();
    if !parts.accepts(&message, signature) {
        return Err(PasskeyError::Signature);
    }
    if (data.counter, counter) != (0, 0) && data.counter <= counter {
        return Err(PasskeyError::Copied);
    }
    Ok(data.counter)
}
