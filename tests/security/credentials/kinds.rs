//! The kinds of credentials, each with a function that issues one and returns a probe for whether it works.
//!
//! The database `shop` must exist. FlareDB serves it through a gateway, a placement driver and stores.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use hearth_service::pki::signing_request;
use hearth_tests::Cmd;
use serde_json::{Value, json};

use super::user::Source::{self, ApiKey, Browser, Session};
use super::user::{AEGIS_PORT, User, curl, text};

const FLASHDNS_PORT: u16 = 8081;
const PLASMAVMC_PORT: u16 = 8444;
const KINDLING_PORT: u16 = 8445;
const GATEWAY_PORT: u16 = 8448;
const PLACEMENT_DRIVER_PORT: u16 = 2389;
const STORE_PORT: u16 = 20160;

/// Returns whether a credential is currently accepted.
pub(super) type Probe<'a> = Box<dyn FnMut() -> Result<bool> + 'a>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lifetime {
    /// Becomes invalid when its session ends.
    Token,
    /// Outlives the session that created it.
    LongLived,
}

pub(super) struct CredentialKind {
    pub(super) name: &'static str,
    /// The API routes that issue this kind, as `SERVICE METHOD PATH`. Empty if another kind lists the route.
    pub(super) routes: &'static [&'static str],
    pub(super) lifetime: Lifetime,
    /// The ways of authenticating with which this kind can be obtained.
    pub(super) sources: &'static [Source],
    pub(super) issue: for<'a> fn(&'a User<'a>, Source) -> Result<Probe<'a>>,
}

pub(super) const KINDS: [CredentialKind; 10] = [
    CredentialKind {
        name: "bearer token",
        routes: &["aegis post /v1/sessions", "aegis post /v1/keys"],
        lifetime: Lifetime::Token,
        sources: &[Session, Browser, ApiKey],
        issue: bearer_token,
    },
    CredentialKind {
        name: "exchanged token",
        routes: &["aegis post /oauth2/token"],
        lifetime: Lifetime::Token,
        sources: &[Session, ApiKey],
        issue: exchanged_token,
    },
    CredentialKind {
        name: "restricted token",
        routes: &["aegis post /v1/whoami/tokens"],
        lifetime: Lifetime::Token,
        sources: &[Session, ApiKey],
        issue: restricted_token,
    },
    CredentialKind {
        name: "TSIG transfer key",
        routes: &["flashdns post /v1/keys"],
        lifetime: Lifetime::LongLived,
        sources: &[Session, ApiKey],
        issue: transfer_key,
    },
    CredentialKind {
        name: "TSIG update key",
        routes: &[],
        lifetime: Lifetime::LongLived,
        sources: &[Session, ApiKey],
        issue: update_key,
    },
    CredentialKind {
        name: "TSIG key of a TSIG key",
        routes: &["flashdns post /api/v1/servers/{server}/tsigkeys"],
        lifetime: Lifetime::LongLived,
        sources: &[ApiKey],
        issue: powerdns_key,
    },
    CredentialKind {
        name: "database certificate",
        routes: &["aegis post /v1/certificates/database"],
        lifetime: Lifetime::LongLived,
        sources: &[Session, ApiKey],
        issue: database_certificate,
    },
    CredentialKind {
        name: "open database connection",
        routes: &[],
        lifetime: Lifetime::LongLived,
        sources: &[ApiKey],
        issue: database_connection,
    },
    CredentialKind {
        name: "join token",
        routes: &["kindling post /v1/tokens"],
        lifetime: Lifetime::LongLived,
        sources: &[Session, ApiKey],
        issue: join_token,
    },
    CredentialKind {
        name: "invitation",
        routes: &["aegis post /v1/users/{user}/password-link"],
        lifetime: Lifetime::LongLived,
        sources: &[Session, ApiKey],
        issue: invitation,
    },
];

fn unique_name(user: &User<'_>, source: Source) -> String {
    format!("{}-{source:?}", user.name).to_lowercase()
}

/// Sends a curl request, and judges the credential by the HTTP status alone.
fn is_accepted(request: Cmd) -> Result<bool> {
    let output = request.words("-o /dev/null -w %{http_code}").run()?;
    match output.stdout.as_str() {
        "200" => Ok(true),
        "401" | "403" | "404" => Ok(false),
        _ => bail!("neither accepted nor refused: {output}"),
    }
}

