//! What an imported realm keeps apart: its users, its paths, its issuer and its keys. The claims of its tokens
//! are compared with Keycloak's in the module `keycloak`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use iam_authn::openid::{ResourceClaims, RsaKey, Signer};
use rcgen::{KeyPair, PKCS_RSA_SHA256, RsaKeySize};
use serde_json::{Value, json};

use super::import::import;
use super::{Api, open_browser, set_feature_level};
use crate::common::browser::{Browser, parameter, redirect_target};
use crate::common::relying_party::{CALLBACK, RelyingParty, VERIFIER, claims, edit_records, jwt_header};
use crate::common::{PASSWORD, Server, TestResponse, URL, bootstrapped};

const SHOP: &str = "/realms/shop/protocol/openid-connect";
const KEPT_ISSUER: &str = "https://sso.example.org/realms/shop";
const SECRET: &str = "imported-secret";

/// Returns a realm whose scope `payroll` requires the role `finance`. `user` has the role `admin` alone.
fn realm_file(name: &str, user: &str, client: &str) -> Value {
    let mapper = |kind: &str, mut config: Value| {
        config["access.token.claim"] = "true".into();
        json!({"name": kind, "protocolMapper": format!("oidc-{kind}-mapper"), "config": config})
    };
    json!({
        "realm": name,
        "roles": {"realm": [{"name": "finance"}, {"name": "Admin"}, {"name": "admin"}]},
        "scopeMappings": [{"clientScope": "payroll", "roles": ["finance"]}],
        "clientScopes": [
            {"name": "roles", "protocolMappers": [
                mapper("usermodel-realm-role", json!({"claim.name": "realm_access.roles", "multivalued": "true"})),
                mapper("usermodel-client-role", json!({"claim.name": "resource_access.${client_id}.roles", "multivalued": "true"}))]},
            {"name": "payroll", "protocolMappers": [
                mapper("audience", json!({"included.custom.audience": "payroll-api"})),
                mapper("hardcoded-claim", json!({"claim.name": "payroll_access", "claim.value": "full"}))]},
        ],
        "clients": [{
            "clientId": client, "secret": SECRET, "redirectUris": ["https://wiki.example/*"],
            "serviceAccountsEnabled": true, "defaultClientScopes": ["roles", "payroll"],
        }],
        "users": [{
            "username": user, "enabled": true, "realmRoles": ["admin"],
            "credentials": [{"type": "password", "value": PASSWORD}],
        }],
    })
}

async fn import_file(api: Api<'_>, file: &Value) -> TestResponse {
    let report = import(api, "", &file.to_string()).await;
    assert_eq!(report.status, 200, "{}", report.text);
    report
}

fn imported_client(name: &'static str) -> RelyingParty {
    RelyingParty {
        name,
        secret: Some(SECRET.to_owned()),
    }
}

/// Sends the browser to the authorization endpoint below `base`, and returns where it is redirected.
async fn authorize(server: &Server, base: &str, app: &RelyingParty, browser: &mut Browser) -> Option<String> {
    let path = app.authorize_path(&[("scope", Some("openid"))]);
    let path = path.replace("/oauth2/authorize", &format!("{base}/auth"));
    redirect_target(&browser.get(server, &path).await)
}

async fn sign_in(server: &Server, base: &str, app: &RelyingParty, browser: &mut Browser) -> TestResponse {
    let location = authorize(server, base, app, browser).await.unwrap();
    let code = parameter(&location, "code").unwrap_or_else(|| panic!("{location}"));
    let fields = [
        ("grant_type", "authorization_code"),
        ("code", &code),
        ("redirect_uri", CALLBACK),
        ("code_verifier", VERIFIER),
    ];
    app.post(server, &format!("{base}/token"), &fields).await
}

async fn is_active(server: &Server, app: &RelyingParty, token: &str) -> bool {
    let path = format!("{SHOP}/token/introspect");
    app.post(server, &path, &[("token", token)]).await.json()["active"] == true
}

