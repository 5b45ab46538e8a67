//! Verifies the TSIG signature (RFC 8945) of an incoming message.

use flashdns_core::tsig::{self, Refusal, Signer};
use hearth_service::clock::now_s;

use crate::{context::ServerContext, store::keys::KnownKey};

/// The result of verifying a message's TSIG signature.
pub(crate) enum TsigCheck {
    Unsigned,
    /// The signature is valid. Holds the key, and the signer for the replies.
    Valid(KnownKey, Signer),
    /// The signature is invalid or malformed, and the error reply has been written.
    Refused,
}

/// Verifies a message's signature. If verification fails, writes the error reply to `out`.
pub(crate) fn check(shared: &ServerContext, message: &[u8], out: &mut Vec<u8>) -> TsigCheck {
    const FORMERR: u16 = 1;
    let malformed = |out: &mut Vec<u8>| {
        flashdns_core::transfer::refuse(message, FORMERR, out);
        TsigCheck::Refused
    };
    let request = match tsig::find(message) {
        Ok(Some(request)) => request,
        Ok(None) => return TsigCheck::Unsigned,
        Err(_) => return malformed(out),
    };
    let keyring = shared.keys.load();
    let known_key = keyring.get(request.key());
    let key = known_key.map(|known_key| &known_key.key);
    // The outer error is a malformed signature, and the inner error is a signature that must be refused.
    let Ok(verdict) = request.verify(key, now_s()) else {
        return malformed(out);
    };
    let signer = match verdict {
        Ok(signer) => signer,
        Err(refusal) => {
            shared.metrics.signatures_refused.inc();
            tracing::debug!(key = %request.key(), ?refusal, "a signature is refused");
            tsig::refuse(message, &request, key, refusal, now_s(), out);
            return TsigCheck::Refused;
        }
    };
    let Some(known_key) = known_key else {
        // Not reachable: a signature cannot verify without a key.
        tsig::refuse(message, &request, None, Refusal::BadKey, now_s(), out);
        return TsigCheck::Refused;
    };
    TsigCheck::Valid(known_key.clone(), signer)
}
