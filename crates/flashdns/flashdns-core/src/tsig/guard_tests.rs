//! Tests of each check that a TSIG-signed request or reply must pass.

use std::sync::Arc;

use super::{Algorithm, Key, Malformed, Refusal, ReplyError, ReplyVerifier, Signer, find};
use crate::incoming::{Query, encode_query};

const NOW_S: u64 = 1_000_000;

fn key_with(name: &str, algorithm: Algorithm, secret_byte: u8) -> Arc<Key> {
    Arc::new(Key::new(name.parse().unwrap(), algorithm, &[secret_byte; 32]))
}

fn key() -> Arc<Key> {
    key_with("key.", Algorithm::Sha256, 1)
}

/// Returns a message without a TSIG record. TSIG ignores what a message says, so it also serves as a reply.
fn unsigned() -> Vec<u8> {
    let id = [4, 2];
    encode_query(&"example.".parse().unwrap(), id, Query::Axfr)
}

fn signed(signer: &mut Signer) -> Vec<u8> {
    let mut message = unsigned();
    signer.sign(&mut message, NOW_S);
    message
}

/// Verifies a signed request with the server's `key`. Returns `None` if the request is accepted.
fn refusal(message: &[u8], key: Option<&Arc<Key>>, now_s: u64) -> Option<Refusal> {
    let request = find(message).unwrap().unwrap();
    request.verify(key, now_s).unwrap().err()
}

/// Signs and verifies a request. Returns the server's signer and the client's reply verifier.
fn exchange() -> (Signer, ReplyVerifier) {
    let mut client = Signer::request(key());
    let message = signed(&mut client);
    let request = find(&message).unwrap().unwrap();
    let server = request.verify(Some(&key()), NOW_S).unwrap().unwrap();
    (server, ReplyVerifier::new(&client))
}

#[test]
fn a_signature_is_valid_for_five_minutes_in_both_directions() {
    let request = signed(&mut Signer::request(key()));
    for (now_s, is_valid) in [
        (NOW_S - 301, false),
        (NOW_S - 300, true),
        (NOW_S + 300, true),
        (NOW_S + 301, false),
    ] {
        let expected = if is_valid { None } else { Some(Refusal::BadTime) };
        assert_eq!(refusal(&request, Some(&key()), now_s), expected, "{now_s}");

        let (mut server, mut verifier) = exchange();
        let expected = if is_valid { None } else { Some(ReplyError::Time) };
        assert_eq!(
            verifier.check(&signed(&mut server), now_s).err(),
            expected,
            "{now_s}"
        );
        assert_eq!(verifier.is_covered(), is_valid);
    }
}

#[test]
fn a_request_needs_the_algorithm_and_secret_of_its_key() {
    let mut request = signed(&mut Signer::request(key()));
    for (server_key, expected) in [
        (Some(key()), None),
        (None, Some(Refusal::BadKey)),
        (
            Some(key_with("key.", Algorithm::Sha512, 1)),
            Some(Refusal::BadKey),
        ),
        (
            Some(key_with("key.", Algorithm::Sha256, 2)),
            Some(Refusal::BadSignature),
        ),
    ] {
        assert_eq!(
            refusal(&request, server_key.as_ref(), NOW_S),
            expected,
            "{server_key:?}"
        );
    }

    // Change the first letter of the query name, which follows the 12-byte header and the label's length.
    request[13] = b'x';
    assert_eq!(
        refusal(&request, Some(&key()), NOW_S),
        Some(Refusal::BadSignature)
    );
}

