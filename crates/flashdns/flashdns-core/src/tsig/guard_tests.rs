//! Tests of each check that a TSIG-signed request or reply must pass.

use std::sync::Arc;

use super::{Algorithm, Key, Malformed, Refusal, ReplyError, ReplyVerifier, Signer, find};
use crate::incoming::{Query, encode_query};

const NOW_S: u64 = 1_000_000;

fn key_with(name: &str, algorithm: Algorithm, secret: u8) -> Arc<Key> {
    Arc::new(Key::new(name.parse().unwrap(), algorithm, &[secret; 32]))
}

fn key() -> Arc<Key> {
    key_with("key.", Algorithm::Sha256, 1)
}

fn unsigned() -> Vec<u8> {
    encode_query(&"example.".parse().unwrap(), [4, 2], Query::Axfr)
}

fn signed(signer: &mut Signer) -> Vec<u8> {
    let mut message = unsigned();
    signer.sign(&mut message, NOW_S);
    message
}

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
        let expected = (!is_valid).then_some(Refusal::BadTime);
        assert_eq!(refusal(&request, Some(&key()), now_s), expected, "{now_s}");

        let (mut server, mut replies) = exchange();
        let expected = (!is_valid).then_some(ReplyError::Time);
        assert_eq!(
            replies.check(&signed(&mut server), now_s).err(),
            expected,
            "{now_s}"
        );
        assert_eq!(replies.is_covered(), is_valid);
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

    // Change the first letter of the query name.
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

    let mut extended = message.clone();
    extended.push(0);
    let mut signed_twice = message.clone();
    Signer::request(key()).sign(&mut signed_twice, NOW_S);

    // Change the counts in the header, so that the first TSIG record is in the authority section.
    let mut in_authority = signed_twice.clone();
    in_authority[9] = 1;
    in_authority[11] = 1;

    // The type is followed by the class (2 bytes) and the TTL (4 bytes).
    let type_offset = unsigned().len() + key().name().wire().len();
    let mut other_class = message.clone();
    other_class[type_offset + 3] = 1;
    let mut with_ttl = message;
    with_ttl[type_offset + 7] = 1;
    for malformed in [extended, signed_twice, in_authority, other_class, with_ttl] {
        assert_eq!(find(&malformed).err(), Some(Malformed), "{malformed:?}");
    }
}

#[test]
fn a_reply_needs_an_unbroken_chain_of_signatures() {
    let (mut server, mut replies) = exchange();
    assert!(!replies.is_covered());
    assert_eq!(replies.check(&unsigned(), NOW_S), Err(ReplyError::Unsigned));
    let first = signed(&mut server);
    let second = signed(&mut server);
    let third = signed(&mut server);
    assert_eq!(replies.check(&first, NOW_S), Ok(()));
    assert_eq!(replies.check(&second, NOW_S), Ok(()));
    assert!(replies.is_covered());

    // Up to 99 replies in a row may be unsigned (RFC 8945, 5.3.1).
    for _ in 0..99 {
        assert_eq!(replies.check(&unsigned(), NOW_S), Ok(()));
        assert!(!replies.is_covered());
    }
    assert_eq!(replies.check(&unsigned(), NOW_S), Err(ReplyError::Unsigned));
    // The server's signature does not cover the injected unsigned messages.
    assert_eq!(replies.check(&third, NOW_S), Err(ReplyError::Signature));

    // Leaving out the second reply breaks the chain too.
    let (_, mut replies) = exchange();
    assert_eq!(replies.check(&first, NOW_S), Ok(()));
    assert_eq!(replies.check(&third, NOW_S), Err(ReplyError::Signature));
}

#[test]
fn reply_with_another_key_name_or_an_error_is_rejected() {
    let (mut server, mut replies) = exchange();
    let mut renamed = signed(&mut server);

    // Change the first letter of the key's name.
    renamed[unsigned().len() + 1] = b'x';
    assert_eq!(replies.check(&renamed, NOW_S), Err(ReplyError::Signature));

    let (mut server, mut replies) = exchange();
    let mut refused = unsigned();
    let badtime_code = 18;
    server.sign_with(&mut refused, NOW_S, badtime_code, &[]);
    assert_eq!(
        replies.check(&refused, NOW_S),
        Err(ReplyError::Refused(badtime_code))
    );
}
