//! Checks that every known way of forging an access token is rejected.

mod other_kinds;

use hearth_types::PrincipalId;
use iam_authn::federation::{VmClaims, sign_for_vm, verify_vm_token};
use iam_authn::openid::{AppClaims, ResourceClaims, Signer, sign_access, verify_access};
use iam_authn::token::{AccessClaims, Expectation, KeySet, PublicKey, SigningKey, TokenError, sign, verify};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::{KeyPair, PublicKeyData};
use serde_json::{Value, json};

const NOW: u64 = 1_800_000_000;
const EXPIRY: u64 = NOW + 300;
const EXPECTED: Expectation<'static> = Expectation {
    issuer: "https://aegis.test",
    audience: "hearth",
};

/// A cluster's signing key with the ID `k1`, in each form that the tests need.
struct Fixture {
    pair: KeyPair,
    key: SigningKey,
    /// The verifier's trusted keys, which are just this key.
    keys: KeySet,
    public: PublicKey,
}

fn new_fixture() -> Fixture {
    let pair = KeyPair::generate().unwrap();
    let public = PublicKey::from_point("k1", pair.der_bytes()).unwrap();
    let mut keys = KeySet::default();
    keys.insert(public.clone()).unwrap();
    let key = SigningKey::from_pkcs8_der("k1", &pair.serialize_der());
    Fixture {
        pair,
        key,
        keys,
        public,
    }
}

/// The claims of a valid access token.
fn claims() -> AccessClaims {
    AccessClaims {
        iss: EXPECTED.issuer.to_owned(),
        sub: "0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d"
            .parse::<PrincipalId>()
            .unwrap(),
        aud: EXPECTED.audience.to_owned(),
        exp: EXPIRY,
        iat: NOW,
        jti: "t1".to_owned(),
        client_id: "hearth-cli".to_owned(),
        epoch: 1,
        scope: None,
        mfa_at: None,
    }
}

fn claims_json() -> Value {
    serde_json::to_value(claims()).unwrap()
}

fn b64(bytes: &[u8]) -> String {
    use base64::Engine as _;
    base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes)
}

impl Fixture {
    fn check(&self, token: &str) -> Result<AccessClaims, TokenError> {
        verify(token, &self.keys, EXPECTED, NOW)
    }

    /// Signs an arbitrary header and claims with the trusted key.
    fn sign_raw(&self, header: &Value, claims: &Value) -> String {
        self.sign_text(&header.to_string(), &claims.to_string())
    }

    /// Like [`Self::sign_raw`], for JSON that a [`Value`] cannot represent.
    fn sign_text(&self, header: &str, claims: &str) -> String {
        let message = format!("{}.{}", b64(header.as_bytes()), b64(claims.as_bytes()));
        let key = EncodingKey::from_ec_der(&self.pair.serialize_der());
        let signature = jsonwebtoken::crypto::sign(message.as_bytes(), &key, Algorithm::ES256).unwrap();
        format!("{message}.{signature}")
    }
}

/// The header of a valid access token.
fn header() -> Value {
    json!({"alg": "ES256", "typ": "at+jwt", "kid": "k1"})
}

#[test]
fn valid_token_is_accepted() {
    let fixture = new_fixture();
    let token = sign(&claims(), &fixture.key).unwrap();
    assert_eq!(fixture.check(&token), Ok(claims()));
    // The tests below forge their tokens with `sign_raw`, so that must also give a valid token.
    let raw_token = fixture.sign_raw(&header(), &claims_json());
    assert_eq!(fixture.check(&raw_token), Ok(claims()));
}

#[test]
fn algorithms_other_than_es256_are_rejected() {
    let fixture = new_fixture();
    let body = claims_json();
    for alg in [
        "none", "None", "NONE", "", "HS256", "RS256", "ES384", "EdDSA", "es256",
    ] {
        let token = fixture.sign_raw(&json!({"alg": alg, "typ": "at+jwt", "kid": "k1"}), &body);
        assert_eq!(fixture.check(&token), Err(TokenError::Malformed), "{alg}");
        let (message, _signature) = token.rsplit_once('.').unwrap();
        let unsigned = format!("{message}.");
        assert!(fixture.check(&unsigned).is_err(), "{alg} without a signature");
    }
    let without_alg = fixture.sign_raw(&json!({"typ": "at+jwt", "kid": "k1"}), &body);
    assert_eq!(fixture.check(&without_alg), Err(TokenError::Malformed));
}

#[test]
fn hmac_with_the_public_key_as_secret_is_rejected() {
    let fixture = new_fixture();
    for secret in [
        fixture.pair.public_key_pem().into_bytes(),
        fixture.pair.der_bytes().to_vec(),
        fixture.public.x.clone().into_bytes(),
    ] {
        let mut header = Header::new(Algorithm::HS256);
        header.typ = Some("at+jwt".to_owned());
        header.kid = Some("k1".to_owned());
        let token = jsonwebtoken::encode(&header, &claims(), &EncodingKey::from_secret(&secret)).unwrap();
        assert_eq!(fixture.check(&token), Err(TokenError::Malformed));
        // Put the same HMAC signature under a header that claims ES256.
        let (_, payload_and_signature) = token.split_once('.').unwrap();
        let es256_header = json!({"alg": "ES256", "typ": "at+jwt", "kid": "k1"}).to_string();
        let forged = format!("{}.{payload_and_signature}", b64(es256_header.as_bytes()));
        assert!(fixture.check(&forged).is_err());
    }
}

