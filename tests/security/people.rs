//! Tests the user lifecycle through the CLI, from import to deletion, and the recovery of an administrator.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform};

const SSH_PUBLIC_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGCSLepQd+6TnlADzy7nZI9VNQmvkSViPRrMFuj5UiRP jane@laptop";
const INITIAL_PASSWORD: &str = "a quiet harbour at noon";
const NEW_PASSWORD: &str = "seven ravens on a wire";

/// Signs in as `name`. Whoever the user is, the session is saved in the CLI context `jane`.
fn login(platform: &Platform, name: &str, password: &str) -> Cmd {
    let words = format!("login --username {name} --password-stdin --url https://127.0.0.1:8443 --ca");
    platform
        .hearth_as("jane", &words)
        .arg(platform.data().join("pki/ca.crt"))
        .stdin(password)
}

/// Opens an invitation link as a browser does, and submits the password.
fn set_password(platform: &Platform, link: &str) -> Cmd {
    let (page, token) = link.split_once("?token=").unwrap_or_default();
    let origin = page.trim_end_matches("/account/password");
    Cmd::new("curl")
        .words("--silent --noproxy * --data @- --cacert")
        .arg(platform.data().join("pki/ca.crt"))
        .arg("--header")
        .arg(format!("Origin: {origin}"))
        .arg(page)
        .stdin(format!(
            "token={token}&new_password={INITIAL_PASSWORD}&repeated={INITIAL_PASSWORD}"
        ))
}

/// Imports a directory in the format of a Keycloak realm export, and exports the result.
fn check_realm_import_and_export(platform: &Platform) -> Result<()> {
    let realm_dir = platform.data().join("realm");
    let export_file = platform.data().join("export.json");
    fs::create_dir(&realm_dir)?;
    fs::write(
        realm_dir.join("x-realm.json"),
        r#"{"realm": "x", "clients": [{"clientId": "My_App"}]}"#,
    )?;
    // Users are imported in batches. There are enough here to fill several.
    let users: Vec<_> = (0..101)
        .map(|n| serde_json::json!({"username": format!("moved-{n}"), "groups": ["/Dev/Test"]}))
        .collect();
    fs::write(
        realm_dir.join("x-users-0.json"),
        serde_json::json!({"realm": "x", "users": users}).to_string(),
    )?;
    platform
        .hearth("iam user import")
        .arg(&realm_dir)
        .ok()?
        .expect_text(&["clients created: My_App", "no usable secret"])?;

    // The imported group, users and client can be used under their original names.
    for (words, expected) in [
        ("iam group show Dev/Test", "user/moved-100"),
        ("iam user attributes moved-0 site=a site=b", "a, b"),
        (
            "iam client update My_App --client-credentials --role Admin=Dev/Test",
            "Admin=Dev/Test",
        ),
        ("iam client secret My_App", "My_App"),
        ("iam client update My_App --default-scope profile", "-> profile"),
        ("iam client show My_App", "keycloak"),
        ("iam client-scope show x/roles", "realm_access.roles"),
        (
            "iam realm update x --issuer https://sso.example.org/realms/x",
            "sso.example.org",
        ),
        ("iam client create Other_App --client-credentials", "Other_App"),
    ] {
        platform.hearth(words).ok()?.expect_text(&[expected])?;
    }

    // An export with credentials contains secrets, so only its owner may read it.
    platform
        .hearth("iam user export --credentials")
        .arg(&export_file)
        .ok()?;
    ensure!(export_file.metadata()?.mode() & 0o777 == 0o600);
    ensure!(fs::read_to_string(&export_file)?.contains("secretData"));
    Ok(())
}

pub(super) fn check_user_lifecycle(platform: &Platform) -> Result<()> {
    check_realm_import_and_export(platform)?;
    // The next three steps follow one user, Jane.
    check_invitation(platform)?;
    check_group_role_and_ssh_key(platform)?;
    check_password_change_and_deletion(platform)?;
    check_admin_recovery(platform)
}

/// An imported user gets an invitation that works once.
fn check_invitation(platform: &Platform) -> Result<()> {
    let csv = platform.data().join("staff.csv");
    fs::write(&csv, "Login;Full name;Groups\r\nJane.Doe;Jane Doe;Developers\r\n")?;
    let imported_users = platform
        .hearth("-o json iam user import --invite")
        .arg(&csv)
        .ok()?
        .json()?;
    let link = imported_users[0]["invitation_url"].as_str().context("no link")?;
    set_password(platform, link)
        .ok()?
        .expect_text(&["your password is set"])?;
    set_password(platform, link)
        .ok()?
        .expect_text(&["already used"])?;
    Ok(())
}

/// Jane has her group's role, and her SSH key is added to the VMs that she creates.
fn check_group_role_and_ssh_key(platform: &Platform) -> Result<()> {
    let key = platform.data().join("jane.pub");
    fs::write(&key, SSH_PUBLIC_KEY)?;
    platform.hearth("project create lab").ok()?;
    platform
        .hearth("iam binding create group/developers operator --on project/lab")
        .ok()?;
    login(platform, "JANE.DOE", INITIAL_PASSWORD)
        .ok()?
        .expect_text(&["user/Jane.Doe"])?;
    platform
        .hearth_as("jane", "iam ssh-key add")
        .arg(&key)
        .ok()?
        .expect_text(&["SHA256:"])?;
    let create = "--project lab vm create keyed --image tiny --cpus 1 --memory 128MiB";
    platform
        .hearth_as("jane", create)
        .ok()?
        .expect_text(&["SSH keys of your profile (1)"])?;

    platform
        .hearth("project delete lab")
        .expect_failure()?
        .expect_text(&["still has VMs"])?;
    platform.hearth("--project lab vm delete keyed --wait").ok()?;
    platform.hearth("project delete lab").ok()?;
    Ok(())
}

/// After Jane has changed her password, the old one fails and is audited. Deleting her empties her group.
fn check_password_change_and_deletion(platform: &Platform) -> Result<()> {
    platform
        .hearth_as("jane", "iam profile change-password --password-stdin")
        .stdin(format!("{INITIAL_PASSWORD}\n{NEW_PASSWORD}\n"))
        .ok()?;
    login(platform, "jane.doe", INITIAL_PASSWORD).expect_failure()?;
    platform
        .hearth("iam audit --action user.sign-in-failed")
        .ok()?
        .expect_text(&["Jane.Doe"])?;
    platform.hearth("iam user delete jane.doe").ok()?;
    ensure!(platform.json("iam group show developers")?["members"] == serde_json::json!([]));
    Ok(())
}

/// Recovering an administrator needs no sign-in: the context `nobody` has no session.
fn check_admin_recovery(platform: &Platform) -> Result<()> {
    platform
        .hearth_as("nobody", "iam recover-admin rescue --password-stdin")
        .stdin(NEW_PASSWORD)
        .ok()?;
    login(platform, "rescue", NEW_PASSWORD).ok()?;
    // `login` has saved the new administrator's session in the context `jane`.
    platform
        .hearth_as("jane", "whoami")
        .ok()?
        .expect_text(&["admin on root"])?;
    Ok(())
}
