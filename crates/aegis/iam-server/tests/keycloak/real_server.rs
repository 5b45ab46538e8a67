//! A real Keycloak gives the recorded results, and its tokens stay valid when Aegis takes over its host name.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use expect_test::expect_file;
use jsonwebtoken::jwk::JwkSet;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde_json::{Value, json};
use testkit::process::Process;

use super::{Provider, REALMS, SCRIPTS_DIR, installed_dir, read, realm_file, results_file};
use crate::common::relying_party::call;

const KEYCLOAK_PUBLIC_URL: &str = "https://sso.example";
const KEPT_ISSUER: &str = "https://sso.example/realms/exported";
const START_TIMEOUT: Duration = Duration::from_secs(600);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

struct Keycloak {
    /// The start script, which passes SIGTERM on to Java and waits for it.
    script: Process,
    url: String,
}

impl Keycloak {
    fn start(dir: &Path) -> Self {
        let port = test_env::reserve_port().unwrap();
        let mut command = Command::new(Path::new(SCRIPTS_DIR).join("run"));
        command
            .arg(dir.join("keycloak"))
            .arg(port.to_string())
            .args(REALMS.map(realm_file))
            .env("KC_HOSTNAME", KEYCLOAK_PUBLIC_URL)
            // The optimising compiler would cost more time than it saves.
            .env("JAVA_OPTS_APPEND", "-XX:TieredStopAtLevel=1");
        let mut keycloak = Self {
            script: Process::spawn("keycloak", command, &dir.join("keycloak.log")).unwrap(),
            url: format!("http://127.0.0.1:{port}"),
        };
        keycloak
            .script
            .wait_for_log("Listening on", START_TIMEOUT)
            .unwrap();
        keycloak
    }
}

impl Drop for Keycloak {
    fn drop(&mut self) {
        let _ = self.script.terminate(STOP_TIMEOUT);
    }
}

/// What an API sees of the realm `exported` on one server.
struct SignedToken {
    token: String,
    keys: JwkSet,
}

impl SignedToken {
    async fn fetch(http: &reqwest::Client, url: &str) -> Self {
        let endpoints = format!("{url}/realms/exported/protocol/openid-connect");
        let request = http
            .post(format!("{endpoints}/token"))
            .basic_auth("shop-api", Some("shop-api-secret-0123456789"))
            .form(&[("grant_type", "client_credentials")]);
        let tokens: Value = request.send().await.unwrap().json().await.unwrap();
        let keys = http.get(format!("{endpoints}/certs")).send().await.unwrap();
        Self {
            token: tokens["access_token"].as_str().unwrap().to_owned(),
            keys: keys.json().await.unwrap(),
        }
    }

    fn verifies_with(&self, keys: &JwkSet) -> bool {
        let key_id = jsonwebtoken::decode_header(&self.token).unwrap().kid.unwrap();
        let Some(key) = keys.find(&key_id) else {
            return false;
        };
        let mut validation = Validation::new(Algorithm::RS256);
        validation.set_issuer(&[KEPT_ISSUER]);
        validation.set_audience(&["shop-api"]);
        jsonwebtoken::decode::<Value>(&self.token, &DecodingKey::from_jwk(key).unwrap(), &validation).is_ok()
    }
}

async fn assert_tokens_survive_the_move(provider: &Provider, keycloak: &Keycloak) {
    let tls = hearth_service::tls::anonymous_client_config(&provider.ca()).unwrap();
    let http = hearth_service::http_client::direct_with_tls(&tls)
        .build()
        .unwrap();
    let from_keycloak = SignedToken::fetch(&http, &keycloak.url).await;

    // Until the issuer is kept, Aegis's tokens are not Keycloak's.
    provider.import(read(&realm_file("exported"))).await;
    let before_move = SignedToken::fetch(&http, &provider.url).await;
    assert!(!before_move.verifies_with(&from_keycloak.keys));

    let change = json!({"issuer": KEPT_ISSUER});
    let changed = call(
        &provider.server,
        &provider.root,
        "PATCH",
        "/v1/realms/exported",
        change,
    )
    .await;
    assert_eq!(changed.status, 200, "{}", changed.text);
    let from_aegis = SignedToken::fetch(&http, &provider.url).await;
    assert!(from_keycloak.verifies_with(&from_aegis.keys));
    // An API may still have Keycloak's key set in its cache.
    assert!(from_aegis.verifies_with(&from_keycloak.keys));
}

/// This is one test, because Keycloak takes a minute to start.
#[tokio::test(flavor = "multi_thread")]
async fn keycloak_gives_the_recorded_results_and_its_tokens_survive_the_move() {
    if test_env::requires_full("a real Keycloak") || installed_dir("KEYCLOAK_HOME").is_none() {
        return;
    }
    let provider = Provider::start().await;
    let keycloak = Keycloak::start(provider.dir.path());
    for realm in REALMS {
        let Some(recorded) = provider.record(&keycloak.url, &realm_file(realm)).await else {
            return;
        };
        expect_file![results_file(realm)].assert_eq(&recorded);
    }
    assert_tokens_survive_the_move(&provider, &keycloak).await;
}
