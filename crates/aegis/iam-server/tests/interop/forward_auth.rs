//! Forward authentication with nginx, Traefik and Caddy, using the configurations from
//! `docs/guides/forward-auth.md`.
//!
//! For each request, the reverse proxy asks Aegis whether the user is signed in. It then either passes the
//! request to the application, with the user's identity in `Remote-*` headers, or returns Aegis's refusal.

use axum::http::{HeaderMap, Method};
use serde_json::{Value, json};

use super::process::{Process, find_program};
use super::web::HttpBrowser;
use super::{Provider, USER};
use crate::chromium::{Driver, fingerprint};
use crate::common::browser::{Browser, encode, parameter, redirect_target};
use crate::common::relying_party::{RelyingParty, call};
use crate::common::{PASSWORD, tls};

const GUIDE: &str = include_str!("../../../../../docs/guides/forward-auth.md");
/// The origin of a script that calls the application.
const SCRIPT_ORIGIN: &str = "https://board.example";

/// The protected application: responds with the `Remote-*` identity headers that it received.
async fn echo(headers: HeaderMap) -> String {
    let identity_headers = headers
        .iter()
        .filter(|(name, value)| name.as_str().starts_with("remote") && !value.is_empty());
    let mut lines: Vec<_> = identity_headers
        .map(|(name, value)| format!("{name}={}", String::from_utf8_lossy(value.as_bytes())))
        .collect();
    lines.sort();
    lines.join(" ")
}

/// Returns the guide's first code block in `language`.
fn guide_code_block(language: &str) -> &'static str {
    let (_, rest) = GUIDE.split_once(&format!("```{language}\n")).unwrap();
    rest.split("```").next().unwrap()
}

#[derive(Clone, Copy)]
enum Proxy {
    Nginx,
    Traefik,
    Caddy,
}

impl Proxy {
    fn program(self) -> &'static str {
        match self {
            Self::Nginx => "nginx",
            Self::Traefik => "traefik",
            Self::Caddy => "caddy",
        }
    }

    /// The language of the guide's code block for this proxy.
    fn guide_language(self) -> &'static str {
        match self {
            Self::Nginx => "nginx",
            Self::Traefik => "yaml",
            Self::Caddy => "caddy",
        }
    }

    /// Completes the guide's `block` to a whole configuration for serving HTTPS on `port`.
    fn config(self, block: &str, port: u16) -> String {
        match self {
            Self::Nginx => super::nginx::config(port, &format!("proxy_ssl_name localhost;\n{block}")),
            Self::Traefik => {
                let tls =
                    "tls: {stores: {default: {defaultCertificate: {certFile: api.crt, keyFile: api.key}}}}\n";
                block.replace("wiki.example.org", "127.0.0.1") + tls
            }
            Self::Caddy => {
                let global_options = "{\nadmin off\nauto_https off\ndefault_sni localhost\n}";
                let site_opening = format!("https://:{port} {{\nbind 127.0.0.1\ntls api.crt api.key");
                let site = block.replace("wiki.example.org {", &site_opening);
                format!("{global_options}\n{site}")
            }
        }
    }

    /// Returns the program's arguments, separated by spaces. Every proxy reads the file `proxy.yml`.
    fn arguments(self, port: u16) -> String {
        match self {
            Self::Nginx => "-e stderr -c proxy.yml -p .".to_owned(),
            Self::Traefik => {
                let offline = "--global.checkNewVersion=false --global.sendAnonymousUsage=false";
                let listen = format!("--entryPoints.web.address=127.0.0.1:{port}");
                format!("{offline} --providers.file.filename=proxy.yml {listen}")
            }
            Self::Caddy => "run --adapter caddyfile --config proxy.yml".to_owned(),
        }
    }
}

/// Starts `proxy` with its configuration from the guide. Returns `None` if the program is unavailable.
async fn start_proxy(proxy: Proxy, provider: &Provider, port: u16) -> Option<Process> {
    let mut command = find_program(proxy.program())?;
    let dir = provider.dir();
    let application = tls::serve_plain(axum::Router::new().fallback(echo)).await;
    // The reverse proxy reaches Aegis through Hearth's own API proxy.
    let api_address = format!("127.0.0.1:{}", provider.start_api_proxy(&[]).await);

    // Adapt the guide's configuration to the test's addresses and certificates.
    let block = guide_code_block(proxy.guide_language())
        .replace("http://127.0.0.1:3000", &application)
        .replace("/etc/hearth/ca.crt", "ca.crt")
        .replace("cloud.example.org:8440", &api_address)
        // Only users with many groups need these larger buffers. Everything else must work without them.
        .replace("proxy_buffer_size 16k;\nproxy_buffers 8 16k;\n", "");
    assert!(!block.contains("proxy_buffer"));

    std::fs::write(dir.join("proxy.yml"), proxy.config(&block, port)).unwrap();
    let arguments = proxy.arguments(port);
    let mut process = Process::spawn(command.args(arguments.split(' ')).env("HOME", dir), dir);

    // A proxy may listen before it has loaded its routes, and responds with 404 until then.
    let http = provider.new_browser().http;
    let url = format!("https://127.0.0.1:{port}/");
    let has_routes = async || {
        http.get(&url)
            .send()
            .await
            .is_ok_and(|response| response.status() != 404)
    };
    process.wait_for("the proxy to load its routes", has_routes).await;
    Some(process)
}

