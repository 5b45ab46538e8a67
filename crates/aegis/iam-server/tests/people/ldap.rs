//! Sign-in and synchronization against Debian's OpenLDAP server.
//!
//! Every test registers the server in Aegis as the directory `corp`. Aegis also has the local user `root`.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use test_env::wait;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

use super::links::Mailbox;
use super::registration::{create_account, open_registration, registration_link};
use super::{Api, NEW_PASSWORD, localhost_certificate, sign_in};
use crate::common::{PASSWORD, Server, bootstrapped};

const BASE: &str = "dc=example,dc=org";
/// The password of the LDAP administrator, as whom Aegis searches the directory.
const BIND_PASSWORD: &str = "canary-bind";
/// The password of every user in the directory.
const LDAP_PASSWORD: &str = "canary in the directory";
/// Two attributes of Active Directory that OpenLDAP's schemas lack.
const ACTIVE_DIRECTORY_SCHEMA: &str = "\
    attributetype ( 1.2.840.113556.1.4.159 NAME 'accountExpires' SYNTAX 1.3.6.1.4.1.1466.115.121.1.27 )\n\
    attributetype ( 1.2.840.113556.1.4.96 NAME 'pwdLastSet' SYNTAX 1.3.6.1.4.1.1466.115.121.1.27 )\n";

/// An OpenLDAP server with the users ada, jörg and root, and three groups:
/// - `Site Admins` contains ada.
/// - `staff` contains root and the group `Site Admins`.
/// - `unix` is a POSIX group with the ID 1, and contains ada.
struct Slapd {
    process: Child,
    _dir: tempfile::TempDir,
    url: String,
    tls_url: String,
}

fn person_ldif(uid: &str) -> String {
    format!(
        "dn: uid={uid},{BASE}\n\
         objectClass: inetOrgPerson\n\
         uid: {uid}\n\
         cn: {uid} Example\n\
         sn: Example\n\
         mail: {}@example.org\n\
         userPassword: {LDAP_PASSWORD}\n\n",
        uid.replace('ö', "oe")
    )
}

/// Returns an LDIF record that changes the entry `rdn` under [`BASE`]. The first line of `change` is the type
/// of the change, such as `delete` or `modify`.
fn change_ldif(rdn: &str, change: &str) -> String {
    format!("dn: {rdn},{BASE}\nchangetype: {change}\n\n")
}

impl Slapd {
    /// Returns `None` if OpenLDAP is not installed, in which case the test is skipped.
    async fn start(server: &Server) -> Option<Self> {
        let programs = ["/usr/sbin/slapd", "/usr/bin/ldapmodify"];
        let is_installed = programs.iter().all(|path| std::path::Path::new(path).exists());
        if !is_installed {
            test_env::skip("OpenLDAP is not installed (apt install slapd ldap-utils)");
            return None;
        }

        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = localhost_certificate(server, dir.path());
        let schemas = ["core", "cosine", "inetorgperson", "nis"]
            .map(|name| format!("include /etc/ldap/schema/{name}.schema\n"));

        // `bind_anon_dn`: a DN with an empty password binds successfully, as in Active Directory.
        // `limits`: ada's searches return at most two entries, for the test of a truncated result.
        let config = format!(
            "{schemas}{ACTIVE_DIRECTORY_SCHEMA}\
             modulepath /usr/lib/ldap\n\
             moduleload back_mdb\n\
             allow bind_anon_dn\n\
             sortvals member\n\
             TLSCertificateFile {certificate}\n\
             TLSCertificateKeyFile {key}\n\
             database mdb\n\
             dbnosync\n\
             maxsize 1073741824\n\
             suffix {BASE}\n\
             directory {data_dir}\n\
             rootdn cn=admin,{BASE}\n\
             rootpw {BIND_PASSWORD}\n\
             limits dn.exact=\"uid=ada,{BASE}\" size=2\n\
             access to * by users read by anonymous auth\n",
            schemas = schemas.concat(),
            certificate = certificate.display(),
            key = key.display(),
            data_dir = dir.path().display(),
        );
        std::fs::write(dir.path().join("slapd.conf"), config).unwrap();

        let port = test_env::reserve_port().unwrap();
        let tls_port = test_env::reserve_port().unwrap();
        let url = format!("ldap://127.0.0.1:{port}");
        let tls_url = format!("ldaps://127.0.0.1:{tls_port}");
        let mut command = Command::new("/usr/sbin/slapd");
        command
            .args(["-d", "0", "-h", &format!("{url} {tls_url}"), "-f"])
            .arg(dir.path().join("slapd.conf"));
        let process = command.kill_on_drop(true).spawn().unwrap();
        let connect = async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await;
        wait::until_async("slapd listens", Duration::from_secs(60), connect).await;
        let slapd = Self {
            process,
            _dir: dir,
            url,
            tls_url,
        };

        let users = ["ada", "jörg", "root"].map(person_ldif).concat();
        let entries = format!(
            "dn: {BASE}\n\
             objectClass: dcObject\n\
             objectClass: organization\n\
             o: Example\n\n\
             {users}\
             dn: cn=Site Admins,{BASE}\n\
             objectClass: groupOfNames\n\
             member: UID=Ada, {BASE}\n\n\
             dn: cn=staff,{BASE}\n\
             objectClass: groupOfUniqueNames\n\
             uniqueMember: cn=Site Admins,{BASE}\n\
             uniqueMember: uid=root,{BASE}\n\n\
             dn: cn=unix,{BASE}\n\
             objectClass: posixGroup\n\
             gidNumber: 1\n\
             memberUid: ada\n\n"
        );
        slapd.modify(&entries).await;
        Some(slapd)
    }

