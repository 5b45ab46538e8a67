//! A secret consists of a handle, which identifies its record, and random bytes. The handle appears in lists
//! and logs, so knowing only the handle must not grant access.

use axum::body::Body;
use axum::http::{HeaderMap, Request};
use iam_authn::{Secret, SecretKind};
use serde_json::json;
use tower::ServiceExt as _;

use super::{browser_for_user, expect};
use crate::common::browser::{Browser, form, parameter, redirect_target};
use crate::common::relying_party::RelyingParty;
use crate::common::{Server, URL, bootstrapped};

/// Returns a well-formed secret with the same handle as `secret` but different random bytes.
pub(super) fn forge_secret(kind: SecretKind, secret: &str) -> String {
    let secret = Secret::parse(kind, secret).unwrap();
    Secret::new(kind, secret.handle(), &[9; 32]).reveal()
}

#[tokio::test]
async fn a_handle_is_not_accepted_as_a_code_cookie_or_client_secret() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let mut browser = Browser::default();
    let code = wiki.authorization_code(&server, &mut browser, &[]).await;

    let cookie = browser.cookie.clone().unwrap();
    let is_session = async |cookie: &str| server.aegis.browser(cookie).await.unwrap().is_some();
    assert!(!is_session(&forge_secret(SecretKind::Browser, &cookie)).await);
    assert!(is_session(&cookie).await);

    let impostor = RelyingParty {
        name: "wiki",
        secret: Some(forge_secret(SecretKind::Client, wiki.secret.as_ref().unwrap())),
    };
    assert_eq!(impostor.redeem(&server, &code).await.status, 401);
    let wrong_code = forge_secret(SecretKind::AuthorizationCode, &code);
    assert_eq!(wiki.redeem(&server, &wrong_code).await.status, 400);
    let refresh_token = wiki.redeem(&server, &code).await.str("/refresh_token");

    let is_active = async |token: &str| {
        let response = wiki
            .post(&server, "/oauth2/introspect", &[("token", token)])
            .await;
        response.json()["active"] == true
    };
    assert!(!is_active(&forge_secret(SecretKind::AppRefresh, &refresh_token)).await);
    assert!(is_active(&refresh_token).await);

    // The first refresh replaces the token. The replaced token still works for a grace period, but a forgery
    // with its handle does not.
    assert_eq!(wiki.refresh(&server, &refresh_token).await.status, 200);
    assert_eq!(wiki.refresh(&server, &refresh_token).await.status, 200);
    let wrong_token = forge_secret(SecretKind::AppRefresh, &refresh_token);
    assert_eq!(wiki.refresh(&server, &wrong_token).await.status, 400);
}

#[tokio::test]
async fn a_handle_is_not_accepted_as_an_api_key_link_or_account_secret() {
    let (server, root) = bootstrapped().await;
    let create = async |path: &str, body| expect(&server, &root, 201, &format!("POST {path}"), body).await;

    let key = create("/v1/keys", json!({"name": "ci"})).await.str("/secret");
    let response = server
        .get("/v1/whoami", &forge_secret(SecretKind::ApiKey, &key))
        .await;
    assert_eq!(response.status, 401);
    assert_eq!(server.get("/v1/whoami", &key).await.status, 200);

    create("/v1/users", json!({"name": "ada"})).await;
    let link = create("/v1/users/ada/password-link", json!({})).await.str("/url");
    let token = parameter(&link, "token").unwrap();
    let wrong_token = forge_secret(SecretKind::UserLink, &token);
    assert!(server.aegis.password_link_user(&wrong_token).await.is_err());
    assert_eq!(server.aegis.password_link_user(&token).await.unwrap(), "ada");

    // A service account's secret works only for its own account, and only while that account is enabled.
    let accounts = "/v1/projects/default/service-accounts";
    let robot_id = create(accounts, json!({"name": "robot"})).await.str("/id");
    let other_id = create(accounts, json!({"name": "other"})).await.str("/id");
    let secret = create(&format!("{accounts}/robot/secrets"), json!({}))
        .await
        .str("/client_secret");
    let can_sign_in =
        async |id: &str, secret: &str| server.aegis.client_credentials(id, secret, None).await.is_ok();
    assert!(!can_sign_in(&robot_id, &forge_secret(SecretKind::ServiceAccount, &secret)).await);
    assert!(!can_sign_in(&other_id, &secret).await);
    assert!(can_sign_in(&robot_id, &secret).await);
    super::set_principal_field(&server, "robot", "disabled", json!(true)).await;
    assert!(!can_sign_in(&robot_id, &secret).await);
}

