//! Federation with external issuers over real TLS: a second Aegis at which users sign in, and a fake provider
//! that signs any claims.
//!
//! A *link* maps an external identity (a provider and a `sub` claim) to a local user or service account.

mod refusals;

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::common::browser::{Browser, field, form, parameter, redirect_target};
use crate::common::relying_party::{RelyingParty, call, claims, create_user_with_profile};
use crate::common::{RequestAuth, Server, TestResponse, URL, bootstrapped, tls};
use axum::response::{IntoResponse as _, Redirect, Response};
use hearth_service::pki::Authority;
use hearth_service::tasks::Tasks;
use iam_authn::token::PublicKey;
use iam_client::wire::{EXCHANGE_GRANT, JWT_TOKEN_TYPE};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::{KeyPair, PublicKeyData as _};
use serde_json::{Value, json};

const ROBOT: &str = "service-account/default/robot";
/// The `sub` claim of the fake provider's tokens, unless a test overrides it. It has the form that a CI job's
/// `sub` has.
const DEFAULT_SUB: &str = "repo:acme/web:ref:refs/heads/main";

/// The statuses with which a sign-in in a browser ends.
const SIGNED_IN: u16 = 303;
const SIGN_IN_REFUSED: u16 = 401;

/// Links the identity `sub` at `provider` to the local account `subject`. Returns the HTTP status.
async fn link(server: &Server, token: &str, subject: &str, provider: &str, sub: &str) -> u16 {
    let link = json!({"subject": subject, "provider": provider, "sub": sub});
    server.post("/v1/links", Some(token), &link).await.status.as_u16()
}

/// Exchanges an external JWT for an access token of the service account `account`.
async fn exchange(server: &Server, token: &str, account: &str) -> TestResponse {
    let fields = [
        ("grant_type", EXCHANGE_GRANT),
        ("subject_token_type", JWT_TOKEN_TYPE),
        ("subject_token", token),
        ("client_id", account),
    ];
    server.post_form("/oauth2/token", &form(&fields)).await
}

/// Starts a server with the service accounts `robot` and `other`. Returns the server and root's access token.
async fn server_with_accounts() -> (Server, String) {
    let (server, root) = bootstrapped().await;
    for name in ["robot", "other"] {
        let created = server
            .post(
                "/v1/projects/default/service-accounts",
                Some(&root),
                &json!({"name": name}),
            )
            .await;
        assert_eq!(created.status, 201);
    }
    (server, root)
}

/// Returns the username of the browser's session, or `None` if it is not signed in.
async fn signed_in_user(server: &Server, browser: &Browser) -> Option<String> {
    let cookie = browser.cookie.as_ref()?;
    let session = server.aegis.browser(cookie).await.unwrap()?;
    let snapshot = server.aegis.authorizer().snapshot();
    snapshot.name_of(session.principal()).map(str::to_owned)
}

/// An OpenID Connect provider that the test controls.
struct FakeProvider {
    url: String,
    ca: String,
    state: Arc<Mutex<ProviderState>>,
    _dir: tempfile::TempDir,
}

struct ProviderState {
    key: KeyPair,
    /// The ID token that is returned for any authorization code.
    id_token: String,
    /// The userinfo response. While it is null, the provider issues no access token.
    userinfo: Value,
}

impl ProviderState {
    /// Answers a request for `path` at the provider whose base URL is `url`.
    fn respond(&self, url: &str, path: &str) -> Response {
        match path {
            "/userinfo" => axum::Json(self.userinfo.clone()).into_response(),
            // The issuer `{url}/moved` keeps a valid discovery document behind a redirect. Discovery would
            // therefore succeed if Aegis followed the redirect.
            "/moved/.well-known/openid-configuration" => Redirect::to("/inside").into_response(),
            "/inside" => self.combined_document(url, &format!("{url}/moved")),
            _ => self.combined_document(url, url),
        }
    }

    /// Returns one JSON object that serves as the discovery document, the key set and the token response.
    fn combined_document(&self, url: &str, issuer: &str) -> Response {
        let jwk = PublicKey::from_point("k", self.key.der_bytes()).unwrap().to_jwk();
        // The key set also publishes the HMAC key "secret", which Aegis must ignore.
        let hmac_jwk = json!({"kty": "oct", "k": "c2VjcmV0"});
        let offers_userinfo = self.userinfo.is_object();
        let access_token = if offers_userinfo { Some("t") } else { None };

        let document = json!({
            "issuer": issuer,
            "jwks_uri": url,
            "authorization_endpoint": url,
            "token_endpoint": url,
            "keys": [jwk, hmac_jwk],
            "id_token": self.id_token,
            "userinfo_endpoint": format!("{url}/userinfo"),
            "access_token": access_token,
        });
        axum::Json(document).into_response()
    }
}

