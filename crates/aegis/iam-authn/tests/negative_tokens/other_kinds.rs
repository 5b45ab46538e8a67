//! ID token hints, other issuers' tokens and client assertions that fail exactly one check.

use iam_authn::assertion::{self, AssertionError, ClientKey};
use iam_authn::federation::{self, verify_of_vm};
use iam_authn::openid::verify_hint;
use iam_authn::token::TokenError;
use serde_json::{Value, json};

use super::{EXPECT, NOW, bench, claims};

fn header(typ: &str) -> Value {
    json!({"alg": "ES256", "typ": typ, "kid": "k1"})
}

fn with(claims: &Value, name: &str, value: Value) -> Value {
    let mut changed = claims.clone();
    changed[name] = value;
    changed
}

#[test]
fn a_hint_is_an_id_token_of_this_issuer() {
    let own = bench();
    let good =
        json!({"iss": EXPECT.issuer, "sub": claims().sub, "aud": "wiki", "sid": "s", "auth_time": NOW});
    let error = |token: String| verify_hint(&token, &own.keys, &[], EXPECT.issuer).err();
    assert_eq!(error(own.signed(&header("JWT"), &good)), None);
    let foreign = with(&good, "iss", json!("https://other.test"));
    assert_eq!(
        error(own.signed(&header("JWT"), &foreign)),
        Some(TokenError::Issuer)
    );
    assert_eq!(
        error(own.signed(&header("logout+jwt"), &good)),
        Some(TokenError::Malformed)
    );
    assert_eq!(
        error(bench().signed(&header("JWT"), &good)),
        Some(TokenError::Signature)
    );
}

#[test]
fn another_issuers_token_is_current_and_for_this_audience_alone() {
    let own = bench();
    let keys = [ClientKey::from_jwk(&own.public.to_jwk()).unwrap()];
    let good = json!({"iss": EXPECT.issuer, "sub": "job", "aud": EXPECT.audience, "exp": NOW + 1});
    for (name, value, expected) in [
        ("aud", json!([EXPECT.audience]), None),
        (
            "aud",
            json!([EXPECT.audience, "other"]),
            Some(TokenError::Audience),
        ),
        ("aud", json!([]), Some(TokenError::Audience)),
        (
            "iss",
            json!("https://aegis.test.example"),
            Some(TokenError::Issuer),
        ),
        ("exp", json!(NOW), Some(TokenError::Expired)),
        ("nbf", json!(NOW + 60), None),
        ("nbf", json!(NOW + 61), Some(TokenError::Times)),
    ] {
        let claims = with(&good, name, value);
        let token = own.signed(&header("JWT"), &claims);
        assert_eq!(
            federation::verify(&token, &keys, EXPECT, NOW).err(),
            expected,
            "{claims}"
        );
    }
    let forged = bench().signed(&header("JWT"), &good);
    assert_eq!(
        federation::verify(&forged, &keys, EXPECT, NOW),
        Err(TokenError::Signature)
    );

    // The cluster's key also signs ID tokens, which must not be accepted as VM tokens.
    for (typ, expected) in [("vm+jwt", None), ("JWT", Some(TokenError::Malformed))] {
        let token = own.signed(&header(typ), &good);
        assert_eq!(
            verify_of_vm(&token, &own.keys, EXPECT, NOW).err(),
            expected,
            "{typ}"
        );
    }
}

#[test]
fn a_published_key_for_encryption_verifies_nothing() {
    let jwk = bench().public.to_jwk();
    assert!(ClientKey::from_jwk(&jwk).is_some());
    assert!(ClientKey::from_jwk(&with(&jwk, "use", json!("enc"))).is_none());
}

#[test]
fn a_client_assertion_stays_within_its_limits() {
    let own = bench();
    let keys = [ClientKey::from_jwk(&own.public.to_jwk()).unwrap()];
    let good = json!({"iss": "wiki", "sub": "wiki", "aud": EXPECT.issuer, "exp": NOW + 1, "jti": "1"});
    for (name, value, expected) in [
        ("exp", json!(NOW + 3660), None),
        ("exp", json!(NOW + 3661), Some(AssertionError::Times)),
        ("jti", json!("1".repeat(256)), None),
        ("jti", json!("1".repeat(257)), Some(AssertionError::Claims)),
        ("aud", json!(["https://other.test"]), Some(AssertionError::Claims)),
    ] {
        let claims = with(&good, name, value);
        let token = own.signed(&header("JWT"), &claims);
        let error = assertion::verify(&token, &keys, "wiki", &[EXPECT.issuer], NOW).err();
        assert_eq!(error, expected, "{claims}");
    }
}
