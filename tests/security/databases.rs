//! Tests access control for databases: through the gateway with a token, and on FlareDB's own ports with a
//! certificate from Aegis.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Platform, wait};
use serde_json::Value;

use super::rights::{VMS_URL, expect_error, https, https_with};

const GATEWAY_URL: &str = "https://127.0.0.1:8448";
const REGIONS_URL: &str = "https://127.0.0.1:2389/pd/api/v1/regions";

/// Requires the project `other` and its operator `olga`. Creates the database `shop` in that project.
pub(crate) fn check_project_isolation(platform: &Platform) -> Result<()> {
    let create_api_key = |role: &str, project: &str| {
        platform.json(&format!(
            "iam key create {role} --role {role} --on project/{project}"
        ))
    };
    let own_project_key = create_api_key("operator", "other")?;
    let foreign_project_key = create_api_key("admin", "default")?;
    platform.hearth("db create shop --project other").ok()?;

    check_hidden_from_other_projects(platform, text(&foreign_project_key["secret"])?)?;
    check_key_value_api(platform, text(&own_project_key["secret"])?)?;
    super::database_keys::check_key_commands(platform)?;
    check_client_certificates(platform)?;

    for api_key in [own_project_key, foreign_project_key] {
        let id = text(&api_key["key"]["id"])?;
        platform.hearth(&format!("iam key revoke {id}")).ok()?;
    }
    Ok(())
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("{value} is not a string"))
}

/// Checks that another project's token cannot tell existing databases from missing ones.
fn check_hidden_from_other_projects(platform: &Platform, foreign_token: &str) -> Result<()> {
    // `nothing` does not exist, and the others do. Apart from the name and the request ID, the errors must be
    // equal.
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

/// A request for the keys of `shop`, and the response that it must get.
struct Step<'a> {
    method: &'a str,
    /// The rest of the URL after `/keys`.
    path: &'a str,
    curl_args: &'a [&'a str],
    status: u16,
    body_part: &'a str,
}

fn request<'a>(method: &'a str, path: &'a str) -> Step<'a> {
    Step {
        method,
        path,
        curl_args: &[],
        status: 200,
        body_part: "",
    }
}

impl<'a> Step<'a> {
    fn with_args(self, curl_args: &'a [&'a str]) -> Self {
        Self { curl_args, ..self }
    }

    fn expect_status(self, status: u16) -> Self {
        Self { status, ..self }
    }

    fn containing(self, body_part: &'a str) -> Self {
        Self { body_part, ..self }
    }
}