    /// Applies `ldif` as the LDAP administrator. A record without a change type adds an entry.
    async fn modify(&self, ldif: &str) {
        let mut command = Command::new("ldapmodify");
        command.args([
            "-a",
            "-x",
            "-H",
            &self.url,
            "-D",
            &format!("cn=admin,{BASE}"),
            "-w",
            BIND_PASSWORD,
        ]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(ldif.as_bytes())
            .await
            .unwrap();
        assert!(child.wait().await.unwrap().success(), "{ldif}");
    }

    fn settings(&self, server: &Server) -> Value {
        json!({
            "url": self.url,
            "ca": server.ca_cert,
            "bind_dn": format!("cn=admin,{BASE}"),
            "bind_password": BIND_PASSWORD,
        })
    }
}

/// Configures the directory without a CA, then pins the certificate whose fingerprint the error message
/// reports.
pub(super) async fn configure_with_pinned_certificate(api: Api<'_>, mut settings: Value) {
    settings["ca"] = Value::Null;
    let refused = api
        .expect(412, "PUT /v1/directories/corp", settings.clone())
        .await
        .text;
    let (_, hint) = refused.split_once("pin it: ").expect(&refused);
    // A SHA-256 fingerprint has 64 hex digits.
    let fingerprint = &hint[..64];
    let wrong_fingerprint = "ab".repeat(32);
    for (status, pin) in [(412, wrong_fingerprint), (200, fingerprint.to_uppercase())] {
        settings["pinned_certificates"] = json!([pin]);
        api.expect(status, "PUT /v1/directories/corp", settings.clone())
            .await;
    }
}

/// Synchronizes the directory now, and returns the report.
pub(super) async fn sync(api: Api<'_>) -> Value {
    api.expect(200, "POST /v1/directories/corp/sync", Value::Null)
        .await
        .json()
}

#[tokio::test]
async fn users_and_groups_follow_the_directory() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let Some(mut slapd) = Slapd::start(&server).await else {
        return;
    };

    let stored = api
        .expect(200, "PUT /v1/directories/corp", slapd.settings(&server))
        .await;
    assert!(stored.str("/settings/base_dn") == BASE, "{}", stored.text);
    assert!(!stored.text.contains(BIND_PASSWORD), "{}", stored.text);

    // The first sign-in creates the account with its direct groups. The nested `staff` is still missing.
    assert_eq!(
        sign_in(&server, "ADA@example.org", LDAP_PASSWORD).await.status,
        200,
        "before any synchronization"
    );
    assert_eq!(
        api.get("/v1/users/ada").await["groups"],
        json!(["Site Admins", "unix"])
    );

    let ada = check_first_sync_and_get_ada(&server, api).await;
    check_directory_data_is_read_only(api).await;
    check_deleted_and_renamed_entries(&server, api, &slapd, &ada).await;
    check_removing_and_adding_the_directory(&server, api, &slapd).await;
    check_outage(&server, api, &mut slapd).await;
}

