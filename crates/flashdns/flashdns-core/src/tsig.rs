//! Transaction signatures (TSIG, RFC 8945), which authenticate the sender and the contents of a message.
//!
//! ```text
//!   request ── find ──> TsigRecord ── verify(key, now) ──> Signer ── sign ──> reply, reply, ...
//!                                           └── Refusal ── refuse ──> error reply
//! ```
//! Each reply's signature covers the previous signature, starting with that of the request, so the messages
//! of a transfer cannot be dropped or reordered. [`ReplyVerifier`] verifies the replies to this server's own
//! requests.

mod mac;

use std::{fmt, sync::Arc};

use aws_lc_rs::constant_time::verify_slices_are_equal;

use self::mac::Mac;
use crate::{
    message::{self, HEADER_LEN},
    name::DnsName,
    rr::Rtype,
    wire::{Reader, Record, u16_at},
};

/// The permitted clock skew that this server puts into its signatures, in seconds (RFC 8945, 10).
const FUDGE_S: u16 = 300;
/// Maximum number of additional records in a message. A message with more is treated as malformed.
const MAX_ADDITIONAL: u16 = 64;
/// Maximum number of consecutive replies without a signature (RFC 8945, 5.3.1).
const MAX_UNSIGNED: u32 = 99;
const CLASS_ANY: u16 = 255;
const TSIG: Rtype = Rtype(250);
const NOTAUTH: u16 = 9;
// Values of the error field of a TSIG record (RFC 8945, 3).
const NO_ERROR: u16 = 0;
const BADSIG: u16 = 16;
const BADKEY: u16 = 17;
const BADTIME: u16 = 18;
const BADTRUNC: u16 = 22;
/// Length of a TSIG timestamp, which has 48 bits.
const TIME_LEN: usize = 6;
/// A MAC that is shorter than this, or than half of its full length, is malformed (RFC 8945, 5.2.2.1).
const MIN_MAC_LEN: usize = 10;
// Offsets in a message's header.
const FLAGS_OFFSET: usize = 2;
const ADDITIONAL_COUNT_OFFSET: usize = 10;

/// An HMAC algorithm for TSIG.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// `hmac-md5`, for clients that have nothing newer.
    Md5,
    /// `hmac-sha1`
    Sha1,
    /// `hmac-sha224`
    Sha224,
    /// `hmac-sha256`
    Sha256,
    /// `hmac-sha384`
    Sha384,
    /// `hmac-sha512`
    Sha512,
}

/// The name of HMAC-MD5 in messages (RFC 8945, 6).
const MD5_NAME: &str = "hmac-md5.sig-alg.reg.int";

impl Algorithm {
    pub const ALL: [Self; 6] = [
        Self::Sha256,
        Self::Sha384,
        Self::Sha512,
        Self::Sha224,
        Self::Sha1,
        Self::Md5,
    ];

    /// Returns the algorithm's name without a trailing dot.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Md5 => "hmac-md5",
            Self::Sha1 => "hmac-sha1",
            Self::Sha224 => "hmac-sha224",
            Self::Sha256 => "hmac-sha256",
            Self::Sha384 => "hmac-sha384",
            Self::Sha512 => "hmac-sha512",
        }
    }

    /// Looks up an algorithm by name. Case and a trailing dot are ignored.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        if name == MD5_NAME {
            return Some(Self::Md5);
        }
        Self::ALL.into_iter().find(|algorithm| algorithm.name() == name)
    }

    /// Returns the length of a MAC in bytes, which is also the recommended length of a secret.
    #[must_use]
    pub const fn length(self) -> usize {
        match self {
            Self::Md5 => 16,
            Self::Sha1 => 20,
            Self::Sha224 => 28,
            Self::Sha256 => 32,
            Self::Sha384 => 48,
            Self::Sha512 => 64,
        }
    }

    /// Returns the algorithm's name as it appears in a TSIG record: a domain name in wire format.
    fn wire(self) -> Vec<u8> {
        let name = if self == Self::Md5 { MD5_NAME } else { self.name() };
        let root = [0];
        crate::name::parse_to_wire(name, &root).unwrap_or_default()
    }
}

/// A shared secret with its name.
pub struct Key {
    name: DnsName,
    algorithm: Algorithm,
    /// An HMAC that is keyed with the secret and has had no input. Each signature starts from a clone.
    keyed_mac: Mac,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({}, {})", self.name, self.algorithm.name())
    }
}

impl Key {
    #[must_use]
    pub fn new(name: DnsName, algorithm: Algorithm, secret: &[u8]) -> Self {
        Self {
            name,
            algorithm,
            keyed_mac: Mac::new(algorithm, secret),
        }
    }