impl FakeProvider {
    async fn start() -> Self {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], test_env::reserve_port().unwrap()));
        let state = Arc::new(Mutex::new(ProviderState {
            key: KeyPair::generate().unwrap(),
            id_token: String::new(),
            userinfo: Value::Null,
        }));
        let url = format!("https://{address}");
        let shared = Arc::clone(&state);
        let handler = move |uri: axum::http::Uri| async move {
            let state = shared.lock().unwrap();
            state.respond(&format!("https://{address}"), uri.path())
        };

        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("other.test", SystemTime::now()).unwrap();
        tls::listen(
            dir.path(),
            &authority,
            address,
            axum::Router::new().fallback(handler),
            &Tasks::new(),
        )
        .await;
        Self {
            url,
            ca: authority.cert_pem().to_owned(),
            state,
            _dir: dir,
        }
    }

    /// Starts a provider and registers it with `server` under `name`. The server creates a user for each new
    /// identity that signs in through it.
    async fn start_registered(name: &str, server: &Server, root: &str) -> Self {
        let fake = Self::start().await;
        let spec = json!({
            "issuer": fake.url,
            "ca": fake.ca,
            "client": {"id": "hearth", "secret": "s", "creates_users": true},
        });
        let response = call(server, root, "PUT", &format!("/v1/providers/{name}"), spec).await;
        assert_eq!(response.status, 200, "{}", response.text);
        fake
    }

    fn set_userinfo(&self, userinfo: Value) {
        self.state.lock().unwrap().userinfo = userinfo;
    }

    /// Returns claims that are valid for a token exchange. Each JSON object in `overrides` adds or replaces
    /// claims.
    fn token_claims(&self, overrides: &[Value]) -> Value {
        let expires_at_s = UNIX_EPOCH.elapsed().unwrap().as_secs() + 600;
        let mut claims = json!({"iss": self.url, "sub": DEFAULT_SUB, "aud": URL, "exp": expires_at_s});
        for object in overrides {
            for (name, value) in object.as_object().unwrap() {
                claims[name] = value.clone();
            }
        }
        claims
    }

    /// Signs a token with the result of [`Self::token_claims`].
    fn token(&self, overrides: &[Value]) -> String {
        let key = EncodingKey::from_ec_der(&self.state.lock().unwrap().key.serialize_der());
        jsonwebtoken::encode(
            &Header::new(Algorithm::ES256),
            &self.token_claims(overrides),
            &key,
        )
        .unwrap()
    }

    /// Starts a federated sign-in in `browser` and returns the callback URL. The provider will answer with a
    /// valid ID token, to which `claim_overrides` are applied.
    async fn begin_sign_in(
        &self,
        provider_name: &str,
        server: &Server,
        browser: &mut Browser,
        claim_overrides: Value,
    ) -> String {
        let redirect = browser.get(server, &format!("/federation/{provider_name}")).await;
        let authorization_url = redirect_target(&redirect).unwrap();
        let token = self.token(&[
            json!({"aud": "hearth", "nonce": parameter(&authorization_url, "nonce")}),
            claim_overrides,
        ]);
        self.state.lock().unwrap().id_token = token;
        format!(
            "/federation/{provider_name}/callback?code=c&state={}",
            parameter(&authorization_url, "state").unwrap()
        )
    }

    /// Runs a whole sign-in in a new browser. Returns the browser and the callback's response.
    async fn complete_sign_in(
        &self,
        provider_name: &str,
        server: &Server,
        claim_overrides: Value,
    ) -> (Browser, TestResponse) {
        let mut browser = Browser::default();
        let callback = self
            .begin_sign_in(provider_name, server, &mut browser, claim_overrides)
            .await;
        let response = browser.get(server, &callback).await;
        (browser, response)
    }

    /// Signs in and returns the resulting username, or `None` if the sign-in is refused.
    async fn try_sign_in(
        &self,
        provider_name: &str,
        server: &Server,
        claim_overrides: Value,
    ) -> Option<String> {
        let (browser, response) = self
            .complete_sign_in(provider_name, server, claim_overrides)
            .await;
        assert!(
            response.status == SIGNED_IN || response.status == SIGN_IN_REFUSED,
            "{}",
            response.text
        );
        signed_in_user(server, &browser).await
    }
}

