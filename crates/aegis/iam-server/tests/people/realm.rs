//! Import of a Keycloak realm, and export in the same format. The hashes in `realm.json` come from Python's
//! hashlib.
//!
//! The realm is named `example`. Its users are, in the order of the file:
//! - `moved`, an ordinary user
//! - `coded`, who has two TOTP keys
//! - `left`, who is disabled
//! - `counter`, who has a counter-based factor, which cannot be imported
//! - `reset`, who must change the password
//!
//! The second argument of `import` is the query string with the import's options.

use hearth_service::clock::now_s;
use iam_authn::totp::{Algorithm, Parameters};
use serde_json::{Value, json};

use super::import::{import, outcomes};
use super::{Api, NEW_PASSWORD, open_browser, sign_in};
use crate::common::relying_party::{RelyingParty, claims};
use crate::common::{PASSWORD, Server, bootstrapped};

const REALM: &str = include_str!("realm.json");
const REALM_USERS: usize = 5;
/// The ID of the user `moved` in the realm.
const MOVED_USER_ID: &str = "5b0c7a52-3f0e-4d0b-9c55-000000000001";

/// Returns the stored password record of the user `moved`.
fn stored_hash(server: &Server) -> String {
    let stored = server
        .store
        .dump()
        .into_iter()
        .find(|entry| entry.key.ends_with(&format!("passwords/{MOVED_USER_ID}")));
    String::from_utf8(stored.unwrap().value).unwrap()
}

/// Asserts that the users, client, claims and credentials from `realm.json` work on `server`.
async fn assert_realm_imported(server: &Server) {
    let app = RelyingParty {
        name: "My_App",
        secret: Some("canary-old-secret".to_owned()),
    };
    let (mut browser, _) = open_browser(server, "moved").await;
    let tokens = app.sign_in(server, &mut browser).await;
    let id_claims = claims(&tokens.str("/id_token"));
    let access_claims = claims(&tokens.str("/access_token"));
    assert_eq!(id_claims["aud"], "My_App");
    assert_eq!(access_claims["aud"], json!(["My_App", "api"]));

    // The ID token, the access token and the userinfo endpoint release the same claims.
    let user_info = server.get("/oauth2/userinfo", &tokens.str("/access_token")).await;
    for claim_set in [id_claims, access_claims, user_info.json()] {
        assert_eq!(claim_set["sub"], MOVED_USER_ID);
        assert_eq!(claim_set["name"], "Jörg");
        assert_eq!(claim_set["org"]["unit"], "R&D");
        assert_eq!(claim_set["groups"], json!(["/admins", "/staff/Sales – EMEA"]));
        assert_eq!(claim_set["realm_access"]["roles"], json!(["reader", "writer"]));
        assert_eq!(
            claim_set["resource_access"],
            json!({"My_App": {"roles": ["edit"]}})
        );
    }

    // The client's service account keeps its ID and roles.
    let client_tokens = app.token(server, &[("grant_type", "client_credentials")]).await;
    let client_claims = claims(&client_tokens.str("/access_token"));
    let service_account_id = "5b0c7a52-3f0e-4d0b-9c55-000000000006";
    assert_eq!(client_claims["sub"], service_account_id);
    assert_eq!(client_claims["realm_access"]["roles"], json!(["reader"]));

    assert_password_alone_is_refused(server).await;
    assert_totp_keys_work(server).await;
}

/// No user except `moved` can sign in with the password alone.
async fn assert_password_alone_is_refused(server: &Server) {
    for (name, reason) in [
        ("coded", "requires a code"),
        ("counter", "requires a second factor"),
        ("left", "incorrect"),
        ("reset", "incorrect"),
    ] {
        let refused = sign_in(server, name, PASSWORD).await;
        assert_eq!(refused.status, 401, "{name}: {}", refused.text);
        assert!(refused.text.contains(reason), "{name}: {}", refused.text);
    }
}

/// Both TOTP keys of `coded` work. The second key is tried with the code of the next period, because the
/// server accepts each period only once for a user.
async fn assert_totp_keys_work(server: &Server) {
    let parameters = Parameters {
        algorithm: Algorithm::HmacSHA256,
        digits: 8,
        period_s: 60,
    };
    for (periods_ahead, key) in [(0, b"DJmQfC73VGFhw7D4QJ8A"), (1, b"ABCDEFGHIJKLMNOPQRST")] {
        let code = parameters.code(key, now_s() / 60 + periods_ahead);
        let request = json!({"username": "coded", "password": PASSWORD, "code": code});
        assert_eq!(server.post("/v1/sessions", None, &request).await.status, 200);
    }
}

