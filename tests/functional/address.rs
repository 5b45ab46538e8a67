//! A laptop and an OIDC client know only the cluster's name, and keep working when the first machine dies.
//!
//! Covers: hearth-proxy, iam-app, iam-server, hearth-node, hearth-service, hearth::context, hearth::session

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::machines::{Machine, Machines, wait_for_failover};
use hearth_tests::{Cmd, Output, Requirement, wait};
use serde_json::{Value, json};

use super::machines::create_join_token;

const NAME: &str = "cloud.example.com";
const URL: &str = "https://cloud.example.com:8440";
/// Debian's interpreter, which can import the packaged authlib.
const PYTHON: &str = "/usr/bin/python3";

#[test]
fn clients_outlive_the_first_machine_through_the_cluster_name() -> Result<()> {
    let needs = [
        Requirement::Program("openssl", "openssl"),
        Requirement::Program("curl", "curl"),
    ];
    if Cmd::new(PYTHON)
        .arg("-c")
        .arg("import authlib, requests")
        .ok()
        .is_err()
    {
        test_env::skip("authlib is not installed (apt install python3-authlib python3-requests)");
        return Ok(());
    }
    Machines::scenario(4, &needs, |machines| {
        let nodes = [machines.get(1)?, machines.get(2)?, machines.get(3)?];
        let laptop = Laptop::new(machines, &nodes)?;
        start_cluster(machines.path(), &nodes).context("a cluster with a public certificate")?;
        let password = nodes[0].password()?;
        sign_in(&laptop, nodes[0], &password).context("signing in")?;
        check_idempotency_keys(&laptop).context("idempotency keys")?;
        let secret = create_oauth_client(&laptop)?;

        // The OIDC client gets a refresh token now, and must be able to use it after the first machine has
        // died.
        let mut oidc_input = json!({"issuer": URL, "secret": secret, "password": password});
        let first_sign_in = laptop.run_oidc_client(&oidc_input)?;
        oidc_input["refresh_token"] = first_sign_in["refresh_token"].clone();

        nodes[0].cut_power(machines)?;
        wait::until_ok("the remaining nodes have a quorum", 90, || {
            laptop.curl("/readyz").map(drop)
        })?;
        wait_for_failover(|args| laptop.hearth(args))?;
        laptop.run_ok("project create after")?;
        // One command for each service behind the cluster's name.
        for command in [
            "project list",
            "vm list",
            "dns key list",
            "db list",
            "node token create",
        ] {
            laptop.run_ok(command)?;
        }
        let result = laptop.run_oidc_client(&oidc_input).context("the OIDC client")?;
        ensure!(result["user"] == "admin", "{result}");
        ensure!(result["refreshed"] == true, "{result}");

        // Even if DNS returns only the dead node, the CLI fails over to the node addresses that it has
        // learned. `sign_in` has created both contexts.
        laptop.resolve_to(&nodes[..1])?;
        for context in ["name", "old"] {
            let projects = laptop.run_ok(&format!("--context {context} project list"))?;
            projects.expect_text(&["after", "is unavailable; using https://10.90.0."])?;
            laptop
                .run_ok(&format!("--context {context} dns key list"))?
                .expect_text(&["tsig"])?;
        }
        Ok(())
    })
}

/// Starts three control-plane nodes that serve a certificate for [`NAME`]. Its CA, `trust.pem`, stands in for
/// a public CA.
fn start_cluster(directory: &Path, nodes: &[&Machine; 3]) -> Result<()> {
    let openssl = |args: &str| Cmd::new("openssl").dir(directory).words(args).ok();
    openssl(
        "req -x509 -newkey rsa:2048 -noenc -keyout trust.key -out trust.pem -subj /CN=public-ca -addext keyUsage=keyCertSign",
    )?;
    openssl(&format!(
        "req -x509 -newkey rsa:2048 -noenc -keyout public.key -out public.pem -subj /CN={NAME} -CA trust.pem -CAkey trust.key \
         -addext subjectAltName=DNS:{NAME} -addext basicConstraints=CA:FALSE"
    ))?;

    let [first, others @ ..] = nodes;
    let address = &first.address;
    first
        .hearth(&format!(
            "up --only control-plane --address {address} --public-name {NAME}"
        ))
        .ok()?;
    for node in others {
        let token = create_join_token(first, "--roles control-plane")?;
        node.hearth(&format!("join {address} --token {token}")).ok()?;
    }

    let path = directory.display();
    for node in nodes {
        let settings = format!("public.certificate {path}/public.pem public.key {path}/public.key");
        node.hearth(&format!("config set {settings} --restart")).ok()?;
    }
    wait::until_ok("all three members vote", 60, || {
        let members = first.hearth("-o json chainfire member list").ok()?.json()?;
        let members = members.as_array().context("no members")?;
        ensure!(members.len() == 3, "{members:?}");
        ensure!(
            members.iter().all(|member| member["learner"] == false),
            "{members:?}"
        );
        Ok(())
    })
}