#[tokio::test]
async fn user_signs_in_through_another_aegis() {
    // Register the local server as a client of the upstream server, and the upstream as the provider `corp`.
    let dir = tempfile::tempdir().unwrap();
    let (upstream, issuer) = tls::serve(dir.path(), "127.0.0.1", &Tasks::new()).await;
    let upstream_root = upstream.create_first_administrator().await;
    let client = json!({"name": "hearth", "redirect_uris": [format!("{URL}/federation/corp/callback")]});
    let secret = upstream
        .post("/v1/clients", Some(&upstream_root), &client)
        .await
        .str("/client_secret");
    let (local, root) = bootstrapped().await;
    let provider_spec =
        json!({"issuer": issuer, "ca": upstream.ca_cert, "client": {"id": "hearth", "secret": secret}});
    assert_eq!(
        call(&local, &root, "PUT", "/v1/providers/corp", provider_spec)
            .await
            .status,
        200
    );

    // Follows the redirects to the upstream server and back. Each server has its own cookies.
    let federated_sign_in = async || {
        let mut local_browser = Browser::default();
        let mut upstream_browser = Browser::default();
        let button = "/federation/corp?then=%2Fdevice";
        assert!(local_browser.get(&local, "/device").await.text.contains(button));
        let redirect = local_browser.get(&local, button).await;
        let authorization_url = redirect_target(&redirect).unwrap();

        let sign_in_page = upstream_browser.get(&upstream, &authorization_url).await;
        let mut page = upstream_browser.sign_in(&upstream, &sign_in_page, "root").await;
        let has_consent_form = field(&page.text, "request").is_some();
        if has_consent_form {
            page = upstream_browser.consent(&upstream, &page, "agree").await;
        }

        let callback_url = redirect_target(&page).unwrap();
        let response = local_browser.get(&local, &callback_url).await;
        (response, local_browser)
    };

    // An unlinked identity is refused, and the page shows its `sub`.
    let sub = upstream.get("/v1/whoami", &upstream_root).await.str("/id");
    let (page, _) = federated_sign_in().await;
    assert_eq!(page.status, SIGN_IN_REFUSED, "{}", page.text);
    assert!(page.text.contains(&sub), "{}", page.text);

    // It can be linked to only one user, and then signs in as that user.
    local.create_user(&root, "ada").await;
    assert_eq!(link(&local, &root, "user/ada", "corp", &sub).await, 204);
    assert_eq!(link(&local, &root, "user/root", "corp", &sub).await, 409);
    let (page, browser) = federated_sign_in().await;
    assert_eq!(
        redirect_target(&page).as_deref(),
        Some("/device"),
        "{}",
        page.text
    );
    assert_eq!(signed_in_user(&local, &browser).await.as_deref(), Some("ada"));

    // Removing the link ends the session.
    let path = format!("/v1/links?subject=user/ada&provider=corp&sub={sub}");
    assert_eq!(
        call(&local, &root, "DELETE", &path, Value::Null).await.status,
        204
    );
    assert_eq!(signed_in_user(&local, &browser).await, None);
}

#[tokio::test]
async fn identities_are_not_linked_by_username_or_another_issuers_sub() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    let evil = FakeProvider::start_registered("evil", &server, &root).await;
    for (fake_provider, provider_name, sub, claimed_name, expected_user) in [
        // The first sign-in creates a user.
        (&corp, "corp", "1", "Ada@corp.example", Some("Ada@corp.example")),
        // A known identity keeps its user, whatever name it claims.
        (&corp, "corp", "1", "root", Some("Ada@corp.example")),
        // A new identity cannot claim an existing user, even with the same `sub` at another issuer.
        (&corp, "corp", "2", "root", None),
        (&evil, "evil", "1", "Ada@corp.example", None),
    ] {
        let claims = json!({
            "sub": sub,
            "preferred_username": claimed_name,
            "email": claimed_name,
            "email_verified": true,
        });
        assert_eq!(
            fake_provider
                .try_sign_in(provider_name, &server, claims)
                .await
                .as_deref(),
            expected_user,
            "{sub} of {provider_name}"
        );
    }

    // The name `corp` cannot be used to take over its links either. The provider cannot be given another CA.
    let other_ca = json!({"issuer": corp.url, "ca": evil.ca});
    let response = call(&server, &root, "PUT", "/v1/providers/corp", other_ca).await;
    assert_eq!(response.status, 412);

    // A new provider with the same name starts without links.
    let response = call(&server, &root, "DELETE", "/v1/providers/corp", Value::Null).await;
    assert_eq!(response.status, 204);
    let successor = FakeProvider::start_registered("corp", &server, &root).await;
    let adas_claims = json!({"sub": "1", "preferred_username": "Ada@corp.example"});
    assert_eq!(successor.try_sign_in("corp", &server, adas_claims).await, None);
}

