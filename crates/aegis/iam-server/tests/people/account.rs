//! The account page, SSH keys and the organisation's name and logo.

use serde_json::{Value, json};

use super::{Api, NEW_PASSWORD, SSH_KEY, open_browser, sign_in, submit_account_form};
use crate::common::browser::{Browser, has_sign_in_form};
use crate::common::{PASSWORD, RequestAuth, Server, bootstrapped};

#[tokio::test]
async fn users_manage_their_own_account_and_no_other() {
    let (server, root) = bootstrapped().await;
    let kim = server.create_user(&root, "kim").await;
    let admin = Api::new(&server, &root);
    let kim_api = Api::new(&server, &kim);
    let (mut browser, _) = open_browser(&server, "kim").await;

    check_display_name(&server, &mut browser, kim_api).await;
    check_adding_ssh_key(&server, &mut browser, kim_api).await;
    check_revoking_credentials(&server, &mut browser, admin, kim_api).await;

    // Kim has just ended the session of her access token, so she needs a new token. Her API key is gone too.
    assert_eq!(
        server.get("/v1/whoami", &kim).await.status,
        401,
        "the token's session must have ended"
    );
    let kim = server.session_tokens("kim").await.str("/access_token");
    let kim_api = Api::new(&server, &kim);
    assert_eq!(kim_api.get("/v1/keys").await["items"], json!([]));

    check_deleting_ssh_key(&server, &mut browser, kim_api).await;
    check_password_change(&server, &mut browser).await;
}

/// The display name is stored as typed, and escaped on the page.
async fn check_display_name(server: &Server, browser: &mut Browser, kim_api: Api<'_>) {
    let saved = submit_account_form(
        server,
        browser,
        &[("act", "profile"), ("display_name", "\"><b>Kim")],
    )
    .await;
    assert!(
        saved.text.contains("value=\"&quot;&gt;&lt;b&gt;Kim\""),
        "{}",
        saved.text
    );
    assert_eq!(
        kim_api.get("/v1/whoami/profile").await["display_name"],
        "\"><b>Kim"
    );
}

/// Adding an SSH key needs the password and a plain public key. No secret is echoed.
async fn check_adding_ssh_key(server: &Server, browser: &mut Browser, kim_api: Api<'_>) {
    // `canary` marks the secret part, which the page must not repeat.
    let private_key = "-----BEGIN OPENSSH PRIVATE KEY-----\ncanary";
    let with_options = format!("command=\"x\" {SSH_KEY}");
    for (status, key, password) in [
        (401, SSH_KEY, "wrong"),
        (400, private_key, PASSWORD),
        (400, &with_options, PASSWORD),
        (200, SSH_KEY, PASSWORD),
    ] {
        let fields = [
            ("act", "add-ssh-key"),
            ("public_key", key),
            ("password", password),
        ];
        let page = submit_account_form(server, browser, &fields).await;
        assert_eq!(page.status, status, "{}", page.text);
        assert!(!page.text.contains("canary"), "{}", page.text);
    }
    assert_eq!(
        kim_api.get("/v1/whoami/ssh-keys").await["items"][0]["public_key"],
        SSH_KEY
    );
}

/// On her account page, Kim can revoke her own API key and session, but not those of the administrator.
async fn check_revoking_credentials(
    server: &Server,
    browser: &mut Browser,
    admin: Api<'_>,
    kim_api: Api<'_>,
) {
    for (owner, status) in [(admin, 404), (kim_api, 200)] {
        let key = owner.expect(201, "POST /v1/keys", json!({"name": "ci"})).await;
        let key_id = key.str("/key/id");
        let sessions = owner.get("/v1/whoami/sessions").await;
        let session_id = sessions["items"][0]["id"].as_str().unwrap().to_owned();
        for (action, id) in [("revoke-api-key", key_id), ("end-session", session_id)] {
            let response = submit_account_form(server, browser, &[("act", action), ("id", &id)]).await;
            assert_eq!(response.status, status, "{action}");
        }
    }
}

