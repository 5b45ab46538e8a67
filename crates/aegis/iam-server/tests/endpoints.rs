//! Every endpoint x every kind of caller, with the expected status, against the real router. An endpoint that is in
//! the OpenAPI document (and so in the router) and not in this table fails the test, and so does one that is gone.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use crate::common::{As, Server, bootstrapped};
use serde_json::{Value, json};

/// Columns: nobody, expired token, viewer, operator, admin of the project; operator of another project; administrator
/// of the root; a service by certificate.
const CALLERS: [&str; 8] = [
    "nobody", "expired", "viewer", "operator", "admin", "stranger", "root", "service",
];

struct Row {
    method: &'static str,
    /// The path as the document has it.
    path: &'static str,
    /// What is asked for. `%` is the caller's column, so that each one makes a thing of its own.
    url: &'static str,
    body: Kind,
    expect: [u16; 8],
}

enum Kind {
    None,
    Json(&'static str),
    Form(&'static str),
}

use Kind::{Form, Json, None as Empty};

/// Of a key that nobody has.
const PUBLIC_KEY: &str = r#"{"keys":["-----BEGIN PUBLIC KEY-----\nMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEq6Ih39nUKWvE6x/dEgmmH3iQqQRc\nXe1vXjyC9x7HUi9f8sFjn9rKjfna3Sx4NTHNMjUNFws3oybo2A7H4InztA==\n-----END PUBLIC KEY-----"]}"#;

const ALWAYS: fn(u16) -> [u16; 8] = |status| [status; 8];
/// Signed in is enough.
const EVERYONE: [u16; 8] = [401, 401, 200, 200, 200, 200, 200, 200];

fn row(method: &'static str, path: &'static str, url: &'static str, body: Kind, expect: [u16; 8]) -> Row {
    Row {
        method,
        path,
        url,
        body,
        expect,
    }
}

/// Only the administrator of the root gets past the permission check.
const ROOT: fn(u16) -> [u16; 8] = |status| [401, 401, 403, 403, 403, 403, status, 403];

fn table() -> Vec<Row> {
    user_rows().into_iter().chain(other_rows()).collect()
}

/// Accounts, links, directories and the sign-in settings.
fn user_rows() -> Vec<Row> {
    vec![
        row("DELETE", "/v1/users/{user}", "/v1/users/nobody", Empty, ROOT(404)),
        row(
            "POST",
            "/v1/users/{user}/password-link",
            "/v1/users/vera/password-link",
            Empty,
            ROOT(201),
        ),
        row(
            "POST",
            "/v1/users/{user}/recover",
            "/v1/users/vera/recover",
            Empty,
            ROOT(403),
        ),
        row(
            "GET",
            "/v1/users/{user}/ssh-keys",
            "/v1/users/vera/ssh-keys",
            Empty,
            ROOT(200),
        ),
        row(
            "POST",
            "/v1/users/{user}/ssh-keys",
            "/v1/users/vera/ssh-keys",
            Json(r#"{"public_key":"x"}"#),
            ROOT(400),
        ),
        row(
            "DELETE",
            "/v1/users/{user}/ssh-keys/{key}",
            "/v1/users/vera/ssh-keys/none",
            Empty,
            ROOT(404),
        ),
        row("POST", "/v1/user-imports", "/v1/user-imports", Empty, ROOT(400)),
        row(
            "POST",
            "/v1/user-exports",
            "/v1/user-exports",
            Json("{}"),
            ROOT(200),
        ),
        row(
            "GET",
            "/v1/users/{user}/attributes",
            "/v1/users/vera/attributes",
            Empty,
            ROOT(200),
        ),
        row(
            "PUT",
            "/v1/users/{user}/attributes",
            "/v1/users/vera/attributes",
            Json(r#"{"attributes":{}}"#),
            ROOT(200),
        ),
        row(
            "PATCH",
            "/v1/groups/{group}",
            "/v1/groups/readers",
            Json(r#"{"add":["user/vera"]}"#),
            ROOT(200),
        ),
        row(
            "GET",
            "/v1/whoami/profile",
            "/v1/whoami/profile",
            Empty,
            [401, 401, 200, 200, 200, 200, 200, 412],
        ),
        row(
            "PATCH",
            "/v1/whoami/profile",
            "/v1/whoami/profile",
            Json(r#"{"display_name":"x"}"#),
            [401, 401, 200, 200, 200, 200, 200, 412],
        ),
        row(
            "GET",
            "/v1/whoami/ssh-keys",
            "/v1/whoami/ssh-keys",
            Empty,
            EVERYONE,
        ),
        row(
            "POST",
            "/v1/whoami/ssh-keys",
            "/v1/whoami/ssh-keys",
            Json(r#"{"public_key":"x"}"#),
            [401, 401, 400, 400, 400, 400, 400, 412],
        ),
        row(
            "DELETE",
            "/v1/whoami/ssh-keys/{key}",
            "/v1/whoami/ssh-keys/none",
            Empty,
            [401, 401, 404, 404, 404, 404, 404, 412],
        ),
        row(
            "DELETE",
            "/v1/projects/{project}",
            "/v1/projects/alpha",
            Empty,
            [401, 401, 403, 403, 403, 404, 412, 404],
        ),
        row(
            "POST",
            "/v1/projects/{project}/undelete",
            "/v1/projects/none/undelete",
            Empty,
            ROOT(404),
        ),
        row(
            "GET",
            "/v1/deleted-projects",
            "/v1/deleted-projects",
            Empty,
            ROOT(200),
        ),
        row(
            "DELETE",
            "/v1/deleted-projects/{id}",
            "/v1/deleted-projects/none",
            Empty,
            ROOT(404),
        ),
        row(
            "GET",
            "/v1/default-quotas",
            "/v1/default-quotas",
            Empty,
            ROOT(200),
        ),
        row(
            "PATCH",
            "/v1/default-quotas",
            "/v1/default-quotas",
            Json(r#"{"limits":{"images":9}}"#),
            ROOT(200),
        ),
        row(
            "GET",
            "/v1/projects/{project}/quotas",
            "/v1/projects/alpha/quotas",
            Empty,
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        row(
            "PATCH",
            "/v1/projects/{project}/quotas",
            "/v1/projects/alpha/quotas",
            Json(r#"{"unlimited":["images"]}"#),
            ROOT(200),
        ),
        row(
            "DELETE",
            "/v1/organisations/{organisation}",
            "/v1/organisations/default",
            Empty,
            ROOT(412),
        ),
        row(
            "GET",
            "/v1/sign-in-settings",
            "/v1/sign-in-settings",
            Empty,
            EVERYONE,
        ),
        row(
            "PATCH",
            "/v1/sign-in-settings",
            "/v1/sign-in-settings",
            Json(r#"{}"#),
            ROOT(200),
        ),
        row(
            "PUT",
            "/v1/sign-in-settings/logo",
            "/v1/sign-in-settings/logo",
            Empty,
            ROOT(400),
        ),
        row(
            "DELETE",
            "/v1/sign-in-settings/logo",
            "/v1/sign-in-settings/logo",
            Empty,
            ROOT(204),
        ),
        row("GET", "/v1/smtp", "/v1/smtp", Empty, ROOT(404)),
        row(
            "POST",
            "/v1/smtp/test",
            "/v1/smtp/test",
            Json(r#"{"to":"a@example.org"}"#),
            ROOT(412),
        ),
        row(
            "PUT",
            "/v1/smtp",
            "/v1/smtp",
            Json(r#"{"host":"127.0.0.1","from":"a@example.org"}"#),
            ROOT(200),
        ),
        row("DELETE", "/v1/smtp", "/v1/smtp", Empty, ROOT(204)),
        row("GET", "/v1/directories", "/v1/directories", Empty, ROOT(200)),
        row(
            "GET",
            "/v1/directories/{directory}",
            "/v1/directories/none",
            Empty,
            ROOT(404),
        ),
        row(
            "PUT",
            "/v1/directories/{directory}",
            "/v1/directories/none",
            Json(r#"{"url":"junk"}"#),
            ROOT(400),
        ),
        row(
            "DELETE",
            "/v1/directories/{directory}",
            "/v1/directories/none",
            Empty,
            ROOT(404),
        ),
        row(
            "POST",
            "/v1/directories/{directory}/sync",
            "/v1/directories/none/sync",
            Empty,
            ROOT(404),
        ),
        row("GET", "/account/forgot", "/account/forgot", Empty, ALWAYS(200)),
        row(
            "GET",
            "/account/password",
            "/account/password",
            Empty,
            ALWAYS(404),
        ),
        row("GET", "/account/email", "/account/email", Empty, ALWAYS(404)),
        row(
            "POST",
            "/account/forgot",
            "/account/forgot",
            Form("token=x"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/account/password",
            "/account/password",
            Form("token=x"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/account/email",
            "/account/email",
            Form("token=x"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/second-factor/enrol",
            "/second-factor/enrol",
            Form("token=x"),
            ALWAYS(403),
        ),
    ]
}

fn other_rows() -> Vec<Row> {
    let accounts = "/v1/projects/{project}/service-accounts";
    let account = "/v1/projects/{project}/service-accounts/{account}";
    let secrets = "/v1/projects/{project}/service-accounts/{account}/secrets";
    let folders = "/v1/organisations/{organisation}/folders";
    let folder = "/v1/organisations/{organisation}/folders/{folder}";
    vec![
        row(
            "GET",
            "/v1/issuers",
            "/v1/issuers",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "POST",
            "/v1/issuers",
            "/v1/issuers",
            Json(r#"{"url":"https://old.test"}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "DELETE",
            "/v1/issuers",
            "/v1/issuers?url=https://old.test",
            Empty,
            [401, 401, 403, 403, 403, 403, 204, 403],
        ),
        row(
            "GET",
            "/v1/groups/{group}",
            "/v1/groups/readers",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row("GET", "/v1/roles/{role}", "/v1/roles/viewer", Empty, EVERYONE),
        row(
            "GET",
            "/v1/providers/{provider}",
            "/v1/providers/none",
            Empty,
            [401, 401, 403, 403, 403, 403, 404, 403],
        ),
        row(
            "GET",
            "/v1/boundaries",
            "/v1/boundaries?subject=user/vera",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/organisations/{organisation}/folders/{folder}",
            "/v1/organisations/default/folders/outer",
            Empty,
            [401, 401, 404, 404, 404, 404, 200, 404],
        ),
        row(
            "GET",
            "/v1/clients/{client}/public-keys",
            "/v1/clients/none/public-keys",
            Empty,
            [401, 401, 403, 403, 403, 403, 404, 403],
        ),
        row(
            "GET",
            "/v1/projects/{project}/service-accounts/{account}/public-keys",
            "/v1/projects/alpha/service-accounts/robot/public-keys",
            Empty,
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        // For everybody, signed in or not.
        row(
            "GET",
            "/.well-known/openid-configuration",
            "/.well-known/openid-configuration",
            Empty,
            ALWAYS(200),
        ),
        row("GET", "/jwks.json", "/jwks.json", Empty, ALWAYS(200)),
        row(
            "GET",
            "/device",
            "/device?user_code=BCDF-GHJK",
            Empty,
            ALWAYS(200),
        ),
        // Forms of pages: these requests say no Origin, as no browser does.
        row(
            "POST",
            "/device",
            "/device",
            Form("user_code=x&token=x&decision=approve"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/sign-in",
            "/sign-in",
            Form("username=root&password=x&then=x"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/sign-out",
            "/sign-out",
            Form("request=x&token=x"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/consent",
            "/consent",
            Form("request=x&token=x&decision=agree"),
            ALWAYS(403),
        ),
        // For programs, which say who they are in their own way; a token of the cluster helps nobody here.
        row(
            "GET",
            "/.well-known/oauth-authorization-server",
            "/.well-known/oauth-authorization-server",
            Empty,
            ALWAYS(200),
        ),
        row(
            "GET",
            "/oauth2/authorize",
            "/oauth2/authorize?client_id=nobody",
            Empty,
            ALWAYS(400),
        ),
        row(
            "POST",
            "/oauth2/authorize",
            "/oauth2/authorize",
            Form("client_id=nobody"),
            ALWAYS(303),
        ),
        row("GET", "/oauth2/logout", "/oauth2/logout", Empty, ALWAYS(200)),
        row(
            "POST",
            "/oauth2/logout",
            "/oauth2/logout",
            Form("client_id=nobody"),
            ALWAYS(303),
        ),
        row("GET", "/oauth2/userinfo", "/oauth2/userinfo", Empty, ALWAYS(401)),
        row("POST", "/oauth2/userinfo", "/oauth2/userinfo", Empty, ALWAYS(401)),
        row(
            "POST",
            "/oauth2/introspect",
            "/oauth2/introspect",
            Form("token=x"),
            ALWAYS(401),
        ),
        row(
            "POST",
            "/oauth2/device_authorization",
            "/oauth2/device_authorization",
            Form("client_id=hearth-cli"),
            ALWAYS(200),
        ),
        row(
            "POST",
            "/oauth2/token",
            "/oauth2/token",
            Form("grant_type=password&username=root&password=x"),
            ALWAYS(400),
        ),
        row(
            "POST",
            "/oauth2/revoke",
            "/oauth2/revoke",
            Form("token=unknown"),
            ALWAYS(200),
        ),
        row(
            "POST",
            "/v1/bootstrap",
            "/v1/bootstrap",
            Json(
                r#"{"token":"canary-bootstrap-token-0123456789","username":"second","password":"correct horse battery"}"#,
            ),
            ALWAYS(412),
        ),
        row(
            "POST",
            "/v1/sessions",
            "/v1/sessions",
            Json(r#"{"username":"root","password":"canary correct horse"}"#),
            ALWAYS(200),
        ),
        // For everybody who is signed in.
        row("GET", "/v1/whoami", "/v1/whoami", Empty, EVERYONE),
        row("GET", "/v1/roles", "/v1/roles", Empty, EVERYONE),
        row("GET", "/v1/organisations", "/v1/organisations", Empty, EVERYONE),
        row("GET", "/v1/projects", "/v1/projects", Empty, EVERYONE),
        row(
            "POST",
            "/v1/whoami/password",
            "/v1/whoami/password",
            Json(r#"{"old_password":"canary correct horse","new_password":"short"}"#),
            [401, 401, 400, 400, 400, 400, 400, 412],
        ),
        // In the project `alpha`. A stranger gets what it gets for a project that does not exist.
        row(
            "GET",
            "/v1/projects/{project}",
            "/v1/projects/alpha",
            Empty,
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        row(
            "GET",
            accounts,
            "/v1/projects/alpha/service-accounts",
            Empty,
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        row(
            "POST",
            accounts,
            "/v1/projects/alpha/service-accounts",
            Json(r#"{"name":"made-by-%"}"#),
            [401, 401, 403, 403, 201, 404, 201, 404],
        ),
        row(
            "POST",
            secrets,
            "/v1/projects/alpha/service-accounts/robot/secrets",
            Empty,
            [401, 401, 403, 403, 201, 404, 201, 404],
        ),
        row(
            "PUT",
            "/v1/projects/{project}/service-accounts/{account}/public-keys",
            "/v1/projects/alpha/service-accounts/robot/public-keys",
            Json(PUBLIC_KEY),
            [401, 401, 403, 403, 204, 404, 204, 404],
        ),
        row(
            "DELETE",
            account,
            "/v1/projects/alpha/service-accounts/made-by-%",
            Empty,
            [401, 401, 403, 403, 204, 404, 204, 404],
        ),
        row(
            "GET",
            "/v1/bindings",
            "/v1/bindings?on=project/alpha",
            Empty,
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        row(
            "POST",
            "/v1/bindings",
            "/v1/bindings",
            Json(r#"{"subject":"user/extra-%","role":"viewer","on":"project/alpha"}"#),
            [401, 401, 403, 403, 201, 404, 201, 404],
        ),
        row(
            "DELETE",
            "/v1/bindings/{binding}",
            "/v1/bindings/%",
            Empty,
            [401, 401, 403, 403, 204, 404, 204, 404],
        ),
        row(
            "POST",
            "/v1/check",
            "/v1/check",
            Json(r#"{"action":"vmc.vm.create","on":"project/alpha"}"#),
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        // On the root.
        row(
            "POST",
            "/v1/organisations",
            "/v1/organisations",
            Json(r#"{"name":"org-%"}"#),
            [401, 401, 403, 403, 403, 403, 201, 403],
        ),
        // In the organisation, which members of its projects may see.
        row(
            "POST",
            "/v1/projects",
            "/v1/projects",
            Json(r#"{"name":"new-%"}"#),
            [401, 401, 403, 403, 403, 403, 201, 404],
        ),
        row(
            "GET",
            "/v1/users",
            "/v1/users",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "POST",
            "/v1/users",
            "/v1/users",
            Json(r#"{"name":"user-%","password":"correct horse battery"}"#),
            [401, 401, 403, 403, 403, 403, 201, 403],
        ),
        row(
            "GET",
            "/v1/users/{user}",
            "/v1/users/root",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "PATCH",
            "/v1/users/{user}",
            "/v1/users/extra-1",
            Json(r#"{"disabled":true}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/clients",
            "/v1/clients",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "POST",
            "/v1/clients",
            "/v1/clients",
            Json(r#"{"name":"client-%","redirect_uris":["https://wiki.example/cb"]}"#),
            [401, 401, 403, 403, 403, 403, 201, 403],
        ),
        row(
            "GET",
            "/v1/clients/{client}",
            "/v1/clients/client-6",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "PATCH",
            "/v1/clients/{client}",
            "/v1/clients/client-6",
            Json(r#"{"settings":{"first_party":true}}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "PATCH",
            "/v1/providers/{provider}",
            "/v1/providers/none",
            Json("{}"),
            [401, 401, 403, 403, 403, 403, 404, 403],
        ),
        row(
            "PUT",
            "/v1/applications/{application}",
            "/v1/applications/wiki",
            Json(r#"{"actions":["page.edit"]}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/applications",
            "/v1/applications",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/applications/{application}",
            "/v1/applications/wiki",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "DELETE",
            "/v1/applications/{application}",
            "/v1/applications/wiki",
            Empty,
            [401, 401, 403, 403, 403, 403, 204, 403],
        ),
        row(
            "POST",
            "/v1/clients/{client}/secrets",
            "/v1/clients/client-6/secrets",
            Json("{}"),
            [401, 401, 403, 403, 403, 403, 201, 403],
        ),
        row(
            "PUT",
            "/v1/clients/{client}/public-keys",
            "/v1/clients/client-6/public-keys",
            Json(PUBLIC_KEY),
            [401, 401, 403, 403, 403, 403, 204, 403],
        ),
        row(
            "DELETE",
            "/v1/clients/{client}",
            "/v1/clients/client-6",
            Empty,
            [401, 401, 403, 403, 403, 403, 204, 403],
        ),
        row(
            "GET",
            "/v1/whoami/sessions",
            "/v1/whoami/sessions",
            Empty,
            [401, 401, 200, 200, 200, 200, 200, 412],
        ),
        row(
            "DELETE",
            "/v1/whoami/sessions/{session}",
            "/v1/whoami/sessions/nothing",
            Empty,
            [401, 401, 404, 404, 404, 404, 404, 412],
        ),
        row(
            "GET",
            "/v1/users/{user}/sessions",
            "/v1/users/anna/sessions",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "DELETE",
            "/v1/users/{user}/sessions/{session}",
            "/v1/users/anna/sessions/nothing",
            Empty,
            [401, 401, 403, 403, 403, 403, 404, 403],
        ),
        row(
            "GET",
            "/v1/keys",
            "/v1/keys",
            Empty,
            [401, 401, 200, 200, 200, 200, 200, 412],
        ),
        row(
            "POST",
            "/v1/keys",
            "/v1/keys",
            Json(r#"{"name":"key-%"}"#),
            [401, 401, 201, 201, 201, 201, 201, 412],
        ),
        row(
            "DELETE",
            "/v1/keys/{key}",
            "/v1/keys/nothing",
            Empty,
            [401, 401, 404, 404, 404, 404, 404, 404],
        ),
        row("GET", "/account", "/account", Empty, ALWAYS(200)),
        row(
            "POST",
            "/account",
            "/account",
            Form("token=x&act=begin"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/second-factor",
            "/second-factor",
            Form("code=x&then=x"),
            ALWAYS(403),
        ),
        row(
            "POST",
            "/passkey",
            "/passkey",
            Form("then=x&id=x&user=x&client_data=x&device_data=x&signature=x"),
            ALWAYS(403),
        ),
        row(
            "DELETE",
            "/v1/users/{user}/factor",
            "/v1/users/extra-1/factor",
            Empty,
            [401, 401, 403, 403, 403, 403, 204, 403],
        ),
        row(
            "GET",
            "/v1/groups",
            "/v1/groups",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "PUT",
            "/v1/groups/{group}",
            "/v1/groups/group-%",
            Json(r#"{"members":["user/root"]}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "DELETE",
            "/v1/groups/{group}",
            "/v1/groups/group-6",
            Empty,
            [401, 401, 403, 403, 403, 403, 204, 403],
        ),
        row(
            "GET",
            "/v1/audit",
            "/v1/audit",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/audit/checkpoint",
            "/v1/audit/checkpoint",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/audit/records",
            "/v1/audit/records?from=0",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        // Folders: members of the organisation's projects see the organisation, a service sees nothing.
        row(
            "GET",
            folders,
            "/v1/organisations/default/folders",
            Empty,
            [401, 401, 200, 200, 200, 200, 200, 404],
        ),
        row(
            "POST",
            folders,
            "/v1/organisations/default/folders",
            Json(r#"{"name":"folder-%"}"#),
            [401, 401, 403, 403, 403, 403, 201, 404],
        ),
        row(
            "PATCH",
            folder,
            "/v1/organisations/default/folders/inner",
            Json(r#"{"parent":"outer"}"#),
            [401, 401, 404, 404, 404, 404, 200, 404],
        ),
        row(
            "DELETE",
            folder,
            "/v1/organisations/default/folders/folder-6",
            Empty,
            [401, 401, 404, 404, 404, 404, 204, 404],
        ),
        row(
            "PATCH",
            "/v1/projects/{project}",
            "/v1/projects/alpha",
            Json(r#"{"folder":"outer"}"#),
            [401, 401, 404, 404, 404, 404, 200, 404],
        ),
        // Roles, guard-rails, boundaries.
        row(
            "POST",
            "/v1/roles",
            "/v1/roles",
            Json(r#"{"name":"role-%","actions":["vmc.vm.get"]}"#),
            [401, 401, 403, 403, 403, 403, 201, 403],
        ),
        row(
            "PUT",
            "/v1/roles/{role}",
            "/v1/roles/made",
            Json(r#"{"actions":["vmc.vm.list"]}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "DELETE",
            "/v1/roles/{role}",
            "/v1/roles/role-6",
            Empty,
            [401, 401, 403, 403, 403, 403, 204, 404],
        ),
        row(
            "GET",
            "/v1/denies",
            "/v1/denies?on=project/alpha",
            Empty,
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        // Also the project's administrator may not: a guard-rail is ruled from above.
        row(
            "POST",
            "/v1/denies",
            "/v1/denies",
            Json(r#"{"on":"project/alpha","actions":["vmc.image.delete"]}"#),
            [401, 401, 403, 403, 403, 404, 201, 404],
        ),
        row(
            "DELETE",
            "/v1/denies/{deny}",
            "/v1/denies/%",
            Empty,
            [401, 401, 403, 403, 403, 404, 204, 404],
        ),
        row(
            "PUT",
            "/v1/boundaries",
            "/v1/boundaries",
            Json(
                r#"{"subject":"service-account/alpha/robot","limit":{"role":"viewer","on":"project/alpha"}}"#,
            ),
            [401, 401, 403, 403, 200, 404, 200, 404],
        ),
        row(
            "POST",
            "/v1/whoami/tokens",
            "/v1/whoami/tokens",
            Json(r#"{"role":"viewer","on":"root"}"#),
            [401, 401, 200, 200, 200, 200, 200, 412],
        ),
        // Questions.
        row(
            "POST",
            "/v1/search/who",
            "/v1/search/who",
            Json(r#"{"action":"vmc.vm.get","on":"project/alpha"}"#),
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        row(
            "POST",
            "/v1/search/what",
            "/v1/search/what",
            Json(r#"{"on":"project/alpha"}"#),
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        row(
            "POST",
            "/v1/search/where",
            "/v1/search/where",
            Json(r#"{"subject":"user/anna","action":"vmc.vm.get"}"#),
            [401, 401, 200, 200, 200, 200, 200, 404],
        ),
        row(
            "POST",
            "/v1/simulate",
            "/v1/simulate",
            Json(
                r#"{"changes":[{"change":"create_binding","subject":"user/anna","role":"viewer","on":"project/alpha"}]}"#,
            ),
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        // AuthZEN: what is not visible is denied, not an error.
        row(
            "GET",
            "/.well-known/authzen-configuration",
            "/.well-known/authzen-configuration",
            Empty,
            ALWAYS(200),
        ),
        row(
            "POST",
            "/access/v1/evaluation",
            "/access/v1/evaluation",
            Json(
                r#"{"subject":{"type":"user","id":"anna"},"action":{"name":"vmc.vm.get"},"resource":{"type":"project","id":"alpha"}}"#,
            ),
            EVERYONE,
        ),
        row(
            "POST",
            "/access/v1/evaluations",
            "/access/v1/evaluations",
            Json(
                r#"{"subject":{"type":"user","id":"anna"},"action":{"name":"vmc.vm.get"},"evaluations":[{"resource":{"type":"project","id":"alpha"}}]}"#,
            ),
            EVERYONE,
        ),
        row(
            "POST",
            "/access/v1/search/subject",
            "/access/v1/search/subject",
            Json(
                r#"{"subject":{"type":"user"},"action":{"name":"vmc.vm.get"},"resource":{"type":"project","id":"alpha"}}"#,
            ),
            EVERYONE,
        ),
        row(
            "POST",
            "/access/v1/search/resource",
            "/access/v1/search/resource",
            Json(
                r#"{"subject":{"type":"user","id":"anna"},"action":{"name":"vmc.vm.get"},"resource":{"type":"project"}}"#,
            ),
            EVERYONE,
        ),
        row(
            "POST",
            "/access/v1/search/action",
            "/access/v1/search/action",
            Json(r#"{"subject":{"type":"user","id":"anna"},"resource":{"type":"project","id":"alpha"}}"#),
            EVERYONE,
        ),
        row(
            "POST",
            "/v1/signing-keys",
            "/v1/signing-keys",
            Json("{}"),
            [401, 401, 403, 403, 403, 403, 204, 403],
        ),
        // Whom the cluster trusts.
        row(
            "GET",
            "/v1/authorities",
            "/v1/authorities",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "POST",
            "/v1/authorities",
            "/v1/authorities",
            Json(r#"{"step":"prepare"}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "POST",
            "/v1/authorities/holders",
            "/v1/authorities/holders",
            Json(r#"{"process":"one","issuer":"a","trusted":["a"]}"#),
            [401, 401, 403, 403, 403, 403, 403, 200],
        ),
        row(
            "GET",
            "/v1/key-rotation",
            "/v1/key-rotation",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 200],
        ),
        row(
            "POST",
            "/v1/key-rotation",
            "/v1/key-rotation",
            Json("{}"),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/feature-level",
            "/v1/feature-level",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 200],
        ),
        row(
            "POST",
            "/v1/feature-level/finalize",
            "/v1/feature-level/finalize",
            Json(r#"{"force":true}"#),
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "GET",
            "/v1/key-rotation/keyring",
            "/v1/key-rotation/keyring",
            Empty,
            [401, 401, 403, 403, 403, 403, 403, 403],
        ),
        row(
            "GET",
            "/federation/{provider}",
            "/federation/corp",
            Empty,
            ALWAYS(404),
        ),
        row(
            "GET",
            "/federation/{provider}/callback",
            "/federation/corp/callback",
            Empty,
            ALWAYS(404),
        ),
        row(
            "GET",
            "/v1/providers",
            "/v1/providers",
            Empty,
            [401, 401, 403, 403, 403, 403, 200, 403],
        ),
        row(
            "PUT",
            "/v1/providers/{provider}",
            "/v1/providers/corp",
            Json(r#"{"issuer":"http://plain.example"}"#),
            [401, 401, 403, 403, 403, 403, 400, 403],
        ),
        row(
            "DELETE",
            "/v1/providers/{provider}",
            "/v1/providers/corp",
            Empty,
            [401, 401, 403, 403, 403, 403, 404, 403],
        ),
        row(
            "POST",
            "/v1/links",
            "/v1/links",
            Json(
                r#"{"subject":"service-account/alpha/robot","provider":"vm","sub":"0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2%"}"#,
            ),
            [401, 401, 403, 403, 204, 404, 204, 404],
        ),
        row(
            "GET",
            "/v1/links",
            "/v1/links?subject=service-account/alpha/robot",
            Empty,
            [401, 401, 200, 200, 200, 404, 200, 404],
        ),
        row(
            "DELETE",
            "/v1/links",
            "/v1/links?subject=service-account/alpha/robot&provider=vm&sub=0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2%",
            Empty,
            [401, 401, 403, 403, 204, 404, 204, 404],
        ),
        row(
            "POST",
            "/v1/vm-tokens",
            "/v1/vm-tokens",
            Json(r#"{"vm":"1","name":"web","project":"alpha"}"#),
            [401, 401, 403, 403, 403, 403, 403, 200],
        ),
        // By certificate only.
        row(
            "POST",
            "/v1/certificates/renew",
            "/v1/certificates/renew",
            Json(r#"{"csr":"nonsense"}"#),
            [401, 401, 403, 403, 403, 403, 403, 400],
        ),
        row(
            "POST",
            "/v1/certificates/database",
            "/v1/certificates/database",
            Json(r#"{"database":"shop","project":"alpha","generation":1,"days":1,"csr":"nonsense"}"#),
            [401, 401, 403, 403, 400, 404, 400, 404],
        ),
        // Kindling alone.
        row(
            "POST",
            "/v1/certificates",
            "/v1/certificates",
            Json(r#"{"path":"service/aegis","machine":"node02-1","address":"10.0.0.2","csr":"nonsense"}"#),
            [401, 401, 403, 403, 403, 403, 403, 403],
        ),
    ]
}

/// One caller per column, and one binding per column to delete.
async fn cast(server: &Server, root: &str) -> (Vec<As>, Vec<String>, Vec<String>) {
    server.project(root, "alpha").await;
    server.project(root, "omega").await;
    let mut callers = vec![As::Nobody];
    callers.push(As::Token(expired(server, root).await));
    for (name, role, on) in [
        ("vera", "viewer", "project/alpha"),
        ("otto", "operator", "project/alpha"),
        ("anna", "admin", "project/alpha"),
        ("sten", "operator", "project/omega"),
    ] {
        let token = server.user(root, name).await;
        server.bind(root, &format!("user/{name}"), role, on).await;
        callers.push(As::Token(token));
    }
    callers.push(As::Token(root.to_owned()));
    callers.push(As::Certificate("service/plasmavmc"));
    let mut bindings = Vec::new();
    for column in 0..CALLERS.len() {
        server.user(root, &format!("extra-{column}")).await;
        server.user(root, &format!("bound-{column}")).await;
        bindings.push(
            server
                .bind(root, &format!("user/bound-{column}"), "viewer", "project/alpha")
                .await,
        );
    }
    let robot = server
        .post(
            "/v1/projects/alpha/service-accounts",
            Some(root),
            &json!({"name": "robot"}),
        )
        .await;
    assert_eq!(robot.status, 201, "{}", robot.text);
    for name in ["outer", "inner"] {
        let made = server
            .post(
                "/v1/organisations/default/folders",
                Some(root),
                &json!({"name": name}),
            )
            .await;
        assert_eq!(made.status, 201, "{}", made.text);
    }
    let role = json!({"name": "made", "actions": ["vmc.vm.get"]});
    assert_eq!(server.post("/v1/roles", Some(root), &role).await.status, 201);
    let admin = As::Token(root.to_owned());
    let members = r#"{"members":[]}"#.to_owned();
    let group = server
        .send("PUT", "/v1/groups/readers", &admin, "application/json", members)
        .await;
    assert_eq!(group.status, 200, "{}", group.text);
    let mut denies = Vec::new();
    for _ in 0..CALLERS.len() {
        let deny = json!({"on": "project/alpha", "actions": ["vmc.image.import"]});
        denies.push(server.post("/v1/denies", Some(root), &deny).await.str("/id"));
    }
    (callers, bindings, denies)
}

/// A token of an administrator, properly signed by the cluster's key, whose life is over.
async fn expired(server: &Server, root: &str) -> String {
    let id = server.get("/v1/whoami", root).await.str("/id");
    let hour_ago = SystemTime::now() - Duration::from_secs(3600);
    server
        .aegis
        .access_token_at(id.parse().unwrap(), 1, "test", hour_ago)
        .unwrap()
}

fn documented() -> BTreeSet<(String, String)> {
    let document: Value = serde_json::from_str(&iam_server::api::openapi()).unwrap();
    let paths = document["paths"].as_object().unwrap();
    paths
        .iter()
        .flat_map(|(path, methods)| {
            methods
                .as_object()
                .unwrap()
                .keys()
                .map(move |method| (method.to_uppercase(), path.clone()))
        })
        .collect()
}

#[test]
fn every_endpoint_has_its_row() {
    let rows: BTreeSet<(String, String)> = table()
        .iter()
        .map(|row| (row.method.to_owned(), row.path.to_owned()))
        .collect();
    assert_eq!(rows.len(), table().len(), "an endpoint stands twice in the table");
    let documented = documented();
    let missing: Vec<_> = documented.difference(&rows).collect();
    let gone: Vec<_> = rows.difference(&documented).collect();
    assert!(
        missing.is_empty(),
        "endpoints without a row of expected answers: {missing:?}"
    );
    assert!(gone.is_empty(), "rows without an endpoint: {gone:?}");
}

/// The requests of the table say no Origin: whatever form a page gets, it must refuse that.
#[test]
fn every_form_of_a_page_refuses_other_sites() {
    let document: Value = serde_json::from_str(&iam_server::api::openapi()).unwrap();
    let rows = table();
    let is_form =
        |row: &&Row| document["paths"][row.path]["post"]["tags"] == json!(["pages"]) && row.method == "POST";
    let forms: Vec<_> = rows.iter().filter(is_form).collect();
    assert!(forms.len() >= 6, "{}", forms.len());
    for form in forms {
        assert_eq!(form.expect, ALWAYS(403), "{}", form.path);
    }
}

#[tokio::test]
async fn every_endpoint_answers_every_caller_as_expected() {
    let (server, root) = bootstrapped().await;
    let (callers, bindings, denies) = cast(&server, &root).await;
    let mut wrong = Vec::new();
    for row in table() {
        for (column, caller) in callers.iter().enumerate() {
            let fill = |text: &str| match row.path {
                "/v1/bindings/{binding}" => text.replace('%', &bindings[column]),
                "/v1/denies/{deny}" => text.replace('%', &denies[column]),
                _ => text.replace('%', &column.to_string()),
            };
            let (content, body) = match row.body {
                Empty => ("", String::new()),
                Json(text) => ("application/json", fill(text)),
                Form(text) => ("application/x-www-form-urlencoded", fill(text)),
            };
            let answer = server
                .send(row.method, &fill(row.url), caller, content, body)
                .await;
            let expected = row.expect[column];
            if answer.status != expected {
                let name = CALLERS[column];
                wrong.push(format!(
                    "{} {} as {name}: {} instead of {expected}: {}",
                    row.method, row.url, answer.status, answer.text
                ));
            }
            if answer.status == 401 && row.path.starts_with("/v1/") {
                assert!(
                    answer.headers.contains_key("www-authenticate"),
                    "{} {}",
                    row.method,
                    row.path
                );
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// What a stranger sees of a place is what it sees of a place that does not exist.
#[tokio::test]
async fn invisible_and_missing_look_the_same() {
    let (server, root) = bootstrapped().await;
    let (callers, ..) = cast(&server, &root).await;
    let stranger = &callers[5];
    for (method, url, body) in [
        ("GET", "/v1/projects/alpha", Value::Null),
        ("GET", "/v1/projects/alpha/service-accounts", Value::Null),
        (
            "POST",
            "/v1/projects/alpha/service-accounts",
            json!({"name": "x"}),
        ),
        (
            "POST",
            "/v1/projects/alpha/service-accounts/robot/secrets",
            Value::Null,
        ),
        ("DELETE", "/v1/projects/alpha/service-accounts/robot", Value::Null),
        ("GET", "/v1/bindings?on=project/alpha", Value::Null),
        (
            "POST",
            "/v1/bindings",
            json!({"subject": "user/sten", "role": "viewer", "on": "project/alpha"}),
        ),
        (
            "POST",
            "/v1/check",
            json!({"action": "vmc.vm.get", "on": "project/alpha"}),
        ),
        (
            "POST",
            "/v1/check",
            json!({"subject": "user/vera", "action": "vmc.vm.get", "on": "project/alpha"}),
        ),
    ] {
        let (content, text) = if body.is_null() {
            ("", String::new())
        } else {
            ("application/json", body.to_string())
        };
        let real = server.send(method, url, stranger, content, text.clone()).await;
        let (url, text) = (url.replace("alpha", "nope"), text.replace("alpha", "nope"));
        let none = server.send(method, &url, stranger, content, text).await;
        assert_eq!(real.status, 404, "{method} {url}");
        assert_eq!(real.text.replace("alpha", "nope"), none.text, "{method} {url}");
    }
}

#[tokio::test]
async fn addresses_and_methods_that_are_not_there_are_our_errors() {
    let (server, root) = bootstrapped().await;
    let root = As::Token(root);
    for (method, path, status) in [
        ("GET", "/v1/nothing", 404),
        ("PUT", "/v1/users", 405),
        ("GET", "/", 404),
    ] {
        let answer = server.send(method, path, &root, "", String::new()).await;
        assert_eq!(answer.status, status, "{method} {path}");
        assert!(answer.json()["error"]["message"].is_string());
    }
    for body in [
        "",
        "{",
        "[]",
        r#"{"name":"UPPER","password":"x"}"#,
        r#"{"name":"a","password":"x","admin":true}"#,
    ] {
        let answer = server
            .send("POST", "/v1/users", &root, "application/json", body.to_owned())
            .await;
        assert_eq!(answer.status, 400, "{body}: {}", answer.text);
    }
    let long = format!(r#"{{"name":"a","password":"{}"}}"#, "x".repeat(100_000));
    let answer = server
        .send("POST", "/v1/users", &root, "application/json", long)
        .await;
    assert_eq!(answer.status, 413, "{}", answer.text);
}

#[tokio::test]
async fn lists_take_both_spellings_of_the_page_token_and_times_come_in_rfc_3339() {
    let (server, root) = bootstrapped().await;
    for path in ["/v1/roles", "/v1/audit"] {
        let all = server.get(path, &root).await.json();
        let first = server.get(&format!("{path}?limit=1"), &root).await;
        let token = first.str("/next_page_token");
        assert_eq!(first.str("/next_page"), token);
        for name in ["page", "page_token"] {
            let second = server.get(&format!("{path}?limit=1&{name}={token}"), &root).await;
            assert_eq!(second.json()["items"], json!([all["items"][1]]), "{path} {name}");
        }
        for bad in ["limit=0", "limit=1001", "page=zz", "sort=name"] {
            assert_eq!(
                server.get(&format!("{path}?{bad}"), &root).await.status,
                400,
                "{path}?{bad}"
            );
        }
    }
    let record = &server.get("/v1/audit", &root).await.json()["items"][0];
    let time = Duration::from_millis(record["time_ms"].as_u64().unwrap());
    assert_eq!(record["time"], hearth_service::clock::rfc3339(time).unwrap());
}
