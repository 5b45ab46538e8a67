//! Tests authorization by role and project, through the CLI and plain HTTPS.
//!
//! Covers: iam-app, iam-server, iam-authn, iam-authz, iam-client, flaredb-gateway, flaredb-server, flaredb-pd,
//! kindling-server, plasmavmc-server::http, hearth::iam, hearth::rights, hearth::databases, hearth::db, hearth::audit

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Need, Output, Platform, leaks, store, wait};

pub(super) const VMS: &str = "https://127.0.0.1:8444/v1/projects/default/vms";
const BODY: &str = r#"{"name":"sneaked","image":"tiny"}"#;
const PASSWORD: &str = "a quiet harbour at noon\n";
/// The shortest access token lifetime that Aegis can be configured with, in seconds.
const LIFETIME_S: u64 = 10;

#[test]
fn rights_are_those_of_the_role_and_the_project() -> Result<()> {
    let curl = Need::Program("curl", "curl");
    Platform::light_scenario(&[store::NEED, curl], |platform| {
        platform.up("--no-first-vm --nodes 1")?;
        people(platform)?;
        platform
            .hearth("vm create web --image tiny --cpus 1 --memory 128MiB --wait")
            .ok()?;
        let traces = leaks::Traces::of(platform)?;

        without_a_valid_token(platform).context("no valid token")?;
        viewer(platform).context("the viewer")?;
        operator_of_another_project(platform).context("the other project's operator")?;
        super::databases::belong_to_their_project(platform).context("databases")?;
        disabled(platform).context("a disabled user")?;
        api_key(platform).context("an API key")?;
        trail(platform).context("the audit log")?;
        // The refused requests must have left nothing behind.
        traces.are_all(platform, 5)?;
        super::applications::client_settings(platform).context("an OAuth client")?;
        super::applications::permissions(platform).context("an application's permissions")?;
        super::people::come_and_go(platform).context("the user lifecycle")?;
        // This runs last, because with such short lifetimes every command renews its token before each
        // request.
        expired_token(platform).context("an expired token")
    })
}

