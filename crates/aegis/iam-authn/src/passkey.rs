//! Verification of passkey registrations and assertions (Web Authentication Level 3, sections 7.1 and 7.2).
//!
//! Attestation is not requested: the key in a registration is trusted as a new password would be, and the
//! authenticator's model stays unknown.
//!
//! Without attestation, the only CBOR to parse is the public key. Authenticators must encode that key
//! canonically (section 6.5.1), so it is matched byte by byte without a CBOR parser.

use std::fmt;

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ED25519, ParsedPublicKey, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents,
    UnparsedPublicKey,
};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::token::UNCOMPRESSED_POINT_TAG;

/// COSE identifiers of the supported algorithms, in order of preference: ES256 and EdDSA (RFC 9053), RS256
/// (RFC 8812).
pub const ALGORITHMS: [i32; 3] = [-7, -8, -257];
/// Maximum length of a credential ID (section 4, "Credential ID").
const MAX_CREDENTIAL_ID_BYTES: usize = 1023;
/// 65537 in big-endian bytes.
const RSA_EXPONENT: [u8; 3] = [1, 0, 1];

/// The values that the server requires in a WebAuthn response.
#[derive(Clone, Copy, Debug)]
pub struct Expectation<'a> {
    /// The origin of the page, `https://HOST:PORT`.
    pub origin: &'a str,
    /// The relying party ID: the host name that passkeys are bound to.
    pub rp_id: &'a str,
    /// The challenge that was sent to the browser, in base64url.
    pub challenge: &'a str,
    /// Whether the authenticator must have verified the user with a PIN or biometrics.
    pub user_verified: bool,
}

/// The public key of a passkey: the authenticator's COSE encoding (RFC 9052 section 7), in base64url.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PasskeyKey(String);

/// A passkey whose registration has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewPasskey {
    /// The credential ID, in base64url.
    pub id: String,
    pub key: PasskeyKey,
    /// The initial signature counter, or 0 if the authenticator has no counter.
    pub counter: u32,
}

/// The reason why a passkey response is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasskeyError {
    /// The response is not valid WebAuthn data.
    #[error("malformed passkey response")]
    Malformed,
    /// The response is for another origin, relying party, ceremony type or challenge.
    #[error("the passkey was used for another page or request")]
    WrongContext,
    /// The user-presence flag is missing, or user verification was required and not performed.
    #[error("the authenticator did not verify the user")]
    Unverified,
    /// The public key is invalid or of an unsupported type.
    #[error("the authenticator's key type is not supported")]
    Key,
    #[error("the passkey's signature is invalid")]
    Signature,
    /// The signature counter did not increase, which suggests a cloned authenticator.
    #[error("the passkey's signature counter did not increase; it may have been cloned")]
    CounterNotIncreased,
}

/// The client data that the browser supplies and whose hash is signed (section 5.8.1). Unknown members are
/// allowed.
#[derive(Deserialize)]
struct ClientData {
    #[serde(rename = "type")]
    kind: String,
    challenge: String,
    origin: String,
    #[serde(rename = "crossOrigin", default)]
    cross_origin: bool,
}

/// The authenticator data after the relying party ID hash (section 6.1).
struct AuthenticatorData<'a> {
    flags: u8,
    counter: u32,
    /// The attested credential data and the extensions, if any.
    rest: &'a [u8],
}

// The bits of `AuthenticatorData::flags`.
const USER_PRESENT: u8 = 0x01;
const USER_VERIFIED: u8 = 0x04;
const BACKUP_ELIGIBLE: u8 = 0x08;
const BACKED_UP: u8 = 0x10;
const HAS_CREDENTIAL_DATA: u8 = 0x40;

/// Checks that the browser made the response for this page and challenge. `kind` is the ceremony type.
fn check_client_data(expected: &Expectation<'_>, kind: &str, client_data: &[u8]) -> Result<(), PasskeyError> {
    let data: ClientData = serde_json::from_slice(client_data).map_err(|_| PasskeyError::Malformed)?;
    let is_expected = data.kind == kind
        && data.challenge == expected.challenge
        && data.origin == expected.origin
        // Reject requests made from a cross-origin frame.
        && !data.cross_origin;
    if is_expected {
        Ok(())
    } else {
        Err(PasskeyError::WrongContext)
    }
}

