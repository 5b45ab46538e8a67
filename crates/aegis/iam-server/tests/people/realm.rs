//! Import of a Keycloak realm, and export in the same format. The hashes in `realm.json` come from Python's
//! hashlib.
//!
//! The realm's users are `moved` (an ordinary user), `coded` (has TOTP keys), `counter` (has a counter-based
//! factor, which cannot be imported), `left` (disabled) and `reset` (must change the password).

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
    for claim_set in [
        id_claims,
        access_claims,
        server
            .get("/oauth2/userinfo", &tokens.str("/access_token"))
            .await
            .json(),
    ] {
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
    let client_claims = claims(
        &app.token(server, &[("grant_type", "client_credentials")])
            .await
            .str("/access_token"),
    );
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

/// Both TOTP keys of `coded` work. The second uses the next period, because a period is accepted only
/// once.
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
    let empty = server.store.dump();
    let planned = import(api, "dry_run=true", REALM).await;
    assert_eq!(outcomes(&planned), ["created"; REALM_USERS]);
    assert!(server.store.dump() == empty);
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

/// An export changes nothing on its own server, and recreates everything on another.
async fn check_export_round_trip(server: &Server, api: Api<'_>) {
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

    let (second_server, root) = bootstrapped().await;
    assert_eq!(
        outcomes(&import(Api::new(&second_server, &root), "", &export.str("/document")).await),
        ["created"; REALM_USERS]
    );
    assert_realm_imported(&second_server).await;
    assert_eq!(
        Api::new(&second_server, &root).get("/v1/clients/My_App").await["settings"]["allowed_groups"],
        json!(["staff"])
    );
}

#[tokio::test]
async fn reimporting_a_realm_applies_its_changes_and_keeps_local_ones() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mut realm = REALM.parse::<Value>().unwrap();
    import(api, "", REALM).await;
    api.expect(200, "PATCH /v1/users/moved", json!({"password": NEW_PASSWORD}))
        .await;
    api.expect(200, "PATCH /v1/users/counter", json!({"disabled": true}))
        .await;

    let mut users = realm["users"].take();
    // The users' positions in the file.
    let [moved, coded, reset]: [usize; 3] = [0, 1, 4];
    users[moved]["lastName"] = json!("King");
    users[moved]["groups"] = json!(["/admins"]);
    users[coded]["enabled"] = json!(false);
    users[coded]["username"] = json!("root");
    users[reset]["requiredActions"] = json!([]);

    // Split the realm into several files, as `kc.sh export --dir` does.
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
    let group = api
        .expect(200, "PUT /v1/groups/admins", json!({"members": []}))
        .await
        .str("/id");
    server.bind(&root, "group/admins", "admin", "root").await;
    let root_id = server.get("/v1/whoami", &root).await.str("/id");

    // A user whose ID or name is taken is not imported.
    for (id, name) in [
        (root_id.as_str(), "root"),
        (&root_id, "other"),
        (&group, "other"),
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
    api.expect(400, "POST /scim/v2/Groups", json!({"displayName": "role:admin"}))
        .await;
}

async fn check_reimport_revives_no_credentials(server: &Server, api: Api<'_>) {
    // A token is valid until its user's epoch is raised, which every write of `disabled` does. The user gets one
    // such write here, and one after being re-created below. If the epoch started afresh, the two would match and
    // the old tokens would work again.
    api.expect(200, "PATCH /v1/users/moved", json!({"disabled": false}))
        .await;
    let old_tokens = server.session_tokens("moved").await;
    let response = server.get("/v1/users", &old_tokens.str("/access_token")).await;
    assert_eq!(response.status, 403);

    // Add the user to more groups than a deletion updates in its transaction, so that stale memberships
    // remain.
    for n in 0..10 {
        api.expect(
            200,
            &format!("PUT /v1/groups/local-{n}"),
            json!({"members": ["user/moved"]}),
        )
        .await;
    }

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
    let desk = api.create_help_desk_user().await;
    assert_eq!(import(Api::new(&server, &desk), "", REALM).await.status, 403);
    import(api, "", REALM).await;
    let key = api
        .expect(201, "POST /v1/keys", json!({"name": "k"}))
        .await
        .str("/secret");
    let ordinary = server.session_tokens("root").await.str("/access_token");
    let limited = server.create_user(&root, "limited").await;
    server.bind(&root, "user/limited", "admin", "root").await;
    let deny = json!({"on": "project/default", "actions": ["vmc.*"], "subjects": ["user/limited"]});
    api.expect(201, "POST /v1/denies", deny).await;

    for (token, status) in [(&desk, 403), (&key, 403), (&ordinary, 401), (&limited, 403)] {
        Api::new(&server, token)
            .expect(status, "POST /v1/user-exports", json!({"credentials": true}))
            .await;
    }

    let without_credentials = Api::new(&server, &key)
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
