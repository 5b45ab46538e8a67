//! npm's openid-client as a client, and npm's oidc-provider as an upstream provider. The scripts are in
//! `tests/compat/npm`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::process::{PROCESS_TIMEOUT, Process, find_program};
use super::{EMAIL, Provider, USER};
use crate::common::relying_party::{CALLBACK, call};

/// Returns the directory in which `./test` installed the npm packages, or `None` after reporting a skip.
pub(crate) fn npm_modules_dir() -> Option<PathBuf> {
    let modules = std::env::var_os("NODE_PATH")
        .map(PathBuf::from)
        .filter(|path| path.join("oidc-provider").is_dir());
    if modules.is_none() {
        test_env::skip(
            "the packages of tests/compat/npm are not in NODE_PATH; they need Node.js 20.19 or later",
        );
    }
    modules
}

/// Returns a command that runs the script `name`, or `None` after reporting a skip. The script is copied next
/// to a link to the packages, because `import` does not search `NODE_PATH`.
fn script_command(provider: &Provider, name: &str, input: &Value) -> Option<Command> {
    let mut command = find_program("node")?;
    let dir = provider.dir();
    let modules_dir = npm_modules_dir()?;
    std::os::unix::fs::symlink(modules_dir, dir.join("node_modules")).unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/compat/npm");
    std::fs::copy(source.join(name), dir.join(name)).unwrap();
    command
        .arg(name)
        .current_dir(dir)
        .env("NODE_EXTRA_CA_CERTS", provider.ca())
        .env("INPUT", input.to_string());
    Some(command)
}

/// Runs a client script and checks its result. The script prints each URL that the user should open, reads
/// the final URL from stdin, and prints its result as JSON. `expected` receives the user's ID.
async fn run_client(name: &str, expected: impl FnOnce(&str) -> Value) {
    let provider = Provider::start().await;
    let secret = provider.register_default("my-app", CALLBACK).await;
    let input = json!({"issuer": provider.issuer, "id": "my-app", "secret": secret, "callback": CALLBACK});
    let Some(command) = script_command(&provider, name, &input) else {
        return;
    };
    let mut command = tokio::process::Command::from(command);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    let mut stdin = child.stdin.take().unwrap();
    let mut web = provider.new_browser();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    loop {
        let line = tokio::time::timeout(PROCESS_TIMEOUT, lines.next_line())
            .await
            .unwrap()
            .unwrap();
        let line = line.expect("the script ended early; its error is above");
        // A line is either the result, which is JSON, or a URL to open.
        if let Ok(result) = serde_json::from_str::<Value>(&line) {
            assert_eq!(result, expected(&provider.sub));
            return;
        }
        let page = web.sign_in(&line).await;
        stdin
            .write_all(format!("{}\n", page.url).as_bytes())
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openid_client_5_signs_in_with_its_defaults() {
    let expected = |sub: &str| {
        json!({
            "sub": sub,
            "email": EMAIL,
            "name": "Jane Doe",
            // The subject of the refreshed ID token.
            "refreshed": sub,
            // The results of introspection before and after the token is revoked.
            "active": [true, false],
        })
    };
    run_client("openid-client-5.mjs", expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn openid_client_6_signs_in_with_its_defaults() {
    let expected = |sub: &str| {
        json!({
            // Each way of authenticating the client reports the username, and whether the token is active
            // before and after it is revoked.
            "default": [USER, true, false],
            "basic": [USER, true, false],
            // The subject after the device flow.
            "device": sub,
            // The error of a refresh after the user has signed out.
            "afterLogout": "invalid_grant",
        })
    };
    run_client("openid-client-6.mjs", expected).await;
}

/// Signs `login` in through oidc-provider, and returns the account page, or `None` after a skip. `directory`
/// maps logins to their claims there, and `settings` are Aegis's settings for that provider.
async fn federate(provider: &Provider, directory: Value, settings: Value, login: &str) -> Option<String> {
    let port = test_env::reserve_port().unwrap();
    let callback = format!("{}/federation/corp/callback", provider.issuer);
    // The secret has characters that must be encoded in the token request.
    let input = json!({"port": port, "secret": "se cret+%", "callback": callback, "directory": directory});
    let mut command = script_command(provider, "oidc-provider.mjs", &input)?;
    let mut process = Process::spawn(&mut command, provider.dir());
    process.wait_for_port(port).await;

    let client = json!({"id": "hearth", "secret": input["secret"], "creates_users": true});
    let upstream = json!({
        "issuer": format!("https://127.0.0.1:{port}"),
        "ca": provider.server.ca_cert,
        "client": client,
        "settings": settings,
    });
    let response = call(
        &provider.server,
        &provider.root,
        "PUT",
        "/v1/providers/corp",
        upstream,
    )
    .await;
    assert_eq!(response.status, 200, "{}", response.text);

    // Submit oidc-provider's sign-in form and then its consent form.
    let mut web = provider.new_browser();
    let page = web.get(&format!("{}/federation/corp", provider.issuer)).await;
    let page = web
        .submit(&page, "/interaction/", &[("login", login), ("password", "any")])
        .await;
    let page = web.submit(&page, "/interaction/", &[]).await;
    assert_eq!(page.url.path(), "/account", "{page:?}");
    Some(page.text)
}

#[tokio::test(flavor = "multi_thread")]
async fn oidc_provider_with_its_defaults_is_an_upstream() {
    if test_env::requires_full("federation to oidc-provider") {
        return;
    }

    // By default, oidc-provider's only claim is `sub`, which equals the login name.
    let provider = Provider::start().await;
    let no_directory = Value::Null;
    let default_settings = json!({});
    let Some(page) = federate(&provider, no_directory, default_settings, "kim").await else {
        return;
    };
    assert!(page.contains("kim"), "{page}");
    let response = provider
        .server
        .get("/v1/links?subject=user/kim", &provider.root)
        .await;
    assert_eq!(response.str("/0/sub"), "kim");
}

#[tokio::test(flavor = "multi_thread")]
async fn oidc_providers_userinfo_gives_the_name_and_the_groups() {
    if test_env::requires_full("federation to oidc-provider") {
        return;
    }
    let provider = Provider::start().await;
    call(
        &provider.server,
        &provider.root,
        "PUT",
        "/v1/groups/developers",
        json!({"members": []}),
    )
    .await;
    let name = "jörg.müller@corp.example";
    let directory =
        json!({"4711": {"preferred_username": name, "email": "jm@corp.example", "groups": ["Engineering"]}});
    let settings = json!({"group_mappings": [{"external": "Engineering", "group": "developers"}]});
    let Some(_account_page) = federate(&provider, directory, settings, "4711").await else {
        return;
    };
    let group = provider.server.get("/v1/groups/developers", &provider.root).await;
    assert_eq!(group.json()["members"], json!([format!("user/{name}")]));
}