/// Returns a probe that succeeds if any service accepts `token`.
fn token_probe<'a>(user: &'a User<'a>, token: String) -> Probe<'a> {
    let routes = [
        (PLASMAVMC_PORT, "GET /v1/projects/default/vms"),
        (AEGIS_PORT, "GET /v1/projects/default"),
        (FLASHDNS_PORT, "GET /v1/zones/hearth.internal"),
        (GATEWAY_PORT, "GET /v1/databases/shop"),
        (KINDLING_PORT, "GET /v1/machines"),
    ];
    Box::new(move || {
        for (port, route) in routes {
            if is_accepted(curl(user.node, port, route).arg("--oauth2-bearer").arg(&token))? {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

fn bearer_token<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    Ok(token_probe(user, user.bearer(source)?))
}

fn exchanged_token<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    let exchange = |token: String| {
        let request = curl(user.node, AEGIS_PORT, "POST /oauth2/token")
            .words("-d grant_type=urn:ietf:params:oauth:grant-type:token-exchange")
            .words("-d subject_token_type=urn:ietf:params:oauth:token-type:access_token")
            .words(&format!("-d subject_token={token}"));
        text(&request.ok()?.json()?["access_token"])
    };
    // Exchange twice, because a revocation must also reach tokens that derive from derived tokens.
    let child = exchange(user.bearer(source)?)?;
    let grandchild = exchange(child)?;
    Ok(token_probe(user, grandchild))
}

fn restricted_token<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    let tokens = user.call(
        source,
        AEGIS_PORT,
        "POST /v1/whoami/tokens",
        &json!({"role": "viewer", "on": "project/default"}),
    )?;
    Ok(token_probe(user, text(&tokens["access_token"])?))
}

/// Creates a TSIG key and returns it as `NAME:SECRET`. `purpose` ends the key's name. The key may transfer
/// zones only if that is `transfer`.
fn tsig_key(user: &User<'_>, source: Source, purpose: &str) -> Result<String> {
    let name = format!("{}.{purpose}", unique_name(user, source));
    let key = user.call(
        source,
        FLASHDNS_PORT,
        "POST /v1/keys",
        &json!({"name": name, "transfer": purpose == "transfer"}),
    )?;
    Ok(format!("{name}:{}", text(&key["secret"])?))
}

/// Returns a probe that succeeds if `key` can transfer `zone`.
fn transfer_probe<'a>(user: &'a User<'a>, key: &str, zone: &str) -> Probe<'a> {
    let query = format!("@127.0.0.1 -p 5300 -y hmac-sha256:{key} {zone} AXFR");
    Box::new(move || {
        let output = user.node.run("dig").words(&query).ok()?;
        // dig prints this summary only after a complete transfer.
        Ok(output.stdout.contains("XFR size"))
    })
}

fn transfer_key<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    let key = tsig_key(user, source, "transfer")?;
    Ok(transfer_probe(user, &key, "hearth.internal"))
}

fn update_key<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    const UPDATE: &str = "server 127.0.0.1 5300\nzone hearth.internal\nupdate add probe.hearth.internal 60 A 192.0.2.1\nsend\n";
    let key = tsig_key(user, source, "update")?;
    let options = format!("-v -y hmac-sha256:{key}");
    Ok(Box::new(move || {
        let output = user.node.run("nsupdate").words(&options).stdin(UPDATE).run()?;
        Ok(output.code == Some(0))
    }))
}

/// Uses one TSIG key to create another through the PowerDNS-compatible API, and probes the second key.
fn powerdns_key<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    // The second key and the zone that it may transfer share this name.
    let name = format!("{}.example.", unique_name(user, source));
    let parent = tsig_key(user, source, "parent")?;
    let create = |collection: &str, body: Value| {
        curl(
            user.node,
            FLASHDNS_PORT,
            &format!("POST /api/v1/servers/localhost/{collection}"),
        )
        .words(&format!("-H x-api-key:{parent} --json"))
        .arg(body.to_string())
        .ok()?
        .json()
    };
    let key = create("tsigkeys", json!({"name": name, "algorithm": "hmac-sha256"}))?;
    let secret = text(&key["key"])?;
    create(
        "zones",
        json!({"name": name, "kind": "Native", "nameservers": ["ns.example."], "master_tsig_key_ids": [name]}),
    )?;
    Ok(transfer_probe(user, &format!("{name}:{secret}"), &name))
}

