//! Access tokens for third-party APIs: roles, custom claims, audiences and the `client_credentials` grant.

use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde_json::{Value, json};

use crate::common::browser::{Browser, form};
use crate::common::relying_party::{RelyingParty, call, claims, jwt_header};
use crate::common::{Server, URL, bootstrapped};

const CLIENT_CREDENTIALS_GRANT: (&str, &str) = ("grant_type", "client_credentials");

#[tokio::test]
async fn an_api_verifies_tokens_with_its_audience_and_roles() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let other = RelyingParty::confidential(&server, &root, "other").await;
    for (path, body) in [
        ("/v1/groups/ops", json!({"members": ["user/root"]})),
        ("/v1/groups/jobs", json!({"members": []})),
        (
            "/v1/users/root/attributes",
            json!({"attributes": {"site": ["a", "b"]}}),
        ),
    ] {
        assert_eq!(call(&server, &root, "PUT", path, body).await.status, 200);
    }

    // The `client_credentials` grant is off by default.
    let response = wiki.token(&server, &[CLIENT_CREDENTIALS_GRANT]).await;
    assert_eq!(response.str("/error"), "unauthorized_client");

    // Configure the client, then get one token for a user and one for the client itself. Root gets `Admin`
    // through `ops`. The client itself counts as a member of its `service_groups`, and so gets `Batch`.
    let settings = json!({
        "audiences": ["api", "search"],
        "client_credentials": true,
        "service_groups": ["jobs"],
        "roles": [{"role": "Admin", "group": "ops"}, {"role": "Batch", "group": "jobs"}],
        "claims": [
            {"name": "https://x.example/sites", "source": "attributes:site"},
            {"name": "plan.seats", "source": "json:5"},
        ],
    });
    wiki.configure(&server, &root, settings).await;
    let user_token = wiki
        .sign_in(&server, &mut Browser::default())
        .await
        .str("/access_token");
    let client_token = wiki
        .token(&server, &[CLIENT_CREDENTIALS_GRANT, ("audience", "api")])
        .await
        .str("/access_token");

    check_claims_and_introspection(&server, &wiki, &other, &user_token, &client_token).await;

    // The client cannot get a token for `hearth`, the audience of the cluster's API. Its token names no user.
    let response = wiki
        .token(&server, &[CLIENT_CREDENTIALS_GRANT, ("audience", "hearth")])
        .await;
    assert_eq!(response.str("/error"), "invalid_target");
    assert_eq!(server.get("/oauth2/userinfo", &client_token).await.status, 401);

    // Revocation ends the user's token, and turning off the grant ends the client's.
    wiki.post(&server, "/oauth2/revoke", &[("token", &user_token)])
        .await;
    wiki.configure(&server, &root, json!({"client_credentials": false}))
        .await;
    for token in [&user_token, &client_token] {
        assert_eq!(introspect(&server, &wiki, token).await, json!({"active": false}));
    }
}

async fn introspect(server: &Server, client: &RelyingParty, token: &str) -> Value {
    client
        .post(server, "/oauth2/introspect", &[("token", token)])
        .await
        .json()
}

/// An API verifies both tokens with the published keys. Introspection shows the roles only to `wiki`, the
/// client that the tokens were issued to.
async fn check_claims_and_introspection(
    server: &Server,
    wiki: &RelyingParty,
    other: &RelyingParty,
    user_token: &str,
    client_token: &str,
) {
    let keys: jsonwebtoken::jwk::JwkSet = serde_json::from_value(server.aegis.jwks().await).unwrap();
    let mut validation = Validation::new(Algorithm::RS256);
    validation.set_audience(&["api"]);
    validation.set_issuer(&[URL]);
    for (token, audiences, role, sites) in [
        (user_token, json!(["api", "search"]), "Admin", json!(["a", "b"])),
        (client_token, json!(["api"]), "Batch", Value::Null),
    ] {
        let header = jwt_header(token);
        let jwk = keys.find(header["kid"].as_str().unwrap()).unwrap();
        let key = DecodingKey::from_jwk(jwk).unwrap();
        let decoded = jsonwebtoken::decode::<Value>(token, &key, &validation)
            .unwrap()
            .claims;
        assert_eq!(decoded["aud"], audiences);
        assert_eq!(decoded["roles"], json!([role]));
        assert_eq!(decoded["https://x.example/sites"], sites);
        assert_eq!(decoded["plan"]["seats"], 5);
        assert_eq!(introspect(server, wiki, token).await["roles"], json!([role]));
        assert_eq!(introspect(server, other, token).await["roles"], Value::Null);
    }
}

