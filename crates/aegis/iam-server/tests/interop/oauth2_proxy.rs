//! oauth2-proxy in front of an application.

use std::time::Duration;

use axum::http::HeaderMap;
use serde_json::json;

use super::process::{Process, find_program};
use super::{EMAIL, Provider};
use crate::common::tls::serve_plain;

/// Starts oauth2-proxy and returns its process and URL, or `None` if it is not installed. The application
/// behind it responds with the user's email address.
async fn start(provider: &Provider, extra_args: &[&str]) -> Option<(Process, String)> {
    let mut command = find_program("oauth2-proxy")?;
    let application = async |headers: HeaderMap| headers["x-forwarded-email"].to_str().unwrap().to_owned();
    let upstream = serve_plain(axum::Router::new().fallback(application)).await;
    let port = test_env::reserve_port().unwrap();
    let url = format!("http://127.0.0.1:{port}");
    let secret = provider
        .register_default("proxy", &format!("{url}/oauth2/callback"))
        .await;
    command
        .env("SSL_CERT_FILE", provider.ca())
        .env("OAUTH2_PROXY_CLIENT_SECRET", secret)
        .args([
            "--provider=oidc",
            "--client-id=proxy",
            "--oidc-issuer-url",
            &provider.issuer,
        ])
        // The remaining flags are required with any provider.
        .args([
            "--email-domain=*",
            "--cookie-secure=false",
            "--cookie-secret",
            &"c".repeat(32),
        ])
        .args(["--upstream", &upstream, "--http-address", &url])
        .args(extra_args);
    let mut process = Process::spawn(&mut command, provider.dir());
    process.wait_for_port(port).await;
    Some((process, url))
}

#[tokio::test(flavor = "multi_thread")]
async fn signs_in_with_its_defaults() {
    let provider = Provider::start().await;
    let Some((_process, url)) = start(&provider, &[]).await else {
        return;
    };
    let mut web = provider.new_browser();
    assert_eq!(web.get(&url).await.status, 403);
    let page = web.sign_in(&format!("{url}/oauth2/start")).await;
    assert_eq!(page.status, 200);
    assert_eq!(page.text.as_str(), EMAIL);
}

#[tokio::test(flavor = "multi_thread")]
async fn refreshes_in_parallel_and_signs_out_from_its_server() {
    if test_env::requires_full("oauth2-proxy's refresh and logout") {
        return;
    }
    let provider = Provider::start().await;
    let logout_option = format!(
        "--backend-logout-url={}/oauth2/logout?id_token_hint={{id_token}}",
        provider.issuer
    );
    let Some((process, url)) = start(&provider, &["--cookie-refresh=1s", &logout_option]).await else {
        return;
    };
    let mut web = provider.new_browser();
    web.sign_in(&format!("{url}/oauth2/start")).await;

    // Once the cookie is due for a refresh, four concurrent requests use the same refresh token.
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(2100)).await;
        let mut second_tab = web.clone();
        let mut third_tab = web.clone();
        let mut fourth_tab = web.clone();
        let pages = tokio::join!(
            second_tab.get(&url),
            third_tab.get(&url),
            fourth_tab.get(&url),
            web.get(&url)
        );
        let pages: [_; 4] = pages.into();
        for page in pages {
            assert_eq!(page.text, EMAIL);
        }
    }

    // Each of the eight requests refreshed successfully, and Aegis took none of them for a stolen token.
    let log = process.log();
    assert!(log.matches("Refreshing session").count() >= 8);
    assert!(!log.contains("Unable to refresh"));
    let reuses = provider
        .server
        .get("/v1/audit?action=client.refresh-reuse", &provider.root)
        .await;
    assert_eq!(reuses.json()["items"], json!([]));

    // Signing out at the proxy also ends the session at Aegis, so the next sign-in asks for the password.
    web.get(&format!("{url}/oauth2/sign_out")).await;
    assert!(web.get(&format!("{url}/oauth2/start")).await.is_sign_in());
}
