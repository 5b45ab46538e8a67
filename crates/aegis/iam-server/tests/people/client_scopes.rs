//! Client scopes outside realms, and the settings of a client that browser applications need.

use serde_json::{Value, json};

use super::{Api, open_browser, set_feature_level};
use crate::common::browser::{Browser, parameter, redirect_target};
use crate::common::relying_party::{RelyingParty, claims, jwt_header};
use crate::common::{Server, TestResponse, bootstrapped};

async fn tokens_for(server: &Server, app: &RelyingParty, browser: &mut Browser, scope: &str) -> TestResponse {
    let code = app
        .authorization_code(server, browser, &[("scope", Some(scope))])
        .await;
    app.redeem(server, &code).await
}

/// Creates the user `clerk` in the group `finance`, the scope `payroll` for that group, and a client with it.
async fn payroll_client(server: &Server, root: &str) -> RelyingParty {
    let api = Api::new(server, root);
    server.create_user(root, "clerk").await;
    api.expect(200, "PUT /v1/groups/finance", json!({"members": ["user/clerk"]}))
        .await;
    let scope = json!({
        "name": "payroll", "audiences": ["payroll-api"], "required_roles": ["finance"], "assignment": "optional",
        "claims": [
            {"name": "payroll.level", "source": "text:7", "type": "integer", "tokens": ["access"]},
            {"name": "login", "source": "username", "prefix": "hr:"},
        ],
    });
    api.expect(201, "POST /v1/client-scopes", scope).await;
    RelyingParty::confidential(server, root, "wiki").await
}

#[tokio::test]
async fn a_scope_applies_only_when_it_is_requested_and_its_role_is_held() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let wiki = payroll_client(&server, &root).await;
    let (mut clerk, _) = open_browser(&server, "clerk").await;

    let tokens = tokens_for(&server, &wiki, &mut clerk, "openid payroll").await;
    let access = claims(&tokens.str("/access_token"));
    assert_eq!(access["aud"], json!(["payroll-api"]));
    assert_eq!(access["scope"], "openid payroll");
    assert_eq!(access["payroll"], json!({"level": 7}));
    let user_info = server
        .get("/oauth2/userinfo", &tokens.str("/access_token"))
        .await
        .json();
    for claim_set in [claims(&tokens.str("/id_token")), user_info] {
        assert_eq!(claim_set["login"], "hr:clerk");
        assert_eq!(claim_set["payroll"], Value::Null);
    }

    let assert_lacks_scope = |tokens: &TestResponse| {
        assert_eq!(tokens.str("/scope"), "openid");
        for token in ["/access_token", "/id_token"] {
            let text = claims(&tokens.str(token)).to_string();
            assert!(!text.contains("payroll") && !text.contains("hr:"), "{text}");
        }
    };
    assert_lacks_scope(&tokens_for(&server, &wiki, &mut clerk, "openid").await);
    assert_lacks_scope(&tokens_for(&server, &wiki, &mut Browser::default(), "openid payroll").await);

    // A client that does not have the scope cannot request it.
    let blog = RelyingParty::confidential(&server, &root, "blog").await;
    api.expect(
        200,
        "PATCH /v1/clients/blog",
        json!({"protocol": {"optional_scopes": []}}),
    )
    .await;
    assert_lacks_scope(&tokens_for(&server, &blog, &mut clerk, "openid payroll").await);

    // Deleting the role ends the scope at the next refresh, and does not open it to everybody.
    api.expect(204, "DELETE /v1/groups/finance", Value::Null).await;
    assert_lacks_scope(&wiki.refresh(&server, &tokens.str("/refresh_token")).await);
}

#[tokio::test]
async fn a_change_reaches_the_next_token_on_every_server() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let replica = server.replica(crate::common::URL).await;
    api.expect(
        201,
        "POST /v1/client-scopes",
        json!({"name": "orders:read", "audiences": ["old"]}),
    )
    .await;
    let job = RelyingParty::confidential(&server, &root, "job").await;
    job.configure(
        &server,
        &root,
        json!({"client_credentials": true, "default_scopes": ["orders:read"]}),
    )
    .await;
    let own_token = async || job.token(&replica, &[("grant_type", "client_credentials")]).await;
    let first = claims(&own_token().await.str("/access_token"));
    assert_eq!(
        [&first["aud"], &first["scope"]],
        [&json!(["old"]), &json!("orders:read")]
    );

    api.expect(
        200,
        "PATCH /v1/client-scopes/orders:read",
        json!({"audiences": ["new"]}),
    )
    .await;
    api.expect(
        200,
        "PATCH /v1/clients/job",
        json!({"protocol": {"token_format": "keycloak"}}),
    )
    .await;
    let second = own_token().await.str("/access_token");
    assert_eq!(jwt_header(&second)["typ"], "JWT");
    assert_eq!(
        [&claims(&second)["aud"], &claims(&second)["typ"]],
        ["new", "Bearer"]
    );
    assert_eq!(server.get("/v1/whoami", &second).await.status, 401);

    let refusal = api
        .expect(412, "DELETE /v1/client-scopes/orders:read", Value::Null)
        .await;
    assert!(refusal.text.contains("job"), "{}", refusal.text);
    api.expect(204, "DELETE /v1/clients/job", Value::Null).await;
    assert_eq!(own_token().await.status, 401);
    api.expect(204, "DELETE /v1/client-scopes/orders:read", Value::Null)
        .await;
}