    #[must_use]
    pub fn name(&self) -> &DnsName {
        &self.name
    }

    /// Returns the maximum number of bytes that a TSIG record with this key adds to a message.
    #[must_use]
    pub fn max_signature_len(&self) -> usize {
        // Type, class, TTL and RDATA length.
        let record_header_len = 10;
        // Time, fudge, MAC size, original ID, error and the length of the other data.
        let fixed_fields_len = 16;
        // The other data of a BADTIME error is a timestamp.
        let rdata_len = self.algorithm.wire().len() + fixed_fields_len + self.algorithm.length() + TIME_LEN;
        self.name.wire().len() + record_header_len + rdata_len
    }
}

/// Error: the message or its TSIG record is malformed or misplaced. The response is FORMERR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the message or its signature is malformed")]
pub struct Malformed;

/// The parsed TSIG record of a message, not yet verified.
#[derive(Debug)]
pub struct TsigRecord<'m> {
    /// The message up to the signature.
    body: &'m [u8],
    key: DnsName,
    algorithm: DnsName,
    time_s: u64,
    fudge_s: u16,
    mac: &'m [u8],
    original_id: [u8; 2],
    error: u16,
    /// The Other Data field, which holds the server's time in a BADTIME error.
    other: &'m [u8],
}

/// The reason why a signature is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The key is unknown or has another algorithm.
    BadKey,
    /// The MAC does not match the message.
    BadSignature,
    /// The signing time is too far in the past or future.
    BadTime,
    /// The MAC is truncated, which this server does not accept.
    BadTruncation,
}

impl Refusal {
    const fn code(self) -> u16 {
        match self {
            Self::BadSignature => BADSIG,
            Self::BadKey => BADKEY,
            Self::BadTime => BADTIME,
            Self::BadTruncation => BADTRUNC,
        }
    }
}

/// Returns a message's TSIG record, if it has one. It must be the last additional record (RFC 8945, 5.1).
///
/// # Errors
/// [`Malformed`] if the message cannot be parsed or has a TSIG record anywhere else.
pub fn find(message: &[u8]) -> Result<Option<TsigRecord<'_>>, Malformed> {
    let mut reader = Reader::new(message);
    let additional_count = reader.additional_count();
    if additional_count == 0 {
        return Ok(None);
    }
    if additional_count > MAX_ADDITIONAL {
        return Err(Malformed);
    }

    // Skip to the last record.
    for _ in 0..reader.question_count() {
        reader.question().ok_or(Malformed)?;
    }
    let record_count =
        u32::from(reader.answer_count()) + u32::from(reader.authority_count()) + u32::from(additional_count);
    for _ in 0..record_count - 1 {
        let record = reader.record().ok_or(Malformed)?;
        if record.rtype == TSIG {
            return Err(Malformed);
        }
    }

    let last = reader.record().ok_or(Malformed)?;
    if last.rtype != TSIG {
        return Ok(None);
    }
    if reader.offset() != message.len() || last.class != CLASS_ANY || last.ttl_s != 0 {
        return Err(Malformed);
    }
    let tsig = parse_tsig_record(message, last).ok_or(Malformed)?;
    Ok(Some(tsig))
}

/// Parses the RDATA of a TSIG record (RFC 8945, 4.2).
fn parse_tsig_record<'m>(message: &'m [u8], record: Record<'m>) -> Option<TsigRecord<'m>> {
    let mut rest = record.data;
    let algorithm_len = crate::name::wire_len(rest)?;
    let algorithm = DnsName::from_wire(rest.split_off(..algorithm_len)?).ok()?;
    let time_bytes = rest.split_off(..TIME_LEN)?;
    let time_s = time_bytes
        .iter()
        .fold(0, |time, byte| time << 8 | u64::from(*byte));
    let fudge_s = take_u16(&mut rest)?;
    let mac_len = take_u16(&mut rest)?;
    let mac = rest.split_off(..usize::from(mac_len))?;
    let original_id = take_u16(&mut rest)?.to_be_bytes();
    let error = take_u16(&mut rest)?;
    let other_len = take_u16(&mut rest)?;
    if rest.len() != usize::from(other_len) {
        return None;
    }
    Some(TsigRecord {
        body: message.get(..record.offset)?,
        key: record.owner,
        algorithm,
        time_s,
        fudge_s,
        mac,
        original_id,
        error,
        other: rest,
    })
}

fn take_u16(data: &mut &[u8]) -> Option<u16> {
    u16_at(data.split_off(..2)?, 0)
}