#[tokio::test]
async fn only_the_realms_users_sign_in_and_get_only_its_roles() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    import_file(api, &realm_file("shop", "buyer", "portal")).await;
    import_file(api, &realm_file("lab", "chemist", "notes")).await;
    let portal = imported_client("portal");
    let roles = |tokens: TestResponse| claims(&tokens.str("/access_token"))["realm_access"]["roles"].clone();

    let (mut chemist, _) = open_browser(&server, "chemist").await;
    let lab = "/realms/lab/protocol/openid-connect";
    let tokens = sign_in(&server, lab, &imported_client("notes"), &mut chemist).await;
    assert_eq!(roles(tokens), json!(["admin"]));
    let (mut administrator, _) = open_browser(&server, "root").await;
    for browser in [&mut chemist, &mut administrator] {
        let location = authorize(&server, SHOP, &portal, browser).await.unwrap();
        assert_eq!(parameter(&location, "error").unwrap(), "access_denied");
    }

    // A user who is added to the realm does not bring the other realm's roles, but gets one that is made here.
    let members = json!({"members": ["user/buyer", "user/chemist"]});
    api.expect(200, "PUT /v1/groups/realm:shop", members).await;
    assert_eq!(
        roles(sign_in(&server, SHOP, &portal, &mut chemist).await),
        Value::Null
    );
    api.expect(
        200,
        "PUT /v1/groups/role:Tester",
        json!({"members": ["user/chemist"]}),
    )
    .await;
    api.expect(
        200,
        "PUT /v1/groups/role@notes:edit",
        json!({"members": ["user/chemist"]}),
    )
    .await;
    let tokens = sign_in(&server, SHOP, &portal, &mut chemist).await;
    assert_eq!(
        claims(&tokens.str("/access_token"))["resource_access"],
        Value::Null
    );
    assert_eq!(roles(tokens), json!(["Tester"]));

    // A client that is created in the realm is for its users too.
    let till = json!({"name": "till", "redirect_uris": [CALLBACK], "protocol": {"realm": "shop"}});
    let created = api.expect(201, "POST /v1/clients", till).await.json();
    let till = RelyingParty {
        name: "till",
        secret: None,
    };
    let location = authorize(&server, SHOP, &till, &mut administrator).await.unwrap();
    assert_eq!(parameter(&location, "error").unwrap(), "access_denied");
    assert_eq!(created["issuer"], format!("{URL}/realms/shop"));
    api.expect(412, "DELETE /v1/realms/shop", Value::Null).await;
}