#[tokio::test]
async fn callback_is_valid_only_for_the_sign_in_that_started_it() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    assert_eq!(link(&server, &root, "user/root", "corp", DEFAULT_SUB).await, 204);

    // The attacker's callback URL works only in the attacker's browser.
    let mut victim = Browser::default();
    let mut attacker = Browser::default();
    corp.begin_sign_in("corp", &server, &mut victim, json!({})).await;
    let callback = corp
        .begin_sign_in("corp", &server, &mut attacker, json!({}))
        .await;
    assert_eq!(victim.get(&server, &callback).await.status, SIGN_IN_REFUSED);
    assert_eq!(attacker.get(&server, &callback).await.status, SIGNED_IN);

    // The ID token is for another sign-in or another client, or the user authenticated too long ago.
    for wrong_claims in [
        json!({"nonce": "of another"}),
        json!({"aud": "wiki"}),
        json!({"auth_time": 1}),
    ] {
        assert_eq!(
            corp.try_sign_in("corp", &server, wrong_claims.clone()).await,
            None,
            "{wrong_claims}"
        );
    }
}

#[tokio::test]
async fn a_job_acts_as_the_account_that_it_is_linked_to() {
    let (server, root) = server_with_accounts().await;
    let ci = FakeProvider::start_registered("ci", &server, &root).await;
    let unregistered = FakeProvider::start().await;

    // A linked `sub` cannot contain wildcards or control characters.
    assert_eq!(link(&server, &root, ROBOT, "ci", "repo:acme/*").await, 400);
    assert_eq!(link(&server, &root, ROBOT, "ci", "x\n999  admin").await, 400);

    // Once its `sub` is linked, the job can exchange its token for one of the service account.
    assert_eq!(link(&server, &root, ROBOT, "ci", DEFAULT_SUB).await, 204);
    let access_token = exchange(&server, &ci.token(&[]), ROBOT)
        .await
        .str("/access_token");
    assert_eq!(
        server.get("/v1/whoami", &access_token).await.str("/subject"),
        ROBOT
    );
    // The job cannot turn its token into a lasting credential.
    let response = server
        .post("/v1/keys", Some(&access_token), &json!({"name": "stays"}))
        .await;
    assert_eq!(response.status, 401);

    check_refusals_look_alike(&server, &ci, &unregistered, access_token).await;
    check_key_rotation(&server, &ci).await;
    check_linking_cannot_escalate(&server, &root).await;
}

/// Every refusal has the same text, so it reveals nothing about accounts or links.
async fn check_refusals_look_alike(
    server: &Server,
    ci: &FakeProvider,
    unregistered: &FakeProvider,
    access_token: String,
) {
    // This token is signed with the HMAC key that the provider publishes in its key set.
    let hmac_token = jsonwebtoken::encode(
        &Header::default(),
        &ci.token_claims(&[]),
        &EncodingKey::from_secret(b"secret"),
    );

    // The first refusal, for an account that does not exist, is the reference for the others.
    let refusal = exchange(server, &ci.token(&[]), "service-account/default/ghost").await;
    assert_eq!(refusal.status, 400);
    // This account exists, but the job is not linked to it.
    assert_eq!(
        exchange(server, &ci.token(&[]), "service-account/default/other")
            .await
            .text,
        refusal.text
    );

    // The account is the linked one, but each token has a defect.
    for (case, token) in [
        (
            "another job",
            ci.token(&[json!({"sub": format!("{DEFAULT_SUB}2")})]),
        ),
        (
            "another audience",
            ci.token(&[json!({"aud": "https://elsewhere"})]),
        ),
        (
            "a further audience",
            ci.token(&[json!({"aud": [URL, "https://elsewhere"]})]),
        ),
        ("expired", ci.token(&[json!({"exp": 1})])),
        ("not yet", ci.token(&[json!({"nbf": u32::MAX})])),
        ("another issuer", unregistered.token(&[])),
        ("another key", unregistered.token(&[json!({"iss": ci.url})])),
        ("a published secret", hmac_token.unwrap()),
        ("an access token", access_token),
    ] {
        assert_eq!(exchange(server, &token, ROBOT).await.text, refusal.text, "{case}");
    }
}

