//! Import of a Keycloak realm, and export in the same format. The hashes in `realm.json` come from Python's
//! hashlib.
//!
//! The realm is named `example`. Its users are, in the order of the file:
//! - `moved`, an ordinary user
//! - `coded`, who has two TOTP keys
//! - `left`, who is disabled
//! - `counter`, who has a counter-based factor, which cannot be imported
//! - `reset`, who must change the password

use hearth_service::clock::now_s;
use iam_authn::totp::{Algorithm, Parameters};
use serde_json::{Value, json};

use super::import::{import, outcomes};
use super::{Api, NEW_PASSWORD, open_browser, sign_in};
use crate::common::relying_party::{RelyingParty, claims};
use crate::common::{PASSWORD, Server, TestResponse, bootstrapped};

const REALM: &str = include_str!("realm.json");
const REALM_USERS: usize = 5;
/// The ID of the user `moved` in the realm.
const MOVED_USER_ID: &str = "5b0c7a52-3f0e-4d0b-9c55-000000000001";
/// The users' positions in the file's `users` array.
const MOVED_INDEX: usize = 0;
const CODED_INDEX: usize = 1;
const RESET_INDEX: usize = 4;

/// Imports `document` without any options, and returns the report.
async fn import_realm(api: Api<'_>, document: &str) -> TestResponse {
    let query = "";
    import(api, query, document).await
}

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
    assert_eq!(access_claims["aud"], "api");

    // The file's mappers, and Keycloak's own for roles, are only for access tokens.
    assert_eq!(access_claims["org"]["unit"], "R&D");
    assert_eq!(access_claims["groups"], json!(["/admins", "/staff/Sales – EMEA"]));
    assert_eq!(
        access_claims["realm_access"]["roles"],
        json!(["reader", "writer"])
    );
    assert_eq!(
        access_claims["resource_access"],
        json!({"My_App": {"roles": ["edit"]}})
    );
    let user_info = server
        .get("/oauth2/userinfo", &tokens.str("/access_token"))
        .await
        .json();
    for claim_set in [&id_claims, &access_claims, &user_info] {
        assert_eq!(claim_set["sub"], MOVED_USER_ID);
        assert_eq!(claim_set["name"], "Jörg");
    }
    for name in ["org", "groups", "realm_access", "resource_access"] {
        assert!(id_claims[name].is_null() && user_info[name].is_null(), "{name}");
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
    let dry_run_report = import(api, "dry_run=true", REALM).await;
    assert_eq!(outcomes(&dry_run_report), ["created"; REALM_USERS]);
    assert!(server.store.dump() == before_dry_run);
    for note in [
        "`legacy`: not imported",
        "mapper `script`",
        "`counter`: a credential",
        "`reset`: no password",
        "`coded`: the email",
    ] {
        assert!(
            dry_run_report.text.contains(note),
            "{note}: {}",
            dry_run_report.text
        );
    }

    // The real import reports the same as the dry run.
    assert_eq!(import_realm(api, REALM).await.text, dry_run_report.text);

    // The import has kept Keycloak's password hash. `assert_realm_imported` signs `moved` in, and that first
    // sign-in replaces the hash.
    assert!(stored_hash(&server).contains("$pbkdf2-sha256$"));
    assert_realm_imported(&server).await;
    assert!(stored_hash(&server).contains("$argon2id$"));

    // Importing the realm again changes nothing.
    let before = server.store.dump();
    let reimport = import_realm(api, REALM).await;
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
    assert_eq!(import_realm(api, &export.str("/document")).await.status, 200);
    assert!(server.store.dump() == before);

    let (second_server, second_root) = bootstrapped().await;
    let second_api = Api::new(&second_server, &second_root);
    let report = import_realm(second_api, &export.str("/document")).await;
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
    import_realm(api, REALM).await;

    // Make local changes in Aegis.
    api.expect(200, "PATCH /v1/users/moved", json!({"password": NEW_PASSWORD}))
        .await;
    api.expect(200, "PATCH /v1/users/counter", json!({"disabled": true}))
        .await;

    // Make other changes in the realm. The name `root` is taken in Aegis, so `coded` will keep its old name.
    let mut users = realm["users"].take();
    users[MOVED_INDEX]["lastName"] = json!("King");
    users[MOVED_INDEX]["groups"] = json!(["/admins"]);
    users[CODED_INDEX]["enabled"] = json!(false);
    users[CODED_INDEX]["username"] = json!("root");
    // `reset` no longer has to change the password, so the password can be imported.
    users[RESET_INDEX]["requiredActions"] = json!([]);

    // Split the realm into several files, as `kc.sh export --dir` does, and upload them concatenated.
    let files = [
        realm,
        json!({"realm": "example", "users": users}),
        json!({"realm": "master"}),
    ];
    let report = import_realm(api, &files.map(|file| file.to_string()).concat()).await;
    // The outcomes are those of `moved`, `coded`, `left`, `counter` and `reset`.
    assert_eq!(
        outcomes(&report),
        ["updated", "updated", "unchanged", "unchanged", "updated"]
    );

    // Both kinds of changes are in effect.
    assert_eq!(sign_in(&server, "moved", NEW_PASSWORD).await.status, 200);
    assert_eq!(sign_in(&server, "reset", PASSWORD).await.status, 200);
    assert_eq!(
        api.get("/v1/users/moved").await["groups"],
        json!(["admins", "realm:example"])
    );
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
        let report = import_realm(api, &json!({"realm": "x", "users": [user]}).to_string()).await;
        assert!(outcomes(&report).is_empty(), "{}", report.text);
        assert!(report.text.contains("not imported"), "{}", report.text);
    }

    check_realms_are_separate(api).await;
    check_reimport_revives_no_credentials(&server, api).await;
}