#[tokio::test]
async fn a_realms_paths_serve_nothing_else() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    import_file(api, &realm_file("shop", "buyer", "portal")).await;
    import_file(api, &realm_file("lab", "chemist", "notes")).await;
    let portal = imported_client("portal");
    let notes = imported_client("notes");
    let token_path = format!("{SHOP}/token");
    let own_token = [("grant_type", "client_credentials")];

    assert_eq!(portal.post(&server, &token_path, &own_token).await.status, 200);
    assert_eq!(notes.post(&server, &token_path, &own_token).await.status, 401);
    let (mut buyer, _) = open_browser(&server, "buyer").await;
    assert_eq!(authorize(&server, SHOP, &notes, &mut buyer).await, None);
    let missing = "/realms/missing/.well-known/openid-configuration";
    assert_eq!(buyer.get(&server, missing).await.status, 404);

    // The cluster's own grants and tokens are unknown in a realm.
    let refresh = server.session_tokens("root").await.str("/refresh_token");
    let cluster_grant = format!("grant_type=refresh_token&refresh_token={refresh}");
    assert_eq!(server.post_form(&token_path, &cluster_grant).await.status, 401);
    assert_eq!(
        server
            .post_form(&format!("{SHOP}/auth/device"), "client_id=hearth-cli")
            .await
            .status,
        401
    );
    let exchange = format!(
        "grant_type=urn:ietf:params:oauth:grant-type:token-exchange&subject_token={root}\
         &subject_token_type=urn:ietf:params:oauth:token-type:access_token"
    );
    assert_eq!(
        server.post_form(&token_path, &exchange).await.json()["error"],
        "unsupported_grant_type"
    );
    assert!(!is_active(&server, &portal, &root).await);
    let foreign_token = notes.token(&server, &own_token).await.str("/access_token");
    assert!(!is_active(&server, &portal, &foreign_token).await);

    // The realm's key set verifies no other realm's tokens, and none of the cluster's.
    let key_set = buyer.get(&server, &format!("{SHOP}/certs")).await.text;
    let has_key_of = |token: &str| key_set.contains(jwt_header(token)["kid"].as_str().unwrap());
    let of_shop = portal.post(&server, &token_path, &own_token).await;
    let of_lab = notes
        .post(&server, "/realms/lab/protocol/openid-connect/token", &own_token)
        .await;
    assert!(has_key_of(&of_shop.str("/access_token")));
    assert!(!has_key_of(&of_lab.str("/access_token")) && !has_key_of(&foreign_token) && !has_key_of(&root));

    // Neither kind of the realm's tokens passes for the other, or for one of the cluster.
    let tokens = sign_in(&server, SHOP, &portal, &mut buyer).await;
    let access_token = tokens.str("/access_token");
    assert!(is_active(&server, &portal, &access_token).await);
    assert!(!is_active(&server, &portal, &tokens.str("/id_token")).await);
    assert_eq!(server.get("/v1/whoami", &access_token).await.status, 401);
    let logout_path = format!("{SHOP}/logout");
    server
        .post_form(&logout_path, &format!("id_token_hint={access_token}"))
        .await;
    assert!(is_active(&server, &portal, &access_token).await);

    // Signing out needs the refresh token itself, and its own client.
    let refresh_token = tokens.str("/refresh_token");
    let (start, last) = refresh_token.split_at(refresh_token.len() - 2);
    let guessed = format!("{start}{}", if last == "AA" { "BA" } else { "AA" });
    assert_eq!(
        portal
            .post(&server, &logout_path, &[("refresh_token", &guessed)])
            .await
            .status,
        400
    );
    let lab_logout = "/realms/lab/protocol/openid-connect/logout";
    assert_eq!(
        notes
            .post(&server, lab_logout, &[("refresh_token", &refresh_token)])
            .await
            .status,
        400
    );
    assert!(is_active(&server, &portal, &access_token).await);
    assert_eq!(
        portal
            .post(&server, &logout_path, &[("refresh_token", &refresh_token)])
            .await
            .status,
        204
    );
    assert!(!is_active(&server, &portal, &access_token).await);
    assert_eq!(authorize(&server, SHOP, &portal, &mut buyer).await, None);
}

/// Signs `token`'s claims again with `key`, after `change`.
fn sign_again(token: &str, key: &RsaKey, change: impl FnOnce(&mut ResourceClaims)) -> String {
    let mut json = claims(token);
    let (chain, jti) = json["jti"].as_str().unwrap().split_once('.').unwrap();
    let fields = json!({"chain": chain, "jti": jti, "client_id": json["azp"], "aud": []});
    json.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    let mut parsed: ResourceClaims = serde_json::from_value(json).unwrap();
    change(&mut parsed);
    iam_authn::keycloak::sign_access(&parsed, None, Signer::Rs256(key)).unwrap()
}

