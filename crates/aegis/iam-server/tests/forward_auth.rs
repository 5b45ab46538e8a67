//! Forward auth for scripts: refusals, preflights, bearer tokens and long links. `interop/forward_auth.rs` runs
//! the same features through real proxies.

use axum::body::{Body, to_bytes};
use axum::http::Request;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::common::browser::{Browser, encode, parameter, redirect_target};
use crate::common::relying_party::{RelyingParty, call, edit_records};
use crate::common::{Server, TestResponse, URL, bootstrapped, memory_store};

const APPLICATION: &str = "https://wiki.example";
const SCRIPT_ORIGIN: &str = "https://board.example";
const NAVIGATION: (&str, &str) = ("sec-fetch-mode", "navigate");

/// Starts a server with the protected application `wiki`. Returns the server, root's token and the client.
async fn start() -> (Server, String, RelyingParty) {
    let (server, root) = bootstrapped().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let settings =
        json!({"forward_auth_url": APPLICATION, "allowed_origins": [SCRIPT_ORIGIN], "first_party": true});
    wiki.configure(&server, &root, settings).await;
    (server, root, wiki)
}

/// Sends `request`, such as `GET /forward-auth/wiki`, about the application's `uri`.
pub(crate) async fn send(
    server: &Server,
    request: &str,
    uri: &str,
    headers: &[(&str, &str)],
) -> TestResponse {
    let (method, path) = request.split_once(' ').unwrap();
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header("x-forwarded-uri", uri);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = server
        .router
        .clone()
        .oneshot(request.body(Body::empty()).unwrap())
        .await;
    let (head, body) = response.unwrap().into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap();
    TestResponse {
        status: head.status,
        headers: head.headers,
        text: String::from_utf8(bytes.to_vec()).unwrap(),
    }
}

/// Asks about a request as Traefik and Caddy do.
async fn ask(server: &Server, uri: &str, headers: &[(&str, &str)]) -> TestResponse {
    send(server, "GET /forward-auth/wiki", uri, headers).await
}

async fn ask_with_token(server: &Server, token: &str) -> TestResponse {
    ask(
        server,
        "/",
        &[NAVIGATION, ("authorization", &format!("Bearer {token}"))],
    )
    .await
}

async fn user_token(server: &Server, client: &RelyingParty) -> String {
    client
        .sign_in(server, &mut Browser::default())
        .await
        .str("/access_token")
}

async fn client_token(server: &Server, client: &RelyingParty) -> String {
    client
        .token(server, &[("grant_type", "client_credentials")])
        .await
        .str("/access_token")
}

async fn set_members(server: &Server, root: &str, group: &str, members: Value) {
    let response = call(
        server,
        root,
        "PUT",
        &format!("/v1/groups/{group}"),
        json!({"members": members}),
    )
    .await;
    assert_eq!(response.status, 200, "{}", response.text);
}

#[tokio::test]
async fn only_a_navigation_is_redirected() {
    let (server, _, _) = start().await;
    let html = ("accept", "text/html,*/*;q=0.8");
    for (headers, status) in [
        ([NAVIGATION].as_slice(), 303),
        (&[html], 303),
        (&[html, ("sec-fetch-mode", "same-origin")], 303),
        (&[("sec-fetch-mode", "same-origin")], 401),
        (&[], 401),
        (&[("accept", "*/*")], 401),
        (&[html, ("sec-fetch-mode", "cors")], 401),
        (&[html, ("x-requested-with", "XMLHttpRequest")], 401),
        (&[NAVIGATION, ("x-forwarded-method", "POST")], 401),
    ] {
        let response = ask(&server, "/", headers).await;
        assert_eq!(response.status, status, "{headers:?}");
        assert_eq!(response.headers.contains_key("www-authenticate"), status == 401);
    }
    for (origin, is_readable) in [(SCRIPT_ORIGIN, true), ("https://other.example", false)] {
        let response = ask(&server, "/", &[("origin", origin)]).await;
        assert_eq!(
            response.headers.contains_key("access-control-allow-origin"),
            is_readable
        );
    }
}

