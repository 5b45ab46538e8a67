//! Tests authorization by role and project, through the CLI and plain HTTPS.
//!
//! Covers: iam-app, iam-server, iam-authn, iam-authz, iam-client, flaredb-gateway, flaredb-server, flaredb-pd,
//! kindling-server, plasmavmc-server::http, hearth::iam, hearth::authorization,
//! hearth::databases, hearth::db, hearth::audit, hearth::cli::monitoring

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Platform, Requirement, exit_code, leaks, store, wait};

pub(super) const VMS_URL: &str = "https://127.0.0.1:8444/v1/projects/default/vms";
const CREATE_VM_BODY: &str = r#"{"name":"sneaked","image":"tiny"}"#;
const PASSWORD: &str = "a quiet harbour at noon\n";
/// The shortest access token lifetime that Aegis can be configured with, in seconds.
const MIN_TOKEN_LIFETIME_S: u64 = 10;

#[test]
fn permissions_follow_role_and_project() -> Result<()> {
    let curl = Requirement::Program("curl", "curl");
    Platform::light_scenario(&[store::NEEDS_ETCDCTL, curl], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        create_users(platform)?;
        platform
            .hearth("vm create web --image tiny --cpus 1 --memory 128MiB --wait")
            .ok()?;
        let baseline = leaks::VmResources::capture(platform)?;

        // The checks run in order. Later ones rely on the users, the VM and the audit records of earlier
        // ones.
        check_invalid_tokens(platform).context("no valid token")?;
        check_viewer(platform).context("the viewer")?;
        check_other_projects_operator(platform).context("the other project's operator")?;
        super::databases::check_project_isolation(platform).context("databases")?;
        check_disabled_user(platform).context("a disabled user")?;
        check_api_key(platform).context("an API key")?;
        check_audit_log(platform).context("the audit log")?;
        // The refused requests must have left nothing behind.
        baseline.wait_until_restored(platform, 5)?;
        super::applications::check_client_settings(platform).context("an OAuth client")?;
        super::applications::check_permissions(platform).context("an application's permissions")?;
        super::people::check_user_lifecycle(platform).context("the user lifecycle")?;
        // This runs last, because it shortens the lifetime of access tokens. From then on, every command
        // renews its token before each request.
        check_expired_token(platform).context("an expired token")
    })
}

/// Creates and signs in `vera`, a viewer of the project `default`, and `olga`, an operator of the project
/// `other`.
fn create_users(platform: &Platform) -> Result<()> {
    platform.hearth("iam project create other").ok()?;
    for (name, role, scope) in [
        ("vera", "viewer", "project/default"),
        ("olga", "operator", "project/other"),
    ] {
        platform
            .hearth(&format!("iam user create {name} --password-stdin"))
            .stdin(PASSWORD)
            .ok()?;
        platform
            .hearth(&format!("iam binding create user/{name} {role} --on {scope}"))
            .ok()?;
        sign_in(platform, name)?;
    }
    Ok(())
}

fn sign_in(platform: &Platform, name: &str) -> Result<()> {
    let login = format!("login --username {name} --password-stdin --url https://127.0.0.1:8443 --ca");
    platform
        .hearth_as(name, &login)
        .arg(platform.data().join("pki/ca.crt"))
        .stdin(PASSWORD)
        .ok()
        .map(drop)
}

/// Sends a request, optionally with a bearer token, and returns the HTTP status and body. A POST has the body
/// of a request to create a VM.
pub(super) fn https(
    platform: &Platform,
    method: &str,
    url: &str,
    token: Option<&str>,
) -> Result<(u16, String)> {
    let curl_args: &[&str] = if method == "POST" {
        &["-d", CREATE_VM_BODY]
    } else {
        &[]
    };
    https_with(platform, method, url, token, curl_args)
}