#[tokio::test]
async fn a_realm_is_imported_and_exported_with_its_credentials() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);

    // A dry run writes nothing, and reports what cannot be imported.
    let before_dry_run = server.store.dump();
    let planned = import(api, "dry_run=true", REALM).await;
    assert_eq!(outcomes(&planned), ["created"; REALM_USERS]);
    assert!(server.store.dump() == before_dry_run);
    for note in [
        "`legacy`: not imported",
        "`/old/*` has a wildcard",
        "mapper `script`",
        "`counter`: a credential",
        "`reset`: no password",
        "`coded`: the email",
    ] {
        assert!(planned.text.contains(note), "{note}: {}", planned.text);
    }

    // The import keeps Keycloak's password hash, and the first sign-in replaces it.
    assert_eq!(import(api, "", REALM).await.text, planned.text);
    assert!(stored_hash(&server).contains("$pbkdf2-sha256$"));
    assert_realm_imported(&server).await;
    assert!(stored_hash(&server).contains("$argon2id$"));

    // Importing the realm again changes nothing.
    let before = server.store.dump();
    let reimport = import(api, "", REALM).await;
    assert_eq!(outcomes(&reimport), ["unchanged"; REALM_USERS]);
    assert!(server.store.dump() == before);
    assert!(!reimport.text.contains("differs"));

    check_export_round_trip(&server, api).await;
}

/// Importing an export changes nothing on its own server, and recreates everything on another server.
async fn check_export_round_trip(server: &Server, api: Api<'_>) {
    // Add a setting that Keycloak does not have. The export must keep it too.
    api.expect(
        200,
        "PATCH /v1/clients/My_App",
        json!({"settings": {"allowed_groups": ["staff"]}}),
    )
    .await;
    let export = api
        .expect(200, "POST /v1/user-exports", json!({"credentials": true}))
        .await;
    assert_eq!(
        api.get("/v1/audit?limit=1").await["items"][0]["action"],
        "user.export"
    );

    let before = server.store.dump();
    assert_eq!(import(api, "", &export.str("/document")).await.status, 200);
    assert!(server.store.dump() == before);

    let (second_server, second_root) = bootstrapped().await;
    let second_api = Api::new(&second_server, &second_root);
    let report = import(second_api, "", &export.str("/document")).await;
    assert_eq!(outcomes(&report), ["created"; REALM_USERS]);
    assert_realm_imported(&second_server).await;
    let client = second_api.get("/v1/clients/My_App").await;
    assert_eq!(client["settings"]["allowed_groups"], json!(["staff"]));
}

#[tokio::test]
async fn reimporting_a_realm_applies_its_changes_and_keeps_local_ones() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mut realm = REALM.parse::<Value>().unwrap();
    import(api, "", REALM).await;

    // Make local changes in Aegis.
    api.expect(200, "PATCH /v1/users/moved", json!({"password": NEW_PASSWORD}))
        .await;
    api.expect(200, "PATCH /v1/users/counter", json!({"disabled": true}))
        .await;

    // Make other changes in the realm. The name `root` is taken in Aegis, so `coded` will keep its old name.
    let mut users = realm["users"].take();
    // The users' positions in the file.
    let moved: usize = 0;
    let coded: usize = 1;
    let reset: usize = 4;
    users[moved]["lastName"] = json!("King");
    users[moved]["groups"] = json!(["/admins"]);
    users[coded]["enabled"] = json!(false);
    users[coded]["username"] = json!("root");
    users[reset]["requiredActions"] = json!([]);

    // Split the realm into several files, as `kc.sh export --dir` does, and upload them concatenated.
    let files = [
        realm,
        json!({"realm": "example", "users": users}),
        json!({"realm": "master"}),
    ];
    let report = import(api, "", &files.map(|file| file.to_string()).concat()).await;
    assert_eq!(
        outcomes(&report),
        ["updated", "updated", "unchanged", "unchanged", "updated"]
    );

    // Both kinds of changes are in effect.
    assert_eq!(sign_in(&server, "moved", NEW_PASSWORD).await.status, 200);
    assert_eq!(sign_in(&server, "reset", PASSWORD).await.status, 200);
    assert_eq!(api.get("/v1/users/moved").await["groups"], json!(["admins"]));
    for name in ["coded", "counter"] {
        assert_eq!(api.get(&format!("/v1/users/{name}")).await["disabled"], true);
    }
}

#[tokio::test]
async fn an_import_cannot_take_over_existing_principals_or_revive_credentials() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let group_id = api
        .expect(200, "PUT /v1/groups/admins", json!({"members": []}))
        .await
        .str("/id");
    server.bind(&root, "group/admins", "admin", "root").await;
    let root_id = server.get("/v1/whoami", &root).await.str("/id");

    // A user whose ID or name is taken is not imported.
    for (id, name) in [
        (root_id.as_str(), "root"),
        (&root_id, "other"),
        (&group_id, "other"),
        (MOVED_USER_ID, "ROOT"),
    ] {
        let user = json!({"id": id, "username": name, "enabled": true});
        let report = import(api, "", &json!({"realm": "x", "users": [user]}).to_string()).await;
        assert!(outcomes(&report).is_empty(), "{}", report.text);
        assert!(report.text.contains("not imported"), "{}", report.text);
    }

    check_realms_are_separate(api).await;
    check_reimport_revives_no_credentials(&server, api).await;
}