/// Aegis picks up the provider's new key after a rotation.
async fn check_key_rotation(server: &Server, ci: &FakeProvider) {
    ci.state.lock().unwrap().key = KeyPair::generate().unwrap();
    // Aegis fetches a provider's keys at most every two seconds.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(exchange(server, &ci.token(&[]), ROBOT).await.status, 200);
}

/// A user cannot link a job to an account that has more permissions than the user.
async fn check_linking_cannot_escalate(server: &Server, root: &str) {
    let anna = server.create_user(root, "anna").await;
    server.bind(root, "user/anna", "admin", "project/default").await;
    server.bind(root, ROBOT, "admin", "root").await;
    assert_eq!(link(server, &anna, ROBOT, "ci", "hers").await, 403);
}

#[tokio::test]
async fn discovery_rejects_redirects_issuer_mismatch_and_untrusted_certificates() {
    let (server, root) = bootstrapped().await;
    let fake = FakeProvider::start().await;
    for (path, ca, expected_error) in [
        // Discovery is redirected.
        ("/moved", &fake.ca, "responded with 303"),
        // The document names the issuer without `/tenant`.
        ("/tenant", &fake.ca, "names the issuer"),
        // This CA did not issue the provider's certificate.
        ("", &server.ca_cert, "certificate"),
    ] {
        let spec = json!({"issuer": format!("{}{path}", fake.url), "ca": ca});
        let response = call(&server, &root, "PUT", "/v1/providers/corp", spec).await;
        assert_eq!(response.status, 412, "{} {}", response.status, response.text);
        assert!(
            response.text.contains(expected_error),
            "{} {}",
            response.status,
            response.text
        );
    }
}

#[tokio::test]
async fn vm_token_can_only_be_exchanged_for_its_linked_account() {
    let (server, root) = server_with_accounts().await;

    // `vm` is the built-in provider for the cluster's VMs. A VM's `sub` is its ID.
    let linked_vm = uuid::Uuid::now_v7().to_string();
    let other_vm = uuid::Uuid::now_v7().to_string();
    assert_eq!(link(&server, &root, ROBOT, "vm", &linked_vm).await, 204);
    let default_audience = None;
    for (vm, audience, status) in [
        (&linked_vm, default_audience, 200),
        (&other_vm, default_audience, 400),
        // A token that was issued for a third party cannot be exchanged at Aegis.
        (&linked_vm, Some("https://vault"), 400),
    ] {
        let request =
            json!({"vm": vm, "name": "web", "project": "default", "audience": audience}).to_string();
        let issued = server
            .send_json(
                "POST",
                "/v1/vm-tokens",
                &RequestAuth::Certificate("service/plasmavmc"),
                request,
            )
            .await;
        // A VM's token is never an access token itself.
        assert_eq!(server.get("/v1/whoami", &issued.str("/token")).await.status, 401);
        assert_eq!(
            exchange(&server, &issued.str("/token"), ROBOT).await.status,
            status
        );
    }
}

/// Creates the group `name`, or replaces its members.
async fn put_group(server: &Server, root: &str, name: &str, members: &[&str]) {
    let body = json!({"members": members});
    call(server, root, "PUT", &format!("/v1/groups/{name}"), body).await;
}

/// Changes the settings of the provider `corp`. Returns the HTTP status.
async fn configure_corp(server: &Server, token: &str, settings: Value) -> u16 {
    call(server, token, "PATCH", "/v1/providers/corp", settings)
        .await
        .status
        .as_u16()
}