/// Sets the members of the group `Büro,admins`. The name tests that a comma does not split a group in the
/// `Remote-Groups` header.
async fn set_members(provider: &Provider, members: Value) {
    let updated = call(
        &provider.server,
        &provider.root,
        "PUT",
        "/v1/groups/B%C3%BCro,admins",
        json!({"members": members}),
    )
    .await;
    assert_eq!(updated.status, 200, "{}", updated.text);
}

async fn assert_proxy_protects_application(proxy: Proxy) {
    let provider = Provider::start().await;
    let port = test_env::reserve_port().unwrap();
    let origin = format!("https://127.0.0.1:{port}");

    // Only members of the group may use the application, and the group starts empty.
    set_members(&provider, json!([])).await;
    let settings = json!({"forward_auth_url": origin, "allowed_groups": ["Büro,admins"], "allowed_origins": [SCRIPT_ORIGIN]});
    provider
        .register(json!({"name": "wiki", "redirect_uris": [], "settings": settings}))
        .await;
    let Some(_process) = start_proxy(proxy, &provider, port).await else {
        return;
    };

    // Requests without a session are refused, and so are users outside the group.
    let mut browser = provider.new_browser();
    let url = format!("{origin}/a%20page?x=1&y=%2F");
    let forged_headers = [
        ("remote-user", "root"),
        ("remote-groups", "admins"),
        ("remote-roles", "Admin"),
        ("x-forwarded-host", "other.invalid"),
    ];
    let page = browser.get_with_headers(&url, &forged_headers).await;
    assert!(page.is_sign_in(), "{page:?}");
    assert_eq!(
        browser.http.post(&url).body("x").send().await.unwrap().status(),
        401
    );
    assert_eq!(browser.sign_in(&url).await.status, 403);

    // A member reaches the application, and cannot forge the identity headers.
    let member = json!([format!("user/{USER}")]);
    set_members(&provider, member.clone()).await;
    let expected_identity = format!(
        "remote-email=jane@example.org remote-groups=Büro%2Cadmins remote-name=Jane Doe remote-subject={} remote-user={USER}",
        provider.sub
    );
    let page = browser.get(&url).await;
    assert_eq!(page.url.as_str(), url.as_str());
    assert_eq!(page.text, expected_identity);
    assert_eq!(
        browser.get_with_headers(&url, &forged_headers).await.text,
        expected_identity
    );
    // Some applications read `_` in a header name as `-`, so this header must be refused or dropped.
    let page = browser.get_with_headers(&url, &[("remote_user", "root")]).await;
    assert!(page.status == 403 || page.text == expected_identity, "{page:?}");

    // Leaving the group ends the access immediately.
    set_members(&provider, json!([])).await;
    assert_eq!(browser.get(&url).await.status, 403);
    set_members(&provider, member).await;

    check_sign_outs(&provider, &mut browser, &origin, &url, &expected_identity).await;
    check_scripts(&provider, &url).await;
    check_bearer_tokens(&provider, &url).await;

    // A link of 8000 characters survives the sign-in, whichever characters it has.
    let long_url = format!("{origin}/board?state={}", "%7B/a&b=".repeat(1000));
    let page = provider.new_browser().sign_in(&long_url).await;
    assert_eq!(page.url.as_str(), long_url);
    assert_eq!(page.text, expected_identity);
}

/// A script without a session gets 401, and only its preflight reaches the application.
async fn check_scripts(provider: &Provider, url: &str) {
    let http = provider.new_browser().http;
    let refused = http
        .get(url)
        .header("origin", SCRIPT_ORIGIN)
        .send()
        .await
        .unwrap();
    assert_eq!(refused.status(), 401);
    assert_eq!(refused.headers()["www-authenticate"], "Bearer");
    assert_eq!(refused.headers()["access-control-allow-origin"], SCRIPT_ORIGIN);

    let preflight = |method: Method, origin: &str| {
        http.request(method, url)
            .header("origin", origin)
            .header("access-control-request-method", "PUT")
            .header("x-forwarded-method", "OPTIONS")
    };
    let admitted = preflight(Method::OPTIONS, SCRIPT_ORIGIN).send().await.unwrap();
    assert_eq!(admitted.status(), 200);
    assert_eq!(admitted.text().await.unwrap(), "");
    for request in [
        preflight(Method::GET, SCRIPT_ORIGIN),
        preflight(Method::OPTIONS, "https://other.example"),
    ] {
        assert_eq!(request.send().await.unwrap().status(), 401);
    }
    let forged = preflight(Method::OPTIONS, SCRIPT_ORIGIN)
        .header("remote-user", "root")
        .send()
        .await
        .unwrap();
    assert!(forged.status() == 403 || forged.text().await.unwrap().is_empty());
}

