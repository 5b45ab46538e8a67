//! Federation with external issuers over real TLS: a second Aegis at which users sign in, and a fake provider
//! that signs any claims.

mod refusals;

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::common::browser::{Browser, field, form, onward, parameter};
use crate::common::program::{Program, call as ask, claims, create_person};
use crate::common::{Answer, As, Server, URL, bootstrapped, tls};
use axum::response::{IntoResponse as _, Redirect};
use hearth_service::pki::Authority;
use hearth_service::tasks::Tasks;
use iam_authn::token::PublicKey;
use iam_client::wire::{EXCHANGE_GRANT, JWT_TOKEN_TYPE};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use rcgen::{KeyPair, PublicKeyData as _};
use serde_json::{Value, json};

const ROBOT: &str = "service-account/default/robot";
const JOB: &str = "repo:acme/web:ref:refs/heads/main";

async fn link(server: &Server, token: &str, subject: &str, provider: &str, sub: &str) -> u16 {
    let link = json!({"subject": subject, "provider": provider, "sub": sub});
    server.post("/v1/links", Some(token), &link).await.status.as_u16()
}

async fn exchange(server: &Server, token: &str, account: &str) -> Answer {
    let fields = [
        ("grant_type", EXCHANGE_GRANT),
        ("subject_token_type", JWT_TOKEN_TYPE),
        ("subject_token", token),
        ("client_id", account),
    ];
    server.form("/oauth2/token", &form(&fields)).await
}

async fn with_accounts() -> (Server, String) {
    let (server, root) = bootstrapped().await;
    for name in ["robot", "other"] {
        let made = server
            .post(
                "/v1/projects/default/service-accounts",
                Some(&root),
                &json!({"name": name}),
            )
            .await;
        assert_eq!(made.status, 201);
    }
    (server, root)
}

/// Returns the username of the browser's session, or `None` if it is not signed in.
async fn name(server: &Server, browser: &Browser) -> Option<String> {
    let user = server
        .aegis
        .browser(browser.cookie.as_ref()?)
        .await
        .unwrap()?
        .principal();
    server
        .aegis
        .authorizer()
        .snapshot()
        .name_of(user)
        .map(str::to_owned)
}

/// An OpenID Connect provider that the test controls.
struct Puppet {
    url: String,
    ca: String,
    /// The signing key, the ID token that is returned for any code, and the userinfo response.
    state: Arc<Mutex<(KeyPair, String, Value)>>,
    _dir: tempfile::TempDir,
}

