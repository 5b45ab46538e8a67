//! Tests that the authorizer rejects tokens and API keys for each possible reason in isolation.
//!
//! Every user and every credential has an epoch. Raising the user's epoch revokes the older credentials.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::time::{Duration, SystemTime};

use hearth_types::PrincipalId;
use iam_authn::token::{AccessClaims, PublicKey, SigningKey, TokenError, sign};
use iam_client::records::{PUBLIC_PREFIX, SigningKeyRecord, VERSION, principal_key, signing_key_key};
use iam_client::testing::{DOMAIN, ISSUER, TestWorld};
use iam_client::{
    Actor, AuthnError, Authorizer, AuthorizerConfig, CREDENTIALS_AUDIENCE, Cap, DEFAULT_AUDIENCE,
    DNS_KEYS_AUDIENCE, Node, REVOCATIONS, ResourceRef, RevocationList, Role, Snapshot, TokenSource,
};
use rcgen::PublicKeyData as _;
use serde_json::json;
use uuid::Uuid;

const NOW_S: u64 = 1_800_000_000;
/// How long after `NOW_S` a former issuer or an expiring API key stays valid.
const LIFETIME_S: u64 = 100;
/// The ID of the fixture's signing key.
const KEY_ID: &str = "own";

fn at(time_s: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(time_s)
}

/// Writes a record into the policy, as Aegis would publish it.
fn put(world: &TestWorld, key: &str, record: &impl serde::Serialize) {
    let value = serde_json::to_vec(record).unwrap();
    let authorizer = world.authorizer();
    authorizer.apply(authorizer.revision() + 1, [(key, Some(value.as_slice()))]);
}

/// A policy with one administrator, and a trusted key that can sign arbitrary claims.
struct Fixture {
    world: TestWorld,
    ada: PrincipalId,
    key: SigningKey,
}

impl Fixture {
    fn new() -> Self {
        let world = TestWorld::new().unwrap();
        let ada = world.user("ada").unwrap();
        world.bind(ada, Role::Admin, Node::Root);
        let pair = rcgen::KeyPair::generate().unwrap();
        let record = SigningKeyRecord {
            v: VERSION,
            key: PublicKey::from_point(KEY_ID, pair.der_bytes()).unwrap(),
        };
        put(&world, &signing_key_key(KEY_ID), &record);
        let key = SigningKey::from_pkcs8_der(KEY_ID, &pair.serialize_der());
        Self { world, ada, key }
    }

    /// Signs a token for Ada. Its claims are valid at `NOW_S` unless `change` breaks them.
    fn token(&self, change: impl FnOnce(&mut AccessClaims)) -> String {
        let mut claims = AccessClaims {
            iss: ISSUER.to_owned(),
            sub: self.ada,
            aud: DEFAULT_AUDIENCE.to_owned(),
            exp: NOW_S + 300,
            iat: NOW_S,
            jti: "1".to_owned(),
            client_id: "test".to_owned(),
            epoch: 0,
            scope: None,
            mfa_at: None,
        };
        change(&mut claims);
        sign(&claims, &self.key).unwrap()
    }

    /// Signs a token whose `jti` claim names the session or API key that it was obtained with.
    fn token_from(&self, source: TokenSource) -> String {
        self.token(|claims| claims.jti = TokenSource::token_id(Some(source), Uuid::now_v7()))
    }

    /// Authenticates `token` at `after_s` seconds after `NOW_S`.
    fn authenticate(&self, token: &str, after_s: u64) -> Result<Actor, AuthnError> {
        self.world.authorizer().authenticate(token, at(NOW_S + after_s))
    }

    fn authn_error(&self, token: &str) -> Option<AuthnError> {
        self.authn_error_after(token, 0)
    }

    fn authn_error_after(&self, token: &str, after_s: u64) -> Option<AuthnError> {
        self.authenticate(token, after_s).err()
    }
}

#[test]
fn each_service_accepts_only_its_audiences() {
    let fixture = Fixture::new();
    let service = AuthorizerConfig::new(ISSUER, DOMAIN);
    let aegis = service.clone().for_aegis();
    let mut application = service.clone();
    application.audience = "wiki".to_owned();
    let audience_error = || Err(AuthnError::Token(TokenError::Audience));
    // Each kind of server has an ordinary audience. Aegis and the cluster's other services also accept one
    // audience each whose tokens can create credentials. `Ok` holds whether the accepted token can do that.
    for (config, audience, expected) in [
        (&service, DEFAULT_AUDIENCE, Ok(false)),
        (&service, DNS_KEYS_AUDIENCE, Ok(true)),
        (&service, CREDENTIALS_AUDIENCE, audience_error()),
        (&aegis, DEFAULT_AUDIENCE, Ok(false)),
        (&aegis, CREDENTIALS_AUDIENCE, Ok(true)),
        (&aegis, DNS_KEYS_AUDIENCE, audience_error()),
        (&application, "wiki", Ok(false)),
        (&application, DEFAULT_AUDIENCE, audience_error()),
        (&application, DNS_KEYS_AUDIENCE, audience_error()),
    ] {
        let snapshot = Snapshot::clone(&fixture.world.authorizer().snapshot());
        let authorizer = Authorizer::from_snapshot(config.clone(), snapshot, Duration::ZERO);
        let token = fixture.token(|claims| audience.clone_into(&mut claims.aud));
        let actor = authorizer.authenticate(&token, at(NOW_S));
        let can_create_credentials = actor.map(|actor| actor.can_create_credentials());
        assert_eq!(can_create_credentials, expected, "{audience} at {config:?}");
    }
}