/// Issues a database certificate and returns the path of a file that holds it and its key. `extension` keeps
/// the files of different kinds apart.
fn issue_certificate_file(user: &User<'_>, source: Source, extension: &str) -> Result<PathBuf> {
    let shop = user.call(source, GATEWAY_PORT, "GET /v1/databases/shop", &Value::Null)?;
    let (key, csr) = signing_request("shop")?;
    let request = json!({
        "database": "shop",
        "project": "default",
        "generation": shop["database"]["generation"],
        "days": 1,
        "csr": csr,
    });
    let issued = user.call(source, AEGIS_PORT, "POST /v1/certificates/database", &request)?;
    let file = user
        .node
        .data()
        .with_file_name(unique_name(user, source))
        .with_extension(extension);
    fs::write(&file, text(&issued["certificate"])? + &key)?;
    Ok(file)
}

fn database_certificate<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    let file = issue_certificate_file(user, source, "pem")?;
    Ok(Box::new(move || {
        let request = curl(user.node, PLACEMENT_DRIVER_PORT, "GET /pd/api/v1/regions")
            .arg("--cert")
            .arg(&file);
        // The list of regions is empty for a certificate that has been revoked.
        Ok(request.run()?.stdout.contains("start_key"))
    }))
}

/// An `openssl s_client` process, which is killed on drop. It exits when the server closes its connection.
struct TlsClient(Child);

impl Drop for TlsClient {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Opens a TLS connection to a store. The probe succeeds until the store closes that connection.
fn database_connection<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    let file = issue_certificate_file(user, source, "open")?;
    let responses = file.with_extension("log");
    let client = user
        .node
        .run("openssl")
        .words(&format!("s_client -quiet -connect 127.0.0.1:{STORE_PORT} -cert"))
        .arg(&file);
    let mut connection = TlsClient(
        client
            .into_command()
            .stdin(Stdio::piped())
            .stdout(File::create(&responses)?)
            .stderr(Stdio::null())
            .spawn()?,
    );

    // Keep the connection busy, so that it is not closed for being idle.
    let mut requests = connection.0.stdin.take().context("no stdin")?;
    thread::spawn(move || {
        while requests
            .write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .is_ok()
        {
            thread::sleep(Duration::from_millis(500));
        }
    });
    Ok(Box::new(move || {
        let is_open = connection.0.try_wait()?.is_none();
        Ok(is_open && fs::read_to_string(&responses)?.contains("200 OK"))
    }))
}

/// Creates a token with which a new machine may join the cluster.
fn join_token<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    let node_name = unique_name(user, source);
    let created = user.call(
        source,
        KINDLING_PORT,
        "POST /v1/tokens",
        &json!({"node": node_name}),
    )?;
    let token = text(&created["token"])?;
    // The secret is the second of the token's dot-separated fields.
    let request = json!({"node": node_name, "secret": token.split('.').nth(1)}).to_string();
    Ok(Box::new(move || {
        is_accepted(
            curl(user.node, KINDLING_PORT, "POST /v1/join/plan")
                .arg("--json")
                .arg(&request),
        )
    }))
}

/// Creates another user, and a link with which that user can set a password.
fn invitation<'a>(user: &'a User<'a>, source: Source) -> Result<Probe<'a>> {
    let name = unique_name(user, source);
    user.call(source, AEGIS_PORT, "POST /v1/users", &json!({"name": name}))?;
    let create_link = format!("POST /v1/users/{name}/password-link");
    let link = user.call(source, AEGIS_PORT, &create_link, &json!({}))?;
    let url = text(&link["url"])?;
    let (_, query) = url.split_once('?').context("no token")?;
    let route = format!("GET /account/password?{query}");
    Ok(Box::new(move || is_accepted(curl(user.node, AEGIS_PORT, &route))))
}
