//! Synchronization with a Samba domain in Debian's default configuration. Samba's ports are fixed, so the
//! test runs in its own network and PID namespaces.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::json;
use test_env::wait;

use super::ldap::{configure_with_pinned_certificate, sync};
use super::{Api, sign_in};
use crate::common::bootstrapped;

const SAMBA: &str = "/usr/sbin/samba";
const SAMBA_PASSWORD: &str = "Canary-in-Samba-1";
const USERS_DN: &str = "CN=Users,DC=corp,DC=test";
/// More than the 1000 members that one stored group record holds.
const PROVISIONED_USERS: usize = 1051;

/// Runs `line`, split at spaces, and asserts success. Extra arguments are passed unsplit, so they may contain
/// spaces.
fn run(line: &str, extra_args: &[&str]) {
    let mut words = line.split(' ');
    let output = Command::new(words.next().unwrap())
        .args(words)
        .args(extra_args)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{line}: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn a_default_domain_synchronizes() {
    if test_env::requires_full("a Samba domain") {
        return;
    }
    if !Path::new(SAMBA).exists() {
        return test_env::skip("Samba is not installed; ./test --full installs it");
    }

    // Run this test binary again in new namespaces, with only the test `in_namespace`.
    let program = std::env::current_exe().unwrap();
    run(
        "unshare --net --pid --kill-child --mount-proc",
        &[
            program.to_str().unwrap(),
            "--ignored",
            "--exact",
            "people::samba::in_namespace",
        ],
    );
}

/// Creates the domain `CORP.TEST` in `dir`, with one large group of users.
fn provision(dir: &str) {
    std::fs::write(format!("{dir}/empty.conf"), "").unwrap();

    // Serve only LDAP on loopback, and keep all files, including extended attributes, in `dir`.
    let options = [
        "interfaces=lo",
        "bind interfaces only=yes",
        "server services=ldap",
        "vfs objects=dfs_samba4 acl_xattr xattr_tdb",
        &format!("pid directory={dir}"),
        &format!("ncalrpc dir={dir}/ncalrpc"),
        &format!("log file={dir}/log"),
        &format!("xattr_tdb:file={dir}/xattr.tdb"),
    ]
    .map(|option| format!("--option={option}"));
    let line = format!(
        "samba-tool domain provision -s {dir}/empty.conf --targetdir={dir} --realm=CORP.TEST --domain=CORP --host-name=dc1 \
         --host-ip=127.0.0.1 --dns-backend=NONE --adminpass={SAMBA_PASSWORD}"
    );
    run(&line, &options.each_ref().map(String::as_str));

    let mut users = String::new();
    let mut group = format!("dn: CN=Sales – EMEA,{USERS_DN}\nobjectClass: group\n");
    for n in 0..PROVISIONED_USERS {
        users += &format!("dn: CN=u{n},{USERS_DN}\nobjectClass: user\nsAMAccountName: u{n}\n\n");
        group += &format!("member: CN=u{n},{USERS_DN}\n");
    }
    std::fs::write(format!("{dir}/users.ldif"), users + &group).unwrap();
    run(&format!("ldbadd -H {dir}/private/sam.ldb {dir}/users.ldif"), &[]);
}

#[tokio::test]
#[ignore = "the child process of a_default_domain_synchronizes"]
async fn in_namespace() {
    assert_eq!(std::process::id(), 1, "this test must run in its own namespaces");
    run("ip link set lo up", &[]);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    provision(dir);

    // Add two users with passwords: the domain administrator `front desk`, and `new`, whose password must be
    // changed.
    let config = format!("--configfile={dir}/etc/smb.conf");
    let samba_tool =
        |line: &str, extra_args: &[&str]| run(&format!("samba-tool {line} {config}"), extra_args);
    samba_tool("user create", &["front desk", SAMBA_PASSWORD]);
    samba_tool(
        "user create --must-change-at-next-login",
        &["new", SAMBA_PASSWORD],
    );
    samba_tool("group addmembers", &["Domain Admins", "front desk"]);

    let mut samba = start_samba(&config).await;

    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let mut settings = json!({
        "url": "ldap://127.0.0.1",
        "bind_dn": "Administrator@corp.test",
        "bind_password": SAMBA_PASSWORD,
        "primary_groups": true,
    });
    configure_with_pinned_certificate(api, settings.clone()).await;

    // Samba refuses a bind without TLS, and the error says so.
    settings["allow_plaintext"] = true.into();
    let refused = api.expect(412, "PUT /v1/directories/corp", settings).await;
    assert!(refused.text.contains("requires encryption"), "{}", refused.text);

    // Samba's built-in accounts, such as `Administrator`, are not synchronized.
    let all_users = PROVISIONED_USERS + ["front desk", "new"].len();
    let report = sync(api).await;
    assert_eq!(report["users"], all_users);
    assert_eq!(report["skipped"], json!([]));
    let token = sign_in(&server, "CORP\\front desk", SAMBA_PASSWORD)
        .await
        .str("/access_token");
    for (group, count) in [
        // `Sales – EMEA`, percent-encoded.
        ("Sales%20%E2%80%93%20EMEA", PROVISIONED_USERS),
        // Every user's primary group.
        ("Domain%20Users", all_users),
        ("Domain%20Admins", 1),
    ] {
        let details = api.get(&format!("/v1/groups/{group}")).await;
        assert_eq!(details["members"].as_array().unwrap().len(), count, "{group}");
    }
    assert_eq!(sync(api).await["changes"], 0);

    // Only a sign-in with the right password reveals that the password must be changed.
    let refused = sign_in(&server, "new", SAMBA_PASSWORD).await;
    assert!(refused.text.contains("must be changed"));
    assert!(sign_in(&server, "new", "wrong").await.text.contains("incorrect"));

    // An expired account loses its tokens at the next synchronization.
    samba_tool("user setexpiry --days=-1", &["front desk"]);
    sync(api).await;
    assert_eq!(server.get("/v1/whoami", &token).await.status, 401);
    samba.kill().await.unwrap();
}

async fn start_samba(config: &str) -> tokio::process::Child {
    let mut command = tokio::process::Command::new(SAMBA);
    command.args([
        config,
        "--foreground",
        "--no-process-group",
        "--debug-stdout",
        "--model=single",
    ]);
    let samba = command.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let connect = async || tokio::net::TcpStream::connect("127.0.0.1:636").await;
    wait::until_async("Samba listens", Duration::from_secs(180), connect).await;
    samba
}
