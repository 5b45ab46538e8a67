//! Behaviour that all endpoints share: CSRF protection, hidden scopes, errors and pagination.

use std::time::Duration;

use crate::common::browser::{Browser, field};
use crate::common::{PASSWORD, RequestAuth, bootstrapped};
use serde_json::{Value, json};

#[tokio::test]
async fn every_form_rejects_cross_site_requests() {
    let (server, _) = bootstrapped().await;

    // The HTML forms are the POST operations that the OpenAPI document tags with `pages`.
    let document: Value = serde_json::from_str(&iam_server::api::openapi()).unwrap();
    let mut forms = document["paths"].as_object().unwrap().clone();
    forms.retain(|_, methods| methods["post"]["tags"] == json!(["pages"]));
    assert!(forms.len() >= 6, "{}", forms.len());
    for path in forms.keys() {
        // The request has no `Origin` header.
        let response = server.post_form(path, "token=x").await;
        assert_eq!(response.status, 403, "{path}: {}", response.text);
    }
}

/// A user without access to a project gets the same responses as for a project that does not exist.
#[tokio::test]
async fn invisible_and_missing_look_the_same() {
    let (server, root) = bootstrapped().await;
    server.create_project(&root, "alpha").await;
    server.create_project(&root, "omega").await;
    server.create_user(&root, "vera").await;
    let robot = json!({"name": "robot"});
    let created = server
        .post("/v1/projects/alpha/service-accounts", Some(&root), &robot)
        .await;
    assert_eq!(created.status, 201, "{}", created.text);
    // The stranger has a role in `omega`, but none in `alpha`.
    let stranger = &RequestAuth::Token(server.create_user(&root, "sten").await);
    server.bind(&root, "user/sten", "operator", "project/omega").await;

    // Each request is sent twice: for `alpha`, and for the missing project `nope`. A null body means no body.
    for (method, url, body) in [
        ("GET", "/v1/projects/alpha", Value::Null),
        ("GET", "/v1/projects/alpha/service-accounts", Value::Null),
        (
            "POST",
            "/v1/projects/alpha/service-accounts",
            json!({"name": "x"}),
        ),
        (
            "POST",
            "/v1/projects/alpha/service-accounts/robot/secrets",
            Value::Null,
        ),
        ("DELETE", "/v1/projects/alpha/service-accounts/robot", Value::Null),
        ("GET", "/v1/bindings?on=project/alpha", Value::Null),
        (
            "POST",
            "/v1/bindings",
            json!({"subject": "user/sten", "role": "viewer", "on": "project/alpha"}),
        ),
        (
            "POST",
            "/v1/check",
            json!({"action": "vmc.vm.get", "on": "project/alpha"}),
        ),
        (
            "POST",
            "/v1/check",
            json!({"subject": "user/vera", "action": "vmc.vm.get", "on": "project/alpha"}),
        ),
    ] {
        let (content_type, text) = if body.is_null() {
            ("", String::new())
        } else {
            ("application/json", body.to_string())
        };
        let hidden = server
            .send(method, url, stranger, content_type, text.clone())
            .await;
        let url = url.replace("alpha", "nope");
        let text = text.replace("alpha", "nope");
        let missing = server.send(method, &url, stranger, content_type, text).await;
        assert_eq!(hidden.status, 404, "{method} {url}");
        assert_eq!(
            hidden.text.replace("alpha", "nope"),
            missing.text,
            "{method} {url}"
        );
    }
}

#[tokio::test]
async fn bad_paths_methods_and_bodies_get_api_errors() {
    let (server, root) = bootstrapped().await;
    let root = RequestAuth::Token(root);
    for (method, path, status) in [
        ("GET", "/v1/nothing", 404),
        ("PUT", "/v1/users", 405),
        ("GET", "/", 404),
    ] {
        let response = server.send_without_body(method, path, &root).await;
        assert_eq!(response.status, status, "{method} {path}");
        assert!(response.json()["error"]["message"].is_string());
    }

    // Besides malformed JSON, an invalid user and an unknown field are rejected.
    for body in [
        "",
        "{",
        "[]",
        r#"{"name":"UPPER","password":"x"}"#,
        r#"{"name":"a","password":"x","admin":true}"#,
    ] {
        let response = server
            .send_json("POST", "/v1/users", &root, body.to_owned())
            .await;
        assert_eq!(response.status, 400, "{body}: {}", response.text);
    }

    // The body is larger than the limit of 64 KiB.
    let long = format!(r#"{{"name":"a","password":"{}"}}"#, "x".repeat(100_000));
    let response = server.send_json("POST", "/v1/users", &root, long).await;
    assert_eq!(response.status, 413, "{}", response.text);
}

#[tokio::test]
async fn lists_accept_both_page_token_names_and_return_rfc_3339_times() {
    let (server, root) = bootstrapped().await;
    for path in ["/v1/roles", "/v1/audit"] {
        // A response has the page token under two names, and a request may use either of two parameters.
        let all = server.get(path, &root).await.json();
        let first = server.get(&format!("{path}?limit=1"), &root).await;
        let token = first.str("/next_page_token");
        assert_eq!(first.str("/next_page"), token);
        for name in ["page", "page_token"] {
            let second = server.get(&format!("{path}?limit=1&{name}={token}"), &root).await;
            assert_eq!(second.json()["items"], json!([all["items"][1]]), "{path} {name}");
        }
        for bad in ["limit=0", "limit=1001", "page=zz", "sort=nothing", "stray=1"] {
            assert_eq!(
                server.get(&format!("{path}?{bad}"), &root).await.status,
                400,
                "{path}?{bad}"
            );
        }
    }

    // A time is given both in milliseconds and in RFC 3339.
    let record = &server.get("/v1/audit", &root).await.json()["items"][0];
    let time = Duration::from_millis(record["time_ms"].as_u64().unwrap());
    assert_eq!(record["time"], hearth_service::clock::rfc3339(time).unwrap());
}

#[tokio::test]
async fn a_form_needs_the_token_of_its_own_browser() {
    let (server, _) = bootstrapped().await;

    // Sign in as the same user in two browsers.
    let mut browsers = [Browser::default(), Browser::default()];
    for browser in &mut browsers {
        let page = browser.get(&server, "/account").await;
        browser.sign_in(&server, &page, "root").await;
    }
    let [mut own_browser, mut other_browser] = browsers;

    // Get the values that the device form and the sign-out form need.
    let device = server
        .post_form("/oauth2/device_authorization", "client_id=hearth-cli")
        .await;
    let user_code = device.str("/user_code");
    let sign_out_request = field(&own_browser.get(&server, "/oauth2/logout").await.text, "request").unwrap();

    // Submit each form with the other browser's CSRF token, then with the right one. A row has the page that
    // shows the form, the path to post to, and the other fields.
    for (page, action, fields) in [
        (
            "/account",
            "/account",
            // This starts the setup of a second factor.
            vec![("act", "begin"), ("password", PASSWORD)],
        ),
        (
            "/device",
            "/device",
            vec![("user_code", &user_code), ("decision", "approve")],
        ),
        (
            "/oauth2/logout",
            "/sign-out",
            vec![("request", &sign_out_request)],
        ),
    ] {
        let foreign_token = field(&other_browser.get(&server, page).await.text, "token").unwrap();
        let own_token = field(&own_browser.get(&server, page).await.text, "token").unwrap();
        for (token, status) in [(&foreign_token, 403), (&own_token, 200)] {
            let fields = [&fields[..], &[("token", token)]].concat();
            assert_eq!(
                own_browser.submit(&server, action, &fields).await.status,
                status,
                "{action}"
            );
        }
    }
}
