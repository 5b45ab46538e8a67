//! Runs a validator, a client generator and a fuzzer against the served OpenAPI documents.
//!
//! Covers: hearth-api, hearth-proxy, plasmavmc-server::http

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Output, Platform, root};

const URL: &str = "https://127.0.0.1:8440";
/// The checks that the fuzzer, Schemathesis, applies to each response.
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
    response_headers_conformance,response_schema_conformance";

#[test]
fn third_party_tools_validate_and_generate_from_the_served_document() -> Result<()> {
    scenario(|fixture| {
        fixture.validate().context("validating")?;
        fixture.use_generated_client().context("using a generated client")
    })
}

#[test]
fn schemathesis_fuzzes_the_served_document() -> Result<()> {
    fuzz_scenario(|fixture| {
        // This leaves a VM and an image for the fuzzer to find.
        fixture
            .use_generated_client()
            .context("using a generated client")?;
        // Use an API key, because the run takes longer than an access token is valid.
        let header = format!(
            "Authorization: Bearer {}",
            fixture.platform.create_key("iam key create fuzzer")?
        );
        // `/api` is the PowerDNS API, which has its own test.
        fixture.fuzz("--exclude-path-regex ^/api(/|$)", &header)?;
        fixture
            .get("/v1/users", &header)?
            .expect_text(&["admin"])
            .map(drop)
    })
}

#[test]
fn schemathesis_fuzzes_the_operations_that_refuse_api_keys() -> Result<()> {
    fuzz_scenario(|fixture| {
        let header = format!("Authorization: Bearer {}", fixture.token);
        fixture.fuzz("--include-path-regex ^/v1/whoami|^/v1/users/.*/sessions", &header)?;
        fixture
            .get("/v1/whoami", &header)?
            .expect_text(&["admin"])
            .map(drop)
    })
}

#[test]
fn schemathesis_fuzzes_the_powerdns_api() -> Result<()> {
    fuzz_scenario(|fixture| {
        // `schemathesis.toml` directs deletions at `deleted.test`, and all other requests at `example.test`.
        for zone in ["example.test", "deleted.test"] {
            fixture.platform.json(&format!(
                "dns zone create {zone} --nameservers ns1.example.invalid"
            ))?;
        }
        let header = format!(
            "X-API-Key: fuzzer:{}",
            fixture.platform.create_key("dns key create fuzzer")?
        );
        fixture.fuzz("--include-path-regex ^/api(/|$)", &header)?;
        let zones = fixture.get("/api/v1/servers/localhost/zones", &header)?;
        zones.expect_text(&["example.test."])?;
        ensure!(
            !zones.stdout.contains("deleted.test."),
            "the fuzzer did not reach its zones: {zones}"
        );
        Ok(())
    })
}

/// Runs a fuzzing scenario, in `--full` only. Each scenario must end with its own authenticated request: if
/// the credential had stopped working, the fuzzer would see only 401 and pass.
fn fuzz_scenario(steps: impl FnOnce(&OpenApiFixture<'_>) -> Result<()>) -> Result<()> {
    if test_env::requires_full("fuzzing the API") {
        return Ok(());
    }
    scenario(steps)
}

fn scenario(steps: impl FnOnce(&OpenApiFixture<'_>) -> Result<()>) -> Result<()> {
    let Some(tools) = find_tools_dir() else {
        test_env::skip("schemathesis is not on PATH; ./test installs it");
        return Ok(());
    };
    Platform::light_scenario(&[], |platform| {
        // The provisioning service, Kindling, runs and serves its API only if the node has an address.
        Cmd::new("ip").words("address add 10.90.0.1/24 dev lo").ok()?;
        platform.up("--nodes 1 --no-first-vm --address 10.90.0.1")?;
        let fixture = OpenApiFixture {
            platform,
            tools,
            token: platform.access_token()?,
        };
        fixture
            .curl("/openapi.json")
            .words("--output")
            .arg(fixture.document())
            .ok()?;
        steps(&fixture)
    })
}

/// Returns the `bin` directory of the Python environment that scripts/tools.sh creates.
fn find_tools_dir() -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let program = std::env::split_paths(&path)
        .find_map(|directory| directory.join("schemathesis").canonicalize().ok())?;
    program.parent().map(Path::to_owned)
}

struct OpenApiFixture<'a> {
    platform: &'a Platform,
    /// The directory of the Python tools.
    tools: PathBuf,
    /// The administrator's access token.
    token: String,
}

