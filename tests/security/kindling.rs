//! Every endpoint of Kindling, for every kind of caller. One that is in its OpenAPI document and not here fails the test.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::root;
use serde_json::Value;

/// The status for: nobody, the administrator of a project, a viewer of everything, the administrator. Nothing that is asked for exists.
const TABLE: &str = r#"
get    /v1/authority                 200 200 200 200 {}
post   /v1/join                      400 400 400 400 {}
post   /v1/join/plan                 403 403 403 403 {"node":"ghost","secret":""}
post   /v1/join/reissue              403 403 403 403 {"certificate":"","valid_at":0,"csr":""}
get    /v1/bmcs                      401 403 403 200 {}
post   /v1/bmcs                      401 403 403 400 {"machine":"abcdefabcdef","address":"","username":"","password":""}
get    /v1/bmcs/{machine}            401 403 403 404 {}
patch  /v1/bmcs/{machine}            401 403 403 404 {}
delete /v1/bmcs/{machine}            401 403 403 404 {}
get    /v1/bmcs/{machine}/power      401 403 403 404 {}
post   /v1/bmcs/{machine}/power      401 403 403 404 {"action":"on"}
post   /v1/bmcs/{machine}/boot       401 403 403 404 {"device":"pxe"}
get    /v1/membership                401 403 403 403 {}
post   /v1/installer/hello           400 400 400 400 {}
post   /v1/installer/register        400 400 400 400 {}
post   /v1/installer/reports         400 400 400 400 {}
post   /v1/installer/token           403 403 403 403 {"machine":"abcdefabcdef","secret":""}
get    /v1/seal-key                  401 403 403 403 {}
post   /v1/tokens                    401 403 403 400 {"ttl_s":1}
get    /v1/machines                  401 403 200 200 {}
get    /v1/machines/{node}           401 403 404 404 {}
delete /v1/machines/{node}           401 403 403 404 {}
get    /v1/machines/{node}/os        401 403 404 404 {}
post   /v1/machines/{node}/os        401 403 403 404 {"boot":{"image":"0123456789abcdef","health_timeout_s":60}}
get    /v1/machines/{node}/releases  401 403 404 404 {}
post   /v1/machines/{node}/releases  401 403 403 404 {"release":"0123456789abcdef"}
put    /v1/machines/{node}/releases/{release} 401 403 403 404 {}
get    /v1/metal                     401 403 200 200 {}
get    /v1/metal/{machine}           401 403 404 404 {}
delete /v1/metal/{machine}           401 403 403 404 {}
get    /v1/metal/{machine}/setup     401 403 404 404 {}
get    /v1/metal/{machine}/log       401 403 200 200 {}
put    /v1/metal/{machine}/approval  401 403 403 404 {"node":"ghost"}
delete /v1/metal/{machine}/approval  401 403 403 404 {}
get    /v1/os                        401 403 200 200 {}
post   /v1/os                        401 403 403 412 {"boot":{"image":"0123456789abcdef","health_timeout_s":60}}
get    /v1/releases                  401 403 200 200 {}
post   /v1/releases                  401 403 403 412 {"release":"0123456789abcdef"}
put    /v1/releases/{release}        401 403 403 400 {}
get    /v1/releases/{release}/compatibility 401 403 403 412 {}
"#;

pub(crate) fn check(at: &Machine) -> Result<()> {
    let mut headers = vec!["accept: */*".to_owned()];
    for limit in [
        "admin --on project/default",
        "viewer --on root",
        "admin --on root",
    ] {
        let narrowed = at.done(&format!("-o json iam narrow {limit}"))?.json()?;
        headers.push(format!(
            "authorization: Bearer {}",
            narrowed["access_token"].as_str().context("no token")?
        ));
    }
    let mut tried = BTreeSet::new();
    for row in TABLE.trim().lines() {
        let words: Vec<&str> = row.split_whitespace().collect();
        let [method, path, expected @ .., body] = words.as_slice() else {
            anyhow::bail!("`{row}` is no row")
        };
        let parts: Vec<&str> = path
            .split('/')
            .map(|part| match part {
                "{release}" => "0123456789abcdef",
                "{node}" | "{machine}" => "abcdefabcdef",
                _ => part,
            })
            .collect();
        let status = |header: &String| {
            let words = format!(
                "-s --http1.1 -o /dev/null -w %{{http_code}} -X {} --json {body}",
                method.to_uppercase()
            );
            let curl = at
                .run("curl")
                .words(&words)
                .arg("-H")
                .arg(header)
                .arg("--cacert")
                .arg(at.data().join("pki/ca.crt"));
            Ok(curl
                .arg(format!("https://127.0.0.1:8445{}", parts.join("/")))
                .ok()?
                .stdout)
        };
        hearth_tests::wait::until_ok(row, 30, || {
            let seen = headers.iter().map(status).collect::<Result<Vec<_>>>()?;
            ensure!(seen == expected, "{seen:?}");
            Ok(())
        })?;
        tried.insert(format!("{method} {path}"));
    }
    let document: Value = serde_json::from_slice(&std::fs::read(root().join("openapi/kindling.json"))?)?;
    for (path, methods) in document["paths"].as_object().context("no paths")? {
        for method in methods.as_object().context("no methods")?.keys() {
            ensure!(
                tried.contains(&format!("{method} {path}")),
                "{method} {path} has no row"
            );
        }
    }
    Ok(())
}
