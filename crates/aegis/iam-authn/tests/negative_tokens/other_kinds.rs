//! ID token hints, other issuers' tokens and client assertions that fail exactly one check.
//!
//! Each `new_fixture()` has a new random key with the ID `k1`, so a second fixture signs forged tokens.

use iam_authn::assertion::{self, AssertionError, ClientKey};
use iam_authn::federation::{self, verify_vm_token};
use iam_authn::openid::verify_hint;
use iam_authn::token::TokenError;
use serde_json::{Value, json};

use super::{EXPECTED, NOW, claims, new_fixture};

fn header(typ: &str) -> Value {
    json!({"alg": "ES256", "typ": typ, "kid": "k1"})
}

fn with_claim(claims: &Value, name: &str, value: Value) -> Value {
    let mut changed = claims.clone();
    changed[name] = value;
    changed
}

#[test]
fn hint_must_be_an_id_token_of_this_issuer() {
    let fixture = new_fixture();
    let valid_claims =
        json!({"iss": EXPECTED.issuer, "sub": claims().sub, "aud": "wiki", "sid": "s", "auth_time": NOW});
    // A hint is the ID token that a client sends with a logout request. `error` is `None` if it is accepted.
    let error = |token: String| verify_hint(&token, &fixture.keys, &[], EXPECTED.issuer).err();
    assert_eq!(error(fixture.sign_raw(&header("JWT"), &valid_claims)), None);
    let foreign = with_claim(&valid_claims, "iss", json!("https://other.test"));
    assert_eq!(
        error(fixture.sign_raw(&header("JWT"), &foreign)),
        Some(TokenError::Issuer)
    );
    assert_eq!(
        error(fixture.sign_raw(&header("logout+jwt"), &valid_claims)),
        Some(TokenError::Malformed)
    );
    assert_eq!(
        error(new_fixture().sign_raw(&header("JWT"), &valid_claims)),
        Some(TokenError::Signature)
    );
}

#[test]
fn external_token_must_be_unexpired_and_for_this_audience_only() {
    let fixture = new_fixture();
    let keys = [ClientKey::from_jwk(&fixture.public.to_jwk()).unwrap()];
    let valid_claims =
        json!({"iss": EXPECTED.issuer, "sub": "job", "aud": EXPECTED.audience, "exp": NOW + 1});
    for (name, value, expected_error) in [
        ("aud", json!([EXPECTED.audience]), None),
        (
            "aud",
            json!([EXPECTED.audience, "other"]),
            Some(TokenError::Audience),
        ),
        ("aud", json!([]), Some(TokenError::Audience)),
        (
            "iss",
            json!("https://aegis.test.example"),
            Some(TokenError::Issuer),
        ),
        ("exp", json!(NOW), Some(TokenError::Expired)),
        // 60 s of clock skew are tolerated.
        ("nbf", json!(NOW + 60), None),
        ("nbf", json!(NOW + 61), Some(TokenError::Times)),
    ] {
        let claims = with_claim(&valid_claims, name, value);
        let token = fixture.sign_raw(&header("JWT"), &claims);
        assert_eq!(
            federation::verify(&token, &keys, EXPECTED, NOW).err(),
            expected_error,
            "{claims}"
        );
    }
    let forged = new_fixture().sign_raw(&header("JWT"), &valid_claims);
    assert_eq!(
        federation::verify(&forged, &keys, EXPECTED, NOW),
        Err(TokenError::Signature)
    );

    // The cluster's key also signs ID tokens, which must not be accepted as VM tokens.
    for (typ, expected_error) in [("vm+jwt", None), ("JWT", Some(TokenError::Malformed))] {
        let token = fixture.sign_raw(&header(typ), &valid_claims);
        assert_eq!(
            verify_vm_token(&token, &fixture.keys, EXPECTED, NOW).err(),
            expected_error,
            "{typ}"
        );
    }
}

#[test]
fn encryption_jwk_is_not_used_for_verification() {
    let jwk = new_fixture().public.to_jwk();
    assert!(ClientKey::from_jwk(&jwk).is_some());
    assert!(ClientKey::from_jwk(&with_claim(&jwk, "use", json!("enc"))).is_none());
}

#[test]
fn client_assertion_limits_are_enforced() {
    let fixture = new_fixture();
    let keys = [ClientKey::from_jwk(&fixture.public.to_jwk()).unwrap()];
    let valid_claims =
        json!({"iss": "wiki", "sub": "wiki", "aud": EXPECTED.issuer, "exp": NOW + 1, "jti": "1"});
    for (name, value, expected_error) in [
        // The limit is one hour, plus 60 s of clock skew.
        ("exp", json!(NOW + 3660), None),
        ("exp", json!(NOW + 3661), Some(AssertionError::Times)),
        // A `jti` has at most 256 bytes.
        ("jti", json!("1".repeat(256)), None),
        ("jti", json!("1".repeat(257)), Some(AssertionError::Claims)),
        ("aud", json!(["https://other.test"]), Some(AssertionError::Claims)),
    ] {
        let claims = with_claim(&valid_claims, name, value);
        let token = fixture.sign_raw(&header("JWT"), &claims);
        let error = assertion::verify(&token, &keys, "wiki", &[EXPECTED.issuer], NOW).err();
        assert_eq!(error, expected_error, "{claims}");
    }
}