/// A synchronization adds nested groups, and skips the entry that is named like a local user. Returns Ada's
/// account.
async fn check_first_sync_and_get_ada(server: &Server, api: Api<'_>) -> Value {
    iam_server::app::ldap::Ldap::new(&server.aegis)
        .sync_due_directories()
        .await
        .unwrap();
    let last_sync = &api.get("/v1/directories/corp").await["last_sync"];
    assert_eq!(last_sync["users"], 3);
    assert_eq!(last_sync["groups"], 3);
    assert_eq!(
        last_sync["skipped"],
        json!([format!("uid=root,{BASE}: user `root` already exists")])
    );
    assert_eq!(sync(api).await["changes"], 0);
    let ada = api.get("/v1/users/ada").await;
    assert_eq!(ada["display_name"], "ada Example");
    assert_eq!(ada["email_verified"], true);
    assert_eq!(ada["groups"], json!(["Site Admins", "staff", "unix"]));
    ada
}

/// Passwords and memberships that come from the directory cannot be changed in Aegis.
async fn check_directory_data_is_read_only(api: Api<'_>) {
    api.expect(412, "POST /v1/users/ada/password-link", json!({}))
        .await;
    api.expect(412, "PATCH /v1/users/ada", json!({"password": NEW_PASSWORD}))
        .await;
    api.expect(412, "PATCH /v1/groups/unix", json!({"add": ["user/root"]}))
        .await;
}

/// Deleting an entry revokes its tokens. A renamed entry keeps its account.
async fn check_deleted_and_renamed_entries(server: &Server, api: Api<'_>, slapd: &Slapd, ada: &Value) {
    let access_token = sign_in(server, "JÖRG", LDAP_PASSWORD).await.str("/access_token");
    let changes = [
        change_ldif("uid=jörg", "delete"),
        change_ldif("cn=unix", "delete"),
        change_ldif("uid=ada", "modrdn\nnewrdn: uid=ada.king\ndeleteoldrdn: 1"),
    ];
    slapd.modify(&changes.concat()).await;
    sync(api).await;
    assert_eq!(server.get("/v1/whoami", &access_token).await.status, 401);
    // The groups still name `ada` and not `ada.king`, so she is no longer their member.
    let renamed = api.get("/v1/users/ada.king").await;
    assert_eq!(renamed["id"], ada["id"]);
    assert_eq!(renamed["groups"], json!([]));
}

/// Removing the directory disables its users. Adding it again, here over LDAPS, enables them. Ada has been
/// renamed to `ada.king` by now.
async fn check_removing_and_adding_the_directory(server: &Server, api: Api<'_>, slapd: &Slapd) {
    api.expect(204, "DELETE /v1/directories/corp", Value::Null).await;
    assert_eq!(api.get("/v1/users/ada.king").await["disabled"], true);
    let mut settings = slapd.settings(server);
    settings["url"] = json!(slapd.tls_url);
    api.expect(200, "PUT /v1/directories/corp", settings).await;
    sync(api).await;
    assert_eq!(sign_in(server, "ada.king", LDAP_PASSWORD).await.status, 200);
    api.expect(200, "PATCH /v1/users/ada.king", json!({"disabled": true}))
        .await;
    assert_eq!(
        sign_in(server, "ada.king", LDAP_PASSWORD).await.status,
        401,
        "the directory does not overrule an administrator"
    );
    api.expect(200, "PATCH /v1/users/ada.king", json!({"disabled": false}))
        .await;
}

/// An outage is reported. It disables no user, and local users can still sign in.
async fn check_outage(server: &Server, api: Api<'_>, slapd: &mut Slapd) {
    // This endpoint lists the failing directories as pairs of name and reason.
    assert_eq!(api.get("/internal/directories").await, json!([]));
    slapd.process.kill().await.unwrap();
    let failing_directories = api.get("/internal/directories").await;
    let failing_name = &failing_directories[0][0];
    assert_eq!(*failing_name, "corp");
    api.expect(412, "POST /v1/directories/corp/sync", Value::Null)
        .await;
    assert_eq!(api.get("/v1/users/ada.king").await["disabled"], false);
    assert_eq!(sign_in(server, "ada.king", LDAP_PASSWORD).await.status, 503);
    assert_eq!(sign_in(server, "root", PASSWORD).await.status, 200);
}