impl Puppet {
    async fn start() -> Self {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], test_env::keep_port().unwrap()));
        let state = Arc::new(Mutex::new((
            KeyPair::generate().unwrap(),
            String::new(),
            Value::Null,
        )));
        let url = format!("https://{address}");
        let shared = Arc::clone(&state);
        let answer = move |uri: axum::http::Uri| async move {
            let guard = shared.lock().unwrap();
            let (key, id_token, userinfo) = &*guard;
            let url = format!("https://{address}");
            let issuer = match uri.path() {
                "/moved/.well-known/openid-configuration" => return Redirect::to("/inside").into_response(),
                "/userinfo" => return axum::Json(userinfo.clone()).into_response(),
                "/inside" => format!("{url}/moved"),
                _ => url.clone(),
            };
            let jwk = PublicKey::from_point("k", key.der_bytes()).unwrap().to_jwk();
            // One JSON object serves as the discovery document, the key set and the token response.
            axum::Json(json!({"issuer": issuer, "jwks_uri": url, "authorization_endpoint": url, "token_endpoint": url,
                "keys": [jwk, {"kty": "oct", "k": "c2VjcmV0"}], "id_token": id_token,
                "userinfo_endpoint": format!("{url}/userinfo"), "access_token": userinfo.is_object().then_some("t")})).into_response()
        };
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("other.test", SystemTime::now()).unwrap();
        tls::listen(
            dir.path(),
            &authority,
            address,
            axum::Router::new().fallback(answer),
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

    /// Starts a provider and registers it with `server` under `name`.
    async fn known_as(name: &str, server: &Server, root: &str) -> Self {
        let puppet = Self::start().await;
        let new = json!({"issuer": puppet.url, "ca": puppet.ca, "client": {"id": "hearth", "secret": "s", "creates_users": true}});
        let made = ask(server, root, "PUT", &format!("/v1/providers/{name}"), new).await;
        assert_eq!(made.status, 200, "{}", made.text);
        puppet
    }

    fn claims(&self, changes: &[Value]) -> Value {
        let mut claims = json!({"iss": self.url, "sub": JOB, "aud": URL, "exp": UNIX_EPOCH.elapsed().unwrap().as_secs() + 600});
        for (name, value) in changes.iter().flat_map(|change| change.as_object().unwrap()) {
            claims[name] = value.clone();
        }
        claims
    }

    fn token(&self, changes: &[Value]) -> String {
        let key = EncodingKey::from_ec_der(&self.state.lock().unwrap().0.serialize_der());
        jsonwebtoken::encode(&Header::new(Algorithm::ES256), &self.claims(changes), &key).unwrap()
    }

    /// Starts a federated sign-in in `browser`, prepares an ID token with `claims` and returns the callback
    /// URL.
    async fn visit(&self, provider: &str, server: &Server, browser: &mut Browser, claims: Value) -> String {
        let to = onward(&browser.get(server, &format!("/federation/{provider}")).await).unwrap();
        let token = self.token(&[json!({"aud": "hearth", "nonce": parameter(&to, "nonce")}), claims]);
        self.state.lock().unwrap().1 = token;
        format!(
            "/federation/{provider}/callback?code=c&state={}",
            parameter(&to, "state").unwrap()
        )
    }

    async fn arrives(&self, provider: &str, server: &Server, claims: Value) -> (Browser, Answer) {
        let mut browser = Browser::default();
        let back = self.visit(provider, server, &mut browser, claims).await;
        let answer = browser.get(server, &back).await;
        (browser, answer)
    }

    /// Signs in with `claims` and returns the resulting username, or `None` if the sign-in is rejected.
    async fn signs_in(&self, provider: &str, server: &Server, claims: Value) -> Option<String> {
        let (browser, answer) = self.arrives(provider, server, claims).await;
        assert!(answer.status == 303 || answer.status == 401, "{}", answer.text);
        name(server, &browser).await
    }
}

#[tokio::test]
async fn a_person_signs_in_at_another_aegis() {
    let dir = tempfile::tempdir().unwrap();
    let (theirs, issuer) = tls::serve(dir.path(), "127.0.0.1", &Tasks::new()).await;
    let their_root = theirs.first_administrator().await;
    let client = json!({"name": "hearth", "redirect_uris": [format!("{URL}/federation/corp/callback")]});
    let secret = theirs
        .post("/v1/clients", Some(&their_root), &client)
        .await
        .str("/client_secret");
    let (ours, root) = bootstrapped().await;
    let new = json!({"issuer": issuer, "ca": theirs.ca_cert, "client": {"id": "hearth", "secret": secret}});
    assert_eq!(
        ask(&ours, &root, "PUT", "/v1/providers/corp", new).await.status,
        200
    );
    let journey = async || {
        let mut here = Browser::default();
        let mut there = Browser::default();
        let button = "/federation/corp?then=%2Fdevice";
        assert!(here.get(&ours, "/device").await.text.contains(button));
        let page = there
            .get(&theirs, &onward(&here.get(&ours, button).await).unwrap())
            .await;
        let mut page = there.sign_in(&theirs, &page, "root").await;
        if field(&page.text, "request").is_some() {
            page = there.consent(&theirs, &page, "agree").await;
        }
        (here.get(&ours, &onward(&page).unwrap()).await, here)
    };
    let sub = theirs.get("/v1/whoami", &their_root).await.str("/id");
    let (page, _) = journey().await;
    assert!(page.status == 401 && page.text.contains(&sub), "{}", page.text);

    ours.user(&root, "ada").await;
    assert_eq!(link(&ours, &root, "user/ada", "corp", &sub).await, 204);
    assert_eq!(link(&ours, &root, "user/root", "corp", &sub).await, 409);
    let (page, browser) = journey().await;
    assert_eq!(onward(&page).as_deref(), Some("/device"), "{}", page.text);
    assert_eq!(name(&ours, &browser).await.as_deref(), Some("ada"));

    let path = format!("/v1/links?subject=user/ada&provider=corp&sub={sub}");
    assert_eq!(ask(&ours, &root, "DELETE", &path, Value::Null).await.status, 204);
    assert_eq!(name(&ours, &browser).await, None);
}

