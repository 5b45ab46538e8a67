//! Passkey tests: the test vectors of Web Authentication Level 3, section 16, and responses that must be
//! rejected.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use iam_authn::passkey::{Expectation, NewPasskey, PasskeyError, register, verify};
use sha2::{Digest as _, Sha256};

/// A test vector in hexadecimal. Both arrays hold the client data and the authenticator data; the second adds
/// the signature.
struct Vector {
    made: [&'static str; 2],
    shown: [&'static str; 3],
}

const HOST: &str = "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b5";

/// Sections 16.2 (ES256) and 16.11 (Ed25519). All are for `example.org`.
static VECTORS: [Vector; 2] = [
    Vector {
        made: [
            "7b2274797065223a22776562617574686e2e637265617465222c226368616c6c656e6765223a22414d4d507434557878475453746e63647134313759447742466938767049612d7077386f4f755657345441222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73652c22657874726144617461223a22636c69656e74446174614a534f4e206d617920626520657874656e6465642077697468206164646974696f6e616c206669656c647320696e20746865206675747572652c207375636820617320746869733a20426b5165446a646354427258426941774a544c453551227d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b559000000008446ccb9ab1db374750b2367ff6f3a1f0020f91f391db4c9b2fde0ea70189cba3fb63f579ba6122b33ad94ff3ec330084be4a5010203262001215820afefa16f97ca9b2d23eb86ccb64098d20db90856062eb249c33a9b672f26df61225820930a56b87a2fca66334b03458abf879717c12cc68ed73290af2e2664796b9220",
        ],
        shown: [
            "7b2274797065223a22776562617574686e2e676574222c226368616c6c656e6765223a224f63446e55685158756c5455506f334a5558543049393770767a7a59425039745a63685879617630314167222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73657d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b51900000000",
            "3046022100f50a4e2e4409249c4a853ba361282f09841df4dd4547a13a87780218deffcd380221008480ac0f0b93538174f575bf11a1dd5d78c6e486013f937295ea13653e331e87",
        ],
    },
    Vector {
        made: [
            "7b2274797065223a22776562617574686e2e637265617465222c226368616c6c656e6765223a22714b763532723347734e396a526d733576616e6f6f306f303459557a656c6e7878586d5a426e6254733730222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73652c22657874726144617461223a22636c69656e74446174614a534f4e206d617920626520657874656e6465642077697468206164646974696f6e616c206669656c647320696e20746865206675747572652c207375636820617320746869733a20425f44543567375a445f2d394f544c59583549764551227d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b54100000000d5aa33581e8ca478e20fe713f5d32ff20020ce9f840ed96599580cd140fbc7bb3230633f50f61041aff73308ae71caa8a2bda401010327200621582044e06ddd331c36a8dc667bab52bcae63486c916aa5e339e6acebaa84934bf832",
        ],
        shown: [
            "7b2274797065223a22776562617574686e2e676574222c226368616c6c656e6765223a2269566c583442786a4f6d6d44534b4c596f7870557439736e364d48454f7943413135726947514a6e763949222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73657d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b50100000000",
            "f5c59c7e46c34f6f8cc197101ddf9934fa2595f68eb1913a637e8419eb9ba4cfdfc48f85393bc0d40b011f0d6fecb097d6607525713223a0dc0d453993dae00b",
        ],
    },
];

fn hex(text: &str) -> Vec<u8> {
    let digit = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(digit).collect()
}

fn challenge(client_data: &[u8]) -> String {
    let data: serde_json::Value = serde_json::from_slice(client_data).unwrap();
    data["challenge"].as_str().unwrap().to_owned()
}

fn expect(challenge: &str) -> Expectation<'_> {
    Expectation {
        origin: "https://example.org",
        rp_id: "example.org",
        challenge,
        user_verified: false,
    }
}

fn made(vector: &Vector) -> NewPasskey {
    let [client, device] = vector.made.map(hex);
    register(&expect(&challenge(&client)), &client, &device).unwrap()
}

#[test]
fn the_specifications_vectors_pass_and_no_changed_byte_does() {
    for (number, vector) in VECTORS.iter().enumerate() {
        let new = made(vector);
        assert_eq!(URL_SAFE_NO_PAD.decode(&new.id).unwrap().len(), 32);
        let [client, device, signature] = vector.shown.map(hex);
        let challenge = challenge(&client);
        let check = |client: &[u8], device: &[u8], signature: &[u8]| {
            verify(
                &expect(&challenge),
                &new.key,
                new.counter,
                client,
                device,
                signature,
            )
        };
        assert_eq!(check(&client, &device, &signature), Ok(0));
        for part in 0..3 {
            let parts = [&client, &device, &signature];
            for at in 0..parts[part].len() {
                let mut parts = parts.map(Clone::clone);
                parts[part][at] ^= 1;
                assert!(
                    check(&parts[0], &parts[1], &parts[2]).is_err(),
                    "byte {at} of part {part}"
                );
            }
        }
        // Another passkey's public key must not verify the signature.
        let other = made(&VECTORS[1 - number]);
        let stolen = verify(&expect(&challenge), &other.key, 0, &client, &device, &signature);
        assert_eq!(stolen, Err(PasskeyError::Signature));
    }
}

/// The RS256 vector of section 16.10 is too long to include, so this test generates a key in the same format.
#[test]
fn windows_keys_of_rsa_pass_too() {
    use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair};
    let pair = RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
    // In the DER encoding (RFC 8017 appendix A.1.1), the modulus follows two headers and a zero byte, and
    // precedes the exponent.
    let n = &pair.public_key().as_ref()[9..265];
    let named =
        |kind: &str| format!(r#"{{"type":"{kind}","challenge":"AAAA","origin":"https://example.org"}}"#);
    let made = named("webauthn.create");
    let shown = named("webauthn.get");
    let head = [hex(HOST), hex("4500000007"), vec![0; 16], hex("0001aa")].concat();
    let key = [hex("a401030339010020590100"), n.to_vec(), hex("2143010001")].concat();
    let new = register(&expect("AAAA"), made.as_bytes(), &[head, key].concat()).unwrap();
    assert_eq!((new.id.as_str(), new.counter), ("qg", 7));
    let device = [hex(HOST), hex("0500000008")].concat();
    let message = [device.as_slice(), Sha256::digest(&shown).as_slice()].concat();
    let mut signature = vec![0; 256];
    let random = aws_lc_rs::rand::SystemRandom::new();
    pair.sign(&RSA_PKCS1_SHA256, &random, &message, &mut signature)
        .unwrap();
    let check = |counter| {
        verify(
            &expect("AAAA"),
            &new.key,
            counter,
            shown.as_bytes(),
            &device,
            &signature,
        )
    };
    assert_eq!((check(7), check(8)), (Ok(8), Err(PasskeyError::Copied)));
}

#[test]
fn another_page_host_request_or_an_absent_person_does_not_pass() {
    let [client, device, signature] = VECTORS[0].shown.map(hex);
    let challenge = challenge(&client);
    let new = made(&VECTORS[0]);
    let good = expect(&challenge);
    let check =
        |expect: Expectation<'_>, counter| verify(&expect, &new.key, counter, &client, &device, &signature);
    for (expect, error) in [
        (
            Expectation {
                origin: "https://evil.test",
                ..good
            },
            PasskeyError::Elsewhere,
        ),
        (
            Expectation {
                rp_id: "evil.test",
                ..good
            },
            PasskeyError::Elsewhere,
        ),
        (
            Expectation {
                challenge: "AAAA",
                ..good
            },
            PasskeyError::Elsewhere,
        ),
        // The vector's authenticator did not verify the user.
        (
            Expectation {
                user_verified: true,
                ..good
            },
            PasskeyError::Unverified,
        ),
    ] {
        assert_eq!(check(expect, 0), Err(error), "{expect:?}");
    }
    assert_eq!(
        check(good, 1),
        Err(PasskeyError::Copied),
        "the counter went backwards"
    );
    // An assertion must not be accepted as a registration.
    assert_eq!(register(&good, &client, &device), Err(PasskeyError::Elsewhere));
    // A response from a cross-origin frame is rejected.
    let framed = String::from_utf8(client.clone()).unwrap();
    let framed = framed.replace("\"crossOrigin\":false", "\"crossOrigin\":true");
    let inside = verify(&good, &new.key, 0, framed.as_bytes(), &device, &signature);
    assert_eq!(inside, Err(PasskeyError::Elsewhere));
}

#[test]
fn a_registration_that_is_cut_off_or_of_another_kind_of_key_is_refused() {
    let [client, device] = VECTORS[0].made.map(hex);
    let challenge = challenge(&client);
    for length in 0..device.len() {
        assert!(
            register(&expect(&challenge), &client, &device[..length]).is_err(),
            "{length}"
        );
    }
    assert!(device.starts_with(&hex(HOST)));
    // Change the COSE key's curve identifier from P-256 to P-384.
    let at = device.len() - 77 + 6;
    let mut other = device.clone();
    assert_eq!(other[at], 1);
    other[at] = 2;
    assert_eq!(
        register(&expect(&challenge), &client, &other),
        Err(PasskeyError::Key)
    );
    // Bytes that follow the key must not become part of it.
    let longer = [device.as_slice(), b"\xa0"].concat();
    assert_eq!(
        register(&expect(&challenge), &client, &longer),
        register(&expect(&challenge), &client, &device)
    );
}