#[test]
fn only_a_mac_of_full_length_is_accepted() {
    // A MAC is malformed if it is too long, or shorter than 10 bytes or half its full length. Any other
    // truncation is well-formed, but refused. The full length is 32 bytes for SHA-256 and 16 for MD5.
    // `Ok(None)` means that the request is accepted.
    for (algorithm, length, expected) in [
        (Algorithm::Sha256, 0, Err(Malformed)),
        (Algorithm::Sha256, 15, Err(Malformed)),
        (Algorithm::Sha256, 16, Ok(Some(Refusal::BadTruncation))),
        (Algorithm::Sha256, 31, Ok(Some(Refusal::BadTruncation))),
        (Algorithm::Sha256, 32, Ok(None)),
        (Algorithm::Sha256, 33, Err(Malformed)),
        (Algorithm::Md5, 9, Err(Malformed)),
        (Algorithm::Md5, 10, Ok(Some(Refusal::BadTruncation))),
    ] {
        let server_key = key_with("key.", algorithm, 1);
        let mut signer = Signer::request(server_key.clone());
        let message = signed(&mut signer);
        let mut mac = signer.last_mac().to_vec();
        mac.resize(length, 0);
        let mut request = find(&message).unwrap().unwrap();
        request.mac = &mac;
        let outcome = request.verify(Some(&server_key), NOW_S).map(Result::err);
        assert_eq!(outcome, expected, "{algorithm:?} with {length} bytes");
    }
}

#[test]
fn tsig_record_must_be_unique_and_last() {
    let message = signed(&mut Signer::request(key()));
    assert!(find(&message).unwrap().is_some());

    let mut with_trailing_byte = message.clone();
    with_trailing_byte.push(0);
    let mut signed_twice = message.clone();
    Signer::request(key()).sign(&mut signed_twice, NOW_S);

    // Change the counts in the header, so that the first TSIG record is in the authority section.
    let mut in_authority = signed_twice.clone();
    let authority_count_low_byte = 9;
    let additional_count_low_byte = 11;
    in_authority[authority_count_low_byte] = 1;
    in_authority[additional_count_low_byte] = 1;

    // In the TSIG record, the type (2 bytes) is followed by the class (2) and the TTL (4). Set the last byte
    // of the class, which must be ANY, and of the TTL, which must be 0.
    let type_offset = unsigned().len() + key().name().wire().len();
    let mut other_class = message.clone();
    other_class[type_offset + 3] = 1;
    let mut with_ttl = message;
    with_ttl[type_offset + 7] = 1;
    for malformed in [
        with_trailing_byte,
        signed_twice,
        in_authority,
        other_class,
        with_ttl,
    ] {
        assert_eq!(find(&malformed).err(), Some(Malformed), "{malformed:?}");
    }
}

#[test]
fn a_reply_needs_an_unbroken_chain_of_signatures() {
    // The first reply must be signed.
    let (mut server, mut verifier) = exchange();
    assert!(!verifier.is_covered());
    assert_eq!(verifier.check(&unsigned(), NOW_S), Err(ReplyError::Unsigned));
    let first = signed(&mut server);
    let second = signed(&mut server);
    let third = signed(&mut server);
    assert_eq!(verifier.check(&first, NOW_S), Ok(()));
    assert_eq!(verifier.check(&second, NOW_S), Ok(()));
    assert!(verifier.is_covered());

    // Up to 99 replies in a row may be unsigned (RFC 8945, 5.3.1).
    for _ in 0..99 {
        assert_eq!(verifier.check(&unsigned(), NOW_S), Ok(()));
        assert!(!verifier.is_covered());
    }
    assert_eq!(verifier.check(&unsigned(), NOW_S), Err(ReplyError::Unsigned));
    // The server's signature does not cover the injected unsigned messages.
    assert_eq!(verifier.check(&third, NOW_S), Err(ReplyError::Signature));

    // Leaving out the second reply breaks the chain too. Every exchange signs the same request, so the
    // replies from above fit a new verifier.
    let (_, mut verifier) = exchange();
    assert_eq!(verifier.check(&first, NOW_S), Ok(()));
    assert_eq!(verifier.check(&third, NOW_S), Err(ReplyError::Signature));
}

#[test]
fn reply_with_another_key_name_or_an_error_is_rejected() {
    let (mut server, mut verifier) = exchange();
    let mut renamed = signed(&mut server);

    // Change the first letter of the key's name, which starts the TSIG record.
    renamed[unsigned().len() + 1] = b'x';
    assert_eq!(verifier.check(&renamed, NOW_S), Err(ReplyError::Signature));

    let (mut server, mut verifier) = exchange();
    let mut refused = unsigned();
    let badtime_code = 18;
    server.sign_with(&mut refused, NOW_S, badtime_code, &[]);
    assert_eq!(
        verifier.check(&refused, NOW_S),
        Err(ReplyError::Refused(badtime_code))
    );
}
