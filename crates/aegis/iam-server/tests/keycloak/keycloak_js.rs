//! keycloak-js in Chromium, given only the server's URL, the realm and the client ID.

use std::net::SocketAddr;
use std::path::Path;

use axum::Router;
use axum::http::header;
use axum::response::Html;
use axum::routing::get;
use hearth_service::pki::Authority;
use serde_json::json;

use super::{PASSWORD, Provider, read};
use crate::chromium::{Driver, fingerprint};
use crate::common::tls;
use crate::interop::node::npm_modules_dir;
use crate::interop::process::find_program;

/// The page that keycloak-js expects at `silentCheckSsoRedirectUri`.
const SILENT_CHECK_PAGE: &str = "<script>parent.postMessage(location.href, location.origin)</script>";

/// The two origins of `application.js`.
struct Application {
    /// Differs from Aegis's origin only in the port.
    same_site: String,
    cross_site: String,
}

impl Application {
    /// Serves the application over TLS, because the scheme is part of a site. Its key is written to `dir`.
    async fn serve(provider: &Provider, modules: &Path, dir: &Path) -> Self {
        let script = |source: String| get(([(header::CONTENT_TYPE, "text/javascript")], source));
        let page = format!(
            r#"<!doctype html><body data-server="{}"><pre></pre><script type="module" src="/application.js"></script>"#,
            provider.url
        );
        let mut routes = Router::new()
            .route(
                "/application.js",
                script(include_str!("application.js").to_owned()),
            )
            .route("/silent-check-sso.html", get(Html(SILENT_CHECK_PAGE)))
            .fallback(Html(page));
        for file in ["lib/keycloak.js", "lib/deprecations.js"] {
            let source = read(&modules.join("keycloak-js").join(file));
            routes = routes.route(&format!("/{file}"), script(source));
        }

        let port = test_env::reserve_port().unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let authority = Authority::load(&provider.server.ca_cert, &provider.server.ca_key).unwrap();
        tls::listen(dir, &authority, address, routes, &provider.tasks).await;
        Self {
            same_site: format!("https://localhost:{port}"),
            cross_site: format!("https://127.0.0.1:{port}"),
        }
    }

    fn realm(&self) -> String {
        let redirect_uris = [&self.same_site, &self.cross_site].map(|origin| format!("{origin}/*"));
        let realm = json!({
            "realm": "web",
            "enabled": true,
            "clients": [
                {"clientId": "spa", "publicClient": true, "redirectUris": redirect_uris, "webOrigins": ["+"]},
                {"clientId": "elsewhere", "publicClient": true, "redirectUris": ["https://elsewhere.example/*"]},
            ],
            "users": [{
                "username": "user-a",
                "enabled": true,
                "realmRoles": ["editor"],
                "credentials": [{"type": "password", "value": PASSWORD}],
            }],
        });
        realm.to_string()
    }
}

/// Creates a client outside the realm, with the settings that keycloak-js needs.
async fn create_generic_client(provider: &Provider, origin: &str) {
    let client = json!({
        "name": "generic",
        "public": true,
        "redirect_uris": [format!("{origin}/generic/start")],
        "settings": {"first_party": true},
        "protocol": {"token_format": "keycloak", "allow_fragment_response": true, "silent_sign_in": true},
    });
    let created = provider
        .server
        .post("/v1/clients", Some(&provider.root), &client)
        .await;
    assert_eq!(created.status, 201, "{}", created.text);
}

/// Opens `path`, and waits until the application has started there with `user`.
async fn expect_start(browser: &Driver, origin: &str, path: &str, user: &str, loads: u32) {
    browser.open(&format!("{origin}{path}")).await;
    browser
        .wait_for_text(&format!("{user} at {path} after {loads} loads"))
        .await;
}

async fn sign_in_at_deep_link(browser: &Driver, origin: &str, path: &str) {
    let link = format!("{path}?tab=history");
    browser.open(&format!("{origin}{link}")).await;
    browser.wait_for_text("to continue to spa").await;
    browser.fill("[name=username]", "user-a").await;
    browser.fill("[name=password]", PASSWORD).await;
    browser.click("[action='/sign-in'] button").await;
    browser
        .wait_for_text(&format!("user-a (editor) at {link} after 2 loads"))
        .await;
}

async fn refresh(browser: &Driver) {
    browser.click("#refresh").await;
    browser.wait_for_text("new token of user-a").await;
}

async fn check_same_site(browser: &Driver, origin: &str) {
    expect_start(browser, origin, "/check/before", "nobody", 2).await;
    expect_start(browser, origin, "/silent/before", "nobody", 1).await;

    sign_in_at_deep_link(browser, origin, "/required/orders/42").await;
    // keycloak-js asks the session frame first, and drops its tokens unless the answer is `unchanged`.
    refresh(browser).await;
    expect_start(browser, origin, "/generic/start", "user-a", 2).await;
    refresh(browser).await;
    expect_start(browser, origin, "/check/after", "user-a (editor)", 2).await;
    expect_start(browser, origin, "/silent/after", "user-a (editor)", 1).await;

    // The first of three questions gets no answer.
    browser.click("#ask").await;
    browser.wait_for_text("answers: [changed,unchanged]").await;

    browser.click("#logout-in-another-tab").await;
    browser.wait_for_text("the session has ended").await;
}

/// The frames get no session cookie here, so keycloak-js must fall back to redirects.
async fn check_cross_site(browser: &Driver, origin: &str) {
    sign_in_at_deep_link(browser, origin, "/required/orders/43").await;
    expect_start(browser, origin, "/silent/after", "user-a (editor)", 2).await;
    refresh(browser).await;
    browser.click("#logout").await;
    browser
        .wait_for_text("nobody at /silent/goodbye after 2 loads")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keycloak_js_works_with_its_defaults() {
    if find_program("chromedriver").is_none() {
        return;
    }
    let Some(modules) = npm_modules_dir() else {
        return;
    };
    let provider = Provider::start().await;
    let application_dir = tempfile::tempdir().unwrap();
    let application = Application::serve(&provider, &modules, application_dir.path()).await;
    provider.import(application.realm()).await;
    create_generic_client(&provider, &application.same_site).await;

    let key_dirs = [provider.dir.path(), application_dir.path()];
    let fingerprints = key_dirs.map(|dir| fingerprint(&read(&dir.join("aegis.key"))));
    let browser = Driver::start(provider.dir.path(), &fingerprints.join(",")).await;
    check_same_site(&browser, &application.same_site).await;
    check_cross_site(&browser, &application.cross_site).await;
    browser.quit().await;
}