/// Returns client settings that add the claim `name` with a constant value.
fn settings_with_claim(name: &str) -> Value {
    json!({"claims": [{"name": name, "source": "json:1"}]})
}

/// Changes the settings of the client named `hearth`. Returns the HTTP status.
async fn patch_settings(server: &Server, token: &str, settings: &Value) -> u16 {
    let body = json!({"settings": settings});
    let response = call(server, token, "PATCH", "/v1/clients/hearth", body).await;
    response.status.as_u16()
}

#[tokio::test]
async fn no_client_setting_yields_a_token_that_hearth_accepts() {
    let (server, root) = bootstrapped().await;

    // `hearth` is the audience of the cluster's own API, and the client takes it as its name. The settings
    // can neither name that audience nor override a claim that Aegis sets.
    let app = RelyingParty::confidential(&server, &root, "hearth").await;
    for reserved in [
        json!({"audiences": ["hearth"]}),
        settings_with_claim("sub"),
        settings_with_claim("epoch"),
        settings_with_claim("aud.x"),
        settings_with_claim("email_verified"),
    ] {
        assert_eq!(patch_settings(&server, &root, &reserved).await, 400, "{reserved}");
    }

    // Imitate a cluster token as closely as the settings allow. ES256 selects the cluster's own signing key.
    // Each key of the claim `resource_access` becomes an allowed audience, which here is `hearth`.
    let settings = json!({
        "id_token_algorithm": "ES256",
        "audiences": [URL],
        "client_credentials": true,
        "claims": [{"name": "resource_access.hearth", "source": "json:1"}],
    });
    app.configure(&server, &root, settings).await;

    check_claims_and_secrets_are_privileged(&server, &root).await;
    check_api_and_token_exchange_reject_tokens_of(&server, &app).await;
}

/// Changing claims and getting a secret are refused to Eve, who only manages clients. They are also refused
/// to an ordinary token of root, which is a token that was not issued for creating credentials.
async fn check_claims_and_secrets_are_privileged(server: &Server, root: &str) {
    let eve = server.create_user(root, "eve").await;
    let ordinary = server.session_tokens("root").await.str("/access_token");
    server
        .post(
            "/v1/roles",
            Some(root),
            &json!({"name": "apps", "actions": ["iam.client.update"]}),
        )
        .await;
    server.bind(root, "user/eve", "apps", "root").await;

    let privileged = settings_with_claim("groups");
    let harmless = json!({"require_pkce": true});
    // Forward auth is never allowed for an application on Aegis's own host.
    let invalid = json!({"forward_auth_url": "https://aegis.test:1"});
    for (token, refusal_status) in [(&eve, 403), (&ordinary, 401)] {
        assert_eq!(patch_settings(server, token, &privileged).await, refusal_status);
        assert_eq!(patch_settings(server, token, &harmless).await, 200);
        assert_eq!(patch_settings(server, token, &invalid).await, 400);
        let response = server
            .post("/v1/clients/hearth/secrets", Some(token), &json!({}))
            .await;
        assert_eq!(response.status, refusal_status);
    }
}

/// No token of `app` is accepted by the cluster's API or exchanged for a token that is, even with the
/// audience `hearth`.
async fn check_api_and_token_exchange_reject_tokens_of(server: &Server, app: &RelyingParty) {
    let user_tokens = app.sign_in(server, &mut Browser::default()).await;
    let client_token = app
        .token(server, &[CLIENT_CREDENTIALS_GRANT, ("audience", "hearth")])
        .await
        .str("/access_token");
    assert_eq!(claims(&client_token)["aud"], json!(["hearth"]));
    for token in [
        user_tokens.str("/access_token"),
        user_tokens.str("/id_token"),
        client_token,
    ] {
        assert_eq!(server.get("/v1/whoami", &token).await.status, 401);
        let exchange = [
            ("grant_type", iam_client::wire::EXCHANGE_GRANT),
            ("subject_token_type", iam_client::wire::ACCESS_TOKEN_TYPE),
            ("subject_token", &token),
        ];
        assert_eq!(
            server.post_form("/oauth2/token", &form(&exchange)).await.status,
            400
        );
    }
}

#[tokio::test]
async fn a_request_without_a_known_scope_gets_the_default_ones() {
    let (server, root) = bootstrapped().await;
    let grafana = RelyingParty::confidential(&server, &root, "grafana").await;
    let code = grafana
        .authorization_code(&server, &mut Browser::default(), &[("scope", Some("user:email"))])
        .await;
    assert_eq!(
        grafana.redeem(&server, &code).await.str("/scope"),
        "profile email"
    );
}