/// A client's token for the application passes with every method, if the client is in the allowed group.
async fn check_bearer_tokens(provider: &Provider, url: &str) {
    let http = provider.new_browser().http;
    let settings = json!({"client_credentials": true, "audiences": ["wiki"]});
    let secret = provider
        .register(json!({"name": "robot", "redirect_uris": [], "settings": settings}))
        .await;
    let robot = RelyingParty {
        name: "robot",
        secret: Some(secret),
    };
    let tokens = robot
        .token(&provider.server, &[("grant_type", "client_credentials")])
        .await;
    let token = tokens.str("/access_token");
    assert_eq!(
        http.get(url).bearer_auth(&token).send().await.unwrap().status(),
        403
    );

    robot
        .configure(
            &provider.server,
            &provider.root,
            json!({"service_groups": ["Büro,admins"]}),
        )
        .await;
    for request in [
        http.get(url),
        http.post(url).body("x"),
        http.put(url).body("x"),
        http.delete(url),
    ] {
        let text = request
            .bearer_auth(&token)
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap();
        assert!(text.ends_with("remote-user=client/robot"), "{text}");
    }
    assert_eq!(
        http.head(url).bearer_auth(&token).send().await.unwrap().status(),
        200
    );
    assert_eq!(
        http.get(url)
            .bearer_auth(&provider.root)
            .send()
            .await
            .unwrap()
            .status(),
        401
    );
}

