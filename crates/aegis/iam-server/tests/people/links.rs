//! Invitation, reset and email verification links, with Debian's aiosmtpd as the SMTP server.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::{Api, NEW_PASSWORD, localhost_certificate, open_browser, sign_in, submit_account_form};
use crate::common::browser::{Browser, parameter};
use crate::common::{PASSWORD, Server, TestResponse, URL, bootstrapped, memory_store};

const PYTHON: &str = "/usr/bin/python3";
const SMTP_PASSWORD: &str = "canary-smtp";

/// An SMTP server that prints each message that it receives as one line of JSON.
pub(super) struct Mailbox {
    _server: Child,
    messages: Lines<BufReader<ChildStdout>>,
    /// The SMTP settings that Aegis was given.
    settings: Value,
}

impl Mailbox {
    /// Starts an SMTP server and configures Aegis to send through it. Returns `None` if aiosmtpd is not
    /// installed, in which case the test is skipped.
    pub(super) async fn start(api: Api<'_>) -> Option<Self> {
        if !std::path::Path::new("/usr/lib/python3/dist-packages/aiosmtpd").exists() {
            test_env::skip("aiosmtpd is not installed (apt install python3-aiosmtpd)");
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        let port = test_env::reserve_port().unwrap();
        let (certificate, key) = localhost_certificate(api.server, dir.path());
        let mut command = Command::new(PYTHON);
        command
            .arg(concat!(
                env!("CARGO_MANIFEST_DIR"),
                "/tests/foreign/smtp_server.py"
            ))
            .arg(port.to_string())
            .args([certificate, key])
            .arg(SMTP_PASSWORD);
        let mut server = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();

        let settings = json!({
            "host": "127.0.0.1",
            "port": port,
            "from": "id@example.org",
            "username": "aegis",
            "password": SMTP_PASSWORD,
            "ca": api.server.ca_cert,
        });
        let stored = api.expect(200, "PUT /v1/smtp", settings.clone()).await;
        // The API never returns the password.
        let read_back = api.get("/v1/smtp").await;
        assert!(!stored.text.contains(SMTP_PASSWORD));
        assert!(!read_back.to_string().contains(SMTP_PASSWORD));

        let mut mailbox = Self {
            messages: BufReader::new(server.stdout.take().unwrap()).lines(),
            _server: server,
            settings,
        };

        // The script prints a first line once it is listening.
        mailbox.next().await;
        Some(mailbox)
    }

    pub(super) async fn next(&mut self) -> Value {
        let line = tokio::time::timeout(Duration::from_secs(120), self.messages.next_line()).await;
        serde_json::from_str(&line.unwrap().unwrap().unwrap()).unwrap()
    }

    /// Returns the link in the next message, which must be addressed to `address`.
    pub(super) async fn link_for(&mut self, address: &str) -> String {
        let message = self.next().await;
        assert_eq!(message["to"], json!([address]), "{message}");
        let mut words = message["body"].as_str().unwrap().split_whitespace();
        words.find(|word| word.starts_with(URL)).unwrap().to_owned()
    }
}

/// Submits the form of a password link in a new browser.
pub(super) async fn set_password(server: &Server, link: &str, password: &str) -> TestResponse {
    let token = parameter(link, "token").unwrap();
    let mut browser = Browser::default();
    let response = browser
        .submit(
            server,
            "/account/password",
            &[
                ("token", &token),
                ("new_password", password),
                ("repeated", password),
            ],
        )
        .await;
    assert!(browser.cookie.is_none(), "a link must not start a session");
    response
}

async fn open_link(server: &Server, link: &str) -> TestResponse {
    Browser::default()
        .get(server, link.strip_prefix(URL).unwrap())
        .await
}

/// Creates a password link for `user` as an administrator, and returns its URL.
async fn new_link(api: Api<'_>, user: &str, request: Value) -> String {
    api.expect(201, &format!("POST /v1/users/{user}/password-link"), request)
        .await
        .str("/url")
}

/// Submits the "forgot password" form for `name` and processes the queued request.
pub(super) async fn request_password_reset(server: &Server, name: &str) -> TestResponse {
    let response = Browser::default()
        .submit(server, "/account/forgot", &[("username", name)])
        .await;
    server.aegis.process_password_reset().await;
    response
}

#[tokio::test]
async fn a_link_works_once_and_ends_the_sessions() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let access_token = server.create_user(&root, "kim").await;
    let link = new_link(api, "kim", json!({})).await;