impl TsigRecord<'_> {
    /// Returns the name of the key that the sender claims to have used.
    #[must_use]
    pub fn key(&self) -> &DnsName {
        &self.key
    }

    /// Feeds `digest` with the message as it was before signing: with its original ID and without the TSIG
    /// record (RFC 8945, 4.3.2).
    fn digest_message(&self, digest: &mut Mac) -> Result<(), Malformed> {
        let (head, rest) = self.body.split_at_checked(HEADER_LEN).ok_or(Malformed)?;
        // The header is replayed with the original ID, and with an additional count that excludes the TSIG.
        let additional_count = u16_at(head, ADDITIONAL_COUNT_OFFSET).unwrap_or(0).wrapping_sub(1);
        digest.update(&self.original_id);
        digest.update(head.get(FLAGS_OFFSET..ADDITIONAL_COUNT_OFFSET).unwrap_or(&[]));
        digest.update(&additional_count.to_be_bytes());
        digest.update(rest);
        Ok(())
    }

    /// Verifies the signature (RFC 8945, 5.2). `key` is the key with the claimed name, if one exists.
    ///
    /// # Errors
    /// On `Ok(Err(refusal))`, respond with [`refuse`]. On `Err(Malformed)`, respond with FORMERR.
    pub fn verify(&self, key: Option<&Arc<Key>>, now_s: u64) -> Result<Result<Signer, Refusal>, Malformed> {
        let Some(key) = key.filter(|key| *key.algorithm.wire() == *self.algorithm.wire()) else {
            return Ok(Err(Refusal::BadKey));
        };
        let full_mac_len = key.algorithm.length();
        if self.mac.len() > full_mac_len || self.mac.len() < (full_mac_len / 2).max(MIN_MAC_LEN) {
            return Err(Malformed);
        }

        // The RFC prescribes this order: the MAC, as far as it was sent, then the time, then the truncation.
        let mut digest = key.keyed_mac.clone();
        self.digest_message(&mut digest)?;
        digest.update(&encode_variables(
            key,
            self.time_s,
            self.fudge_s,
            self.error,
            self.other,
        ));
        let full_mac = digest.sign();
        let expected = full_mac.get(..self.mac.len()).unwrap_or(&[]);
        if verify_slices_are_equal(expected, self.mac).is_err() {
            return Ok(Err(Refusal::BadSignature));
        }
        if now_s.abs_diff(self.time_s) > u64::from(self.fudge_s) {
            return Ok(Err(Refusal::BadTime));
        }
        if self.mac.len() < full_mac_len {
            return Ok(Err(Refusal::BadTruncation));
        }
        Ok(Ok(Signer {
            key: key.clone(),
            previous_mac: self.mac.to_vec(),
            is_first: true,
        }))
    }
}

/// The reason why a reply fails TSIG verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplyError {
    #[error("the reply or its signature is malformed")]
    Malformed,
    /// The reply lacks a required signature.
    #[error("the reply is not signed")]
    Unsigned,
    /// The server rejected the request's signature with this TSIG error.
    #[error("the server rejected our signature: {}", error_name(*.0))]
    Refused(u16),
    /// The reply was signed with another key or modified in transit.
    #[error("the reply's signature is invalid")]
    Signature,
    /// The signing time is outside the permitted clock skew.
    #[error("the reply's signature time is out of range: the clocks differ")]
    Time,
}

fn error_name(code: u16) -> String {
    match code {
        BADSIG => "BADSIG, the secrets differ".to_owned(),
        BADKEY => "BADKEY, unknown key".to_owned(),
        BADTIME => "BADTIME, the clocks differ".to_owned(),
        other => format!("error {other}"),
    }
}

/// Verifies the replies to a request that this server sent, in order (RFC 8945, 5.3.1 and 5.3.2).
#[derive(Debug)]
pub struct ReplyVerifier {
    key: Arc<Key>,
    /// The running digest of the previous MAC and the unsigned messages since, which the next signature
    /// covers.
    digest: Mac,
    /// The first reply must be signed, and its signature covers all TSIG variables instead of only the
    /// timers.
    is_first: bool,
    /// Number of replies since the last signature.
    unsigned_count: u32,
}

impl ReplyVerifier {
    /// Creates a verifier for the replies to the request that `signer` signed last.
    #[must_use]
    pub fn new(signer: &Signer) -> Self {
        Self {
            digest: chained_digest(&signer.key, &signer.previous_mac),
            key: signer.key.clone(),
            is_first: true,
            unsigned_count: 0,
        }
    }

