//! Unmodified third-party OpenID Connect clients sign users in with Aegis over TLS.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::common;
use crate::common::browser::{Browser, field, has_sign_in_form, parameter, redirect_target};
use crate::common::relying_party::RelyingParty;
use crate::common::{PASSWORD, Server, tls};
use hearth_service::tasks::Tasks;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

/// Debian's interpreter, which can import the modules installed with apt.
const PYTHON: &str = "/usr/bin/python3";

#[tokio::test(flavor = "multi_thread")]
async fn authlib_signs_users_in() {
    let import_check = Command::new(PYTHON)
        .args(["-c", "import authlib, requests"])
        .stderr(Stdio::null())
        .status();
    if !import_check.is_ok_and(|status| status.success()) {
        println!("SKIPPED: authlib is not installed (apt install python3-authlib python3-requests)");
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let (server, issuer) = tls::serve(dir.path(), "127.0.0.1", &tasks).await;
    let root = server.create_first_administrator().await;

    // Register a confidential client, a public client and a service account.
    let confidential = false;
    let public = true;
    let create_client = async |name: &str, is_public: bool| {
        let spec = json!({"name": name, "public": is_public, "redirect_uris": ["https://wiki.example/cb"]});
        let created = server.post("/v1/clients", Some(&root), &spec).await.json();
        created["client_secret"].clone()
    };
    let wiki_secret = create_client("wiki", confidential).await;
    create_client("app", public).await;
    let accounts = "/v1/projects/default/service-accounts";
    server
        .post(accounts, Some(&root), &json!({"name": "robot"}))
        .await;
    let robot = server
        .post(&format!("{accounts}/robot/secrets"), Some(&root), &json!({}))
        .await
        .json();

    // A third client and the service account can authenticate with private keys.
    let rsa_key = generate_key("RSA", "rsa_keygen_bits:2048");
    let ec_key = generate_key("EC", "ec_paramgen_curve:P-256");
    create_client("signer", confidential).await;
    for (path, key) in [
        ("/v1/clients/signer/public-keys".to_owned(), &rsa_key),
        (format!("{accounts}/robot/public-keys"), &ec_key),
    ] {
        let public_key = openssl(&["pkey", "-pubout"], key);
        let keys = json!({"keys": [public_key]}).to_string();
        let auth = common::RequestAuth::Token(root.clone());
        let response = server.send_json("PUT", &path, &auth, keys).await;
        assert_eq!(response.status, 204, "{}", response.text);
    }

    // The script runs every flow and prints the result of each.
    let input = json!({
        "issuer": issuer,
        "ca": dir.path().join("ca.crt"),
        "username": "root",
        "password": PASSWORD,
        "secret": wiki_secret,
        "robot": robot["client_id"],
        "robot_secret": robot["client_secret"],
        "rsa": rsa_key,
        "ec": ec_key,
    });
    let results = tokio::task::spawn_blocking(move || run_python_client("authlib_client.py", &input))
        .await
        .unwrap();
    tasks.stop("the test is over");
    assert_authlib_results(results);
}

/// Checks the script's output, which has one member per flow.
fn assert_authlib_results(results: Value) {
    assert_eq!(
        results,
        json!({
            // A client and its way of authenticating: the username, and the status that the client's token
            // gets once it is revoked.
            "wiki client_secret_basic": ["root", 401],
            "wiki client_secret_post": ["root", 401],
            "app none": ["root", 401],
            "signer private_key_jwt": ["root", 401],
            // The service account, with its secret and with its private key: the subject, or the error.
            "client_credentials": "service-account/default/robot",
            "signed client_credentials": "service-account/default/robot",
            "the same assertion again": "invalid_client",
            // The scope of the exchanged token, and the statuses of a read and of a write with it.
            "exchange": ["viewer@project/default", 200, 403],
            // The subject after the device flow.
            "device": "user/root",
        })
    );
}

/// Returns a new private key in PEM format.
fn generate_key(algorithm: &str, option: &str) -> String {
    openssl(
        &["genpkey", "-quiet", "-algorithm", algorithm, "-pkeyopt", option],
        "",
    )
}

/// Runs `openssl` with `input` on its stdin, and returns its stdout.
fn openssl(arguments: &[&str], input: &str) -> String {
    let mut child = Command::new("openssl")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();

    // `openssl genpkey` does not read its input and may have exited already.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{arguments:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a script from `tests/foreign`, which reads `input` from stdin and prints its result as JSON.
fn run_python_client(script: &str, input: &Value) -> Value {
    let script = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/foreign")
        .join(script);
    let mut child = Command::new("timeout")
        .args(["120", PYTHON])
        .arg(script)
        // These variables would override the CA that the script specifies.
        .env_remove("REQUESTS_CA_BUNDLE")
        .env_remove("CURL_CA_BUNDLE")
        .env("NO_PROXY", "*")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.to_string().as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {errors}", output.status);
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Runs the client in `tests/compat/openidconnect`, which uses the `openidconnect` crate. That crate does not
/// support token exchange.
#[tokio::test(flavor = "multi_thread")]
async fn openidconnect_crate_signs_users_in() {
    // The description is part of the message that reports the skipped test.
    if test_env::requires_full("the openidconnect crate, which builds 200 packages,") {
        return;
    }
    let program = tokio::task::spawn_blocking(build_openidconnect_client)
        .await
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let (server, issuer) = tls::serve(dir.path(), "127.0.0.1", &tasks).await;
    let root = server.create_first_administrator().await;
    let wiki = RelyingParty::confidential(&server, &root, "wiki").await;
    let accounts = "/v1/projects/default/service-accounts";
    server
        .post(accounts, Some(&root), &json!({"name": "robot"}))
        .await;
    let robot = server
        .post(&format!("{accounts}/robot/secrets"), Some(&root), &json!({}))
        .await;

    let mut child = tokio::process::Command::new(program)
        .arg(&issuer)
        .arg(dir.path().join("ca.crt"))
        .args([
            wiki.secret.unwrap(),
            robot.str("/client_id"),
            robot.str("/client_secret"),
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut browser = Browser::default();
    let line_timeout = std::time::Duration::from_secs(60);

    // The program prints each URL that the user should open, and reads the URL at which the browser ends up.
    loop {
        let read_result = tokio::time::timeout(line_timeout, lines.next_line())
            .await
            .unwrap();
        let line = read_result
            .unwrap()
            .expect("the program ended early; see its error above");
        if line == "done" {
            break;
        }
        let redirect_url = visit(&server, &mut browser, line.strip_prefix(&issuer).unwrap()).await;
        stdin
            .write_all(format!("{redirect_url}\n").as_bytes())
            .await
            .unwrap();
    }
    tasks.stop("the test is over");
}

/// Acts as the user `root` at a URL that the client printed. Returns the URL at which the browser ends up.
async fn visit(server: &Server, browser: &mut Browser, path: &str) -> String {
    // In the device flow, the user approves the code and is not redirected.
    if let Some(code) = parameter(path, "user_code") {
        let decided = browser.submit_device_decision(server, &code, "approve").await;
        assert_eq!(decided.status, 200, "{}", decided.text);
        return path.to_owned();
    }

    let mut page = browser.get(server, path).await;
    if has_sign_in_form(&page) {
        page = browser.sign_in(server, &page, "root").await;
    }
    let has_consent_form = field(&page.text, "request").is_some();
    if has_consent_form {
        page = browser.consent(server, &page, "agree").await;
    }
    redirect_target(&page).unwrap_or_else(|| panic!("{}", page.text))
}

/// Builds the client, which is a separate Cargo workspace, and returns the path of its executable.
fn build_openidconnect_client() -> std::path::PathBuf {
    // This crate is `REPOSITORY/crates/aegis/iam-server`.
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    let test_binary = std::env::current_exe().unwrap();
    // The test binary is `TARGET/PROFILE/deps/NAME`.
    let target = test_binary.ancestors().nth(3).unwrap().join("compat");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let exit_status = Command::new(cargo)
        .args(["build", "--locked", "--quiet", "--manifest-path"])
        .arg(repository.join("tests/compat/openidconnect/Cargo.toml"))
        .env("CARGO_TARGET_DIR", &target)
        .status()
        .unwrap();
    assert!(exit_status.success(), "{exit_status}");
    target.join("debug/openidconnect-client")
}