/// Another realm cannot claim this realm's users or roles.
async fn check_realms_are_separate(api: Api<'_>) {
    import(api, "", REALM).await;
    let renamed_realm = REALM.replace("\"example\"", "\"other\"");
    let report = import(api, "", &renamed_realm).await;
    assert!(outcomes(&report).is_empty());

    let second = json!({"realm": "second", "clients": [{"clientId": "shop"}]});
    import(api, "", &second.to_string()).await;
    assert_eq!(
        api.get("/v1/clients/shop").await["settings"]["claims"],
        json!(null),
        "a client must not get role claims from another realm"
    );
    // SCIM cannot create a role either: the name prefix `role:` is reserved for imported roles.
    api.expect(400, "POST /scim/v2/Groups", json!({"displayName": "role:admin"}))
        .await;
}

/// Deletes the user `moved`, whom `check_realms_are_separate` has imported, and imports the user again with
/// the same ID. The old tokens and local group memberships must not return.
async fn check_reimport_revives_no_credentials(server: &Server, api: Api<'_>) {
    // A token carries its user's epoch, a counter that every write of `disabled` raises. The token is valid
    // only while the two match. The user gets one such write here, and another after being re-created below.
    // If the counter started afresh for the re-created user, the old tokens would match again.
    api.expect(200, "PATCH /v1/users/moved", json!({"disabled": false}))
        .await;
    let old_tokens = server.session_tokens("moved").await;
    // The status is 403 and not 401: the token is valid, and only the permission is missing.
    let response = server.get("/v1/users", &old_tokens.str("/access_token")).await;
    assert_eq!(response.status, 403);

    // A deletion removes the user from at most eight groups in its transaction. With ten groups, stale
    // memberships remain.
    for n in 0..10 {
        api.expect(
            200,
            &format!("PUT /v1/groups/local-{n}"),
            json!({"members": ["user/moved"]}),
        )
        .await;
    }

    // A user who was deleted in Aegis returns disabled.
    api.expect(204, "DELETE /v1/users/moved", Value::Null).await;
    assert_eq!(outcomes(&import(api, "", REALM).await)[0], "created");
    assert_eq!(api.get("/v1/users/moved").await["disabled"], true);
    api.expect(200, "PATCH /v1/users/moved", json!({"disabled": false}))
        .await;

    assert!(!api.get("/v1/users/moved").await.to_string().contains("local-"));
    let response = server.get("/v1/whoami", &old_tokens.str("/access_token")).await;
    assert_eq!(response.status, 401);
    let response = server
        .token_for_credentials(&old_tokens.str("/refresh_token"))
        .await;
    assert_eq!(response.status, 400);
}

#[tokio::test]
async fn only_a_signed_in_administrator_gets_hashes() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let help_desk = api.create_help_desk_user().await;
    assert_eq!(import(Api::new(&server, &help_desk), "", REALM).await.status, 403);
    import(api, "", REALM).await;

    // Three callers have the role `admin` but are restricted in some way: root's API key, a token of root
    // that was not issued for creating credentials, and an administrator to whom a deny rule applies.
    let api_key = api
        .expect(201, "POST /v1/keys", json!({"name": "k"}))
        .await
        .str("/secret");
    let ordinary_token = server.session_tokens("root").await.str("/access_token");
    let limited_admin = server.create_user(&root, "limited").await;
    server.bind(&root, "user/limited", "admin", "root").await;
    let deny = json!({"on": "project/default", "actions": ["vmc.*"], "subjects": ["user/limited"]});
    api.expect(201, "POST /v1/denies", deny).await;

    for (token, status) in [
        (&help_desk, 403),
        (&api_key, 403),
        (&ordinary_token, 401),
        (&limited_admin, 403),
    ] {
        Api::new(&server, token)
            .expect(status, "POST /v1/user-exports", json!({"credentials": true}))
            .await;
    }

    // The API key may export without credentials. That document has no password hashes and no client secrets.
    let without_credentials = Api::new(&server, &api_key)
        .expect(200, "POST /v1/user-exports", json!({}))
        .await
        .str("/document");
    assert!(
        !without_credentials.contains("secretData"),
        "{without_credentials}"
    );
    assert!(
        without_credentials.contains(r#"\"secrets\":[]"#),
        "{without_credentials}"
    );
}