#[tokio::test]
async fn nobody_is_linked_by_a_name_or_by_another_issuers_sub() {
    let (server, root) = bootstrapped().await;
    let corp = Puppet::known_as("corp", &server, &root).await;
    let evil = Puppet::known_as("evil", &server, &root).await;
    for (puppet, provider, sub, wanted, becomes) in [
        (&corp, "corp", "1", "Ada@corp.example", Some("Ada@corp.example")),
        (&corp, "corp", "1", "root", Some("Ada@corp.example")),
        (&corp, "corp", "2", "root", None),
        (&evil, "evil", "1", "Ada@corp.example", None),
    ] {
        let claims =
            json!({"sub": sub, "preferred_username": wanted, "email": wanted, "email_verified": true});
        assert_eq!(
            puppet.signs_in(provider, &server, claims).await.as_deref(),
            becomes,
            "{sub} of {provider}"
        );
    }
    // Reusing a provider's name for another issuer does not carry over its links either.
    let other = json!({"issuer": corp.url, "ca": evil.ca});
    assert_eq!(
        ask(&server, &root, "PUT", "/v1/providers/corp", other)
            .await
            .status,
        412
    );
    assert_eq!(
        ask(&server, &root, "DELETE", "/v1/providers/corp", Value::Null)
            .await
            .status,
        204
    );
    let successor = Puppet::known_as("corp", &server, &root).await;
    assert_eq!(
        successor
            .signs_in(
                "corp",
                &server,
                json!({"sub": "1", "preferred_username": "Ada@corp.example"})
            )
            .await,
        None
    );
}

#[tokio::test]
async fn an_answer_counts_for_the_sign_in_that_asked_for_it() {
    let (server, root) = bootstrapped().await;
    let corp = Puppet::known_as("corp", &server, &root).await;
    assert_eq!(link(&server, &root, "user/root", "corp", JOB).await, 204);
    let mut victim = Browser::default();
    let mut attacker = Browser::default();
    corp.visit("corp", &server, &mut victim, json!({})).await;
    let back = corp.visit("corp", &server, &mut attacker, json!({})).await;
    assert_eq!(victim.get(&server, &back).await.status, 401);
    assert_eq!(attacker.get(&server, &back).await.status, 303);
    for wrong in [
        json!({"nonce": "of another"}),
        json!({"aud": "wiki"}),
        json!({"auth_time": 1}),
    ] {
        assert_eq!(
            corp.signs_in("corp", &server, wrong.clone()).await,
            None,
            "{wrong}"
        );
    }
}

#[tokio::test]
async fn a_job_acts_as_the_account_that_it_is_linked_to() {
    let (server, root) = with_accounts().await;
    let ci = Puppet::known_as("ci", &server, &root).await;
    let unknown = Puppet::start().await;
    assert_eq!(link(&server, &root, ROBOT, "ci", "repo:acme/*").await, 400);
    assert_eq!(link(&server, &root, ROBOT, "ci", "x\n999  admin").await, 400);
    assert_eq!(link(&server, &root, ROBOT, "ci", JOB).await, 204);
    let access = exchange(&server, &ci.token(&[]), ROBOT)
        .await
        .str("/access_token");
    assert_eq!(server.get("/v1/whoami", &access).await.str("/subject"), ROBOT);
    assert_eq!(
        server
            .post("/v1/keys", Some(&access), &json!({"name": "stays"}))
            .await
            .status,
        401
    );

    let shared = jsonwebtoken::encode(
        &Header::default(),
        &ci.claims(&[]),
        &EncodingKey::from_secret(b"secret"),
    );
    let refusal = exchange(&server, &ci.token(&[]), "service-account/default/ghost").await;
    assert_eq!(refusal.status, 400);
    assert_eq!(
        exchange(&server, &ci.token(&[]), "service-account/default/other")
            .await
            .text,
        refusal.text
    );
    for (what, token) in [
        ("another job", ci.token(&[json!({"sub": format!("{JOB}2")})])),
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
        ("another issuer", unknown.token(&[])),
        ("another key", unknown.token(&[json!({"iss": ci.url})])),
        ("a published secret", shared.unwrap()),
        ("an access token", access),
    ] {
        assert_eq!(
            exchange(&server, &token, ROBOT).await.text,
            refusal.text,
            "{what}"
        );
    }

    // Aegis picks up the provider's new key after a rotation.
    ci.state.lock().unwrap().0 = KeyPair::generate().unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(exchange(&server, &ci.token(&[]), ROBOT).await.status, 200);

    // A user cannot link a job to an account that has more permissions than the user.
    let anna = server.user(&root, "anna").await;
    server.bind(&root, "user/anna", "admin", "project/default").await;
    server.bind(&root, ROBOT, "admin", "root").await;
    assert_eq!(link(&server, &anna, ROBOT, "ci", "hers").await, 403);
}