#[test]
fn token_cannot_embed_or_link_to_its_own_key() {
    let fixture = new_fixture();
    let body = claims_json();
    let other = KeyPair::generate().unwrap();
    let attacker_jwk = PublicKey::from_point("k1", other.der_bytes()).unwrap().to_jwk();
    for (member, value) in [
        ("jwk", attacker_jwk),
        ("jku", json!("https://evil.test/jwks")),
        ("x5u", json!("https://evil.test/chain")),
        ("x5c", json!(["AAAA"])),
        ("crit", json!(["b64"])),
        ("b64", json!(false)),
        ("cty", json!("JWT")),
    ] {
        let mut header = header();
        header[member] = value;
        assert_eq!(
            fixture.check(&fixture.sign_raw(&header, &body)),
            Err(TokenError::Malformed),
            "{member}"
        );
    }

    // The key ID must match exactly.
    for kid in ["k2", "", "../../dev/null", "k1\u{0}", "K1", "' or 1=1"] {
        let token = fixture.sign_raw(&json!({"alg": "ES256", "typ": "at+jwt", "kid": kid}), &body);
        assert_eq!(fixture.check(&token), Err(TokenError::UnknownKey), "{kid:?}");
    }

    // The right key ID on a token that another key has signed.
    let foreign = SigningKey::from_pkcs8_der("k1", &other.serialize_der());
    assert_eq!(
        fixture.check(&sign(&claims(), &foreign).unwrap()),
        Err(TokenError::Signature)
    );
}

#[test]
fn other_types_of_token_are_refused() {
    let fixture = new_fixture();
    let body = claims_json();
    for typ in [
        "JWT",
        "jwt",
        "id_token",
        "logout+jwt",
        "AT+JWT",
        "application/at+jwt",
        "",
    ] {
        let token = fixture.sign_raw(&json!({"alg": "ES256", "typ": typ, "kid": "k1"}), &body);
        assert_eq!(fixture.check(&token), Err(TokenError::Malformed), "{typ}");
    }
    let without_typ = fixture.sign_raw(&json!({"alg": "ES256", "kid": "k1"}), &body);
    assert!(fixture.check(&without_typ).is_err());
}

/// Changes the claims of a valid token.
type Edit = fn(&mut Value);

#[test]
fn wrong_claims_are_refused() {
    let fixture = new_fixture();
    let cases: [(&str, Edit, TokenError); 12] = [
        (
            "issuer",
            |body| body["iss"] = json!("https://aegis.test/"),
            TokenError::Issuer,
        ),
        (
            "audience",
            |body| body["aud"] = json!("other"),
            TokenError::Audience,
        ),
        (
            "audience list",
            |body| body["aud"] = json!(["hearth", "other"]),
            TokenError::Malformed,
        ),
        ("expired", |body| body["exp"] = json!(NOW), TokenError::Expired),
        (
            "long expired",
            |body| {
                body["exp"] = json!(NOW - 1000);
                body["iat"] = json!(NOW - 1300);
            },
            TokenError::Expired,
        ),
        (
            "text for exp",
            |body| body["exp"] = json!(EXPIRY.to_string()),
            TokenError::Malformed,
        ),
        (
            "negative exp",
            |body| body["exp"] = json!(-1),
            TokenError::Malformed,
        ),
        (
            "fraction",
            |body| body["exp"] = json!(1.9e9),
            TokenError::Malformed,
        ),
        (
            "lifetime too long",
            |body| body["exp"] = json!(NOW + 3600),
            TokenError::Times,
        ),
        (
            "from the future",
            |body| {
                body["iat"] = json!(NOW + 100);
                body["exp"] = json!(NOW + 200);
            },
            TokenError::Times,
        ),
        (
            "expires before it is issued",
            |body| body["iat"] = json!(NOW + 400),
            TokenError::Times,
        ),
        (
            "sub is not an ID",
            |body| body["sub"] = json!("admin"),
            TokenError::Malformed,
        ),
    ];
    for (name, edit, expected) in cases {
        let mut body = claims_json();
        edit(&mut body);
        assert_eq!(
            fixture.check(&fixture.sign_raw(&header(), &body)),
            Err(expected),
            "{name}"
        );
    }
    assert_missing_claims_are_refused(&fixture);
}

fn assert_missing_claims_are_refused(fixture: &Fixture) {
    for name in ["exp", "aud", "iss", "epoch", "iat"] {
        let mut body = claims_json();
        body.as_object_mut().unwrap().remove(name);
        assert_eq!(
            fixture.check(&fixture.sign_raw(&header(), &body)),
            Err(TokenError::Malformed),
            "no {name}"
        );
    }
}