impl OpenApiFixture<'_> {
    fn tool(&self, name: &str) -> Cmd {
        Cmd::new(self.tools.join(name))
            .dir(self.platform.sandbox().path())
            .timeout_s(test_env::size(540, 7200))
    }

    fn document(&self) -> PathBuf {
        self.platform.sandbox().path().join("openapi.json")
    }

    fn ca(&self) -> PathBuf {
        self.platform.data().join("pki/ca.crt")
    }

    fn curl(&self, path: &str) -> Cmd {
        Cmd::new("curl")
            .words("--silent --show-error --fail --cacert")
            .arg(self.ca())
            .arg(format!("{URL}{path}"))
    }

    fn get(&self, path: &str, header: &str) -> Result<Output> {
        self.curl(path).arg("--header").arg(header).ok()
    }

    /// Checks that the served document, which merges those of all services, is valid and contains every path
    /// of the committed documents. `./test --full` also validates each committed document.
    fn validate(&self) -> Result<()> {
        let merged: serde_json::Value = serde_json::from_slice(&fs::read(self.document())?)?;
        let mut validator = self.tool("openapi-spec-validator").arg("openapi.json");
        for service in api_baseline::openapi::services(&root().join("openapi"))? {
            let file = root().join(format!("openapi/{service}.json"));
            let committed: serde_json::Value = serde_json::from_slice(&fs::read(&file)?)?;
            for path in committed["paths"].as_object().context("no paths")?.keys() {
                // If two services have the same path, one of them is served under its service prefix.
                let served = [path.clone(), format!("/services/{service}{path}")];
                ensure!(
                    served.iter().any(|path| merged["paths"].get(path).is_some()),
                    "{service}'s `{path}` is not served"
                );
            }
            if test_env::is_full() {
                validator = validator.arg(file);
            }
        }
        validator.ok().map(drop)
    }

    /// Generates a Python client, and lets it create the VM `generated`. Leaves that VM stopped.
    fn use_generated_client(&self) -> Result<()> {
        // Disable the post hooks, because formatting the generated code takes longer than everything else.
        fs::write(
            self.platform.sandbox().path().join("generator.yaml"),
            "post_hooks: []\ncontent_type_overrides: {text/dns: application/octet-stream}\n",
        )?;
        self.tool("openapi-python-client")
            .words("generate --path openapi.json --config generator.yaml --meta none --output-path hearth_client")
            .arg("--fail-on-warning")
            .ok()?;

        let output = self
            .tool("python")
            .arg(root().join("tests/compat/openapi/create_vm.py"))
            .arg(URL)
            .arg(self.ca())
            .arg(self.platform.image())
            .env("PYTHONPATH", self.platform.sandbox().path())
            .env("TOKEN", &self.token)
            .ok()?;
        self.platform.wait_until_settled("generated", "running", 120)?;
        let vm = self.platform.vm("generated")?;
        output.expect_text(&[vm["id"].as_str().context("no id")?])?;
        self.platform
            .hearth("vm stop generated --force --wait")
            .ok()
            .map(drop)
    }

    /// Fuzzes the operations that the Schemathesis arguments in `selection` choose. `header` authenticates
    /// the requests.
    fn fuzz(&self, selection: &str, header: &str) -> Result<()> {
        let output = self
            .tool("schemathesis")
            .arg("--config-file")
            .arg(root().join("tests/compat/openapi/schemathesis.toml"))
            .words(&format!(
                "run openapi.json --url {URL} --checks {CHECKS} --phases fuzzing {selection}"
            ))
            .words("--max-examples 100 --seed 1 --no-shrink")
            .words("--generation-database none --generation-with-security-parameters false")
            .words("--suppress-health-check all --max-redirects 0 --request-timeout 60 --tls-verify")
            .arg(self.ca())
            .arg("--header")
            .arg(header)
            .ok()?;
        println!("{}", output.stdout);
        Ok(())
    }
}
