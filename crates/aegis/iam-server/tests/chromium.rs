//! Passkeys in a real browser, and the WebDriver client that controls it.
//!
//! `./test` does not install the browser, because it takes 300 MB.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::common::relying_party::call;
use crate::common::{PASSWORD, tls};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hearth_service::tasks::Tasks;
use serde_json::{Value, json};
use test_env::wait;

/// How long to wait for the driver to start or a page to load.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A browser that is controlled through W3C WebDriver.
pub(crate) struct Driver {
    process: Child,
    http: reqwest::Client,
    session_url: String,
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Driver {
    /// Starts chromedriver and a headless browser. `dir` must contain `ca.crt`, and receives the browser's
    /// profile. The browser accepts the server key whose [`fingerprint`] is `key_fingerprint`.
    pub(crate) async fn start(dir: &Path, key_fingerprint: &str) -> Self {
        let port = test_env::reserve_port().unwrap();
        let process = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let tls = hearth_service::tls::anonymous_client_config(&dir.join("ca.crt")).unwrap();
        let http = hearth_service::http_client::direct_with_tls(&tls)
            .build()
            .unwrap();
        let mut driver = Self {
            process,
            http,
            session_url: format!("http://127.0.0.1:{port}/session"),
        };

        let arguments = [
            "--headless=new".to_owned(),
            // The popups of the address bar take seconds to load.
            "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup".to_owned(),
            "--disable-background-networking".to_owned(),
            "--disable-component-update".to_owned(),
            // Chromium's sandbox does not work for root, which runs the tests.
            "--no-sandbox".to_owned(),
            format!("--user-data-dir={}", dir.join("profile").display()),
            // Passkeys need a certificate without errors, and the browser does not trust the cluster's CA.
            format!("--ignore-certificate-errors-spki-list={key_fingerprint}"),
        ];
        let capabilities =
            json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": arguments}}}});

        // Create a session as soon as the driver listens.
        let request = async || {
            driver
                .http
                .post(driver.session_url.clone())
                .json(&capabilities)
                .send()
                .await
        };
        let response = wait::until_async("the driver answers", WAIT_TIMEOUT, request).await;
        let new_session = response.json::<Value>().await.unwrap();
        let id = new_session["value"]["sessionId"]
            .as_str()
            .unwrap_or_else(|| panic!("{new_session}"));
        driver.session_url = format!("{}/{id}", driver.session_url);
        driver
    }

    /// Sends a WebDriver command to the session, asserts that it succeeded, and returns its value.
    async fn post(&self, path: &str, body: Value) -> Value {
        let request = self.http.post(format!("{}/{path}", self.session_url)).json(&body);
        let response: Value = request.send().await.unwrap().json().await.unwrap();
        assert!(response["value"]["error"].is_null(), "{path}: {response}");
        response["value"].clone()
    }

    pub(crate) async fn open(&self, url: &str) {
        self.post("url", json!({ "url": url })).await;
    }

    /// Finds the element that matches `css`, and returns its path within the session.
    async fn element(&self, css: &str) -> String {
        let element = self
            .post("element", json!({"using": "css selector", "value": css}))
            .await;
        // WebDriver returns an object with a single member, whose value is the element's ID.
        let id = element.as_object().unwrap().values().next().unwrap();
        format!("element/{}", id.as_str().unwrap())
    }

    pub(crate) async fn click(&self, css: &str) {
        let element = self.element(css).await;
        self.post(&format!("{element}/click"), json!({})).await;
    }

    pub(crate) async fn fill(&self, css: &str, text: &str) {
        let element = self.element(css).await;
        self.post(&format!("{element}/value"), json!({ "text": text }))
            .await;
    }

    async fn cookie(&self, name: &str) -> Value {
        let request = self.http.get(format!("{}/cookie/{name}", self.session_url));
        let response: Value = request.send().await.unwrap().json().await.unwrap();
        response["value"].clone()
    }

    /// Runs the body of a JavaScript function in the page, and returns its result, or that of its promise.
    pub(crate) async fn evaluate(&self, script: &str) -> Value {
        self.post("execute/sync", json!({"script": script, "args": []}))
            .await
    }

    async fn delete_cookies(&self) {
        let url = format!("{}/cookie", self.session_url);
        self.http.delete(url).send().await.unwrap();
    }

    /// Quits the browser, which would otherwise outlive its driver.
    pub(crate) async fn quit(self) {
        self.http.delete(&self.session_url).send().await.unwrap();
    }

    /// Waits until the page contains `text`.
    pub(crate) async fn wait_for_text(&self, text: &str) {
        wait::until_async(&format!("the page shows `{text}`"), WAIT_TIMEOUT, async || {
            let page = self.evaluate("return document.body?.innerText ?? ''").await;
            wait::require(page.as_str().is_some_and(|page| page.contains(text)), || {
                page.to_string()
            })
        })
        .await;
    }
}

/// Returns the base64 SHA-256 hash of the key's SPKI, as `--ignore-certificate-errors-spki-list` expects it.
pub(crate) fn fingerprint(key_pem: &str) -> String {
    let public = rcgen::KeyPair::from_pem(key_pem).unwrap().public_key_pem();
    let lines = public.lines().filter(|line| !line.starts_with("-----"));
    let der = STANDARD.decode(lines.collect::<String>()).unwrap();
    STANDARD.encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &der))
}