/// Parses the authenticator data and checks its relying party ID hash and flags.
fn parse_authenticator_data<'a>(
    expected: &Expectation<'_>,
    data: &'a [u8],
) -> Result<AuthenticatorData<'a>, PasskeyError> {
    let (rp_id_hash, rest) = data.split_first_chunk::<32>().ok_or(PasskeyError::Malformed)?;
    let (flags, rest) = rest.split_first().ok_or(PasskeyError::Malformed)?;
    let (counter, rest) = rest.split_first_chunk::<4>().ok_or(PasskeyError::Malformed)?;
    let data = AuthenticatorData {
        flags: *flags,
        counter: u32::from_be_bytes(*counter),
        rest,
    };
    if rp_id_hash.as_slice() != Sha256::digest(expected.rp_id.as_bytes()).as_slice() {
        return Err(PasskeyError::WrongContext);
    }

    // A credential cannot be backed up without being eligible for backup.
    let is_backed_up = data.flags & BACKED_UP != 0;
    let is_backup_eligible = data.flags & BACKUP_ELIGIBLE != 0;
    if is_backed_up && !is_backup_eligible {
        return Err(PasskeyError::Malformed);
    }
    let required_flags = if expected.user_verified {
        USER_PRESENT | USER_VERIFIED
    } else {
        USER_PRESENT
    };
    if data.flags & required_flags != required_flags {
        return Err(PasskeyError::Unverified);
    }
    Ok(data)
}