    // Opening the link does not use it up.
    for _ in 0..2 {
        assert!(open_link(&server, &link).await.text.contains("value=\"kim\""));
    }

    // The store does not contain the random part of the link's token.
    let random_part = link.rsplit('.').next().unwrap();
    for stored in memory_store(&server).list("/").await.unwrap() {
        assert!(!String::from_utf8_lossy(&stored.value).contains(random_part));
    }

    // Submitting a weak password does not use the link up either.
    assert_eq!(set_password(&server, &link, "qwertyuiop").await.status, 400);

    // Exactly one of two concurrent submissions succeeds.
    let (first, second) = tokio::join!(
        set_password(&server, &link, NEW_PASSWORD),
        set_password(&server, &link, NEW_PASSWORD)
    );
    assert_eq!(first.status.min(second.status), 200);
    assert_eq!(first.status.max(second.status), 404);
    assert_eq!(set_password(&server, &link, PASSWORD).await.status, 404);

    // The new password has replaced the old password, and the earlier session has ended.
    assert_eq!(sign_in(&server, "kim", PASSWORD).await.status, 401);
    assert_eq!(sign_in(&server, "kim", NEW_PASSWORD).await.status, 200);
    assert_eq!(server.get("/v1/whoami", &access_token).await.status, 401);
}

#[tokio::test]
async fn forged_expired_and_invalidated_links_get_the_same_response() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mut ids = std::collections::BTreeMap::new();
    for name in ["late", "replaced", "disabled", "changed", "deleted", "valid"] {
        let user = api.expect(201, "POST /v1/users", json!({"name": name})).await;
        ids.insert(name, user.str("/id"));
    }

    // Each user is named after what happens to the user or the link.
    let mut links = vec![new_link(api, "late", json!({"expires_in_s": 1})).await];
    for name in ["replaced", "disabled", "changed", "deleted"] {
        links.push(new_link(api, name, json!({})).await);
    }
    new_link(api, "replaced", json!({})).await;
    api.expect(200, "PATCH /v1/users/disabled", json!({"disabled": true}))
        .await;
    api.expect(200, "PATCH /v1/users/changed", json!({"password": PASSWORD}))
        .await;
    api.expect(204, "DELETE /v1/users/deleted", Value::Null).await;

    // Forge links by altering a valid link. Its token names the kind of secret (`hearth-ul`, a user link),
    // the user, and the purpose (`-a` for an administrator's link, `-f` for a forgotten password).
    let valid = new_link(api, "valid", json!({})).await;
    links.extend([
        valid.replace(&ids["valid"], &ids["replaced"]),
        valid.replace("-a.", "-f."),
        valid.replace("hearth-ul", "junk"),
    ]);
    // Wait until the link of `late` has expired.
    tokio::time::sleep(Duration::from_millis(1100)).await;

    // Every bad link gets the same page as a request without a token.
    let refusal = open_link(&server, &format!("{URL}/account/password")).await.text;
    for link in &links {
        for response in [
            open_link(&server, link).await,
            set_password(&server, link, NEW_PASSWORD).await,
        ] {
            assert_eq!(response.status, 404, "{link}");
            assert_eq!(response.text, refusal, "{link}");
        }
    }

    // The valid link works only at its own path.
    let response = open_link(&server, &valid.replace("/password", "/email")).await;
    assert_eq!(response.status, 404);
    assert_eq!(set_password(&server, &valid, NEW_PASSWORD).await.status, 200);
}