#[test]
fn another_issuer_is_accepted_only_while_published() {
    let fixture = Fixture::new();
    let token_of_issuer = |url: &str| fixture.token(|claims| url.clone_into(&mut claims.iss));
    let record = json!({"v": 1, "url": "https://former.test", "expires_s": NOW_S + LIFETIME_S});
    put(&fixture.world, &format!("{PUBLIC_PREFIX}issuers/former"), &record);
    let issuer_error = Some(AuthnError::Token(TokenError::Issuer));
    assert_eq!(
        fixture.authn_error_after(&token_of_issuer("https://former.test"), LIFETIME_S - 1),
        None
    );
    assert_eq!(
        fixture.authn_error_after(&token_of_issuer("https://former.test"), LIFETIME_S),
        issuer_error
    );
    assert_eq!(
        fixture.authn_error(&token_of_issuer("https://other.test")),
        issuer_error
    );
}

#[test]
fn a_token_is_rejected_if_its_session_ended_or_the_revocation_list_is_unreadable() {
    let fixture = Fixture::new();
    let session = Uuid::now_v7();
    let revoked_token = fixture.token_from(TokenSource::Session(session));
    let other_token = fixture.token_from(TokenSource::Session(Uuid::now_v7()));
    assert_eq!(fixture.authn_error(&revoked_token), None);

    let list_key = format!("{REVOCATIONS}{}", fixture.ada);
    let mut list = RevocationList::default();
    list.add(session, NOW_S);
    // Adding an entry drops the old ones. Ten minutes later, the first session must still be listed,
    // because its tokens may still be valid.
    list.add(Uuid::now_v7(), NOW_S + 600);
    put(&fixture.world, &list_key, &list);
    assert_eq!(fixture.authn_error(&revoked_token), Some(AuthnError::Revoked));
    assert_eq!(fixture.authn_error(&other_token), None);

    // A list that lacks its fields is unreadable, and then the tokens of every session are rejected.
    put(&fixture.world, &list_key, &json!({"v": 1}));
    assert_eq!(fixture.authn_error(&other_token), Some(AuthnError::Revoked));
}

#[test]
fn a_token_is_rejected_once_its_api_key_expires_or_is_revoked() {
    let fixture = Fixture::new();
    let (id, _) = fixture
        .world
        .api_key(fixture.ada, None, NOW_S + LIFETIME_S)
        .unwrap();
    let token = fixture.token_from(TokenSource::ApiKey(id));
    assert_eq!(fixture.authn_error_after(&token, LIFETIME_S - 1), None);
    assert_eq!(
        fixture.authn_error_after(&token, LIFETIME_S),
        Some(AuthnError::Key)
    );
    fixture.world.revoke_api_key(id);
    assert_eq!(fixture.authn_error(&token), Some(AuthnError::Key));
}

#[test]
fn disabling_or_a_new_epoch_revokes_tokens_and_keys() {
    let fixture = Fixture::new();
    let token = fixture.token(|_| {});
    let never_expires = u64::MAX;
    let (_, key) = fixture.world.api_key(fixture.ada, None, never_expires).unwrap();
    for (disabled, epoch, is_refused) in [
        // Ada is disabled.
        (true, 0, true),
        // Her epoch is newer than that of her credentials.
        (false, 1, true),
        // With both changes undone, the credentials work again.
        (false, 0, false),
    ] {
        let record = json!({"v": 1, "kind": "user", "name": "ada", "disabled": disabled, "epoch": epoch});
        put(&fixture.world, &principal_key(fixture.ada), &record);
        assert_eq!(
            fixture.authn_error(&token),
            is_refused.then_some(AuthnError::Revoked),
            "{record}"
        );
        assert_eq!(
            fixture.authn_error(&key),
            is_refused.then_some(AuthnError::Key),
            "{record}"
        );
    }
}

#[test]
fn a_scope_restricts_the_token_and_a_malformed_scope_is_rejected() {
    let fixture = Fixture::new();
    let may_update = |scope: &str| {
        let token = fixture.token(|claims| claims.scope = Some(scope.to_owned()));
        let actor = fixture.authenticate(&token, 0)?;
        let check = fixture
            .world
            .authorizer()
            .check(&actor, "vmc.node.update", &ResourceRef::Root);
        Ok(check.is_ok())
    };
    for (role, expected) in [(Role::Admin, true), (Role::Viewer, false)] {
        let cap = Cap {
            role: role.into(),
            node: Node::Root,
        };
        assert_eq!(may_update(&cap.to_string()), Ok(expected));
    }
    assert_eq!(
        may_update("everything"),
        Err(AuthnError::Token(TokenError::Malformed))
    );
}

#[test]
fn deleting_a_signing_key_invalidates_its_tokens() {
    let fixture = Fixture::new();
    let token = fixture.token(|_| {});
    assert_eq!(fixture.authn_error(&token), None);

    // A change without a value deletes the record.
    let record_key = signing_key_key(KEY_ID);
    let authorizer = fixture.world.authorizer();
    authorizer.apply(authorizer.revision() + 1, [(record_key.as_str(), None)]);
    assert_eq!(
        fixture.authn_error(&token),
        Some(AuthnError::Token(TokenError::UnknownKey))
    );
}