#[tokio::test]
async fn an_issuer_leads_the_server_nowhere_else() {
    let (server, root) = bootstrapped().await;
    let puppet = Puppet::start().await;
    for (path, ca, why) in [
        ("/moved", &puppet.ca, "responded with 303"),
        ("/tenant", &puppet.ca, "names the issuer"),
        ("", &server.ca_cert, "certificate"),
    ] {
        let new = json!({"issuer": format!("{}{path}", puppet.url), "ca": ca});
        let answer = ask(&server, &root, "PUT", "/v1/providers/corp", new).await;
        assert!(
            answer.status == 412 && answer.text.contains(why),
            "{} {}",
            answer.status,
            answer.text
        );
    }
}

#[tokio::test]
async fn the_token_of_a_vm_opens_its_account_and_nothing_else() {
    let (server, root) = with_accounts().await;
    let [web, db] = [(); 2].map(|()| uuid::Uuid::now_v7().to_string());
    assert_eq!(link(&server, &root, ROBOT, "vm", &web).await, 204);
    for (vm, audience, status) in [
        (&web, None, 200),
        (&db, None, 400),
        (&web, Some("https://vault"), 400),
    ] {
        let new = json!({"vm": vm, "name": "web", "project": "default", "audience": audience}).to_string();
        let made = server
            .send(
                "POST",
                "/v1/vm-tokens",
                &As::Certificate("service/plasmavmc"),
                "application/json",
                new,
            )
            .await;
        assert_eq!(server.get("/v1/whoami", &made.str("/token")).await.status, 401);
        assert_eq!(exchange(&server, &made.str("/token"), ROBOT).await.status, status);
    }
}

async fn configure(server: &Server, token: &str, settings: Value) -> u16 {
    ask(server, token, "PATCH", "/v1/providers/corp", settings)
        .await
        .status
        .as_u16()
}

#[tokio::test]
async fn new_users_are_named_as_the_provider_names_them() {
    let (server, root) = bootstrapped().await;
    let corp = Puppet::known_as("corp", &server, &root).await;
    let names = [
        "jörg.müller@corp.example",
        "o'brien@corp.example",
        "a+b@corp.example",
        "12345",
        "田中",
        "Jane@a.example",
        "Jane@b.example",
    ];
    for (sub, name) in names.into_iter().enumerate() {
        let sub = format!("s{sub}");
        corp.state.lock().unwrap().2 = json!({"sub": sub, "preferred_username": name});
        assert_eq!(
            corp.signs_in("corp", &server, json!({"sub": sub}))
                .await
                .as_deref(),
            Some(name)
        );
    }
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
        corp.state.lock().unwrap().2 = userinfo;
        assert_eq!(
            corp.signs_in("corp", &server, claims).await.as_deref(),
            Some(name)
        );
    }
    corp.state.lock().unwrap().2 = json!({"sub": "c", "preferred_username": "ROOT"});
    let (_, page) = corp.arrives("corp", &server, json!({"sub": "c"})).await;
    assert!(page.text.contains("user `root` already exists"), "{}", page.text);
}