/// The components of a COSE public key.
enum CoseKey<'a> {
    Es256 {
        x: &'a [u8],
        y: &'a [u8],
    },
    Ed25519(&'a [u8]),
    /// The modulus.
    Rs256(&'a [u8]),
}

// The canonical CBOR around the numbers of a COSE key. Each constant ends where a number begins or ends.

/// `{kty: EC2, alg: ES256, crv: P-256, x: ` and the header of a string of 32 bytes.
const ES256_BEFORE_X: &[u8] = b"\xa5\x01\x02\x03\x26\x20\x01\x21\x58\x20";
/// `y: ` and the header of a string of 32 bytes.
const ES256_BEFORE_Y: &[u8] = b"\x22\x58\x20";
/// `{kty: OKP, alg: EdDSA, crv: Ed25519, x: ` and the header of a string of 32 bytes.
const ED25519_BEFORE_X: &[u8] = b"\xa4\x01\x01\x03\x27\x20\x06\x21\x58\x20";
/// `{kty: RSA, alg: RS256, n: ` and the header of a string whose 16-bit length follows.
const RS256_BEFORE_MODULUS: &[u8] = b"\xa4\x01\x03\x03\x39\x01\x00\x20\x59";
/// `e: 65537}`. No other public exponent is supported.
const RS256_AFTER_MODULUS: &[u8] = b"\x21\x43\x01\x00\x01";
const COORDINATE_BYTES: usize = 32;

/// Encodes a P-256 point in the uncompressed form of SEC 1.
fn uncompressed_point(x: &[u8], y: &[u8]) -> Vec<u8> {
    [[UNCOMPRESSED_POINT_TAG].as_slice(), x, y].concat()
}

impl<'a> CoseKey<'a> {
    /// Parses the key at the start of `bytes` and returns it with the remaining bytes.
    fn parse(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        if let Some(rest) = bytes.strip_prefix(ES256_BEFORE_X) {
            let (x, rest) = rest.split_at_checked(COORDINATE_BYTES)?;
            let rest = rest.strip_prefix(ES256_BEFORE_Y)?;
            let (y, rest) = rest.split_at_checked(COORDINATE_BYTES)?;
            return Some((Self::Es256 { x, y }, rest));
        }
        if let Some(rest) = bytes.strip_prefix(ED25519_BEFORE_X) {
            let (x, rest) = rest.split_at_checked(COORDINATE_BYTES)?;
            return Some((Self::Ed25519(x), rest));
        }
        let rest = bytes.strip_prefix(RS256_BEFORE_MODULUS)?;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (modulus, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        let rest = rest.strip_prefix(RS256_AFTER_MODULUS)?;
        Some((Self::Rs256(modulus), rest))
    }

    fn verify_signature(&self, message: &[u8], signature: &[u8]) -> bool {
        let outcome = match self {
            Self::Es256 { x, y } => {
                let point = uncompressed_point(x, y);
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point).verify(message, signature)
            }
            Self::Ed25519(x) => UnparsedPublicKey::new(&ED25519, x).verify(message, signature),
            Self::Rs256(n) => {
                let key = RsaPublicKeyComponents {
                    n: *n,
                    e: RSA_EXPONENT.as_slice(),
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

/// Splits attested credential data (section 6.5.1) into the credential ID and the bytes after it.
fn split_credential_id(credential_data: &[u8]) -> Option<(&[u8], &[u8])> {
    // The AAGUID identifies the authenticator's model.
    let (_aaguid, rest) = credential_data.split_first_chunk::<16>()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
}

/// Verifies a registration from the browser's `clientDataJSON` and the result of `getAuthenticatorData()`.
pub fn register(
    expected: &Expectation<'_>,
    client_data: &[u8],
    authenticator_data: &[u8],
) -> Result<NewPasskey, PasskeyError> {
    check_client_data(expected, "webauthn.create", client_data)?;
    let data = parse_authenticator_data(expected, authenticator_data)?;
    if data.flags & HAS_CREDENTIAL_DATA == 0 {
        return Err(PasskeyError::Malformed);
    }
    let (id, key_and_extensions) = split_credential_id(data.rest).ok_or(PasskeyError::Malformed)?;
    if !(1..=MAX_CREDENTIAL_ID_BYTES).contains(&id.len()) {
        return Err(PasskeyError::Malformed);
    }

    let (cose_key, extensions) = CoseKey::parse(key_and_extensions).ok_or(PasskeyError::Key)?;
    if let CoseKey::Es256 { x, y } = cose_key {
        // Reject a point that is not on the curve, because such a key could never verify a sign-in.
        ParsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, uncompressed_point(x, y))
            .map_err(|_| PasskeyError::Key)?;
    }
    // Store only the key, without any extension data that follows it.
    let key = key_and_extensions
        .strip_suffix(extensions)
        .unwrap_or(key_and_extensions);
    Ok(NewPasskey {
        id: URL_SAFE_NO_PAD.encode(id),
        key: PasskeyKey(URL_SAFE_NO_PAD.encode(key)),
        counter: data.counter,
    })
}

/// Verifies a sign-in assertion against the stored `key` and signature counter. Returns the new counter.
pub fn verify(
    expected: &Expectation<'_>,
    key: &PasskeyKey,
    stored_counter: u32,
    client_data: &[u8],
    authenticator_data: &[u8],
    signature: &[u8],
) -> Result<u32, PasskeyError> {
    check_client_data(expected, "webauthn.get", client_data)?;
    let data = parse_authenticator_data(expected, authenticator_data)?;
    let key = URL_SAFE_NO_PAD.decode(&key.0).map_err(|_| PasskeyError::Key)?;
    let (cose_key, _) = CoseKey::parse(&key).ok_or(PasskeyError::Key)?;
    let message = [authenticator_data, Sha256::digest(client_data).as_slice()].concat();
    if !cose_key.verify_signature(&message, signature) {
        return Err(PasskeyError::Signature);
    }
    // An authenticator without a counter always reports 0. Otherwise the counter must increase.
    let has_counter = data.counter != 0 || stored_counter != 0;
    if has_counter && data.counter <= stored_counter {
        return Err(PasskeyError::CounterNotIncreased);
    }
    Ok(data.counter)
}