#[tokio::test]
async fn only_a_real_preflight_from_an_allowed_origin_passes() {
    let (server, _, _) = start().await;
    let options = ("x-forwarded-method", "OPTIONS");
    let origin = ("origin", SCRIPT_ORIGIN);
    let asks_for_put = ("access-control-request-method", "PUT");
    let preflight = [options, origin, asks_for_put];
    let admitted = ask(&server, "/", &preflight).await;
    assert_eq!(admitted.status, 200);
    assert_eq!(admitted.headers["remote-user"], "");

    for (headers, status) in [
        ([origin, asks_for_put].as_slice(), 401),
        (&[options, asks_for_put], 401),
        (&[options, origin], 401),
        (&[options, ("origin", "https://other.example"), asks_for_put], 401),
        (&[options, origin, asks_for_put, ("cookie", "a=b")], 401),
        (
            &[options, origin, asks_for_put, ("authorization", "Basic YTpi")],
            401,
        ),
        (&[options, origin, asks_for_put, ("remote-user", "root")], 403),
    ] {
        assert_eq!(ask(&server, "/", headers).await.status, status, "{headers:?}");
    }

    // Behind nginx, the caller may have written `X-Forwarded-Method`.
    for (request, status) in [
        ("GET /forward-auth/wiki/check", 401),
        ("OPTIONS /forward-auth/wiki/check", 200),
    ] {
        assert_eq!(
            send(&server, request, "/", &preflight).await.status,
            status,
            "{request}"
        );
    }
}

#[tokio::test]
async fn a_token_must_be_live_and_meant_for_the_application() {
    let (server, root, wiki) = start().await;
    let own_token = user_token(&server, &wiki).await;
    assert_eq!(
        ask_with_token(&server, &own_token).await.headers["remote-user"],
        "root"
    );

    let board = RelyingParty::confidential(&server, &root, "board").await;
    for (audiences, status) in [
        (json!([]), 401),
        (json!(["shop"]), 401),
        (json!(["shop", "wiki"]), 200),
    ] {
        board
            .configure(
                &server,
                &root,
                json!({"audiences": audiences, "client_credentials": true}),
            )
            .await;
        for token in [
            user_token(&server, &board).await,
            client_token(&server, &board).await,
        ] {
            assert_eq!(
                ask_with_token(&server, &token).await.status,
                status,
                "{audiences}"
            );
        }
    }

    let tokens = wiki.sign_in(&server, &mut Browser::default()).await;
    let api_key = server
        .post("/v1/keys", Some(&root), &json!({"name": "script"}))
        .await
        .str("/secret");
    let cluster_token = server.session_tokens("root").await.str("/access_token");
    wiki.post(&server, "/oauth2/revoke", &[("token", &own_token)])
        .await;
    for token in [
        own_token,
        api_key,
        cluster_token,
        tokens.str("/id_token"),
        tokens.str("/refresh_token"),
    ] {
        let refused = ask_with_token(&server, &token).await;
        assert_eq!(refused.status, 401, "{token}");
        assert_eq!(
            refused.headers["www-authenticate"],
            "Bearer error=\"invalid_token\""
        );
    }
}

#[tokio::test]
async fn the_applications_groups_and_second_factor_apply_to_tokens() {
    let (server, root, wiki) = start().await;
    set_members(&server, &root, "robots", json!([])).await;
    set_members(&server, &root, "staff", json!([])).await;
    let board = RelyingParty::confidential(&server, &root, "board").await;
    let settings = json!({"audiences": ["wiki"], "client_credentials": true, "service_groups": ["robots"]});
    board.configure(&server, &root, settings).await;
    let tokens = [
        user_token(&server, &board).await,
        client_token(&server, &board).await,
    ];
    let assert_status = async |status: u16| {
        for token in &tokens {
            assert_eq!(ask_with_token(&server, token).await.status, status);
        }
    };

    wiki.configure(&server, &root, json!({"allowed_groups": ["staff"]}))
        .await;
    assert_status(403).await;
    set_members(&server, &root, "staff", json!(["user/root", "group/robots"])).await;
    assert_status(200).await;
    let admitted = ask_with_token(&server, &tokens[1]).await;
    assert_eq!(admitted.headers["remote-user"], "client/board");
    assert_eq!(admitted.headers["remote-groups"], "robots,staff");

    wiki.configure(&server, &root, json!({"require_mfa": true})).await;
    assert_status(403).await;
}