#[tokio::test]
async fn profile_groups_and_mfa_follow_the_provider() {
    let (server, root) = bootstrapped().await;
    let corp = Puppet::known_as("corp", &server, &root).await;
    for group in ["developers", "local"] {
        ask(
            &server,
            &root,
            "PUT",
            &format!("/v1/groups/{group}"),
            json!({"members": []}),
        )
        .await;
    }
    let mappings = json!([{"external": "/Engineering", "group": "developers"}]);
    assert_eq!(
        configure(&server, &root, json!({"group_mappings": mappings})).await,
        200
    );
    // Replacing the secret keeps the settings.
    let again = json!({"issuer": corp.url, "ca": corp.ca, "client": {"id": "hearth", "secret": "t", "creates_users": true}});
    let provider = ask(&server, &root, "PUT", "/v1/providers/corp", again)
        .await
        .json();
    assert_eq!(provider["settings"]["group_mappings"], mappings);
    crate::common::assert_released_clients_read("ProviderSettings", &provider["settings"]);
    let wiki = Program::new(&server, &root, "wiki", false).await;
    let sign_in = async |userinfo: Value, amr: Value| {
        corp.state.lock().unwrap().2 = userinfo;
        let (mut browser, page) = corp
            .arrives("corp", &server, json!({"sub": "ada", "amr": amr}))
            .await;
        assert_eq!(page.status, 303, "{}", page.text);
        let code = wiki
            .code(
                &server,
                &mut browser,
                &[("scope", Some("openid profile email groups"))],
            )
            .await;
        let id = claims(&wiki.redeem(&server, &code).await.str("/id_token"));
        json!([id["name"], id["email"], id["groups"], id["acr"]])
    };
    let first = json!({"sub": "ada", "preferred_username": "ada", "name": "Ada", "email": "ada@corp.example", "groups": ["/Engineering", "local"]});
    assert_eq!(
        sign_in(first, json!(["pwd", "otp"])).await,
        json!(["Ada", "ada@corp.example", ["developers"], "2"])
    );
    ask(
        &server,
        &root,
        "PUT",
        "/v1/groups/local",
        json!({"members": ["user/ada"]}),
    )
    .await;
    let later = json!({"sub": "ada", "name": "Ada Lovelace"});
    assert_eq!(
        sign_in(later.clone(), json!(["pwd"])).await,
        json!(["Ada Lovelace", "ada@corp.example", ["local"], "1"])
    );
    assert_eq!(configure(&server, &root, json!({"trust_mfa": false})).await, 200);
    assert_eq!(sign_in(later, json!(["mfa"])).await[3], "1");
}

#[tokio::test]
async fn a_providers_claims_give_no_more_than_was_configured() {
    let (server, root) = bootstrapped().await;
    let corp = Puppet::known_as("corp", &server, &root).await;
    create_person(&server, &root, "ada", "Ada", "ada@corp.example").await;
    let arrives = async |sub: &str, verified: bool| {
        let claims = json!({"sub": sub, "preferred_username": "ada", "email": "Ada@corp.example", "email_verified": verified});
        corp.signs_in("corp", &server, claims).await
    };
    assert_eq!(arrives("1", true).await, None, "links by email are off");
    assert_eq!(
        configure(&server, &root, json!({"link_by_email": true})).await,
        200
    );
    assert_eq!(arrives("1", false).await, None, "the address is not verified");
    assert_eq!(arrives("1", true).await.as_deref(), Some("ada"));
    assert_eq!(
        arrives("2", true).await,
        None,
        "the provider has reassigned the address"
    );
    corp.state.lock().unwrap().2 = json!({"sub": "2"});
    assert_eq!(arrives("1", true).await, None, "the userinfo is another user's");

    // Managing providers and groups is not enough to hand out an administrator's permissions.
    let eve = server.user(&root, "eve").await;
    let role = json!({"name": "sso", "actions": ["iam.provider.set", "iam.group.update"]});
    server.post("/v1/roles", Some(&root), &role).await;
    server.bind(&root, "user/eve", "sso", "root").await;
    for group in ["admins", "guests"] {
        ask(
            &server,
            &root,
            "PUT",
            &format!("/v1/groups/{group}"),
            json!({"members": []}),
        )
        .await;
    }
    server.bind(&root, "group/admins", "admin", "root").await;
    let mapping = |group: &str| json!({"group_mappings": [{"external": "x", "group": group}]});
    assert_eq!(configure(&server, &eve, mapping("guests")).await, 200);
    assert_eq!(configure(&server, &eve, mapping("admins")).await, 403);
    assert_eq!(
        configure(&server, &eve, json!({"link_by_email": true})).await,
        403
    );
    assert_eq!(configure(&server, &root, mapping("admins")).await, 200);
    assert_eq!(
        configure(&server, &eve, json!({"groups_claim": "nickname"})).await,
        403
    );
}

