//! Tests in Chromium: a single-page application that uses oidc-client-ts, and the `form_post` response mode.

use axum::response::{Html, Redirect};
use axum::routing::{get, post};
use serde_json::json;

use super::process::find_program;
use super::{EMAIL, Provider, USER};
use crate::chromium::{Driver, fingerprint};
use crate::common::PASSWORD;
use crate::common::browser::form;
use crate::common::relying_party::CHALLENGE;
use crate::common::tls::serve_plain;

/// The application. Its buttons sign in, renew the tokens and sign out, and it shows each result as text. The
/// test replaces `ISSUER`.
const PAGE: &str = r#"<!doctype html><script src="/library.js"></script>
<button id="in">in</button> <button id="renew">renew</button> <button id="out">out</button> <p id="status">ready</p>
<script>
const users = new oidc.UserManager({authority: "ISSUER", client_id: "spa", redirect_uri: location.origin + "/",
  scope: "openid email", loadUserInfo: true});
const show = (promise) => promise.catch(String).then((text) => document.getElementById("status").textContent = text);
document.getElementById("in").onclick = () => show(users.signinRedirect());
document.getElementById("renew").onclick = () => show(users.signinSilent().then((user) => "renewed " + user.profile.email));
document.getElementById("out").onclick = () => show(users.signoutRedirect());
if (location.search.includes("code=")) show(users.signinCallback().then((user) => "hello " + user.profile.email));
</script>"#;

#[tokio::test(flavor = "multi_thread")]
async fn oidc_client_ts_signs_in_from_another_origin() {
    if test_env::requires_full("oidc-client-ts in Chromium") || find_program("chromedriver").is_none() {
        return;
    }
    let Some(modules) = super::node::npm_modules_dir() else {
        return;
    };
    let provider = Provider::start().await;
    let library =
        std::fs::read_to_string(modules.join("oidc-client-ts/dist/browser/oidc-client-ts.min.js")).unwrap();
    let page = Html(PAGE.replace("ISSUER", &provider.issuer));

    // `/post` receives the `form_post` response. Like many applications, it then redirects to another origin,
    // whose page shows the posted fields.
    let other_origin =
        serve_plain(axum::Router::new().fallback(async |uri: axum::http::Uri| format!("posted {uri}"))).await;
    let handle_post = move |body: String| async move { Redirect::to(&format!("{other_origin}/?{body}")) };
    let routes = axum::Router::new()
        .route("/", get(page))
        .route("/library.js", get(library))
        .route("/post", post(handle_post));
    let url = serve_plain(routes).await;
    let post_uri = format!("{url}/post");
    let redirect_uris = [format!("{url}/"), post_uri.clone()];
    provider
        .register(json!({"name": "spa", "public": true, "redirect_uris": redirect_uris}))
        .await;

    // Sign in, then renew the tokens without a prompt.
    let key = std::fs::read_to_string(provider.dir().join("aegis.key")).unwrap();
    let browser = Driver::start(provider.dir(), &fingerprint(&key)).await;
    browser.open(&url).await;
    browser.click("#in").await;
    browser.wait_for_text("to continue to spa").await;
    browser.fill("[name=username]", USER).await;
    browser.fill("[name=password]", PASSWORD).await;
    browser.click("[action='/sign-in'] button").await;
    browser.wait_for_text("your email address").await;
    browser.click("[value=agree]").await;
    browser.wait_for_text(&format!("hello {EMAIL}")).await;
    browser.click("#renew").await;
    browser.wait_for_text(&format!("renewed {EMAIL}")).await;

    // With `form_post`, the browser posts the code and follows the application's redirect.
    let request = form(&[
        ("client_id", "spa"),
        ("redirect_uri", &post_uri),
        ("response_type", "code"),
        ("response_mode", "form_post"),
        ("scope", "openid"),
        ("code_challenge", CHALLENGE),
        ("code_challenge_method", "S256"),
    ]);
    browser
        .open(&format!("{}/oauth2/authorize?{request}", provider.issuer))
        .await;
    // Authorization codes start with `hearth-ac.`.
    browser.wait_for_text("posted /?code=hearth-ac.").await;

    // Sign out from the application.
    browser.open(&url).await;
    browser.click("#out").await;
    browser.wait_for_text("Signed out").await;
    browser.quit().await;
}