#[tokio::test]
async fn password_reset_hides_which_accounts_exist_and_limits_emails() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let Some(mut mailbox) = Mailbox::start(api).await else {
        return;
    };
    // Only Kim can get a link: `off` is disabled, `federated` has no password, and root has no email address.
    for (name, password) in [
        ("kim", Some(PASSWORD)),
        ("off", Some(PASSWORD)),
        ("federated", None),
    ] {
        api.expect(
            201,
            "POST /v1/users",
            json!({"name": name, "password": password, "email": format!("{name}@example.org")}),
        )
        .await;
    }
    api.expect(200, "PATCH /v1/users/off", json!({"disabled": true}))
        .await;

    // Every request gets the same response as the request for an unknown user. Kim is asked for twice, but an
    // account gets only one email in two minutes. The forged `Host` header must not end up in her link.
    let unknown = request_password_reset(&server, "nobody").await;
    for name in [
        "root",
        "off",
        "federated",
        "nobody@example.org",
        "KIM@example.org",
        "kim",
    ] {
        let response = request_password_reset(&server.with_host("evil.test"), name).await;
        assert_eq!(response.status, unknown.status, "{name}");
        assert_eq!(response.headers, unknown.headers, "{name}");
        assert_eq!(response.text, unknown.text, "{name}");
    }

    // A test message marks the end of the emails that those requests have sent.
    api.expect(204, "POST /v1/smtp/test", json!({"to": "last@example.org"}))
        .await;
    let link = mailbox.link_for("kim@example.org").await;
    assert_eq!(
        mailbox.next().await["to"][0],
        "last@example.org",
        "only one link was sent"
    );
    assert_eq!(set_password(&server, &link, NEW_PASSWORD).await.status, 200);
    assert_eq!(sign_in(&server, "kim", NEW_PASSWORD).await.status, 200);

    // Changing the email address invalidates a link that is still unused.
    request_password_reset(&server, "kim").await;
    let link = mailbox.link_for("kim@example.org").await;
    api.expect(200, "PATCH /v1/users/kim", json!({"email": "safe@example.org"}))
        .await;
    assert_eq!(
        open_link(&server, &link).await.status,
        404,
        "a link sent to the previous address must not work"
    );
}

#[tokio::test]
async fn invitations_and_address_confirmations_are_sent_by_email() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    api.expect(
        201,
        "POST /v1/users",
        json!({"name": "jörg", "email": "j@example.org"}),
    )
    .await;
    let invite = "POST /v1/users/j%C3%B6rg/password-link";
    // An invitation cannot be sent before SMTP is configured.
    api.expect(412, invite, json!({"send_email": true})).await;
    let Some(mut mailbox) = Mailbox::start(api).await else {
        return;
    };

    // An emailed link is not returned to the administrator.
    let sent = api.expect(201, invite, json!({"send_email": true})).await.json();
    assert_eq!(sent["url"], Value::Null);
    assert_eq!(sent["sent_to"], "j@example.org");
    let response = set_password(&server, &mailbox.link_for("j@example.org").await, PASSWORD).await;
    assert_eq!(response.status, 200);

    check_email_change(&server, api, &mut mailbox).await;
    check_smtp_errors(api, &mailbox).await;
}

async fn check_email_change(server: &Server, api: Api<'_>, mailbox: &mut Mailbox) {
    // Changing the email address needs the password.
    let (mut browser, _) = open_browser(server, "Jörg").await;
    let change = |password| {
        [
            ("act", "email"),
            ("email", "new@example.org"),
            ("password", password),
        ]
    };
    let response = submit_account_form(server, &mut browser, &change("wrong")).await;
    assert_eq!(response.status, 401);
    let response = submit_account_form(server, &mut browser, &change(PASSWORD)).await;
    assert_eq!(response.status, 200);

    // The address changes only when the link's form is submitted. The link cannot set a password.
    let link = mailbox.link_for("new@example.org").await;
    assert_eq!(open_link(server, &link).await.status, 200);
    assert_eq!(set_password(server, &link, NEW_PASSWORD).await.status, 404);
    assert_eq!(api.get("/v1/users/j%C3%B6rg").await["email"], "j@example.org");
    let token = parameter(&link, "token").unwrap();
    // The form works only once.
    for status in [200, 404] {
        let response = browser
            .submit(server, "/account/email", &[("token", &token)])
            .await;
        assert_eq!(response.status, status);
    }
    assert_eq!(api.get("/v1/users/j%C3%B6rg").await["email"], "new@example.org");
}

/// The test message reports SMTP errors; 535 means that the authentication failed.
async fn check_smtp_errors(api: Api<'_>, mailbox: &Mailbox) {
    for (name, value, reason) in [
        ("password", json!("wrong"), "535"),
        ("ca", Value::Null, "certificate"),
    ] {
        let mut settings = mailbox.settings.clone();
        settings[name] = value;
        api.expect(200, "PUT /v1/smtp", settings).await;
        let failed = api
            .expect(412, "POST /v1/smtp/test", json!({"to": "a@example.org"}))
            .await;
        assert!(failed.text.contains(reason), "{}", failed.text);
    }
}