/// Like [`https`], but sends a body only if `curl_args` has one.
pub(crate) fn https_with(
    platform: &Platform,
    method: &str,
    url: &str,
    token: Option<&str>,
    curl_args: &[&str],
) -> Result<(u16, String)> {
    // Use HTTP/1.1. Over HTTP/2, Debian 12's curl loses the response (error 92) when the server rejects a
    // POST before its body has arrived.
    let mut curl = Cmd::new("curl")
        .words("-sS --http1.1 --max-time 20 -w \\n%{http_code} -H content-type:application/json --cacert")
        .arg(platform.data().join("pki/ca.crt"))
        .words("-X")
        .arg(method)
        .arg(url);
    if let Some(token) = token {
        curl = curl.arg("-H").arg(format!("Authorization: Bearer {token}"));
    }
    for argument in curl_args {
        curl = curl.arg(argument);
    }
    let output = curl.ok()?;
    // `-w` has appended the status on a line of its own.
    let (body, status) = output.stdout.rsplit_once('\n').context("no status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// Checks that a request fails with `status` and a well-formed JSON error, and returns the body.
pub(super) fn expect_error(
    platform: &Platform,
    status: u16,
    method: &str,
    url: &str,
    token: Option<&str>,
) -> Result<String> {
    let (actual_status, body) = https(platform, method, url, token)?;
    ensure!(
        actual_status == status,
        "{method} {url}: {actual_status} instead of {status}: {body}"
    );
    let error: serde_json::Value =
        serde_json::from_str(&body).with_context(|| format!("not JSON: {body}"))?;
    let error = &error["error"];
    ensure!(
        error["message"].is_string() && error["request_id"].is_string(),
        "no message or no request id: {body}"
    );
    Ok(body)
}

/// Returns the access token of `user`'s CLI context, after renewing it if it was about to expire.
fn access_token_of(platform: &Platform, user: &str) -> Result<String> {
    platform.hearth_as(user, "whoami").ok()?;
    let file = platform.sandbox().path().join(format!("{user}.toml"));
    let text = fs::read_to_string(&file)?;
    let quoted_token = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("access_token = "))
        .context("no access token in the sign-in file")?;
    Ok(quoted_token.trim_matches('"').to_owned())
}

fn check_invalid_tokens(platform: &Platform) -> Result<()> {
    let token = access_token_of(platform, "root")?;
    let (status, body) = https(platform, "GET", VMS_URL, Some(&token))?;
    ensure!(status == 200, "the administrator: {status} {body}");
    for method in ["GET", "POST"] {
        expect_error(platform, 401, method, VMS_URL, None)?;
        expect_error(platform, 401, method, VMS_URL, Some("nonsense"))?;
    }

    // Change one character in the middle of the signature.
    let (signed_part, signature) = token.rsplit_once('.').context("no signature")?;
    let (head, tail) = signature.split_at(signature.len() / 2);
    let replacement = if tail.starts_with('A') { "B" } else { "A" };
    let forged = format!(
        "{signed_part}.{head}{replacement}{}",
        tail.get(1..).unwrap_or_default()
    );
    expect_error(platform, 401, "GET", VMS_URL, Some(&forged))?;
    // Remove the signature entirely.
    expect_error(platform, 401, "GET", VMS_URL, Some(&format!("{signed_part}.")))?;

    // The CLI context `nobody` has never signed in.
    let anonymous = platform.hearth_as("nobody", "vm list").expect_failure()?;
    ensure!(anonymous.code == Some(exit_code::UNAUTHENTICATED), "{anonymous}");
    Ok(())
}

fn check_expired_token(platform: &Platform) -> Result<()> {
    const OLGAS_VMS: &str = "https://127.0.0.1:8444/v1/projects/other/vms";
    let shorten = format!("config set aegis.access_token_lifetime_s={MIN_TOKEN_LIFETIME_S} --restart");
    platform.hearth(&shorten).ok()?;
    sign_in(platform, "olga")?;
    let token = access_token_of(platform, "olga")?;
    let (status, body) = https(platform, "GET", OLGAS_VMS, Some(&token))?;
    ensure!(status == 200, "a new token: {status} {body}");

    thread::sleep(Duration::from_secs(MIN_TOKEN_LIFETIME_S));
    wait::until_ok("an expired token is refused", 60, || {
        expect_error(platform, 401, "GET", OLGAS_VMS, Some(&token)).map(drop)
    })?;
    let renewed_token = access_token_of(platform, "olga")?;
    let (status, body) = https(platform, "GET", OLGAS_VMS, Some(&renewed_token))?;
    ensure!(status == 200, "a renewed token: {status} {body}");
    Ok(())
}

/// `vera` sees the VM `web`, but can neither change anything nor open a console.
fn check_viewer(platform: &Platform) -> Result<()> {
    let vms = platform.hearth_as("vera", "-o json vm list").ok()?.json()?;
    ensure!(vms[0]["name"] == "web", "{vms}");
    for words in [
        "vm create sneaked --image tiny",
        "vm stop web",
        "vm start web",
        "vm reset web",
        "vm delete web",
        "vm console web",
        "iam user create mallory --password-stdin",
        "iam binding create user/vera admin --on project/default",
        "image delete tiny",
    ] {
        let output = platform
            .hearth_as("vera", words)
            .stdin("a long enough password\n")
            .expect_failure()?;
        // The viewer sees the project's VMs, so those commands must be forbidden. The other resources may be
        // hidden from her, and are then reported as not found.
        let is_hidden = output.code == Some(exit_code::NOT_FOUND) && !words.starts_with("vm");
        ensure!(
            output.code == Some(exit_code::PERMISSION_DENIED) || is_hidden,
            "{output}"
        );
    }
    let token = access_token_of(platform, "vera")?;
    expect_error(platform, 403, "POST", VMS_URL, Some(&token))?;
    expect_error(platform, 403, "DELETE", &format!("{VMS_URL}/web"), Some(&token))?;
    ensure!(
        platform.vm("web")?["state"] == "running",
        "{}",
        platform.vm("web")?
    );
    Ok(())
}

/// To `olga`, the project `default` and its VM do not exist.
fn check_other_projects_operator(platform: &Platform) -> Result<()> {
    platform.hearth_as("olga", "--project other vm list").ok()?;
    for words in [
        "vm list",
        "vm show web",
        "vm stop web",
        "vm delete web",
        "vm console web",
        "vm create sneaked --image tiny",
    ] {
        let output: Output = platform
            .hearth_as("olga", &format!("--project default {words}"))
            .expect_failure()?;
        ensure!(output.code == Some(exit_code::NOT_FOUND), "{output}");
    }
    let token = access_token_of(platform, "olga")?;
    let hidden = expect_error(platform, 404, "GET", &format!("{VMS_URL}/web"), Some(&token))?;
    // A project that the caller may not see must be indistinguishable from one that does not exist.
    let absent = expect_error(
        platform,
        404,
        "GET",
        "https://127.0.0.1:8444/v1/projects/nowhere/vms/web",
        Some(&token),
    )?;
    let normalize = |body: &str, project: &str| -> Result<String> {
        let mut error: serde_json::Value = serde_json::from_str(body)?;
        error["error"]["request_id"] = "".into();
        Ok(error.to_string().replace(project, "PROJECT"))
    };
    ensure!(
        normalize(&hidden, "default")? == normalize(&absent, "nowhere")?,
        "the errors differ: {hidden} {absent}"
    );
    Ok(())
}

/// Checks that a disabled user is rejected immediately, not only when the token expires.
fn check_disabled_user(platform: &Platform) -> Result<()> {
    let token = access_token_of(platform, "vera")?;
    platform.hearth("iam user disable vera").ok()?;
    wait::until_ok("a disabled user is refused", 5, || {
        let (status, body) = https(platform, "GET", VMS_URL, Some(&token))?;
        ensure!(matches!(status, 401 | 403 | 404), "{status} {body}");
        Ok(())
    })
}

/// Checks that PlasmaVMC accepts an API key within the limits of its role, and rejects it soon after it is
/// revoked.
fn check_api_key(platform: &Platform) -> Result<()> {
    let created_key = platform.json("iam key create ci --days 1 --role viewer --on project/default")?;
    let secret = created_key["secret"].as_str().context("no secret")?;
    wait::until_ok("PlasmaVMC accepts the key", 5, || {
        let (status, body) = https(platform, "GET", VMS_URL, Some(secret))?;
        ensure!(status == 200, "{status} {body}");
        Ok(())
    })?;
    expect_error(platform, 403, "POST", VMS_URL, Some(secret))?;

    let login_args = "login --api-key-stdin --url https://127.0.0.1:8443 --ca";
    let login = platform
        .hearth_as("ci", login_args)
        .arg(platform.data().join("pki/ca.crt"));
    login.stdin(format!("{secret}\n")).ok()?;
    platform.hearth_as("ci", "vm show web").ok()?;

    let id = created_key["key"]["id"].as_str().context("no id")?;
    let keys = platform.json("iam key list")?;
    ensure!(keys[0]["id"] == id, "{keys}");
    platform.hearth(&format!("iam key revoke {id}")).ok()?;
    wait::until_ok("a revoked key is refused", 5, || {
        expect_error(platform, 401, "GET", VMS_URL, Some(secret)).map(drop)
    })
}

/// Checks that the audit log recorded the earlier steps, passes verification, and fails it after tampering.
fn check_audit_log(platform: &Platform) -> Result<()> {
    let records = platform.json("iam audit --action iam.user.create --about vera --since 1h")?;
    ensure!(
        records.as_array().is_some_and(|list| list.len() == 1),
        "{records}"
    );
    let verification = platform.json("audit verify")?;
    // `size` is the number of records that were verified.
    ensure!(verification["size"].as_u64() > Some(10), "{verification}");
    let file = platform.sandbox().path().join("trail");
    platform.hearth("audit export").arg(&file).ok()?;
    platform.hearth("audit verify").arg(&file).ok()?;
    // Change one letter in the exported log.
    fs::write(&file, fs::read_to_string(&file)?.replacen("vera", "vero", 1))?;
    let output = platform.hearth("audit verify").arg(&file).expect_failure()?;
    ensure!(output.stderr.contains("failed verification"), "{output}");
    Ok(())
}