/// Signs in after the redirect `start`, and returns the URL at which the browser arrives.
async fn finish_sign_in(server: &Server, browser: &mut Browser, start: &TestResponse) -> String {
    let authorize_url = redirect_target(start).unwrap();
    let mut page = browser
        .get(server, authorize_url.strip_prefix(URL).unwrap())
        .await;
    if browser.cookie.is_none() {
        page = browser.sign_in(server, &page, "root").await;
    }
    let callback = redirect_target(&page).unwrap();
    let cookie = start.headers["set-cookie"].to_str().unwrap();
    let arrival = ask(
        server,
        callback.strip_prefix(APPLICATION).unwrap(),
        &[("cookie", cookie)],
    )
    .await;
    assert!(arrival.status.is_redirection(), "{}", arrival.text);
    redirect_target(&arrival).unwrap()
}

#[tokio::test]
async fn a_long_link_returns_or_falls_back_to_its_path() {
    let (server, _, _) = start().await;
    let mut browser = Browser::default();
    let link_of = |length: usize| format!("/board?q=\"<&{}", "x".repeat(length));
    for length in [100, 2500, 10_000] {
        let start = ask(&server, &link_of(length), &[NAVIGATION]).await;
        assert_eq!(
            finish_sign_in(&server, &mut browser, &start).await,
            format!("{APPLICATION}{}", link_of(length))
        );
    }

    let fallback = format!("{APPLICATION}/board");
    let too_long = ask(&server, &link_of(11_000), &[NAVIGATION]).await;
    assert_eq!(finish_sign_in(&server, &mut browser, &too_long).await, fallback);

    // Another link has taken the slot.
    let replaced = ask(&server, &link_of(3000), &[NAVIGATION]).await;
    edit_records(&server, "long-links/", |record| record["path"] = json!("/other")).await;
    assert_eq!(finish_sign_in(&server, &mut browser, &replaced).await, fallback);

    let expired = ask(&server, &link_of(3000), &[NAVIGATION]).await;
    edit_records(&server, "long-links/", |record| {
        record["end_ms"] = json!(record["end_ms"].as_u64().unwrap() - 3_600_000);
    })
    .await;
    assert_eq!(finish_sign_in(&server, &mut browser, &expired).await, fallback);
    server.aegis.sweep().await.unwrap();
    assert!(
        memory_store(&server)
            .list("/aegis/v1/secret/long-links/")
            .await
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn the_fallback_of_a_long_link_cannot_leave_the_application() {
    let (server, _, _) = start().await;
    let mut start = ask(&server, "/page", &[NAVIGATION]).await;
    let location = redirect_target(&start).unwrap();
    let state = parameter(&location, "state").unwrap();
    let forged = location.replace(&encode(&state), &encode("link:1:@other.invalid"));
    start.headers.insert("location", forged.parse().unwrap());
    assert_eq!(
        finish_sign_in(&server, &mut Browser::default(), &start).await,
        format!("{APPLICATION}/")
    );
}

#[tokio::test]
async fn one_address_can_store_only_so_many_long_links() {
    let (server, _, _) = start().await;
    let link = format!("/board?q={}", "x".repeat(3000));
    let revision = async || {
        memory_store(&server)
            .list("/aegis/v1/secret/long-links/")
            .await
            .unwrap()[0]
            .mod_revision
    };
    let mut revisions = std::collections::BTreeSet::new();
    // The burst is 100. The limit regains one request in two seconds, far fewer than this loop sends.
    for _ in 0..200 {
        assert_eq!(ask(&server, &link, &[NAVIGATION]).await.status, 303);
        revisions.insert(revision().await);
    }
    assert!((100..200).contains(&revisions.len()), "{}", revisions.len());
}