#[test]
fn duplicate_members_are_refused() {
    let fixture = new_fixture();
    // Insert a second `sub`, with another ID, after the opening brace of the claims.
    let valid_body = serde_json::to_string(&claims()).unwrap();
    let body = valid_body.replacen('{', r#"{"sub":"0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2e","#, 1);
    let token = fixture.sign_text(&header().to_string(), &body);
    assert_eq!(fixture.check(&token), Err(TokenError::Malformed));
}

#[test]
fn tampering_is_detected_at_every_byte() {
    let fixture = new_fixture();
    let token = sign(&claims(), &fixture.key).unwrap();
    for index in 0..token.len() {
        let mut bytes = token.clone().into_bytes();
        bytes[index] = if bytes[index] == b'A' { b'B' } else { b'A' };
        let forged = String::from_utf8(bytes).unwrap();
        // The last base64url character of a part can have unused bits. If a change there is accepted, the
        // claims must be unchanged.
        if let Ok(accepted_claims) = fixture.check(&forged) {
            assert_eq!(accepted_claims, claims(), "byte {index} changed the claims");
        }
    }
    for bad in [
        "",
        ".",
        "..",
        "...",
        "a.b",
        "a.b.c",
        "a.b.c.d",
        &format!("{token}."),
        &format!(" {token}"),
        &format!("{token} "),
        &"x".repeat(5000),
    ] {
        assert!(fixture.check(bad).is_err(), "{bad:?}");
    }
}

#[test]
fn removing_a_key_invalidates_its_tokens() {
    let mut fixture = new_fixture();
    let token = sign(&claims(), &fixture.key).unwrap();
    fixture.keys.remove("k1");
    assert_eq!(fixture.check(&token), Err(TokenError::UnknownKey));
}

#[test]
fn signing_rejects_an_excessive_lifetime() {
    let fixture = new_fixture();
    let mut claims = claims();
    // The maximum lifetime is 600 s.
    claims.exp = claims.iat + 601;
    assert_eq!(sign(&claims, &fixture.key), Err(TokenError::Times));
}

#[test]
fn oauth_access_token_checks_expiry_issuer_and_audience() {
    let fixture = new_fixture();
    let good = AppClaims {
        iss: EXPECTED.issuer.to_owned(),
        sub: claims().sub,
        aud: EXPECTED.issuer.to_owned(),
        exp: EXPIRY,
        iat: NOW,
        jti: "t1".to_owned(),
        client_id: "wiki".to_owned(),
        scope: "openid".to_owned(),
        epoch: 1,
        chain: "c1".to_owned(),
    };
    let verification_error = |claims: &AppClaims, now_s| {
        let token = sign_access(claims, &fixture.key).unwrap();
        verify_access(&token, &fixture.keys, EXPECTED.issuer, now_s).err()
    };
    assert_eq!(verification_error(&good, EXPIRY - 1), None);
    assert_eq!(verification_error(&good, EXPIRY), Some(TokenError::Expired));
    let mut other_issuer = good.clone();
    other_issuer.iss = "https://other.test".to_owned();
    assert_eq!(verification_error(&other_issuer, NOW), Some(TokenError::Issuer));
    let mut other_audience = good.clone();
    other_audience.aud = "hearth".to_owned();
    assert_eq!(
        verification_error(&other_audience, NOW),
        Some(TokenError::Audience)
    );

    // Tokens for an application's API are also checked for expiry and issuer.
    let token = ResourceClaims::from(good)
        .sign(Signer::Es256(&fixture.key))
        .unwrap();
    let is_valid =
        |issuer, now_s| ResourceClaims::verify(&token, &fixture.keys, &[], issuer, now_s).is_some();
    assert!(is_valid(EXPECTED.issuer, EXPIRY - 1));
    assert!(!is_valid(EXPECTED.issuer, EXPIRY));
    assert!(!is_valid("https://other.test", NOW));
}

#[test]
fn vm_token_checks_expiry_issuer_and_audience() {
    let fixture = new_fixture();
    let verification_error = |iss, aud, now_s| {
        let claims = VmClaims {
            iss,
            sub: "1",
            aud,
            iat: NOW,
            exp: EXPIRY,
            project: "default",
            name: "web",
        };
        let token = sign_for_vm(&claims, &fixture.key).unwrap();
        verify_vm_token(&token, &fixture.keys, EXPECTED, now_s).err()
    };
    assert_eq!(
        verification_error(EXPECTED.issuer, EXPECTED.audience, EXPIRY - 1),
        None
    );
    assert_eq!(
        verification_error(EXPECTED.issuer, EXPECTED.audience, EXPIRY),
        Some(TokenError::Expired)
    );
    assert_eq!(
        verification_error(EXPECTED.issuer, "other", NOW),
        Some(TokenError::Audience)
    );
    assert_eq!(
        verification_error("https://other.test", EXPECTED.audience, NOW),
        Some(TokenError::Issuer)
    );
}
