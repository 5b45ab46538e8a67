//! Access tokens for third-party APIs: roles, custom claims, audiences and the `client_credentials` grant.

use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde_json::{Value, json};

use crate::common::browser::{Browser, form};
use crate::common::relying_party::{RelyingParty, call, claims, jwt_header};
use crate::common::{URL, bootstrapped};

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
    let response = wiki.token(&server, &[CLIENT_CREDENTIALS_GRANT]).await;
    assert_eq!(response.str("/error"), "unauthorized_client");

    // Configure the client, then get one token for a user and one for the client itself.
    let settings = json!({"audiences": ["api", "search"], "client_credentials": true, "service_groups": ["jobs"],
        "roles": [{"role": "Admin", "group": "ops"}, {"role": "Batch", "group": "jobs"}],
        "claims": [{"name": "https://x.example/sites", "source": "attributes:site"}, {"name": "plan.seats", "source": "json:5"}]});
    wiki.configure(&server, &root, settings).await;
    let user_token = wiki
        .sign_in(&server, &mut Browser::default())
        .await
        .str("/access_token");
    let client_token = wiki
        .token(&server, &[CLIENT_CREDENTIALS_GRANT, ("audience", "api")])
        .await
        .str("/access_token");

    // An API verifies both with the published keys. Introspection shows the roles only to their own client.
    let keys: jsonwebtoken::jwk::JwkSet = serde_json::from_value(server.aegis.jwks().await).unwrap();
    let mut validation = Validation::new(Algorithm::RS256);
    validation.set_audience(&["api"]);
    validation.set_issuer(&[URL]);
    let introspect = async |client: &RelyingParty, token: &str| {
        client
            .post(&server, "/oauth2/introspect", &[("token", token)])
            .await
            .json()
    };
    for (token, audiences, role, sites) in [
        (&user_token, json!(["api", "search"]), "Admin", json!(["a", "b"])),
        (&client_token, json!(["api"]), "Batch", Value::Null),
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
        assert_eq!(introspect(&wiki, token).await["roles"], json!([role]));
        assert_eq!(introspect(&other, token).await["roles"], Value::Null);
    }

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
        assert_eq!(introspect(&wiki, token).await, json!({"active": false}));
    }
}

#[tokio::test]
async fn no_client_setting_yields_a_token_that_hearth_accepts() {
    let (server, root) = bootstrapped().await;
    let app = RelyingParty::confidential(&server, &root, "hearth").await;
    let claim = |name: &str| json!({"claims": [{"name": name, "source": "json:1"}]});
    for settings in [
        json!({"audiences": ["hearth"]}),
        claim("sub"),
        claim("epoch"),
        claim("aud.x"),
        claim("email_verified"),
    ] {
        let refused = call(
            &server,
            &root,
            "PATCH",
            "/v1/clients/hearth",
            json!({"settings": settings}),
        )
        .await;
        assert_eq!(refused.status, 400, "{settings}");
    }

    // Imitate a cluster token as closely as the settings allow: sign with the cluster's own key, and get its
    // audience through a role claim.
    let settings = json!({"id_token_algorithm": "ES256", "audiences": [URL], "client_credentials": true,
        "claims": [{"name": "resource_access.hearth", "source": "json:1"}]});
    app.configure(&server, &root, settings).await;

    // Neither Eve, who only manages clients, nor an ordinary token of root can change claims or get a secret.
    let eve = server.create_user(&root, "eve").await;
    let ordinary = server.session_tokens("root").await.str("/access_token");
    server
        .post(
            "/v1/roles",
            Some(&root),
            &json!({"name": "apps", "actions": ["iam.client.update"]}),
        )
        .await;
    server.bind(&root, "user/eve", "apps", "root").await;
    for (token, status) in [(&eve, 403), (&ordinary, 401)] {
        let change = async |settings| {
            call(
                &server,
                token,
                "PATCH",
                "/v1/clients/hearth",
                json!({"settings": settings}),
            )
            .await
            .status
        };
        assert_eq!(change(claim("groups")).await, status);
        assert_eq!(change(json!({"require_pkce": true})).await, 200);
        assert_eq!(
            change(json!({"forward_auth_url": "https://aegis.test:1"})).await,
            400
        );
        let response = server
            .post("/v1/clients/hearth/secrets", Some(token), &json!({}))
            .await;
        assert_eq!(response.status, status);
    }

    // Hearth's API and the token exchange reject all of the client's tokens.
    let user_tokens = app.sign_in(&server, &mut Browser::default()).await;
    let client_token = app
        .token(&server, &[CLIENT_CREDENTIALS_GRANT, ("audience", "hearth")])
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
