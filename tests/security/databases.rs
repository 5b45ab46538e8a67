//! Tests access control for databases: through the gateway with a token, and on FlareDB's own ports with a
//! certificate from Aegis.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, wait};
use serde_json::Value;

use super::rights::{VMS_URL, expect_error, https, https_with};

const GATEWAY_URL: &str = "https://127.0.0.1:8448";
const REGIONS_URL: &str = "https://127.0.0.1:2389/pd/api/v1/regions";

pub(crate) fn check_project_isolation(platform: &Platform) -> Result<()> {
    let mut ids = Vec::new();
    let mut keys = Vec::new();
    for (role, project) in [("operator", "other"), ("admin", "default")] {
        let created_key = platform.json(&format!(
            "iam key create {role} --role {role} --on project/{project}"
        ))?;
        ids.push(text(&created_key["key"]["id"])?.to_owned());
        keys.push(text(&created_key["secret"])?.to_owned());
    }
    platform.hearth("db create shop --project other").ok()?;
    let own_project_key = &keys[0];
    let foreign_project_key = &keys[1];
    check_hidden_from_other_projects(platform, foreign_project_key)?;
    check_key_api(platform, own_project_key)?;
    super::database_keys::check_key_commands(platform)?;
    check_client_certificates(platform)?;
    for id in &ids {
        platform.hearth(&format!("iam key revoke {id}")).ok()?;
    }
    Ok(())
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("{value} is not a string"))
}