#[tokio::test]
async fn only_the_right_password_of_the_right_entry_signs_in() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let Some(slapd) = Slapd::start(&server).await else {
        return;
    };

    // Settings that do not work are refused with the reason.
    for (changes, reason) in [
        (json!({"ca": null}), "certificate"),
        (json!({"bind_password": "wrong"}), "refuses the bind DN"),
        (json!({"user_filter": "objectClass=device"}), "no entry under"),
        // The server cuts Ada's searches off after two entries.
        (
            json!({"bind_dn": format!("uid=ada,{BASE}"), "bind_password": LDAP_PASSWORD}),
            "size limit",
        ),
    ] {
        let mut settings = slapd.settings(&server);
        settings
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        let refused = api.expect(412, "PUT /v1/directories/corp", settings).await;
        assert!(refused.text.contains(reason), "{}", refused.text);
    }

    // Empty passwords, filter syntax in names and entries named like local users do not sign in.
    api.expect(200, "PUT /v1/directories/corp", slapd.settings(&server))
        .await;
    for (name, password) in [
        ("ada", ""),
        ("ada", "wrong"),
        ("ad*", LDAP_PASSWORD),
        ("ada)(uid=*", LDAP_PASSWORD),
        ("root", LDAP_PASSWORD),
        ("root@example.org", LDAP_PASSWORD),
    ] {
        assert_eq!(
            sign_in(&server, name, password).await.status,
            401,
            "{name} {password}"
        );
    }
    assert_eq!(sign_in(&server, "ada", LDAP_PASSWORD).await.status, 200);

    // Ada's entry is deleted, and a new entry with the same name is created.
    slapd.modify(&change_ldif("uid=ada", "delete")).await;
    slapd.modify(&person_ldif("ada")).await;
    assert_eq!(
        sign_in(&server, "ada", LDAP_PASSWORD).await.status,
        401,
        "a new entry does not inherit the account"
    );

    // After a synchronization, the new entry has an account without the old one's bindings.
    server.bind(&root, "user/ada", "viewer", "root").await;
    sync(api).await;
    let token = sign_in(&server, "ada@example.org", LDAP_PASSWORD)
        .await
        .str("/access_token");
    let whoami = Api::new(&server, &token).get("/v1/whoami").await;
    assert_eq!(whoami["subject"], "user/ada");
    assert_eq!(whoami["bindings"], json!([]));
    assert_eq!(sync(api).await["changes"], 0);
}

#[tokio::test]
async fn expiry_and_password_changes_in_the_directory_revoke_credentials() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let Some(slapd) = Slapd::start(&server).await else {
        return;
    };
    // `extensibleObject` lets Ada's entry have the attributes of Active Directory.
    let allow_any_attribute = "modify\nadd: objectClass\nobjectClass: extensibleObject";
    slapd.modify(&change_ldif("uid=ada", allow_any_attribute)).await;
    api.expect(200, "PUT /v1/directories/corp", slapd.settings(&server))
        .await;

    // Active Directory counts time in units of 100 ns since 1601.
    let in_2022 = "133000000000000000";
    let in_2108 = "160000000000000000";
    let never = "9223372036854775807";
    // In each case Ada signs in, the attribute changes, and `status` says whether her token survives the next
    // synchronization. `pwdLastSet` revokes tokens only when it moves forward or becomes 0.
    for (attribute, value, status, case) in [
        ("pwdLastSet", in_2022, 200, "has become readable"),
        ("pwdLastSet", in_2108, 401, "a change"),
        ("pwdLastSet", in_2022, 200, "a lagging replica"),
        ("pwdLastSet", "0", 401, "a reset that requires a change"),
        ("accountExpires", never, 200, "no expiry"),
        ("accountExpires", in_2022, 401, "expired"),
    ] {
        let token = sign_in(&server, "ada", LDAP_PASSWORD).await.str("/access_token");
        assert_eq!(server.get("/v1/whoami", &token).await.status, 200, "{case}");
        let change = format!("modify\nreplace: {attribute}\n{attribute}: {value}");
        slapd.modify(&change_ldif("uid=ada", &change)).await;
        sync(api).await;
        assert_eq!(server.get("/v1/whoami", &token).await.status, status, "{case}");
    }

    // The expired account cannot sign in until the expiry is removed.
    assert_eq!(sign_in(&server, "ada", LDAP_PASSWORD).await.status, 401);
    slapd
        .modify(&change_ldif("uid=ada", "modify\ndelete: accountExpires"))
        .await;
    assert_eq!(sign_in(&server, "ada", LDAP_PASSWORD).await.status, 200);
}