/// Another realm cannot claim this realm's users. The module `realm_tokens` tests its roles.
async fn check_realms_are_separate(api: Api<'_>) {
    import_realm(api, REALM).await;
    let renamed_realm = REALM.replace("\"example\"", "\"other\"");
    let report = import_realm(api, &renamed_realm).await;
    assert!(outcomes(&report).is_empty());

    // SCIM cannot create a role: the name prefix `role:` is reserved for imported roles.
    api.expect(400, "POST /scim/v2/Groups", json!({"displayName": "role:admin"}))
        .await;
}

/// Deletes the user `moved`, whom `check_realms_are_separate` has imported, and imports the user again with
/// the same ID. The old tokens and local group memberships must not return.
///
/// A token is valid only while it has the same epoch as its user. The epoch is a counter that every write of
/// `disabled` raises. The original and the re-created user each get one such write. If the counter started
/// afresh for the re-created user, both would have the same epoch, and the old tokens would be valid again.
async fn check_reimport_revives_no_credentials(server: &Server, api: Api<'_>) {
    let enable_and_raise_epoch = async || {
        api.expect(200, "PATCH /v1/users/moved", json!({"disabled": false}))
            .await;
    };
    enable_and_raise_epoch().await;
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
    assert_eq!(outcomes(&import_realm(api, REALM).await)[MOVED_INDEX], "created");
    assert_eq!(api.get("/v1/users/moved").await["disabled"], true);
    enable_and_raise_epoch().await;

    // Neither the memberships nor the tokens of the deleted user have returned.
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
    assert_eq!(
        import_realm(Api::new(&server, &help_desk), REALM).await.status,
        403
    );
    import_realm(api, REALM).await;

    // Three callers have the role `admin`, but may not export credentials either.
    // The first is root's API key.
    let api_key = api
        .expect(201, "POST /v1/keys", json!({"name": "k"}))
        .await
        .str("/secret");
    // The second is root's ordinary access token. Handling credentials needs a token that was requested for
    // that purpose, as `root` was.
    let ordinary_token = server.session_tokens("root").await.str("/access_token");
    // The third is an administrator to whom a deny rule applies.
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