#[tokio::test]
async fn a_code_is_refused_to_another_client_without_ending_its_tokens() {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let other = RelyingParty::confidential(&server, &root, "other").await;
    let code = wiki
        .authorization_code(&server, &mut Browser::default(), &[])
        .await;
    let tokens = wiki.redeem(&server, &code).await;
    let refresh = tokens.str("/refresh_token");

    // A reuse by `wiki` itself would end the tokens. These requests by others must not.
    assert_eq!(other.redeem(&server, &code).await.status, 400);
    assert_eq!(other.refresh(&server, &refresh).await.status, 400);
    let anonymous = server
        .post_form("/oauth2/revoke", &form(&[("token", &refresh)]))
        .await;
    assert!(anonymous.status.is_client_error(), "{}", anonymous.text);
    assert_eq!(wiki.refresh(&server, &refresh).await.status, 200);
}

/// Asks Aegis whether a request for `uri` may pass, as a reverse proxy in front of the application `wiki`
/// does. Returns the response status and headers.
async fn forward_auth(server: &Server, uri: &str, headers: &[(&str, &str)]) -> (u16, HeaderMap) {
    let mut request = Request::get("/forward-auth/wiki")
        .header("x-forwarded-uri", uri)
        .header("accept", "text/html");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = server
        .router
        .clone()
        .oneshot(request.body(Body::empty()).unwrap())
        .await
        .unwrap();
    (response.status().as_u16(), response.headers().clone())
}

#[tokio::test]
async fn forward_auth_admits_only_its_own_cookie_and_no_identity_header() {
    let (server, root) = bootstrapped().await;
    let settings = json!({"forward_auth_url": "https://wiki.example"});
    let client = json!({"name": "wiki", "redirect_uris": [], "settings": settings});
    expect(&server, &root, 201, "POST /v1/clients", client).await;
    let cookie_of = |headers: &HeaderMap| {
        let text = headers["set-cookie"].to_str().unwrap();
        text.split(';').next().unwrap().to_owned()
    };

    // The first request is redirected to Aegis, and gets a cookie that holds the state of the sign-in.
    let (_, start_headers) = forward_auth(&server, "/", &[]).await;
    let location = start_headers["location"].to_str().unwrap();
    let authorize_path = location.strip_prefix(URL).unwrap();

    // Aegis redirects back with a code. The callback exchanges the code for the application's session cookie.
    let mut browser = browser_for_user(&server, "root").await;
    let redirect = redirect_target(&browser.get(&server, authorize_path).await).unwrap();
    let code = parameter(&redirect, "code").unwrap();
    let callback = format!("/.hearth/callback?code={code}");
    let sign_in_cookie = cookie_of(&start_headers);
    let (_, callback_headers) = forward_auth(&server, &callback, &[("cookie", &sign_in_cookie)]).await;
    let cookie = cookie_of(&callback_headers);

    // The cookie's value is a refresh token. A forged cookie is redirected to the sign-in.
    let (name, value) = cookie.split_once('=').unwrap();
    let forged_cookie = format!("{name}={}", forge_secret(SecretKind::AppRefresh, value));
    let (status, _) = forward_auth(&server, "/", &[("cookie", &forged_cookie)]).await;
    assert_eq!(status, 303);

    // A request is refused if it has an identity header that the proxy might not overwrite: another spelling,
    // or a header for which the user has no value.
    for header in ["remote_user", "remote.groups", "remote-roles"] {
        let headers = [("cookie", cookie.as_str()), (header, "admins")];
        let (status, _) = forward_auth(&server, "/", &headers).await;
        assert_eq!(status, 403, "{header}");
    }
    let (status, _) = forward_auth(&server, "/", &[("cookie", &cookie)]).await;
    assert_eq!(status, 200);

    // A link on another site ends the application's session, but not the one at Aegis.
    let headers = [("cookie", cookie.as_str()), ("sec-fetch-site", "cross-site")];
    forward_auth(&server, "/.hearth/sign-out", &headers).await;
    assert!(super::is_signed_in(&server, &browser).await);
}