    /// Verifies the next reply. Replies other than the first and the last may be unsigned.
    ///
    /// # Errors
    /// After an error, this reply and all replies since the last valid signature must be discarded.
    pub fn check(&mut self, message: &[u8], now_s: u64) -> Result<(), ReplyError> {
        let signature = find(message).map_err(|_| ReplyError::Malformed)?;
        let Some(signature) = signature else {
            if self.is_first || self.unsigned_count >= MAX_UNSIGNED {
                return Err(ReplyError::Unsigned);
            }
            self.unsigned_count += 1;
            self.digest.update(message);
            return Ok(());
        };
        if signature.error != NO_ERROR {
            return Err(ReplyError::Refused(signature.error));
        }
        let key_matches = signature.key == self.key.name
            && *signature.algorithm.wire() == *self.key.algorithm.wire()
            && signature.mac.len() == self.key.algorithm.length();
        if !key_matches {
            return Err(ReplyError::Signature);
        }

        // This signature ends the running digest. The digest for the next signature starts with this MAC.
        let next_digest = chained_digest(&self.key, signature.mac);
        let mut digest = std::mem::replace(&mut self.digest, next_digest);
        signature
            .digest_message(&mut digest)
            .map_err(|_| ReplyError::Malformed)?;
        let time_s = signature.time_s;
        let fudge_s = signature.fudge_s;
        if self.is_first {
            digest.update(&encode_variables(
                &self.key,
                time_s,
                fudge_s,
                NO_ERROR,
                signature.other,
            ));
        } else {
            digest.update(&encode_timers(time_s, fudge_s));
        }
        if verify_slices_are_equal(&digest.sign(), signature.mac).is_err() {
            return Err(ReplyError::Signature);
        }
        if now_s.abs_diff(time_s) > u64::from(fudge_s) {
            return Err(ReplyError::Time);
        }
        self.is_first = false;
        self.unsigned_count = 0;
        Ok(())
    }

    /// Whether a signature covers all replies so far. This must be true after the last reply.
    #[must_use]
    pub fn is_covered(&self) -> bool {
        !self.is_first && self.unsigned_count == 0
    }
}

/// Starts the digest for a signature that is chained to the MAC `previous_mac`.
fn chained_digest(key: &Key, previous_mac: &[u8]) -> Mac {
    let mut digest = key.keyed_mac.clone();
    digest.update(&u16::try_from(previous_mac.len()).unwrap_or(0).to_be_bytes());
    digest.update(previous_mac);
    digest
}

/// Encodes the TSIG variables, which the MAC covers in addition to the message (RFC 8945, 4.3.3).
fn encode_variables(key: &Key, time_s: u64, fudge_s: u16, error: u16, other: &[u8]) -> Vec<u8> {
    let mut bytes = key.name.wire().to_vec();
    bytes.extend(CLASS_ANY.to_be_bytes());
    bytes.extend([0; 4]); // TTL
    bytes.extend(key.algorithm.wire());
    bytes.extend(encode_timers(time_s, fudge_s));
    bytes.extend(error.to_be_bytes());
    bytes.extend(u16::try_from(other.len()).unwrap_or(u16::MAX).to_be_bytes());
    bytes.extend_from_slice(other);
    bytes
}

/// Encodes the TSIG timers: the signing time in 48 bits, and the permitted clock skew (fudge) in 16.
fn encode_timers(time_s: u64, fudge_s: u16) -> [u8; 8] {
    let [.., a, b, c, d, e, f] = time_s.to_be_bytes();
    let [high, low] = fudge_s.to_be_bytes();
    [a, b, c, d, e, f, high, low]
}

/// Signs the replies to one request, or a request that this server sends.
#[derive(Debug)]
pub struct Signer {
    key: Arc<Key>,
    /// The previous MAC: that of the request or of the last reply. Empty when signing a request.
    previous_mac: Vec<u8>,
    /// The first signature covers all TSIG variables, and later ones only the timers (RFC 8945, 5.3.1).
    is_first: bool,
}

impl Signer {
    /// Creates a signer for a request that this server sends.
    #[must_use]
    pub fn request(key: Arc<Key>) -> Self {
        Self {
            key,
            previous_mac: Vec::new(),
            is_first: true,
        }
    }

    #[must_use]
    pub fn key(&self) -> &Arc<Key> {
        &self.key
    }

    /// Returns the most recent MAC, which is the request's until a reply is signed.
    #[must_use]
    pub fn last_mac(&self) -> &[u8] {
        &self.previous_mac
    }

    /// Signs the next message by appending a TSIG record.
    pub fn sign(&mut self, message: &mut Vec<u8>, now_s: u64) {
        self.sign_with(message, now_s, NO_ERROR, &[]);
    }