/// Checks that another project's token cannot tell existing databases from missing ones.
fn check_hidden_from_other_projects(platform: &Platform, foreign_token: &str) -> Result<()> {
    let mut responses = BTreeSet::new();
    for name in ["shop", "nothing", "iam", "DEFAULT"] {
        let body = expect_error(
            platform,
            404,
            "GET",
            &format!("{GATEWAY_URL}/v1/databases/{name}/keys"),
            Some(foreign_token),
        )?;
        let (message, _) = body.split_once("request_id").context("no request id")?;
        responses.insert(message.replace(name, ""));
    }
    ensure!(responses.len() == 1, "{responses:?}");
    let (_, listing) = https(
        platform,
        "GET",
        &format!("{GATEWAY_URL}/v1/databases"),
        Some(foreign_token),
    )?;
    ensure!(listing == r#"{"items":[]}"#, "{listing}");
    Ok(())
}

fn check_key_api(platform: &Platform, token: &str) -> Result<()> {
    /// Precondition that the stored value is `1`. The ETag is the value's SHA-256.
    const IF_VALUE_IS_1: &str =
        "-HIf-Match:\"6b86b273ff34fce19d6b804eff5a3f5747ada4eaa22f1d49c01e52ddb7875b4b\"";
    let unless_value_is_1 = &IF_VALUE_IS_1.replace("If-Match:", "If-None-Match:W/");
    let check = |(method, path, curl_args, expected, body_part): (&str, &str, &[&str], u16, &str)| {
        let url = format!("{GATEWAY_URL}/v1/databases/shop/keys{path}");
        let (status, body) = https_with(platform, method, &url, Some(token), curl_args)?;
        ensure!(
            status == expected && body.contains(body_part),
            "{method} {path} {curl_args:?}: {status} {body}"
        );
        Ok(())
    };

    // Each step has a method, a path, curl arguments, the expected status and a part of the expected body.
    let steps: &[(&str, &str, &[&str], u16, &str)] = &[
        ("PUT", "/a%2F1", &["-d1", "-HIf-None-Match:*"], 204, ""),
        ("PUT", "/a%2F1", &["-d2", "-HIf-None-Match:*"], 412, ""),
        ("GET", "/a%2F1", &[unless_value_is_1], 304, ""),
        ("PUT", "/a%2F1", &["-dnew", IF_VALUE_IS_1], 204, ""),
        ("GET", "/a%2F1", &[unless_value_is_1], 200, "new"),
        // Transactional keys are a separate key space.
        ("PUT", "/a%2F1?mode=txn", &["-d1", "-HIf-None-Match:*"], 204, ""),
        ("PUT", "/a%2F1?mode=txn", &["-d2", "-HIf-None-Match:*"], 412, ""),
        (
            "GET",
            "?mode=txn&values=true",
            &[],
            200,
            r#"["a/1"],"values":["MQ=="]"#,
        ),
        ("DELETE", "/a%2F1?mode=txn", &[IF_VALUE_IS_1], 204, ""),
        ("PUT", "/a%2F1?mode=txn&ttl_s=1", &[], 400, "only raw keys"),
        ("DELETE", "/a%2F1", &[IF_VALUE_IS_1], 412, ""),
        ("GET", "/a%2F1", &[], 200, "new"),
        ("PUT", "/a%2F2", &["-d1"], 204, ""),
        ("PUT", "/ff?encoding=hex", &[], 204, ""),
        ("GET", "?prefix=a/&limit=1", &[], 200, r#"["a/1"],"more":true"#),
        ("GET", "?prefix=a/&after=a/1", &[], 200, r#"["a/2"],"more":false"#),
        // The page token is `a/1` in hex.
        ("GET", "?page_token=612f31&prefix=a/", &[], 200, r#"["a/2"]"#),
        // The retry with the same idempotency key is not applied, so the value stays 1.
        ("PUT", "/a%2F2", &["-d2", "-HIdempotency-Key:once"], 204, ""),
        ("PUT", "/a%2F2", &["-d1"], 204, ""),
        ("PUT", "/a%2F2", &["-d2", "-HIdempotency-Key:once"], 204, ""),
        ("DELETE", "/a%2F2", &[IF_VALUE_IS_1], 204, ""),
        ("GET", "?encoding=hex", &[], 200, r#"["612f31","ff"]"#),
        // The key 0xff is not valid UTF-8, so it cannot be listed as text.
        ("GET", "", &[], 400, "encoding=hex"),
        // A misspelt parameter.
        ("PUT", "/brief?ttl=1", &[], 400, "ttl_s"),
        ("PUT", "/brief?ttl_s=1", &[], 204, ""),
    ];
    steps.iter().copied().try_for_each(check)?;
    wait::until_ok("a value expires", 10, || {
        check(("GET", "/brief", &[], 404, "no such key"))
    })
}

fn check_client_certificates(platform: &Platform) -> Result<()> {
    let request_credentials = || {
        platform
            .hearth_as("olga", "-o json db credentials shop --out")
            .arg(platform.sandbox().path().join("client"))
    };
    request_credentials()
        .expect_failure()?
        .expect_text(&["db.certificate.create"])?;
    let bindings = platform.json("iam binding create user/olga admin --on project/other")?;
    let files = request_credentials().ok()?.json()?;
    platform
        .hearth("iam binding delete")
        .arg(text(&bindings[0]["id"])?)
        .ok()?;
    let audit_records = platform.json("iam audit --action db.certificate.create")?;
    ensure!(audit_records[0]["actor_name"] == "olga", "{audit_records}");

    ensure!(files["address_v1_txn"] == "127.0.0.1:2390", "{files}");
    let cert_args = ["--cert", text(&files["cert"])?, "--key", text(&files["key"])?];
    let visible_regions = || -> Result<usize> {
        let (_, body) = https_with(platform, "GET", REGIONS_URL, None, &cert_args)?;
        Ok(body.matches("start_key").count())
    };
    // A database has one region for raw keys and one for transactional keys.
    ensure!(
        visible_regions()? == 2,
        "the certificate must see exactly its database's regions"
    );
    let (status, _) = https_with(platform, "GET", VMS_URL, None, &cert_args)?;
    ensure!(status == 401, "PlasmaVMC accepts a database certificate");
    platform.hearth("db set shop --revoke-credentials").ok()?;
    ensure!(visible_regions()? == 0, "a revoked certificate reaches regions");
    Ok(())
}
