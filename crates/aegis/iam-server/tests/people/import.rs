//! CSV import. The forms of files are tested beside the reader.

use serde_json::{Value, json};

use super::{Api, NEW_PASSWORD, sign_in};
use crate::common::{Answer, As, PASSWORD, bootstrapped};

async fn import(api: Api<'_>, query: &str, file: &str) -> Answer {
    let (path, who) = (format!("/v1/user-imports?{query}"), As::Token(api.1.to_owned()));
    api.0
        .send("POST", &path, &who, "application/octet-stream", file.to_owned())
        .await
}

fn outcomes(report: &Answer) -> Vec<String> {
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
    let api = Api(&server, &root);
    let file = format!(
        "\u{feff}User name;Full name;E-Mail;Groups;Password;Active;Room\r\n\
         Jane.Doe;\"Doe; Jane\";jane@example.org;Site Admins, ops;;yes;1\r\njörg;Jörg;;OPS;{PASSWORD};;2\r\n1042;;;;;FALSE;\r\n"
    );
    assert_eq!(
        outcomes(&import(api, "dry_run=true", &file).await),
        ["created"; 3]
    );
    api.expect(404, "GET /v1/users/1042", Value::Null).await;
    let report = import(api, "invite=true", &file).await;
    assert!(
        report.text.contains("ignored columns: `Room`") && !report.text.contains(PASSWORD),
        "{}",
        report.text
    );
    assert_eq!(report.text.matches("invitation_url").count(), 1);
    super::links::set_password(&server, &report.str("/users/0/invitation_url"), NEW_PASSWORD).await;
    assert_eq!(sign_in(&server, "jane.doe", NEW_PASSWORD).await.status, 200);
    assert_eq!(sign_in(&server, "jörg", PASSWORD).await.status, 200);
    let jane = api.get("/v1/users/jane.doe").await;
    assert_eq!(
        (&jane["display_name"], &jane["groups"]),
        (&json!("Doe; Jane"), &json!(["Site Admins", "ops"]))
    );
    assert_eq!(api.get("/v1/users/1042").await["disabled"], true);
    assert_eq!(
        outcomes(&import(api, "", &file.replace(";Jörg;", ";J. M.;")).await),
        ["unchanged", "updated", "unchanged"]
    );
}

#[tokio::test]
async fn a_file_with_a_mistake_or_an_escalation_changes_nothing() {
    let (server, root) = bootstrapped().await;
    let admin = Api(&server, &root);
    let token = admin.help_desk().await;
    admin
        .expect(200, "PUT /v1/groups/admins", json!({"members": []}))
        .await;
    server.bind(&root, "group/admins", "admin", "root").await;
    for (row, reason) in [
        ("ADA,,", "line 3: `ADA` is also on line 2"),
        ("bob,bob@,", "line 3: `bob@` is not an email address"),
        ("bob,ada@example.org,", "line 3: another user has"),
        ("root,desk@example.org,", "line 3: this would grant"),
        ("bob,,admins", "line 3: group `admins`: this would grant"),
    ] {
        let refused = import(
            Api(&server, &token),
            "",
            &format!("username,email,groups\nada,ada@example.org,\n{row}\n"),
        )
        .await;
        assert!(
            refused.status == 400 && refused.text.contains(reason),
            "{}",
            refused.text
        );
        admin.expect(404, "GET /v1/users/ada", Value::Null).await;
    }
}