#[tokio::test]
async fn an_imported_key_signs_only_under_the_kept_issuer() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let der = KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, RsaKeySize::_2048)
        .unwrap()
        .serialize_der();
    let key = RsaKey::from_der(None, &der).unwrap();
    let mut file = realm_file("shop", "buyer", "portal");
    let provider = json!({"providerId": "rsa-generated", "config": {"privateKey": [STANDARD.encode(&der)]}});
    file["components"] = json!({"org.keycloak.keys.KeyProvider": [provider]});
    import_file(api, &file).await;
    let portal = imported_client("portal");
    let (mut buyer, _) = open_browser(&server, "buyer").await;
    let publishes_key = async |path: &str| {
        Browser::default()
            .get(&server, path)
            .await
            .text
            .contains(key.kid())
    };
    let certs = format!("{SHOP}/certs");

    let before = sign_in(&server, SHOP, &portal, &mut buyer)
        .await
        .str("/access_token");
    assert_eq!(claims(&before)["iss"], format!("{URL}/realms/shop"));
    assert!(!publishes_key(&certs).await);
    assert!(!is_active(&server, &portal, &sign_again(&before, &key, |_| {})).await);

    api.expect(
        400,
        "PATCH /v1/realms/shop",
        json!({"issuer": "https://sso.example.org/realms/lab"}),
    )
    .await;
    api.expect(200, "PATCH /v1/realms/shop", json!({"issuer": KEPT_ISSUER}))
        .await;
    let token = sign_in(&server, SHOP, &portal, &mut buyer)
        .await
        .str("/access_token");
    assert_eq!(
        [&claims(&token)["iss"], &jwt_header(&token)["kid"]],
        [KEPT_ISSUER, key.kid()]
    );
    assert!(publishes_key(&certs).await && !publishes_key("/jwks.json").await);
    let at_cluster_path = portal
        .token(&server, &[("grant_type", "client_credentials")])
        .await;
    assert_ne!(
        jwt_header(&at_cluster_path.str("/access_token"))["kid"],
        key.kid()
    );

    // Whoever has the export can sign, but cannot borrow a session for another user or issuer.
    assert!(is_active(&server, &portal, &sign_again(&token, &key, |_| {})).await);
    let root_id = server.get("/v1/whoami", &root).await.str("/id").parse().unwrap();
    for own_token in [&token, &at_cluster_path.str("/access_token")] {
        let as_root = sign_again(own_token, &key, |claims| {
            claims.iss = KEPT_ISSUER.to_owned();
            claims.sub = root_id;
        });
        assert!(!is_active(&server, &portal, &as_root).await);
    }
    let as_cluster = sign_again(&token, &key, |claims| claims.iss = URL.to_owned());
    assert!(!is_active(&server, &portal, &as_cluster).await);

    // Only an export with credentials has the key. Once it is deleted, an import does not bring it back.
    let export = api.expect(200, "POST /v1/user-exports", json!({})).await;
    assert!(!export.text.contains(key.kid()));
    api.expect(
        200,
        "PATCH /v1/realms/shop",
        json!({"delete_imported_keys": true}),
    )
    .await;
    import_file(api, &file).await;
    assert!(!publishes_key(&certs).await && !is_active(&server, &portal, &token).await);
}

/// Rewrites the client as the previous release imported it, with a claim that an administrator has added since.
async fn make_outdated(server: &Server, root: &str) {
    edit_records(server, "client-options/", |record| {
        if record.as_object_mut().unwrap().remove("protocol").is_some() {
            record["audiences"] = json!(["portal", "payroll-api"]);
            record["claims"] = json!([["payroll_access", "text:full"], ["site", "text:north"]]);
        }
    })
    .await;
    edit_records(server, "clients/", |record| {
        record["redirect_uris"] = json!([CALLBACK, "https://wiki.example/"]);
    })
    .await;
    // Every write to a client is a change of the policy.
    server.create_user(root, "outsider").await;
}

#[tokio::test]
async fn a_client_of_an_earlier_import_is_reported_and_corrected() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mut file = realm_file("shop", "buyer", "portal");
    import_file(api, &file).await;
    make_outdated(&server, &root).await;
    let portal = imported_client("portal");
    let (mut buyer, _) = open_browser(&server, "buyer").await;
    let old_tokens = portal.sign_in(&server, &mut buyer).await;
    assert_eq!(claims(&old_tokens.str("/access_token"))["payroll_access"], "full");
    assert_eq!(
        api.get("/internal/outdated-clients").await,
        json!([["shop", "portal"]])
    );
    assert_eq!(api.get("/v1/clients/portal").await["needs_new_import"], true);

    // The earlier release had neither realms nor scopes. The new file is one from the admin console, without users.
    api.expect(204, "DELETE /v1/realms/shop", Value::Null).await;
    api.expect(204, "DELETE /v1/groups/realm:shop", Value::Null).await;
    file["users"] = json!([]);
    let report = import_file(api, &file).await.json();
    assert_eq!(report["clients"][0]["outcome"], "updated");
    assert_eq!(api.get("/internal/outdated-clients").await, json!([]));
    let redirect_uris = &api.get("/v1/clients/portal").await["redirect_uris"];
    assert_eq!(
        *redirect_uris,
        json!([CALLBACK, "https://wiki.example/", "https://wiki.example/*"])
    );

    // The application keeps its secret, its issuer and its sessions.
    let refreshed = portal.refresh(&server, &old_tokens.str("/refresh_token")).await;
    let access = claims(&refreshed.str("/access_token"));
    assert_eq!([&access["iss"], &access["site"]], [URL, "north"]);
    assert_eq!(access["realm_access"]["roles"], json!(["admin"]));
    assert!(!access.to_string().contains("payroll"), "{access}");
    let (mut outsider, _) = open_browser(&server, "outsider").await;
    let location = authorize(&server, SHOP, &portal, &mut outsider).await.unwrap();
    assert_eq!(parameter(&location, "error").unwrap(), "access_denied");
}