fn check_key_value_api(platform: &Platform, token: &str) -> Result<()> {
    /// Precondition that the stored value is `1`. The ETag is the value's SHA-256.
    const IF_VALUE_IS_1: &str =
        "-HIf-Match:\"6b86b273ff34fce19d6b804eff5a3f5747ada4eaa22f1d49c01e52ddb7875b4b\"";
    let negated_header = IF_VALUE_IS_1.replace("If-Match:", "If-None-Match:W/");
    let unless_value_is_1 = [negated_header.as_str()];

    // The steps build on each other. `/a%2F1` is the key `a/1`, and curl's `-d1` sends the value `1`.
    let steps = [
        // Conditional requests. `If-None-Match:*` only creates a key.
        request("PUT", "/a%2F1")
            .with_args(&["-d1", "-HIf-None-Match:*"])
            .expect_status(204),
        request("PUT", "/a%2F1")
            .with_args(&["-d2", "-HIf-None-Match:*"])
            .expect_status(412),
        request("GET", "/a%2F1")
            .with_args(&unless_value_is_1)
            .expect_status(304),
        request("PUT", "/a%2F1")
            .with_args(&["-dnew", IF_VALUE_IS_1])
            .expect_status(204),
        request("GET", "/a%2F1")
            .with_args(&unless_value_is_1)
            .expect_status(200)
            .containing("new"),
        // Transactional keys are a separate key space.
        request("PUT", "/a%2F1?mode=txn")
            .with_args(&["-d1", "-HIf-None-Match:*"])
            .expect_status(204),
        request("PUT", "/a%2F1?mode=txn")
            .with_args(&["-d2", "-HIf-None-Match:*"])
            .expect_status(412),
        // Values are listed in Base64.
        request("GET", "?mode=txn&values=true")
            .expect_status(200)
            .containing(r#"["a/1"],"values":["MQ=="]"#),
        request("DELETE", "/a%2F1?mode=txn")
            .with_args(&[IF_VALUE_IS_1])
            .expect_status(204),
        request("PUT", "/a%2F1?mode=txn&ttl_s=1")
            .expect_status(400)
            .containing("only raw keys"),
        // The raw key still holds `new`.
        request("DELETE", "/a%2F1")
            .with_args(&[IF_VALUE_IS_1])
            .expect_status(412),
        request("GET", "/a%2F1").expect_status(200).containing("new"),
        // Listing in pages.
        request("PUT", "/a%2F2").with_args(&["-d1"]).expect_status(204),
        request("PUT", "/ff?encoding=hex").expect_status(204),
        request("GET", "?prefix=a/&limit=1")
            .expect_status(200)
            .containing(r#"["a/1"],"more":true"#),
        request("GET", "?prefix=a/&after=a/1")
            .expect_status(200)
            .containing(r#"["a/2"],"more":false"#),
        // The page token is `a/1` in hex.
        request("GET", "?page_token=612f31&prefix=a/")
            .expect_status(200)
            .containing(r#"["a/2"]"#),
        // The retry with the same idempotency key is not applied, so the value stays 1.
        request("PUT", "/a%2F2")
            .with_args(&["-d2", "-HIdempotency-Key:once"])
            .expect_status(204),
        request("PUT", "/a%2F2").with_args(&["-d1"]).expect_status(204),
        request("PUT", "/a%2F2")
            .with_args(&["-d2", "-HIdempotency-Key:once"])
            .expect_status(204),
        request("DELETE", "/a%2F2")
            .with_args(&[IF_VALUE_IS_1])
            .expect_status(204),
        request("GET", "?encoding=hex")
            .expect_status(200)
            .containing(r#"["612f31","ff"]"#),
        // The key 0xff is not valid UTF-8, so it cannot be listed as text.
        request("GET", "").expect_status(400).containing("encoding=hex"),
        // A misspelt parameter.
        request("PUT", "/brief?ttl=1")
            .expect_status(400)
            .containing("ttl_s"),
        request("PUT", "/brief?ttl_s=1").expect_status(204),
    ];
    for step in &steps {
        check_step(platform, token, step)?;
    }
    wait::until_ok("a value expires", 10, || {
        check_step(
            platform,
            token,
            &request("GET", "/brief")
                .expect_status(404)
                .containing("no such key"),
        )
    })
}

fn check_step(platform: &Platform, token: &str, step: &Step<'_>) -> Result<()> {
    let Step {
        method,
        path,
        curl_args,
        status: expected,
        body_part,
    } = *step;
    let url = format!("{GATEWAY_URL}/v1/databases/shop/keys{path}");
    let (status, body) = https_with(platform, method, &url, Some(token), curl_args)?;
    ensure!(
        status == expected && body.contains(body_part),
        "{method} {path} {curl_args:?}: {status} {body}"
    );
    Ok(())
}

fn check_client_certificates(platform: &Platform) -> Result<()> {
    // A certificate needs the admin role, which `olga` gets only for this one request.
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

    // The certificate is useless at other services, and after its revocation.
    let (status, _) = https_with(platform, "GET", VMS_URL, None, &cert_args)?;
    ensure!(status == 401, "PlasmaVMC accepts a database certificate");
    platform.hearth("db set shop --revoke-credentials").ok()?;
    ensure!(visible_regions()? == 0, "a revoked certificate reaches regions");
    Ok(())
}
