//! CSV import through the API. File format variants are covered by the CSV reader's unit tests.

use serde_json::{Value, json};

use super::{Api, NEW_PASSWORD, sign_in};
use crate::common::{PASSWORD, RequestAuth, TestResponse, bootstrapped};

/// Uploads `file` for import. `query` holds the import's options, and is empty for the defaults.
pub(super) async fn import(api: Api<'_>, query: &str, file: &str) -> TestResponse {
    let path = format!("/v1/user-imports?{query}");
    let auth = RequestAuth::Token(api.token.to_owned());
    api.server
        .send("POST", &path, &auth, "application/octet-stream", file.to_owned())
        .await
}

/// Returns the outcome of each user in an import report.
pub(super) fn outcomes(report: &TestResponse) -> Vec<String> {
    let users = report.json()["users"]
        .as_array()
        .unwrap_or_else(|| panic!("{}", report.text))
        .clone();
    users
        .iter()
        .map(|user| user["outcome"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn an_import_creates_invites_and_can_be_repeated() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    // A spreadsheet's export: a byte order mark, semicolons, free-form headers and the unknown column `Room`.
    let file = format!(
        "\u{feff}User name;Full name;E-Mail;Groups;Password;Active;Room\r\n\
         Jane.Doe;\"Doe; Jane\";jane@example.org;Site Admins, ops;;yes;1\r\n\
         jörg;Jörg;;OPS;{PASSWORD};;2\r\n\
         1042;;;;;FALSE;\r\n"
    );

    // A dry run creates no user.
    assert_eq!(
        outcomes(&import(api, "dry_run=true", &file).await),
        ["created"; 3]
    );
    api.expect(404, "GET /v1/users/1042", Value::Null).await;

    // Only Jane is invited: Jörg has a password, and 1042 is disabled.
    let report = import(api, "invite=true", &file).await;
    assert!(report.text.contains("ignored columns: `Room`"), "{}", report.text);
    assert!(!report.text.contains(PASSWORD), "{}", report.text);
    assert_eq!(report.text.matches("invitation_url").count(), 1);
    super::links::set_password(&server, &report.str("/users/0/invitation_url"), NEW_PASSWORD).await;
    assert_eq!(sign_in(&server, "jane.doe", NEW_PASSWORD).await.status, 200);
    assert_eq!(sign_in(&server, "jörg", PASSWORD).await.status, 200);

    let jane = api.get("/v1/users/jane.doe").await;
    assert_eq!(jane["display_name"], "Doe; Jane");
    assert_eq!(jane["groups"], json!(["Site Admins", "ops"]));
    assert_eq!(api.get("/v1/users/1042").await["disabled"], true);

    // A repeated import updates only the row that has changed.
    let changed_file = file.replace(";Jörg;", ";J. M.;");
    let report = import(api, "", &changed_file).await;
    assert_eq!(outcomes(&report), ["unchanged", "updated", "unchanged"]);
}

#[tokio::test]
async fn a_file_with_a_mistake_or_an_escalation_changes_nothing() {
    let (server, root) = bootstrapped().await;
    let admin = Api::new(&server, &root);
    let help_desk_token = admin.create_help_desk_user().await;
    admin
        .expect(200, "PUT /v1/groups/admins", json!({"members": []}))
        .await;
    server.bind(&root, "group/admins", "admin", "root").await;

    // The help desk, who is no administrator, imports a valid row for Ada and then one bad row. The last two
    // cases are escalations: taking over root's email address, and joining the administrators' group.
    for (row, reason) in [
        ("ADA,,", "line 3: `ADA` is also on line 2"),
        ("bob,bob@,", "line 3: `bob@` is not an email address"),
        ("root,desk@example.org,", "line 3: this would grant"),
        ("bob,,admins", "line 3: group `admins`: this would grant"),
    ] {
        let file = format!("username,email,groups\nada,ada@example.org,\n{row}\n");
        let refused = import(Api::new(&server, &help_desk_token), "", &file).await;
        assert_eq!(refused.status, 400, "{}", refused.text);
        assert!(refused.text.contains(reason), "{}", refused.text);
        admin.expect(404, "GET /v1/users/ada", Value::Null).await;
    }
}

#[tokio::test]
async fn an_import_preserves_password_hashes_disabled_users_and_shared_addresses() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    // Django's hash of `PASSWORD`.
    let hash = "pbkdf2_sha256$1000$salt$hropprl6YUSMpjD5oFNBx8K76ksmmJLY/0+4AZ5WDMQ=";
    let file = format!(
        "username,email,password,is_active,Locker\n\
         ada,a@x.org,{hash},t,1\n\
         bob,a@x.org,{hash},f,2\n"
    );

    // The header `Locker` suggests that the column might say who is locked out. The import is therefore
    // refused until it is told to ignore the column.
    let refused = import(api, "", &file).await;
    assert!(refused.text.contains("`Locker` is ambiguous"));
    assert_eq!(
        outcomes(&import(api, "ignore_columns=locker", &file).await),
        ["created"; 2]
    );

    for (name, password, status) in [
        // The hash is not itself the password.
        ("ada", hash, 401),
        // Bob is disabled.
        ("bob", PASSWORD, 401),
        // The shared address belongs to the first user who has it.
        ("a@x.org", PASSWORD, 200),
    ] {
        assert_eq!(sign_in(&server, name, password).await.status, status, "{name}");
    }
    assert_eq!(api.get("/v1/users/bob").await["email_verified"], false);
    assert_eq!(
        outcomes(&import(api, "ignore_columns=locker", &file).await),
        ["unchanged"; 2]
    );
}

#[tokio::test]
async fn a_large_group_is_stored_as_nested_groups_but_listed_as_one() {
    let (server, root) = bootstrapped().await;
    let api = Api::new(&server, &root);
    // One group record holds 1000 members, so a group of these users needs three records.
    const IMPORTED_USERS: usize = 2001;
    let rows: Vec<_> = (0..IMPORTED_USERS).map(|n| format!("u{n},all\n")).collect();
    let file = format!("username,groups\n{}", rows.concat());
    assert_eq!(
        outcomes(&import(api, "", &file).await),
        ["created"; IMPORTED_USERS]
    );

    // Paging lists the imported users and root.
    let mut page = api.get("/v1/users").await;
    let mut listed = 0;
    loop {
        listed += page["items"].as_array().unwrap().len();
        let Some(next) = page["next_page"].as_str() else {
            break;
        };
        page = api.get(&format!("/v1/users?page={next}")).await;
    }
    assert_eq!(listed, IMPORTED_USERS + 1);

    // The user `last` joins after the imported users. The group takes three records, but grants its role and
    // is listed like a single group.
    let group_record_count = || server.aegis.authorizer().snapshot().world().groups().count();
    let last_token = server.create_user(&root, "last").await;
    let join = json!({"add": ["user/last"]});
    api.expect(200, "PATCH /v1/groups/all", join.clone()).await;
    server.bind(&root, "group/all", "viewer", "root").await;
    assert_eq!(
        Api::new(&server, &last_token).get("/v1/users/last").await["groups"],
        json!(["all"])
    );
    let groups = api.get("/v1/groups").await;
    assert_eq!(groups["items"].as_array().unwrap().len(), 1);
    assert_eq!(group_record_count(), 3);
    assert_eq!(
        groups["items"][0]["members"].as_array().unwrap().len(),
        IMPORTED_USERS + 1,
        "the members must be the imported users and `last`"
    );

    // The group cannot contain itself.
    api.expect(412, "PATCH /v1/groups/all", json!({"add": ["group/all"]}))
        .await;

    // A removed member loses the role. The help desk cannot add her back, because that would grant the role.
    api.expect(
        200,
        "PATCH /v1/groups/all",
        json!({"remove": ["user/last", "user/u1500"]}),
    )
    .await;
    assert_eq!(server.get("/v1/users/last", &last_token).await.status, 403);
    let help_desk_token = api.create_help_desk_user().await;
    let help_desk = Api::new(&server, &help_desk_token);
    help_desk.expect(403, "PATCH /v1/groups/all", join).await;

    // With one user less, the remaining 1999 members fit into two records. Deleting the group deletes both.
    api.expect(204, "DELETE /v1/users/u2000", Value::Null).await;
    assert_eq!(group_record_count(), 2);
    api.expect(204, "DELETE /v1/groups/all", Value::Null).await;
    assert_eq!(group_record_count(), 0);
}