#[tokio::test]
async fn a_repeated_import_follows_changed_scopes_and_keeps_local_changes() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mut file = realm_file("shop", "buyer", "portal");

    // Before the upgrade is finalized, the clients wait.
    set_feature_level(&server, 1).await;
    let report = import_file(api, &file).await;
    assert!(report.text.contains("`portal`: not imported"), "{}", report.text);
    set_feature_level(&server, 2).await;
    import_file(api, &file).await;

    api.expect(
        200,
        "PATCH /v1/client-scopes/shop%2Froles",
        json!({"description": "local"}),
    )
    .await;
    file["scopeMappings"][0]["roles"] = json!(["Admin"]);
    import_file(api, &file).await;
    assert_eq!(
        api.get("/v1/client-scopes/shop%2Froles").await["description"],
        "local"
    );
    let payroll = api.get("/v1/client-scopes/shop%2Fpayroll").await;
    assert_eq!(payroll["required_roles"], json!(["role:Admin"]));

    // A condition that cannot be imported must not turn into none.
    file["realm"] = "other".into();
    file["scopeMappings"] = json!([]);
    file["clientScopeMappings"] = json!({"gone": [{"clientScope": "payroll", "roles": ["missing"]}]});
    import_file(api, &file).await;
    api.expect(404, "GET /v1/client-scopes/other%2Fpayroll", Value::Null)
        .await;
}

#[tokio::test]
async fn the_last_value_of_a_repeated_key_counts() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let file = r#"{"realm": "repeated", "users": [], "users": [{"username": "first", "username": "last"}]}"#;
    let report = import(api, "", file).await.json();
    assert_eq!(report["users"][0]["username"], "last");
    assert!(
        report["warnings"].to_string().contains("repeated key"),
        "{report}"
    );
    assert_eq!(import(api, "", r#"{"realm": "x", "users": 7}"#).await.status, 400);
}

#[tokio::test]
async fn an_audience_opens_no_protected_application_outside_the_realm() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mut file = realm_file("shop", "ana", "billing");
    file["scopeMappings"] = json!([]);
    import_file(api, &file).await;
    let payroll = RelyingParty::confidential(&server, &root, "payroll-api").await;
    let settings = json!({"forward_auth_url": "https://wiki.example", "first_party": true});
    payroll.configure(&server, &root, settings).await;

    let grant = [("grant_type", "client_credentials")];
    let tokens = imported_client("billing").token(&server, &grant).await;
    let token = tokens.str("/access_token");
    assert_eq!(claims(&token)["aud"], "payroll-api");
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", bearer.as_str())];
    let response = crate::forward_auth::send(&server, "GET /forward-auth/payroll-api", "/", &headers).await;
    assert_eq!(response.status, 401, "{}", response.text);
}

#[tokio::test]
async fn a_scope_of_the_cluster_cannot_be_named_like_a_realms() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    import_file(api, &realm_file("shop", "ana", "billing")).await;
    for (name, status) in [("shop/payroll", 400), ("shop/new", 400), ("lab/payroll", 201)] {
        api.expect(status, "POST /v1/client-scopes", json!({"name": name}))
            .await;
    }
}

#[tokio::test]
async fn the_error_for_a_broken_realm_file_names_its_cause() {
    let (server, root) = bootstrapped().await;
    let zeroed = format!("{{\n\"realm\": {}}}", "\0".repeat(512));
    for (file, expected) in [
        ("// staging\n{\"realm\": \"x\"}", "line 1 column 1"),
        ("```json\n{\"realm\": \"x\"}\n```", "line 1 column 1"),
        (&zeroed, "line 2 has a block of zero bytes"),
        ("[]", "no valid field `realm`"),
        (r#"{"realm": ".."}"#, "no valid field `realm`"),
        (r#"{"realm": "a\nb"}"#, "no valid field `realm`"),
    ] {
        let response = import(Api::new(&server, &root), "", file).await;
        assert_eq!(response.status, 400, "{file}");
        assert!(response.text.contains(expected), "{}", response.text);
    }
}