#[tokio::test]
async fn new_users_get_their_username_from_the_provider() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    let names = [
        "jörg.müller@corp.example",
        "o'brien@corp.example",
        "a+b@corp.example",
        "12345",
        "田中",
        "Jane@a.example",
        "Jane@b.example",
    ];
    for (index, name) in names.into_iter().enumerate() {
        let sub = format!("s{index}");
        corp.set_userinfo(json!({"sub": sub, "preferred_username": name}));
        assert_eq!(
            corp.try_sign_in("corp", &server, json!({"sub": sub}))
                .await
                .as_deref(),
            Some(name)
        );
    }

    // Without a usable `preferred_username`, the name is the email address, or else the `sub`.
    for (userinfo, name) in [
        (
            json!({"sub": "a", "email": "kim@corp.example"}),
            "kim@corp.example",
        ),
        (
            json!({"sub": "b", "preferred_username": "a/b", "email": "lee@corp.example"}),
            "lee@corp.example",
        ),
        (json!({"sub": "only-a-sub"}), "only-a-sub"),
    ] {
        let claims = json!({"sub": userinfo["sub"]});
        corp.set_userinfo(userinfo);
        assert_eq!(
            corp.try_sign_in("corp", &server, claims).await.as_deref(),
            Some(name)
        );
    }

    // A name that differs from an existing one only in case is refused.
    corp.set_userinfo(json!({"sub": "c", "preferred_username": "ROOT"}));
    let (_, page) = corp.complete_sign_in("corp", &server, json!({"sub": "c"})).await;
    assert!(page.text.contains("user `root` already exists"), "{}", page.text);
}

/// Values of the claim `acr` in Aegis's ID tokens.
const ACR_ONE_FACTOR: &str = "1";
const ACR_TWO_FACTORS: &str = "2";

#[tokio::test]
async fn profile_groups_and_mfa_follow_the_provider() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;

    // The provider's group `/Engineering` is mapped to `developers`. No group is mapped to `local`.
    for group in ["developers", "local"] {
        put_group(&server, &root, group, &[]).await;
    }
    let mappings = json!([{"external": "/Engineering", "group": "developers"}]);
    assert_eq!(
        configure_corp(&server, &root, json!({"group_mappings": mappings})).await,
        200
    );

    // Replacing the secret keeps the settings.
    let updated_spec = json!({
        "issuer": corp.url,
        "ca": corp.ca,
        "client": {"id": "hearth", "secret": "t", "creates_users": true},
    });
    let provider = call(&server, &root, "PUT", "/v1/providers/corp", updated_spec)
        .await
        .json();
    assert_eq!(provider["settings"]["group_mappings"], mappings);
    crate::common::assert_readable_by_released_clients("ProviderSettings", &provider["settings"]);

    // Signs ada in through the provider, which reports `userinfo` and her `auth_methods`. Returns what the
    // application `wiki` then learns about her.
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let profile_after_sign_in = async |userinfo: Value, auth_methods: Value| {
        corp.set_userinfo(userinfo);
        let (mut browser, page) = corp
            .complete_sign_in("corp", &server, json!({"sub": "ada", "amr": auth_methods}))
            .await;
        assert_eq!(page.status, SIGNED_IN, "{}", page.text);
        let code = wiki
            .authorization_code(
                &server,
                &mut browser,
                &[("scope", Some("openid profile email groups"))],
            )
            .await;
        let id_token = claims(&wiki.redeem(&server, &code).await.str("/id_token"));
        json!({
            "name": id_token["name"],
            "email": id_token["email"],
            "groups": id_token["groups"],
            "acr": id_token["acr"],
        })
    };

    // The provider's group `local` has no mapping, so it does not add ada to the group of that name.
    let initial_userinfo = json!({
        "sub": "ada",
        "preferred_username": "ada",
        "name": "Ada",
        "email": "ada@corp.example",
        "groups": ["/Engineering", "local"],
    });
    assert_eq!(
        profile_after_sign_in(initial_userinfo, json!(["pwd", "otp"])).await,
        json!({"name": "Ada", "email": "ada@corp.example", "groups": ["developers"], "acr": ACR_TWO_FACTORS})
    );

    // The next sign-in updates the name. Ada loses the mapped group, which the provider no longer reports,
    // and keeps the group that root has added her to.
    put_group(&server, &root, "local", &["user/ada"]).await;
    let updated_userinfo = json!({"sub": "ada", "name": "Ada Lovelace"});
    assert_eq!(
        profile_after_sign_in(updated_userinfo.clone(), json!(["pwd"])).await,
        json!({"name": "Ada Lovelace", "email": "ada@corp.example", "groups": ["local"], "acr": ACR_ONE_FACTOR})
    );

    // The provider's report of a second factor counts only while it is trusted.
    assert_eq!(
        configure_corp(&server, &root, json!({"trust_mfa": false})).await,
        200
    );
    let profile = profile_after_sign_in(updated_userinfo, json!(["mfa"])).await;
    assert_eq!(profile["acr"], ACR_ONE_FACTOR);
}