#[tokio::test]
async fn members_keep_their_primary_group_and_the_parents_of_a_skipped_one() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let Some(slapd) = Slapd::start(&server).await else {
        return;
    };

    // A local group of the same name makes the synchronization skip the directory's `Site Admins`.
    api.expect(200, "PUT /v1/groups/Site%20Admins", json!({"members": []}))
        .await;
    // `gidNumber: 1` makes `unix` Jörg's primary group.
    let primary = "modify\nadd: objectClass\nobjectClass: extensibleObject\n-\nadd: gidNumber\ngidNumber: 1";
    slapd.modify(&change_ldif("uid=jörg", primary)).await;

    let mut settings = slapd.settings(&server);
    let directory = api
        .expect(200, "PUT /v1/directories/corp", settings.clone())
        .await
        .json();
    crate::common::assert_readable_by_released_clients("DirectorySettings", &directory["settings"]);

    settings["primary_groups"] = json!(true);
    configure_with_pinned_certificate(api, settings).await;
    sync(api).await;
    for name in ["ada", "jörg"] {
        assert_eq!(sign_in(&server, name, LDAP_PASSWORD).await.status, 200);
    }
    // Ada is in `staff` through the skipped `Site Admins`. Jörg is in `unix` only as his primary group.
    assert_eq!(api.get("/v1/users/ada").await["groups"], json!(["staff", "unix"]));
    assert_eq!(api.get("/v1/users/j%C3%B6rg").await["groups"], json!(["unix"]));
    assert_eq!(sync(api).await["changes"], 0);
}

#[tokio::test]
async fn a_second_server_takes_over() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let (Some(mut first), Some(second)) = (Slapd::start(&server).await, Slapd::start(&server).await) else {
        return;
    };
    let mut settings = first.settings(&server);
    settings["fallback_urls"] = json!([second.tls_url]);
    api.expect(200, "PUT /v1/directories/corp", settings).await;
    first.process.kill().await.unwrap();
    assert_eq!(sync(api).await["users"], 3);
    assert_eq!(sign_in(&server, "ada", LDAP_PASSWORD).await.status, 200);
    // The first server is reported as failing although the second has taken over.
    let failing_directories = api.get("/internal/directories").await;
    assert!(failing_directories.to_string().contains(&first.url));
}

#[tokio::test]
async fn a_large_group_follows_the_directory() {
    let (server, root) = bootstrapped().await;
    let Some(slapd) = Slapd::start(&server).await else {
        return;
    };

    // Use an API key, because this test can run longer than an access token lives.
    let key = Api::new(&server, &root)
        .expect(201, "POST /v1/keys", json!({"name": "k"}))
        .await
        .str("/secret");
    let api = Api::new(&server, &key);

    // The group must exceed the 1000 members of one stored record. A full test run uses the larger size.
    let count = test_env::size(1051, 50_000);
    let mut users = String::new();
    let mut group = format!("dn: cn=all,{BASE}\nobjectClass: groupOfNames\n");
    for n in 0..count {
        users += &person_ldif(&format!("u{n}"));
        group += &format!("member: uid=u{n},{BASE}\n");
    }
    slapd.modify(&(users + &group)).await;
    api.expect(200, "PUT /v1/directories/corp", slapd.settings(&server))
        .await;
    sync(api).await;

    // Removing one member from the end of the group is one change.
    let remove_member = format!("modify\ndelete: member\nmember: uid=u1050,{BASE}");
    slapd.modify(&change_ldif("cn=all", &remove_member)).await;
    assert_eq!(sync(api).await["changes"], 1);
    let group = api.get("/v1/groups/all").await;
    assert_eq!(group["members"].as_array().unwrap().len(), count - 1);
    assert_eq!(api.get("/v1/users/u1050").await["groups"], json!([]));
}

#[tokio::test]
async fn a_registration_cannot_take_what_the_directory_owns() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    let Some(mut slapd) = Slapd::start(&server).await else {
        return;
    };
    let Some(mut mailbox) = Mailbox::start(api).await else {
        return;
    };
    open_registration(api).await;
    api.expect(200, "PUT /v1/directories/corp", slapd.settings(&server))
        .await;

    // Nothing is synchronized yet, so only the directory knows `ada`.
    let link = registration_link(&server, &mut mailbox, "ada@example.org").await;
    assert_eq!(create_account(&server, &link).await.status, 412);
    let link = registration_link(&server, &mut mailbox, "eve@example.net").await;
    assert_eq!(create_account(&server, &link).await.status, 303);

    // Nor do the directory's users and groups take part in default groups.
    api.expect(200, "PUT /v1/groups/everyone", json!({"members": []}))
        .await;
    api.change_settings(json!({"default_groups": ["everyone"]})).await;
    sync(api).await;
    assert_eq!(api.get("/v1/groups/everyone").await["members"], json!([]));
    api.expect(
        412,
        "PATCH /v1/sign-in-settings",
        json!({"default_groups": ["staff"]}),
    )
    .await;

    slapd.process.kill().await.unwrap();
    let link = registration_link(&server, &mut mailbox, "kim@example.net").await;
    assert_eq!(create_account(&server, &link).await.status, 503);
}