#[tokio::test(flavor = "multi_thread")]
async fn passkey_is_registered_and_signs_in() {
    let version_check = Command::new("chromedriver")
        .arg("--version")
        .stdout(Stdio::null())
        .status();
    if version_check.is_err() {
        println!("SKIPPED: Chromium is not installed (apt install chromium chromium-driver)");
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let (server, url) = tls::serve(dir.path(), "localhost", &tasks).await;
    let root = server.create_first_administrator().await;
    let key = std::fs::read_to_string(dir.path().join("aegis.key")).unwrap();
    let browser = Driver::start(dir.path(), &fingerprint(&key)).await;

    // A virtual authenticator stands in for the user's device.
    let options = json!({"protocol": "ctap2", "transport": "internal", "hasResidentKey": true,
        "hasUserVerification": true, "isUserConsenting": true, "isUserVerified": true});
    let authenticator = browser.post("webauthn/authenticator", options).await;

    // Sign in with the password and register a passkey.
    browser.open(&format!("{url}/account")).await;
    browser.fill("[name=username]", "root").await;
    browser.fill("[name=password]", PASSWORD).await;
    browser.click("[action='/sign-in'] button").await;
    browser.wait_for_text("You are signed in as root").await;
    let add_form = "details:has([value=begin-passkey])";
    browser.click(&format!("{add_form} summary")).await;
    browser
        .fill(&format!("{add_form} [name=password]"), PASSWORD)
        .await;
    browser.click(&format!("{add_form} button")).await;
    browser.wait_for_text("Passkey name").await;
    browser.fill("[name=name]", "telephone").await;
    browser.click("[data-passkey] button").await;
    browser.wait_for_text("telephone").await;

    // Without the session cookie, the passkey signs in with no username or password.
    call(
        &server,
        &root,
        "PATCH",
        "/v1/sign-in-settings",
        json!({"remember_me": true}),
    )
    .await;
    browser.delete_cookies().await;
    browser.open(&format!("{url}/account")).await;
    browser.click("[name=remember]").await;
    browser.click("[data-passkey] button").await;
    browser.wait_for_text("You are signed in as root").await;
    assert!(browser.cookie("__Host-hearth").await["expiry"].is_number());
    browser.wait_for_text("used today").await;
    let audit_log = server.get("/v1/audit?limit=1", &root).await;
    assert!(audit_log.text.contains("by passkey"), "{}", audit_log.text);

    // The sign-in fails if the authenticator cannot verify the user.
    let authenticator_id = authenticator.as_str().unwrap();
    browser
        .post(
            &format!("webauthn/authenticator/{authenticator_id}/uv"),
            json!({"isUserVerified": false}),
        )
        .await;
    browser.delete_cookies().await;
    browser.open(&format!("{url}/account")).await;
    browser.click("[data-passkey] button").await;
    browser.wait_for_text("Passkey error").await;
    browser.quit().await;
    tasks.stop("the test is over");
}