#[tokio::test]
async fn an_exchanged_token_ends_with_its_federated_identity() {
    let (server, root) = with_accounts().await;
    let ci = Puppet::known_as("ci", &server, &root).await;
    // The second round checks that a relinked identity works immediately.
    for _ in 0..2 {
        assert_eq!(link(&server, &root, ROBOT, "ci", JOB).await, 204);
        let token = exchange(&server, &ci.token(&[]), ROBOT)
            .await
            .str("/access_token");
        assert_eq!(server.get("/v1/whoami", &token).await.status, 200);
        let path = format!("/v1/links?subject={ROBOT}&provider=ci&sub={JOB}");
        assert_eq!(
            ask(&server, &root, "DELETE", &path, Value::Null).await.status,
            204
        );
        assert_eq!(server.get("/v1/whoami", &token).await.status, 401);
    }
}

#[tokio::test]
async fn entra_id_links_by_its_object_id_or_a_trusted_address() {
    let (server, root) = bootstrapped().await;
    let corp = Puppet::known_as("corp", &server, &root).await;
    create_person(&server, &root, "ada", "Ada", "ada@corp.example").await;
    let bob = server
        .post(
            "/scim/v2/Users",
            Some(&root),
            &json!({"userName": "bob", "externalId": "0b"}),
        )
        .await
        .str("/id");
    let eve = server.user(&root, "eve").await;
    let role = json!({"name": "sso", "actions": ["iam.provider.set", "iam.user.list", "iam.user.update"]});
    server.post("/v1/roles", Some(&root), &role).await;
    server.bind(&root, "user/eve", "sso", "root").await;
    server.bind(&root, "user/bob", "admin", "root").await;
    let takeover = json!({"userName": "bob", "externalId": "0e"});
    assert_eq!(
        ask(&server, &eve, "PUT", &format!("/scim/v2/Users/{bob}"), takeover)
            .await
            .status,
        403
    );
    assert_eq!(
        configure(&server, &root, json!({"link_by_email": true})).await,
        200
    );
    for (name, setting, right, wrong) in [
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
            json!({"email": "ada@corp.example", "xms_edov": false}),
        ),
    ] {
        let arrives = async |mut claims: Value| {
            claims["sub"] = json!(name);
            claims["preferred_username"] = json!(name);
            corp.signs_in("corp", &server, claims).await
        };
        assert_eq!(arrives(right.clone()).await, None);
        assert_eq!(configure(&server, &eve, setting.clone()).await, 403);
        assert_eq!(configure(&server, &root, setting).await, 200);
        assert_eq!(arrives(wrong).await, None);
        assert_eq!(arrives(right).await.as_deref(), Some(name));
    }
}

#[tokio::test]
async fn a_sign_in_at_another_provider_expires() {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    let (server, root) = bootstrapped().await;
    let corp = Puppet::known_as("corp", &server, &root).await;
    assert_eq!(link(&server, &root, "user/root", "corp", JOB).await, 204);
    let stored = crate::common::memory(&server)
        .get("/aegis/v1/secret/providers/corp")
        .await;
    let record: Value = stored.unwrap().unwrap().read().unwrap();
    let provider: uuid::Uuid = record["id"].as_str().unwrap().parse().unwrap();
    let sealer = crate::common::sealer();
    for (age_s, status) in [(600, 401), (1, 303)] {
        let mut browser = Browser::default();
        let callback = corp.visit("corp", &server, &mut browser, json!({})).await;
        let sealed = URL_SAFE_NO_PAD.decode(browser.away.unwrap()).unwrap();
        let mut state: Value =
            serde_json::from_slice(&sealer.open(provider.as_bytes(), &sealed).unwrap()).unwrap();
        state["begun_s"] = json!(state["begun_s"].as_u64().unwrap() - age_s);
        let aged = sealer.seal(provider.as_bytes(), state.to_string().as_bytes());
        browser.away = Some(URL_SAFE_NO_PAD.encode(aged.unwrap()));
        assert_eq!(
            browser.get(&server, &callback).await.status,
            status,
            "after {age_s} s"
        );
    }
}