    fn sign_with(&mut self, message: &mut Vec<u8>, time_s: u64, error: u16, other: &[u8]) {
        let is_request = self.previous_mac.is_empty();
        let mut digest = if is_request {
            self.key.keyed_mac.clone()
        } else {
            chained_digest(&self.key, &self.previous_mac)
        };
        digest.update(message);
        if self.is_first {
            digest.update(&encode_variables(&self.key, time_s, FUDGE_S, error, other));
        } else {
            digest.update(&encode_timers(time_s, FUDGE_S));
        }
        let mac = digest.sign();
        append_tsig_record(
            message,
            &self.key.name,
            &self.key.algorithm.wire(),
            encode_timers(time_s, FUDGE_S),
            &mac,
            error,
            other,
        );
        self.previous_mac = mac;
        self.is_first = false;
    }
}

/// Appends a TSIG record and increments the additional count.
fn append_tsig_record(
    message: &mut Vec<u8>,
    key: &DnsName,
    algorithm: &[u8],
    timers: [u8; 8],
    mac: &[u8],
    error: u16,
    other: &[u8],
) {
    let original_id = [
        message.first().copied().unwrap_or(0),
        message.get(1).copied().unwrap_or(0),
    ];
    let encode_length = |bytes: usize| u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes();
    let mut rdata = algorithm.to_vec();
    rdata.extend(timers);
    rdata.extend(encode_length(mac.len()));
    rdata.extend_from_slice(mac);
    rdata.extend(original_id);
    rdata.extend(error.to_be_bytes());
    rdata.extend(encode_length(other.len()));
    rdata.extend_from_slice(other);

    message.extend_from_slice(key.wire());
    message.extend(TSIG.0.to_be_bytes());
    message.extend(CLASS_ANY.to_be_bytes());
    message.extend([0; 4]); // TTL
    message.extend(encode_length(rdata.len()));
    message.extend(rdata);

    let additional = u16_at(message, ADDITIONAL_COUNT_OFFSET)
        .unwrap_or(0)
        .wrapping_add(1);
    if let Some(field) = message.get_mut(ADDITIONAL_COUNT_OFFSET..HEADER_LEN) {
        field.copy_from_slice(&additional.to_be_bytes());
    }
}

/// Writes the NOTAUTH reply to a message whose signature was rejected (RFC 8945, 5.3.2). The reply is signed
/// only if the request's MAC was valid.
pub fn refuse(
    query: &[u8],
    request: &TsigRecord<'_>,
    key: Option<&Arc<Key>>,
    refusal: Refusal,
    now_s: u64,
    out: &mut Vec<u8>,
) {
    message::write_empty_reply(query, NOTAUTH, out);
    let code = refusal.code();
    let was_mac_valid = matches!(refusal, Refusal::BadTime | Refusal::BadTruncation);
    if was_mac_valid && let Some(key) = key {
        let mut signer = Signer {
            key: key.clone(),
            previous_mac: request.mac.to_vec(),
            is_first: true,
        };
        // A BADTIME error reports the server's time in the other data.
        let server_timers = encode_timers(now_s, 0);
        let other = if refusal == Refusal::BadTime {
            server_timers.get(..TIME_LEN).unwrap_or(&[])
        } else {
            &[]
        };
        // Sign with the client's time, so that the client can verify the reply despite the clock skew
        // (RFC 8945, 5.2.3).
        signer.sign_with(out, request.time_s, code, other);
        return;
    }

    let no_mac = &[];
    let no_other_data = &[];
    append_tsig_record(
        out,
        &request.key,
        request.algorithm.wire(),
        encode_timers(request.time_s, request.fudge_s),
        no_mac,
        code,
        no_other_data,
    );
}

/// Whether a message may have a TSIG record. This is a cheap check to run before [`find`].
#[must_use]
pub fn may_be_signed(message: &[u8]) -> bool {
    /// The first bytes of an OPT record: the root name and type 41.
    const OPT_START: [u8; 3] = [0, 0, 41];

    match u16_at(message, ADDITIONAL_COUNT_OFFSET) {
        None | Some(0) => false,
        Some(1) => {
            // An ordinary EDNS query has an OPT record directly after its question, and is unsigned. A
            // question is a name followed by 4 bytes of type and class.
            let name_len = message.get(HEADER_LEN..).and_then(crate::name::wire_len);
            let after_question = name_len.and_then(|length| message.get(HEADER_LEN + length + 4..));
            let is_opt = after_question.is_some_and(|record| record.starts_with(&OPT_START));
            !is_opt
        }
        Some(_) => true,
    }
}

#[cfg(test)]
mod guard_tests;