#[tokio::test]
async fn provider_claims_grant_no_more_than_is_configured() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    create_user_with_profile(&server, &root, "ada", "Ada", "ada@corp.example").await;

    // Two external identities, with the `sub` "1" and "2", claim the email address of the local user ada.
    let verified = true;
    let unverified = false;
    let sign_in_as = async |sub: &str, is_verified: bool| {
        let claims = json!({
            "sub": sub,
            "preferred_username": "ada",
            "email": "Ada@corp.example",
            "email_verified": is_verified,
        });
        corp.try_sign_in("corp", &server, claims).await
    };
    assert_eq!(sign_in_as("1", verified).await, None, "links by email are off");

    // With linking by email, the first identity that has verified the address is linked to ada.
    assert_eq!(
        configure_corp(&server, &root, json!({"link_by_email": true})).await,
        200
    );
    assert_eq!(
        sign_in_as("1", unverified).await,
        None,
        "the address is not verified"
    );
    assert_eq!(sign_in_as("1", verified).await.as_deref(), Some("ada"));
    assert_eq!(
        sign_in_as("2", verified).await,
        None,
        "the provider has reassigned the address"
    );

    // The provider's userinfo endpoint now describes another identity than its ID token does.
    corp.set_userinfo(json!({"sub": "2"}));
    assert_eq!(
        sign_in_as("1", verified).await,
        None,
        "the userinfo is another user's"
    );

    check_provider_settings_cannot_escalate(&server, &root).await;
}

/// Managing providers and groups is not enough to hand out an administrator's permissions.
async fn check_provider_settings_cannot_escalate(server: &Server, root: &str) {
    let eve = server.create_user(root, "eve").await;
    let role = json!({"name": "sso", "actions": ["iam.provider.set", "iam.group.update"]});
    server.post("/v1/roles", Some(root), &role).await;
    server.bind(root, "user/eve", "sso", "root").await;
    for group in ["admins", "guests"] {
        put_group(server, root, group, &[]).await;
    }
    server.bind(root, "group/admins", "admin", "root").await;

    // Eve may map only to `guests`, which has no permissions.
    let mapping = |group: &str| json!({"group_mappings": [{"external": "x", "group": group}]});
    assert_eq!(configure_corp(server, &eve, mapping("guests")).await, 200);
    assert_eq!(configure_corp(server, &eve, mapping("admins")).await, 403);

    // She may not turn on linking by email, because that could link an identity to any user.
    assert_eq!(
        configure_corp(server, &eve, json!({"link_by_email": true})).await,
        403
    );

    // Root maps a group to `admins`. Eve may then not change which claim lists the groups, because that would
    // let her choose who joins `admins`.
    assert_eq!(configure_corp(server, root, mapping("admins")).await, 200);
    assert_eq!(
        configure_corp(server, &eve, json!({"groups_claim": "nickname"})).await,
        403
    );
}

#[tokio::test]
async fn an_exchanged_token_ends_with_its_federated_identity() {
    let (server, root) = server_with_accounts().await;
    let ci = FakeProvider::start_registered("ci", &server, &root).await;

    // The second round checks that a relinked identity works immediately.
    for _ in 0..2 {
        assert_eq!(link(&server, &root, ROBOT, "ci", DEFAULT_SUB).await, 204);
        let token = exchange(&server, &ci.token(&[]), ROBOT)
            .await
            .str("/access_token");
        assert_eq!(server.get("/v1/whoami", &token).await.status, 200);
        let path = format!("/v1/links?subject={ROBOT}&provider=ci&sub={DEFAULT_SUB}");
        assert_eq!(
            call(&server, &root, "DELETE", &path, Value::Null).await.status,
            204
        );
        assert_eq!(server.get("/v1/whoami", &token).await.status, 401);
    }
}