#[tokio::test]
async fn invalid_scopes_and_settings_are_refused() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let claim = |name: &str, source: &str| json!({"name": "a", "claims": [{"name": name, "source": source}]});
    for (status, body) in [
        (400, json!({"name": "two words"})),
        (400, json!({"name": "profile"})),
        (400, json!({"name": "a", "audiences": ["hearth"]})),
        (400, claim("sub", "username")),
        (400, claim("aud", "text:api")),
        (400, claim("x", "unknown")),
        (400, claim("x", "json:{")),
        (404, json!({"name": "a", "required_roles": ["nobody"]})),
        (404, json!({"name": "a", "realm": "nowhere"})),
    ] {
        api.expect(status, "POST /v1/client-scopes", body).await;
    }
    api.expect(201, "POST /v1/client-scopes", json!({"name": "a"}))
        .await;
    api.expect(409, "POST /v1/client-scopes", json!({"name": "a"}))
        .await;

    RelyingParty::confidential(&server, &root, "wiki").await;
    api.expect(200, "PUT /v1/groups/staff", json!({"members": []}))
        .await;
    for body in [
        json!({"protocol": {"optional_scopes": ["missing"]}}),
        json!({"settings": {"default_scopes": ["offline_access"]}}),
        json!({"protocol": {"realm": "other"}}),
        json!({"protocol": {"restrict_roles": true}}),
        json!({"protocol": {"allowed_roles": ["staff"]}}),
        json!({"protocol": {"access_token_lifetime_s": 86_401}}),
    ] {
        api.expect(400, "PATCH /v1/clients/wiki", body).await;
    }

    // The previous release would drop all of this.
    set_feature_level(&server, 1).await;
    api.expect(412, "POST /v1/client-scopes", json!({"name": "b"}))
        .await;
    api.expect(
        412,
        "PATCH /v1/clients/wiki",
        json!({"protocol": {"silent_sign_in": true}}),
    )
    .await;
    api.expect(
        200,
        "PATCH /v1/clients/wiki",
        json!({"settings": {"first_party": true}}),
    )
    .await;
}

#[tokio::test]
async fn wildcards_and_fragments_need_their_settings() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let wiki = RelyingParty::public(&server, &root, "wiki").await;
    wiki.configure(&server, &root, json!({"first_party": true})).await;
    let (mut browser, _) = open_browser(&server, "root").await;
    let mut request = async |changes: &[(&str, Option<&str>)]| {
        redirect_target(&browser.get(&server, &wiki.authorize_path(changes)).await)
    };
    let wildcard = json!(["https://wiki.example/app/*"]);
    let deep_link = ("redirect_uri", Some("https://wiki.example/app/page?tab=2"));
    let fragment = ("response_mode", Some("fragment"));

    api.expect(400, "PATCH /v1/clients/wiki", json!({"redirect_uris": wildcard}))
        .await;
    assert_eq!(request(&[deep_link]).await, None);
    let refused = request(&[fragment]).await.unwrap();
    assert_eq!(parameter(&refused, "error").unwrap(), "invalid_request");

    let protocol = json!({"allow_wildcard_redirects": true, "allow_fragment_response": true});
    api.expect(
        200,
        "PATCH /v1/clients/wiki",
        json!({"redirect_uris": wildcard, "protocol": protocol}),
    )
    .await;
    let location = request(&[deep_link, fragment]).await.unwrap();
    assert!(
        location.starts_with("https://wiki.example/app/page?tab=2#code="),
        "{location}"
    );
    assert_eq!(
        request(&[("redirect_uri", Some("https://wiki.example/app/../admin"))]).await,
        None
    );

    api.expect(
        400,
        "PATCH /v1/clients/wiki",
        json!({"redirect_uris": ["https://wiki.example*"]}),
    )
    .await;
    api.expect(
        400,
        "PATCH /v1/clients/wiki",
        json!({"protocol": {"allow_wildcard_redirects": false}}),
    )
    .await;
}