/// Creates two CLI contexts. `name` uses only the cluster's name. `old` connects directly to the identity
/// service on the first node (port 8443), and therefore needs the cluster's own CA.
fn sign_in(laptop: &Laptop, first: &Machine, password: &str) -> Result<()> {
    let login = |args: &str| {
        let command = laptop.hearth(&format!("login --username admin --password-stdin {args}"));
        command.stdin(password)
    };
    login(&format!("--context name --url {URL}")).ok()?;
    let old_context_args = format!("--context old --url https://{}:8443", first.address);
    login(&old_context_args)
        .expect_failure()?
        .expect_text(&["not from a trusted CA", "--ca"])?;
    login(&format!(
        "{old_context_args} --ca {}",
        first.data().join("pki/ca.crt").display()
    ))
    .ok()?;

    // The cluster's name serves one OpenAPI document, merged from those of all services.
    let paths = &laptop.curl("/openapi.json")?.json()?["paths"];
    for path in [
        "/v1/whoami",
        "/v1/nodes",
        "/v1/zones",
        "/v1/databases",
        "/v1/machines",
    ] {
        ensure!(paths[path].is_object(), "the merged document lacks {path}");
    }
    Ok(())
}

/// Runs each command twice. Without its idempotency key, the second run would fail.
fn check_idempotency_keys(laptop: &Laptop) -> Result<()> {
    let commands = [
        "project create before",
        "dns key create tsig",
        "network create lan --subnet 10.5.0.0/24",
    ];
    for (index, command) in commands.iter().enumerate() {
        for _ in 0..2 {
            laptop.run_ok(&format!("--idempotency-key key-{index} {command}"))?;
        }
    }
    Ok(())
}

/// Creates the OAuth client `wiki` and returns its secret.
fn create_oauth_client(laptop: &Laptop) -> Result<Value> {
    let client = laptop.run_ok("-o json iam client create wiki --redirect-uri https://wiki.example/cb")?;
    Ok(client.json()?["client_secret"].clone())
}

/// A machine outside the cluster that trusts only the public CA.
struct Laptop<'a> {
    machine: &'a Machine,
    /// The file that is mounted over the laptop's `/etc/hosts`.
    hosts: PathBuf,
    /// The public CA's certificate.
    trust: PathBuf,
}

impl<'a> Laptop<'a> {
    fn new(machines: &'a Machines, nodes: &[&Machine]) -> Result<Self> {
        let laptop = Self {
            machine: machines.get(4)?,
            hosts: machines.path().join("hosts"),
            trust: machines.path().join("trust.pem"),
        };
        laptop.resolve_to(nodes)?;
        let mount = laptop.machine.run("mount").arg("--bind");
        mount.arg(&laptop.hosts).arg("/etc/hosts").ok()?;
        Ok(laptop)
    }

    /// Makes the cluster's name resolve to exactly these nodes.
    fn resolve_to(&self, nodes: &[&Machine]) -> Result<()> {
        let lines: Vec<String> = nodes
            .iter()
            .map(|node| format!("{} {NAME}\n", node.address))
            .collect();
        Ok(fs::write(&self.hosts, lines.concat())?)
    }

    fn hearth(&self, args: &str) -> Cmd {
        self.machine.hearth(args).env("SSL_CERT_FILE", &self.trust)
    }

    fn run_ok(&self, args: &str) -> Result<Output> {
        self.hearth(args).ok()
    }

    fn curl(&self, path: &str) -> Result<Output> {
        let curl = self
            .machine
            .run("curl")
            .words("--silent --fail-with-body --noproxy * --cacert");
        curl.arg(&self.trust).arg(format!("{URL}{path}")).ok()
    }

    /// Runs `oidc_client.py`, which signs in through OIDC. It also redeems the `refresh_token` of `input`, if
    /// there is one.
    fn run_oidc_client(&self, input: &Value) -> Result<Value> {
        let python = self
            .machine
            .run(PYTHON)
            .arg("-c")
            .arg(include_str!("oidc_client.py"));
        let python = python.env("REQUESTS_CA_BUNDLE", &self.trust).env("no_proxy", "*");
        python.stdin(input.to_string()).ok()?.json()
    }
}