#[tokio::test]
async fn entra_id_links_by_its_object_id_or_a_trusted_address() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    create_user_with_profile(&server, &root, "ada", "Ada", "ada@corp.example").await;

    // Microsoft Entra ID provisions bob through SCIM. His external ID is his object ID (the claim `oid`).
    let scim_user = json!({"userName": "bob", "externalId": "0b"});
    let bob_id = server
        .post("/scim/v2/Users", Some(&root), &scim_user)
        .await
        .str("/id");

    // Eve manages providers and users, but cannot change an administrator's external ID.
    let eve = server.create_user(&root, "eve").await;
    let role = json!({"name": "sso", "actions": ["iam.provider.set", "iam.user.list", "iam.user.update"]});
    server.post("/v1/roles", Some(&root), &role).await;
    server.bind(&root, "user/eve", "sso", "root").await;
    server.bind(&root, "user/bob", "admin", "root").await;
    let takeover = json!({"userName": "bob", "externalId": "0e"});
    let response = call(
        &server,
        &eve,
        "PUT",
        &format!("/scim/v2/Users/{bob_id}"),
        takeover,
    )
    .await;
    assert_eq!(response.status, 403);

    // The setting `trust_email`, which is tested below, leads to a link only while linking by email is on.
    assert_eq!(
        configure_corp(&server, &root, json!({"link_by_email": true})).await,
        200
    );

    // Each way of linking works only after root has enabled it, and only with matching claims. Eve may not
    // enable it. An object ID must match in case too.
    for (name, setting, right_claims, wrong_claims) in [
        (
            "bob",
            json!({"external_id_claim": "oid"}),
            json!({"oid": "0b"}),
            json!({"oid": "0B"}),
        ),
        (
            "ada",
            json!({"trust_email": true}),
            json!({"email": "ada@corp.example"}),
            // With `xms_edov`, Entra ID says whether the address's domain is verified.
            json!({"email": "ada@corp.example", "xms_edov": false}),
        ),
    ] {
        let sign_in_with = async |mut claims: Value| {
            claims["sub"] = json!(name);
            claims["preferred_username"] = json!(name);
            corp.try_sign_in("corp", &server, claims).await
        };
        assert_eq!(sign_in_with(right_claims.clone()).await, None);
        assert_eq!(configure_corp(&server, &eve, setting.clone()).await, 403);
        assert_eq!(configure_corp(&server, &root, setting).await, 200);
        assert_eq!(sign_in_with(wrong_claims).await, None);
        assert_eq!(sign_in_with(right_claims).await.as_deref(), Some(name));
    }
}

#[tokio::test]
async fn a_sign_in_at_another_provider_expires() {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    assert_eq!(link(&server, &root, "user/root", "corp", DEFAULT_SUB).await, 204);

    // The state of a sign-in is in a cookie that is encrypted for one provider, so editing it needs that
    // provider's ID.
    let stored = crate::common::memory_store(&server)
        .get("/aegis/v1/secret/providers/corp")
        .await;
    let record: Value = stored.unwrap().unwrap().read().unwrap();
    let provider_id: uuid::Uuid = record["id"].as_str().unwrap().parse().unwrap();
    let sealer = crate::common::sealer();

    let sign_in_lifetime_s = 600;
    for (age_s, status) in [(sign_in_lifetime_s, SIGN_IN_REFUSED), (1, SIGNED_IN)] {
        let mut browser = Browser::default();
        let callback = corp.begin_sign_in("corp", &server, &mut browser, json!({})).await;

        // Backdate the start of the sign-in in the encrypted cookie.
        let sealed = URL_SAFE_NO_PAD
            .decode(browser.federation_cookie.unwrap())
            .unwrap();
        let mut state: Value =
            serde_json::from_slice(&sealer.open(provider_id.as_bytes(), &sealed).unwrap()).unwrap();
        state["begun_s"] = json!(state["begun_s"].as_u64().unwrap() - age_s);
        let aged = sealer.seal(provider_id.as_bytes(), state.to_string().as_bytes());
        browser.federation_cookie = Some(URL_SAFE_NO_PAD.encode(aged.unwrap()));
        assert_eq!(
            browser.get(&server, &callback).await.status,
            status,
            "after {age_s} s"
        );
    }
}

#[tokio::test]
async fn a_providers_new_user_joins_the_default_groups_once() {
    let (server, root) = bootstrapped().await;
    let corp = FakeProvider::start_registered("corp", &server, &root).await;
    let no_members = json!({"members": []});
    call(&server, &root, "PUT", "/v1/groups/everyone", no_members.clone()).await;
    let settings = json!({"default_groups": ["everyone"]});
    call(&server, &root, "PATCH", "/v1/sign-in-settings", settings).await;
    corp.set_userinfo(json!({"sub": DEFAULT_SUB, "preferred_username": "ada"}));

    for expected_members in [json!(["user/ada"]), json!([])] {
        assert!(corp.try_sign_in("corp", &server, json!({})).await.is_some());
        let group = server.get("/v1/groups/everyone", &root).await;
        assert_eq!(group.json()["members"], expected_members);
        call(&server, &root, "PUT", "/v1/groups/everyone", no_members.clone()).await;
    }
}