/// Deletes the key that `check_adding_ssh_key` has added.
async fn check_deleting_ssh_key(server: &Server, browser: &mut Browser, kim_api: Api<'_>) {
    let id = kim_api.get("/v1/whoami/ssh-keys").await["items"][0]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    submit_account_form(server, browser, &[("act", "delete-ssh-key"), ("id", &id)]).await;
    assert_eq!(kim_api.get("/v1/whoami/ssh-keys").await["items"], json!([]));
}

/// Changing the password needs the old password and the new password twice. It signs out Kim's other
/// browsers.
async fn check_password_change(server: &Server, browser: &mut Browser) {
    let (mut other_browser, _) = open_browser(server, "kim").await;
    for (status, old_password, repeated) in [
        (401, "wrong", NEW_PASSWORD),
        (400, PASSWORD, "a typo"),
        (200, PASSWORD, NEW_PASSWORD),
    ] {
        let fields = [
            ("act", "password"),
            ("password", old_password),
            ("new_password", NEW_PASSWORD),
            ("repeated", repeated),
        ];
        assert_eq!(submit_account_form(server, browser, &fields).await.status, status);
    }
    assert!(has_sign_in_form(&other_browser.get(server, "/account").await));
    assert_eq!(sign_in(server, "kim", NEW_PASSWORD).await.status, 200);
}

#[tokio::test]
async fn a_stolen_token_cannot_add_an_ssh_key_or_change_the_email_address() {
    let (server, root) = bootstrapped().await;
    let ordinary_token = server.session_tokens("root").await.str("/access_token");
    let api_key = Api::new(&server, &root)
        .expect(201, "POST /v1/keys", json!({"name": "ci"}))
        .await
        .str("/secret");

    // These requests need a token that was issued for creating credentials, such as `root`. An ordinary
    // access token has the wrong audience (401), and an API key may not make these requests (403).
    for (status, token) in [(401, &ordinary_token), (403, &api_key)] {
        let thief = Api::new(&server, token);
        for path in ["whoami", "users/root"] {
            thief
                .expect(
                    status,
                    &format!("POST /v1/{path}/ssh-keys"),
                    json!({"public_key": SSH_KEY}),
                )
                .await;
        }
        for path in ["whoami/profile", "users/root"] {
            thief
                .expect(
                    status,
                    &format!("PATCH /v1/{path}"),
                    json!({"email": "thief@example.org"}),
                )
                .await;
        }
        thief
            .expect(status, "POST /v1/users/root/password-link", json!({}))
            .await;
    }
}

#[tokio::test]
async fn every_page_shows_the_escaped_organisation_name_and_the_logo() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    api.expect(
        200,
        "PATCH /v1/sign-in-settings",
        json!({"organisation_name": "R&D <Labs>"}),
    )
    .await;

    // The logo must be an image of at most 128 KiB.
    let svg = "<svg xmlns=\"http://www.w3.org/2000/svg\"><script>alert(1)</script></svg>";
    for (status, image) in [
        (400, "<html>".to_owned()),
        (413, svg.repeat(2000)),
        (204, svg.to_owned()),
    ] {
        let response = server
            .send(
                "PUT",
                "/v1/sign-in-settings/logo",
                &RequestAuth::Token(root.clone()),
                "application/octet-stream",
                image,
            )
            .await;
        assert_eq!(response.status, status, "{}", response.text);
    }

    for path in ["/account", "/device", "/account/password"] {
        let page = Browser::default().get(&server, path).await.text;
        assert!(page.contains("R&amp;D &lt;Labs&gt;</title>"), "{page}");
        assert!(page.contains("<img src=\"/logo?"), "{page}");
    }

    // The logo is served unchanged, but sandboxed so that its script cannot run.
    let logo = Browser::default().get(&server, "/logo").await;
    assert_eq!(logo.text.as_str(), svg);
    assert_eq!(logo.headers["content-type"].to_str().unwrap(), "image/svg+xml");
    assert!(
        logo.headers["content-security-policy"]
            .to_str()
            .unwrap()
            .ends_with("sandbox")
    );

    api.expect(204, "DELETE /v1/sign-in-settings/logo", Value::Null)
        .await;
    let page = Browser::default().get(&server, "/account").await;
    assert!(!page.text.contains("<img"));
}