/// Each way of signing out also invalidates copies of the cookie.
async fn check_sign_outs(
    provider: &Provider,
    browser: &mut HttpBrowser,
    origin: &str,
    url: &str,
    expected_identity: &str,
) {
    // A request from the application's own page signs out without a confirmation.
    let mut old_session = browser.clone();
    browser
        .get_with_headers(
            &format!("{origin}/.hearth/sign-out"),
            &[("sec-fetch-site", "same-origin")],
        )
        .await;
    assert!(old_session.get(url).await.is_sign_in());

    // Otherwise the user confirms the sign-out, at the application's address or at Aegis's.
    for sign_out in [
        format!("{origin}/.hearth/sign-out"),
        format!("{}/oauth2/logout", provider.issuer),
    ] {
        assert_eq!(browser.sign_in(url).await.text, expected_identity);
        let mut old_session = browser.clone();
        let confirmation = browser.get(&sign_out).await;
        browser.submit(&confirmation, "/sign-out", &[]).await;
        assert!(old_session.get(url).await.is_sign_in(), "{sign_out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nginx_protects_an_application() {
    assert_proxy_protects_application(Proxy::Nginx).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn traefik_protects_an_application() {
    assert_proxy_protects_application(Proxy::Traefik).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn caddy_protects_an_application() {
    assert_proxy_protects_application(Proxy::Caddy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn chromium_returns_to_a_long_link_and_its_scripts_get_401() {
    if find_program("chromedriver").is_none() {
        return;
    }
    let provider = Provider::start().await;
    let port = test_env::reserve_port().unwrap();
    let origin = format!("https://127.0.0.1:{port}");
    let settings = json!({"forward_auth_url": origin});
    provider
        .register(json!({"name": "wiki", "redirect_uris": [], "settings": settings}))
        .await;
    let Some(_process) = start_proxy(Proxy::Nginx, &provider, port).await else {
        return;
    };
    let keys =
        ["aegis.key", "api.key"].map(|file| std::fs::read_to_string(provider.dir().join(file)).unwrap());
    let browser = Driver::start(provider.dir(), &keys.map(|key| fingerprint(&key)).join(",")).await;

    let url = format!("{origin}/board?state={}", "%7B/a&b=".repeat(1000));
    browser.open(&url).await;
    browser.fill("[name=username]", USER).await;
    browser.fill("[name=password]", PASSWORD).await;
    browser.click("[action='/sign-in'] button").await;
    browser.wait_for_text("remote-user=").await;
    assert_eq!(browser.evaluate("return location.href").await, url);

    for (credentials, status) in [("same-origin", 200), ("omit", 401)] {
        let script = format!("return fetch('/data', {{credentials: '{credentials}'}}).then((r) => r.status)");
        assert_eq!(browser.evaluate(&script).await, status);
    }
    browser.quit().await;
}

/// Aegis's response to a proxy's forward-auth request. A missing header is empty.
struct AuthResponse {
    status: u16,
    location: String,
    cookie: String,
}

const NO_COOKIE: &str = "";

/// Asks Aegis about a request for `uri` with `cookie`, as a reverse proxy does. For a request without a
/// session, the `endpoint` `APPLICATION` redirects to the sign-in, and `APPLICATION/check` responds with 401.
async fn forward_auth(
    http: &reqwest::Client,
    provider: &Provider,
    endpoint: &str,
    uri: &str,
    cookie: &str,
) -> AuthResponse {
    let request = http.get(format!("{}/forward-auth/{endpoint}", provider.issuer));
    let response = request
        .header("x-forwarded-uri", uri)
        .header("cookie", cookie)
        .header("accept", "text/html")
        .send()
        .await
        .unwrap();
    let header = |name| {
        response
            .headers()
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
            .to_owned()
    };
    AuthResponse {
        status: response.status().as_u16(),
        location: header("location"),
        cookie: header("set-cookie"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_for_one_browser_and_one_application() {
    let provider = Provider::start().await;
    let server = &provider.server;
    let http = provider.new_browser().http;
    let mut browser = Browser::default();
    for name in ["wiki", "shop"] {
        let settings = json!({"forward_auth_url": format!("https://{name}.example")});
        provider
            .register(json!({"name": name, "redirect_uris": [], "settings": settings}))
            .await;
    }

    // A request without a session gets a redirect to the sign-in, and a cookie with the PKCE verifier.
    let start = forward_auth(&http, &provider, "wiki", "/", NO_COOKIE).await;
    let verifier_cookie = start.cookie;
    let authorize_path = start.location.strip_prefix(&provider.issuer).unwrap();
    let page = browser.get(server, authorize_path).await;
    browser.sign_in(server, &page, USER).await;

    // Returns a callback path with a new authorization code. The OAuth `state` holds the path to return to.
    let mut new_callback = async |authorize_path: &str, return_path: &str| {
        let redirect = browser.get(server, authorize_path).await;
        let code = parameter(&redirect_target(&redirect).unwrap(), "code").unwrap();
        format!("/.hearth/callback?code={code}&state={}", encode(return_path))
    };

    // The callback needs this browser's verifier, even if the PKCE challenge was stripped from the request.
    let other_browsers_cookie = forward_auth(&http, &provider, "wiki", "/", NO_COOKIE)
        .await
        .cookie;
    let empty_verifier_cookie = "__Host-hearth-pkce-wiki=";
    let path_without_pkce = authorize_path.split("&code_challenge").next().unwrap();
    for path in [authorize_path, path_without_pkce] {
        for cookie in [NO_COOKIE, empty_verifier_cookie, &other_browsers_cookie] {
            let callback = new_callback(path, "/").await;
            let response = forward_auth(&http, &provider, "wiki", &callback, cookie).await;
            assert_eq!(response.status, 403);
        }
    }

    // With the right verifier the callback succeeds, but its return path cannot lead to another host.
    for return_path in [
        "https://other.invalid/",
        "//other.invalid",
        "@other.invalid",
        ".other.invalid",
    ] {
        let callback = new_callback(authorize_path, return_path).await;
        let AuthResponse { location, cookie, .. } =
            forward_auth(&http, &provider, "wiki", &callback, &verifier_cookie).await;
        assert!(location.starts_with("https://wiki.example/"), "{location}");
        check_session_is_only_for_the_wiki(&http, &provider, &cookie).await;
    }
}

/// `session_cookie` is the `Set-Cookie` value of a successful callback for the wiki.
async fn check_session_is_only_for_the_wiki(
    http: &reqwest::Client,
    provider: &Provider,
    session_cookie: &str,
) {
    let session_token = session_cookie
        .strip_prefix("__Host-hearth-app-wiki=")
        .unwrap()
        .strip_suffix("; Path=/; HttpOnly; SameSite=Lax; Secure")
        .unwrap();

    // The session is valid for the wiki, even next to a non-ASCII cookie.
    let with_non_ascii_cookie = format!("name=Jörg; {session_cookie}");
    let response = forward_auth(http, provider, "wiki", "/", &with_non_ascii_cookie).await;
    assert_eq!(response.status, 200);

    // It is not valid for the shop.
    let shop_cookie = session_cookie.replace("app-wiki", "app-shop");
    let response = forward_auth(http, provider, "shop/check", "/", &shop_cookie).await;
    assert_eq!(response.status, 401);

    // Nor can it be redeemed as a refresh token.
    let client = RelyingParty {
        name: "wiki",
        secret: None,
    };
    assert_eq!(client.refresh(&provider.server, session_token).await.status, 401);
}
