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

/// A test vector: one registration, and one sign-in (an *assertion*) with the registered passkey. All values
/// are in hexadecimal.
struct Vector {
    /// The client data and the authenticator data.
    registration: [&'static str; 2],
    /// The client data, the authenticator data and the signature.
    assertion: [&'static str; 3],
}

/// The signature counter in every vector.
const VECTOR_COUNTER: u32 = 0;
/// The SHA-256 hash of the relying party ID `example.org`.
const RP_ID_HASH: &str = "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b5";

/// Sections 16.2 (ES256) and 16.11 (Ed25519). All are for `example.org`.
static VECTORS: [Vector; 2] = [
    Vector {
        registration: [
            "7b2274797065223a22776562617574686e2e637265617465222c226368616c6c656e6765223a22414d4d507434557878475453746e63647134313759447742466938767049612d7077386f4f755657345441222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73652c22657874726144617461223a22636c69656e74446174614a534f4e206d617920626520657874656e6465642077697468206164646974696f6e616c206669656c647320696e20746865206675747572652c207375636820617320746869733a20426b5165446a646354427258426941774a544c453551227d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b559000000008446ccb9ab1db374750b2367ff6f3a1f0020f91f391db4c9b2fde0ea70189cba3fb63f579ba6122b33ad94ff3ec330084be4a5010203262001215820afefa16f97ca9b2d23eb86ccb64098d20db90856062eb249c33a9b672f26df61225820930a56b87a2fca66334b03458abf879717c12cc68ed73290af2e2664796b9220",
        ],
        assertion: [
            "7b2274797065223a22776562617574686e2e676574222c226368616c6c656e6765223a224f63446e55685158756c5455506f334a5558543049393770767a7a59425039745a63685879617630314167222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73657d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b51900000000",
            "3046022100f50a4e2e4409249c4a853ba361282f09841df4dd4547a13a87780218deffcd380221008480ac0f0b93538174f575bf11a1dd5d78c6e486013f937295ea13653e331e87",
        ],
    },
    Vector {
        registration: [
            "7b2274797065223a22776562617574686e2e637265617465222c226368616c6c656e6765223a22714b763532723347734e396a526d733576616e6f6f306f303459557a656c6e7878586d5a426e6254733730222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73652c22657874726144617461223a22636c69656e74446174614a534f4e206d617920626520657874656e6465642077697468206164646974696f6e616c206669656c647320696e20746865206675747572652c207375636820617320746869733a20425f44543567375a445f2d394f544c59583549764551227d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b54100000000d5aa33581e8ca478e20fe713f5d32ff20020ce9f840ed96599580cd140fbc7bb3230633f50f61041aff73308ae71caa8a2bda401010327200621582044e06ddd331c36a8dc667bab52bcae63486c916aa5e339e6acebaa84934bf832",
        ],
        assertion: [
            "7b2274797065223a22776562617574686e2e676574222c226368616c6c656e6765223a2269566c583442786a4f6d6d44534b4c596f7870557439736e364d48454f7943413135726947514a6e763949222c226f726967696e223a2268747470733a2f2f6578616d706c652e6f7267222c2263726f73734f726967696e223a66616c73657d",
            "bfabc37432958b063360d3ad6461c9c4735ae7f8edd46592a5e0f01452b2e4b50100000000",
            "f5c59c7e46c34f6f8cc197101ddf9934fa2595f68eb1913a637e8419eb9ba4cfdfc48f85393bc0d40b011f0d6fecb097d6607525713223a0dc0d453993dae00b",
        ],
    },
];

fn from_hex(text: &str) -> Vec<u8> {
    let byte_at = |offset: usize| u8::from_str_radix(&text[offset..offset + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte_at).collect()
}

fn challenge_in(client_data: &[u8]) -> String {
    let data: serde_json::Value = serde_json::from_slice(client_data).unwrap();
    data["challenge"].as_str().unwrap().to_owned()
}

fn expectation_for(challenge: &str) -> Expectation<'_> {
    Expectation {
        origin: "https://example.org",
        rp_id: "example.org",
        challenge,
        user_verified: false,
    }
}

fn register_vector(vector: &Vector) -> NewPasskey {
    let [client_data, auth_data] = vector.registration.map(from_hex);
    register(
        &expectation_for(&challenge_in(&client_data)),
        &client_data,
        &auth_data,
    )
    .unwrap()
}

#[test]
fn spec_vectors_verify_and_any_modified_byte_fails() {
    for (number, vector) in VECTORS.iter().enumerate() {
        let passkey = register_vector(vector);
        let credential_id = URL_SAFE_NO_PAD.decode(&passkey.id).unwrap();
        assert_eq!(credential_id.len(), 32);
        let [client_data, auth_data, signature] = vector.assertion.map(from_hex);
        let challenge = challenge_in(&client_data);
        let check = |client_data: &[u8], auth_data: &[u8], signature: &[u8]| {
            verify(
                &expectation_for(&challenge),
                &passkey.key,
                passkey.counter,
                client_data,
                auth_data,
                signature,
            )
        };
        assert_eq!(check(&client_data, &auth_data, &signature), Ok(VECTOR_COUNTER));

        // Flip one bit of each byte of the client data, the authenticator data and the signature.
        let original = [&client_data, &auth_data, &signature];
        for part in 0..3 {
            for offset in 0..original[part].len() {
                let mut modified = original.map(Clone::clone);
                modified[part][offset] ^= 1;
                let [client_data, auth_data, signature] = modified;
                assert!(
                    check(&client_data, &auth_data, &signature).is_err(),
                    "byte {offset} of part {part}"
                );
            }
        }

        // Another passkey's public key must not verify the signature.
        let other_vector = &VECTORS[(number + 1) % VECTORS.len()];
        let other = register_vector(other_vector);
        let result = verify(
            &expectation_for(&challenge),
            &other.key,
            VECTOR_COUNTER,
            &client_data,
            &auth_data,
            &signature,
        );
        assert_eq!(result, Err(PasskeyError::Signature));
    }
}

/// The RS256 vector of section 16.10 is too long to include, so this test generates a key in the same format.
#[test]
fn rsa_keys_as_used_by_windows_are_accepted() {
    use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair};
    const MODULUS_BYTES: usize = 2048 / 8;
    const CHALLENGE: &str = "AAAA";
    const REGISTRATION_COUNTER: u32 = 7;
    const SIGN_IN_COUNTER: u32 = 8;
    // The flags of the authenticator data.
    const USER_PRESENT: u8 = 0x01;
    const USER_VERIFIED: u8 = 0x04;
    const HAS_CREDENTIAL_DATA: u8 = 0x40;

    let pair = RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
    // In the DER encoding (RFC 8017 appendix A.1.1), the modulus follows two four-byte headers and a zero
    // byte.
    let modulus_offset = 4 + 4 + 1;
    let modulus = &pair.public_key().as_ref()[modulus_offset..modulus_offset + MODULUS_BYTES];
    let client_data_json = |kind: &str| {
        format!(r#"{{"type":"{kind}","challenge":"{CHALLENGE}","origin":"https://example.org"}}"#)
    };
    let registration_client_data = client_data_json("webauthn.create");
    let sign_in_client_data = client_data_json("webauthn.get");

    // Register the key.
    let cose_key = [
        from_hex("a4"),       // A CBOR map with four entries.
        from_hex("0103"),     // kty: RSA.
        from_hex("03390100"), // alg: RS256.
        from_hex("20590100"), // n: the 256 bytes that follow.
        modulus.to_vec(),
        from_hex("2143010001"), // e: 65537.
    ]
    .concat();
    let registration_auth_data = [
        from_hex(RP_ID_HASH),
        vec![USER_PRESENT | USER_VERIFIED | HAS_CREDENTIAL_DATA],
        REGISTRATION_COUNTER.to_be_bytes().to_vec(),
        vec![0; 16],        // The AAGUID, which identifies the authenticator's model.
        from_hex("0001aa"), // A credential ID of one byte, 0xaa.
        cose_key,
    ]
    .concat();
    let passkey = register(
        &expectation_for(CHALLENGE),
        registration_client_data.as_bytes(),
        &registration_auth_data,
    )
    .unwrap();
    // The credential ID 0xaa in base64url.
    assert_eq!(passkey.id.as_str(), "qg");
    assert_eq!(passkey.counter, REGISTRATION_COUNTER);

    // Sign in. The response is accepted only while its counter is above the stored one.
    let auth_data = [
        from_hex(RP_ID_HASH),
        vec![USER_PRESENT | USER_VERIFIED],
        SIGN_IN_COUNTER.to_be_bytes().to_vec(),
    ]
    .concat();
    let message = [
        auth_data.as_slice(),
        Sha256::digest(&sign_in_client_data).as_slice(),
    ]
    .concat();
    let mut signature = vec![0; MODULUS_BYTES];
    let random = aws_lc_rs::rand::SystemRandom::new();
    pair.sign(&RSA_PKCS1_SHA256, &random, &message, &mut signature)
        .unwrap();
    let check = |stored_counter| {
        verify(
            &expectation_for(CHALLENGE),
            &passkey.key,
            stored_counter,
            sign_in_client_data.as_bytes(),
            &auth_data,
            &signature,
        )
    };
    assert_eq!(check(REGISTRATION_COUNTER), Ok(SIGN_IN_COUNTER));
    assert_eq!(check(SIGN_IN_COUNTER), Err(PasskeyError::CounterNotIncreased));
}

#[test]
fn wrong_origin_rp_id_challenge_or_unverified_user_is_rejected() {
    let [client_data, auth_data, signature] = VECTORS[0].assertion.map(from_hex);
    let challenge = challenge_in(&client_data);
    let passkey = register_vector(&VECTORS[0]);
    let good = expectation_for(&challenge);
    let check = |expectation: Expectation<'_>, stored_counter| {
        verify(
            &expectation,
            &passkey.key,
            stored_counter,
            &client_data,
            &auth_data,
            &signature,
        )
    };
    for (expectation, error) in [
        (
            Expectation {
                origin: "https://evil.test",
                ..good
            },
            PasskeyError::WrongContext,
        ),
        (
            Expectation {
                rp_id: "evil.test",
                ..good
            },
            PasskeyError::WrongContext,
        ),
        (
            Expectation {
                challenge: "AAAA",
                ..good
            },
            PasskeyError::WrongContext,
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
        assert_eq!(check(expectation, VECTOR_COUNTER), Err(error), "{expectation:?}");
    }
    assert_eq!(
        check(good, VECTOR_COUNTER + 1),
        Err(PasskeyError::CounterNotIncreased),
        "the counter went backwards"
    );

    // An assertion must not be accepted as a registration.
    assert_eq!(
        register(&good, &client_data, &auth_data),
        Err(PasskeyError::WrongContext)
    );

    // A response from a cross-origin frame is rejected.
    let framed = String::from_utf8(client_data.clone()).unwrap();
    let framed = framed.replace("\"crossOrigin\":false", "\"crossOrigin\":true");
    let framed_result = verify(
        &good,
        &passkey.key,
        VECTOR_COUNTER,
        framed.as_bytes(),
        &auth_data,
        &signature,
    );
    assert_eq!(framed_result, Err(PasskeyError::WrongContext));
}

#[test]
fn truncated_registration_or_unsupported_key_is_rejected() {
    let [client_data, auth_data] = VECTORS[0].registration.map(from_hex);
    let challenge = challenge_in(&client_data);
    // Every truncation of the authenticator data is rejected.
    for length in 0..auth_data.len() {
        assert!(
            register(&expectation_for(&challenge), &client_data, &auth_data[..length]).is_err(),
            "{length}"
        );
    }
    assert!(auth_data.starts_with(&from_hex(RP_ID_HASH)));

    // Change the COSE key's curve from P-256 to the unsupported P-384. The key is the last part of the
    // authenticator data. In the key, the curve follows the map header, `kty`, `alg` and its own label.
    const CURVE_P256: u8 = 1;
    const CURVE_P384: u8 = 2;
    let cose_key_len = 77;
    let curve_offset_in_key = 6;
    let curve_offset = auth_data.len() - cose_key_len + curve_offset_in_key;
    let mut with_p384_key = auth_data.clone();
    assert_eq!(with_p384_key[curve_offset], CURVE_P256);
    with_p384_key[curve_offset] = CURVE_P384;
    assert_eq!(
        register(&expectation_for(&challenge), &client_data, &with_p384_key),
        Err(PasskeyError::Key)
    );

    // Bytes that follow the key, here an empty CBOR map, must not become part of the key.
    let longer = [auth_data.as_slice(), b"\xa0"].concat();
    assert_eq!(
        register(&expectation_for(&challenge), &client_data, &longer),
        register(&expectation_for(&challenge), &client_data, &auth_data)
    );
}