/// Creates and signs in `vera`, a viewer of the project `default`, and `olga`, an operator of the project
/// `other`.
fn people(platform: &Platform) -> Result<()> {
    platform.hearth("iam project create other").ok()?;
    for (name, role, on) in [
        ("vera", "viewer", "project/default"),
        ("olga", "operator", "project/other"),
    ] {
        platform
            .hearth(&format!("iam user create {name} --password-stdin"))
            .stdin(PASSWORD)
            .ok()?;
        platform
            .hearth(&format!("iam binding create user/{name} {role} --on {on}"))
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

/// Sends a request, optionally with a bearer token, and returns the HTTP status and body.
pub(super) fn https(
    platform: &Platform,
    method: &str,
    url: &str,
    token: Option<&str>,
) -> Result<(u16, String)> {
    https_with(
        platform,
        method,
        url,
        token,
        if method == "POST" { &["-d", BODY] } else { &[] },
    )
}

/// Like [`https`], with extra arguments for curl.
pub(crate) fn https_with(
    platform: &Platform,
    method: &str,
    url: &str,
    token: Option<&str>,
    more: &[&str],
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
    let output = more.iter().fold(curl, Cmd::arg).ok()?;
    let (body, status) = output.stdout.rsplit_once('\n').context("no status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// Checks that a request fails with `status` and a well-formed JSON error, and returns the body.
pub(super) fn refused(
    platform: &Platform,
    status: u16,
    method: &str,
    url: &str,
    token: Option<&str>,
) -> Result<String> {
    let (found, body) = https(platform, method, url, token)?;
    ensure!(
        found == status,
        "{method} {url}: {found} instead of {status}: {body}"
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
fn token_of(platform: &Platform, who: &str) -> Result<String> {
    platform.hearth_as(who, "whoami").ok()?;
    let file = platform.sandbox().path().join(format!("{who}.toml"));
    let text = fs::read_to_string(&file)?;
    let line = text
        .lines()
        .find_map(|l| l.trim().strip_prefix("access_token = "));
    Ok(line
        .context("no access token in the sign-in file")?
        .trim_matches('"')
        .to_owned())
}

fn without_a_valid_token(platform: &Platform) -> Result<()> {
    let token = token_of(platform, "root")?;
    let (status, body) = https(platform, "GET", VMS, Some(&token))?;
    ensure!(status == 200, "the administrator: {status} {body}");
    for method in ["GET", "POST"] {
        refused(platform, 401, method, VMS, None)?;
        refused(platform, 401, method, VMS, Some("nonsense"))?;
    }
    // Change one character in the middle of the signature.
    let (signed, signature) = token.rsplit_once('.').context("no signature")?;
    let (head, tail) = signature.split_at(signature.len() / 2);
    let other = if tail.starts_with('A') { "B" } else { "A" };
    let forged = format!("{signed}.{head}{other}{}", tail.get(1..).unwrap_or_default());
    refused(platform, 401, "GET", VMS, Some(&forged))?;
    // Remove the signature entirely.
    refused(platform, 401, "GET", VMS, Some(&format!("{signed}.")))?;
    let nobody = platform.hearth_as("nobody", "vm list").refused()?;
    ensure!(nobody.code == Some(5), "{nobody}");
    Ok(())
}

fn expired_token(platform: &Platform) -> Result<()> {
    const OLGAS_VMS: &str = "https://127.0.0.1:8444/v1/projects/other/vms";
    let shorten = format!("config set aegis.access_token_lifetime_s={LIFETIME_S} --restart");
    platform.hearth(&shorten).ok()?;
    sign_in(platform, "olga")?;
    let token = token_of(platform, "olga")?;
    let (status, body) = https(platform, "GET", OLGAS_VMS, Some(&token))?;
    ensure!(status == 200, "a new token: {status} {body}");

    thread::sleep(Duration::from_secs(LIFETIME_S));
    wait::until_ok("an expired token is refused", 60, || {
        refused(platform, 401, "GET", OLGAS_VMS, Some(&token)).map(drop)
    })?;
    let (status, body) = https(platform, "GET", OLGAS_VMS, Some(&token_of(platform, "olga")?))?;
    ensure!(status == 200, "a renewed token: {status} {body}");
    Ok(())
}

fn viewer(platform: &Platform) -> Result<()> {
    let listed = platform.hearth_as("vera", "-o json vm list").ok()?.json()?;
    ensure!(listed[0]["name"] == "web", "{listed}");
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
            .refused()?;
        // Resources outside the project may be reported as not found (4) instead of forbidden (6).
        let hidden = output.code == Some(4) && !words.starts_with("vm");
        ensure!(output.code == Some(6) || hidden, "{output}");
    }
    let token = token_of(platform, "vera")?;
    refused(platform, 403, "POST", VMS, Some(&token))?;
    refused(platform, 403, "DELETE", &format!("{VMS}/web"), Some(&token))?;
    ensure!(
        platform.vm("web")?["state"] == "running",
        "{}",
        platform.vm("web")?
    );
    Ok(())
}

fn operator_of_another_project(platform: &Platform) -> Result<()> {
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
            .refused()?;
        ensure!(output.code == Some(4), "{output}");
    }
    let token = token_of(platform, "olga")?;
    let hidden = refused(platform, 404, "GET", &format!("{VMS}/web"), Some(&token))?;
    // A project that the caller may not see must be indistinguishable from one that does not exist.
    let absent = refused(
        platform,
        404,
        "GET",
        "https://127.0.0.1:8444/v1/projects/nowhere/vms/web",
        Some(&token),
    )?;
    let essence = |body: &str, project: &str| -> Result<String> {
        let mut error: serde_json::Value = serde_json::from_str(body)?;
        error["error"]["request_id"] = "".into();
        Ok(error.to_string().replace(project, "PROJECT"))
    };
    ensure!(
        essence(&hidden, "default")? == essence(&absent, "nowhere")?,
        "the errors differ: {hidden} {absent}"
    );
    Ok(())
}

/// Checks that a disabled user is rejected immediately, not only when the token expires.
fn disabled(platform: &Platform) -> Result<()> {
    let token = token_of(platform, "vera")?;
    platform.hearth("iam user disable vera").ok()?;
    wait::until_ok("a disabled user is refused", 5, || {
        let (status, body) = https(platform, "GET", VMS, Some(&token))?;
        ensure!(matches!(status, 401 | 403 | 404), "{status} {body}");
        Ok(())
    })
}

/// Checks that PlasmaVMC accepts an API key within the limits of its role, and rejects it soon after it is
/// revoked.
fn api_key(platform: &Platform) -> Result<()> {
    let made = platform.json("iam key create ci --days 1 --role viewer --on project/default")?;
    let secret = made["secret"].as_str().context("no secret")?;
    wait::until_ok("PlasmaVMC accepts the key", 5, || {
        let (status, body) = https(platform, "GET", VMS, Some(secret))?;
        ensure!(status == 200, "{status} {body}");
        Ok(())
    })?;
    refused(platform, 403, "POST", VMS, Some(secret))?;
    let url = "login --api-key-stdin --url https://127.0.0.1:8443 --ca";
    let login = platform
        .hearth_as("ci", url)
        .arg(platform.data().join("pki/ca.crt"));
    login.stdin(format!("{secret}\n")).ok()?;
    platform.hearth_as("ci", "vm show web").ok()?;
    let id = made["key"]["id"].as_str().context("no id")?;
    let listed = platform.json("iam key list")?;
    ensure!(listed[0]["id"] == id, "{listed}");
    platform.hearth(&format!("iam key revoke {id}")).ok()?;
    wait::until_ok("a revoked key is refused", 5, || {
        refused(platform, 401, "GET", VMS, Some(secret)).map(drop)
    })
}

/// Checks that the audit log recorded the earlier steps, passes verification, and fails it after tampering.
fn trail(platform: &Platform) -> Result<()> {
    let made = platform.json("iam audit --action iam.user.create --about vera --since 1h")?;
    ensure!(made.as_array().is_some_and(|list| list.len() == 1), "{made}");
    let whole = platform.json("audit verify")?;
    ensure!(whole["size"].as_u64() > Some(10), "{whole}");
    let file = platform.sandbox().path().join("trail");
    platform.hearth("audit export").arg(&file).ok()?;
    platform.hearth("audit verify").arg(&file).ok()?;
    // Change one letter in the exported log.
    fs::write(&file, fs::read_to_string(&file)?.replacen("vera", "vero", 1))?;
    let found = platform.hearth("audit verify").arg(&file).refused()?;
    ensure!(found.stderr.contains("failed verification"), "{found}");
    Ok(())
}
