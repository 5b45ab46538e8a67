//! Checks that every mutating route whose response has a field named like a credential is listed in `KINDS`
//! or in `EXEMPT`.
//!
//! Covers: iam-server

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::kinds::KINDS;

/// Final words of field names that suggest a credential.
const CREDENTIAL_WORDS: [&str; 10] = [
    "secret",
    "token",
    "ticket",
    "certificate",
    "certificates",
    "password",
    "link",
    "code",
    "url",
    "key",
];

/// Routes that have such a field, but issue no credential that a user's revocation must reach.
const EXEMPT: &[&str] = &[
    // Machine credentials, which are revoked when the machine is removed.
    "aegis post /v1/certificates",
    "aegis post /v1/certificates/renew",
    "kindling post /v1/join",
    "kindling post /v1/join/reissue",
    "kindling post /v1/installer/token",
    // Credentials that belong to an OAuth client, a service account or a VM, not to the caller.
    "aegis post /v1/clients",
    "aegis post /v1/clients/{client}/secrets",
    "aegis post /v1/projects/{project}/service-accounts/{account}/secrets",
    "aegis post /v1/vm-tokens",
    // A zone's DNSSEC keys, which are retired by a rollover. The export requires a token that can create
    // credentials.
    "flashdns post /v1/zones/{zone}/dnssec/export",
    // The caller is anonymous, or the operator.
    "aegis post /oauth2/device_authorization",
    "aegis post /v1/users/{user}/recover",
    // The field holds no secret.
    "aegis post /v1/authorities",
    "aegis post /v1/authorities/holders",
    "aegis patch /v1/clients/{client}",
    "aegis put /v1/directories/{directory}",
    "aegis post /v1/issuers",
    "aegis put /v1/smtp",
    "flashdns post /api/v1/servers/{server}/zones",
    "flashdns post /v1/zones",
    "flashdns patch /v1/zones/{zone}",
    "flashdns post /v1/zones/{zone}/promote",
    "kindling post /v1/installer/hello",
    "kindling post /v1/installer/register",
    "monitor post /v1/notification-targets",
    "monitor patch /v1/notification-targets/{target}",
    "plasmavmc post /v1/projects/{project}/vms/{vm}/exec",
];

/// Returns the members of a JSON object. Any other value has none.
fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Judges a field by its last word. Page tokens, `*_url` fields and most `*_key` fields hold no secret.
fn looks_like_credential(field: &str) -> bool {
    let Some((prefix, last_word)) = field.rsplit_once('_') else {
        return CREDENTIAL_WORDS.contains(&field);
    };
    if last_word == "key" {
        return ["api", "private", "secret"].contains(&prefix);
    }
    prefix != "next_page" && last_word != "url" && CREDENTIAL_WORDS.contains(&last_word)
}

/// Searches `schema`, everything nested in it, and the schemas of the OpenAPI `document` that it refers to.
fn has_credential_field<'a>(
    document: &'a Value,
    schema: &'a Value,
    visited_refs: &mut BTreeSet<&'a str>,
) -> bool {
    // Follow each reference only once, because schemas can be recursive.
    let mut referenced_schema = None;
    if let Some(reference) = schema["$ref"].as_str()
        && visited_refs.insert(reference)
    {
        referenced_schema = document.pointer(reference.trim_start_matches('#'));
    }
    if entries(&schema["properties"]).any(|(name, _)| looks_like_credential(name)) {
        return true;
    }

    let mut children: Vec<&Value> = entries(schema).map(|(_, child)| child).collect();
    children.extend(schema.as_array().into_iter().flatten());
    children.extend(referenced_schema);
    children
        .into_iter()
        .any(|child| has_credential_field(document, child, visited_refs))
}

/// Whether a successful response of `operation` has a field that looks like a credential.
fn returns_credential(document: &Value, operation: &Value) -> bool {
    entries(&operation["responses"])
        .filter(|(status, _)| status.starts_with('2'))
        .any(|(_, response)| has_credential_field(document, response, &mut BTreeSet::new()))
}

#[test]
fn every_route_that_issues_a_credential_is_in_the_table() -> Result<()> {
    let mut issuing_routes = BTreeSet::new();
    for file in fs::read_dir(hearth_tests::root().join("openapi"))? {
        let file = file?;
        let name = file.file_name().to_string_lossy().into_owned();
        let Some(service) = name.strip_suffix(".json") else {
            continue;
        };
        let document: Value = serde_json::from_slice(&fs::read(file.path())?)?;
        for (path, methods) in entries(&document["paths"]) {
            for (method, operation) in entries(methods) {
                if method != "get" && returns_credential(&document, operation) {
                    issuing_routes.insert(format!("{service} {method} {path}"));
                }
            }
        }
    }

    let known_routes = KINDS
        .iter()
        .flat_map(|kind| kind.routes)
        .chain(EXEMPT)
        .map(|route| (*route).to_owned())
        .collect();
    let differing: Vec<_> = issuing_routes.symmetric_difference(&known_routes).collect();
    ensure!(
        differing.is_empty(),
        "add to KINDS or EXEMPT, or remove from them: {differing:#?}"
    );
    Ok(())
}
