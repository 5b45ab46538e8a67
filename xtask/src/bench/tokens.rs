//! Compares the token grants per CPU-second of Aegis and Keycloak, which load the same realm and sign with RS256.
//!
//! Each side's CPU time includes its store: Chainfire for Aegis, and the embedded H2 database for Keycloak.
//! Two things favour Keycloak. It serves plain HTTP, while Aegis serves TLS. And the time of its JIT compiler
//! is left out, because a server that has run for hours no longer compiles.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_service::http_client;
use hearth_tests::{Cmd, Platform, root};
use serde_json::Value;
use testkit::process::Process;

use super::args::BenchArgs;
use super::measurement::median;
use super::procfs::{find_process, load_average, threads_cpu_time, usage};

const REALM_FILE: &str = "crates/aegis/iam-server/tests/keycloak/realms/exported.json";
const TOKEN_PATH: &str = "/realms/exported/protocol/openid-connect/token";
const AEGIS_URL: &str = "https://127.0.0.1:8443";
/// The benchmark has its own network namespace, so this port is free.
const KEYCLOAK_PORT: u16 = 8080;
const KEYCLOAK_START_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of concurrent clients. Each has its own connection and session.
const CLIENT_COUNT: usize = 8;
/// Duration of the load that precedes the measurements, for each grant type.
const KEYCLOAK_WARM_UP: Duration = Duration::from_secs(25);
const AEGIS_WARM_UP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Grant {
    ClientCredentials,
    Refresh,
}

impl Grant {
    const ALL: [Self; 2] = [Self::ClientCredentials, Self::Refresh];

    const fn name(self) -> &'static str {
        match self {
            Self::ClientCredentials => "client_credentials",
            Self::Refresh => "refresh_token",
        }
    }
}

/// A running Aegis or Keycloak.
struct Provider {
    url: String,
    ca: PathBuf,
    /// The processes whose CPU time counts.
    pids: Vec<u32>,
    /// The latest refresh token of each client.
    refresh_tokens: Vec<String>,
}

impl Provider {
    fn sign_in(url: &str, ca: &Path, pids: Vec<u32>) -> Result<Self> {
        let output = Cmd::new("python3")
            .arg("-B")
            .arg(root().join("tests/compat/keycloak/sign_in.py"))
            .words(&format!("{url} {CLIENT_COUNT}"))
            .env("SSL_CERT_FILE", ca)
            .ok()?;
        Ok(Self {
            url: url.to_owned(),
            ca: ca.to_owned(),
            pids,
            refresh_tokens: output.stdout.lines().map(str::to_owned).collect(),
        })
    }

    fn cpu_time(&self) -> Result<Duration> {
        let mut total = usage(&self.pids)?.cpu;
        for pid in &self.pids {
            // The JVM's threads `C1 CompilerThread0` and so on. Linux shortens their names.
            total = total.saturating_sub(threads_cpu_time(*pid, "CompilerThre")?);
        }
        Ok(total)
    }

    /// Requests tokens for `duration`, and returns the grants per CPU-second.
    async fn measure(&mut self, grant: Grant, duration: Duration) -> Result<f64> {
        let tls = hearth_service::tls::anonymous_client_config(&self.ca)?;
        let http = http_client::direct_with_tls(&tls).build()?;
        let endpoint = format!("{}{TOKEN_PATH}", self.url);
        let cpu_before = self.cpu_time()?;
        let deadline = Instant::now() + duration;

        let run_client = async |refresh_token: &mut String| -> Result<u32> {
            let mut count = 0;
            while Instant::now() < deadline {
                let mut form = vec![("grant_type", grant.name())];
                if grant == Grant::Refresh {
                    form.push(("refresh_token", refresh_token));
                }
                let request = http
                    .post(&endpoint)
                    .basic_auth("shop-api", Some("shop-api-secret-0123456789"));
                let response: Value = request.form(&form).send().await?.json().await?;
                ensure!(response["access_token"].is_string(), "{endpoint}: {response}");
                if let Some(next) = response["refresh_token"].as_str() {
                    next.clone_into(refresh_token);
                }
                count += 1;
            }
            Ok(count)
        };
        let clients = self.refresh_tokens.iter_mut().map(run_client);
        let counts = futures::future::try_join_all(clients).await?;

        let cpu = self.cpu_time()?.saturating_sub(cpu_before);
        Ok(f64::from(counts.iter().sum::<u32>()) / cpu.as_secs_f64())
    }
}

fn start_keycloak(home: &Path) -> Result<Process> {
    let mut command = Command::new(root().join("tests/compat/keycloak/run"));
    command
        .arg(home)
        .arg(KEYCLOAK_PORT.to_string())
        .arg(root().join(REALM_FILE))
        // The time of a compiler thread that has exited could not be subtracted.
        .env("JAVA_OPTS_APPEND", "-XX:-UseDynamicNumberOfCompilerThreads");
    Ok(Process::spawn("keycloak", command, &home.with_extension("log"))?)
}

async fn compare(args: &BenchArgs, aegis: &mut Provider, keycloak: &mut Provider) -> Result<()> {
    for grant in Grant::ALL {
        keycloak.measure(grant, KEYCLOAK_WARM_UP).await?;
        aegis.measure(grant, AEGIS_WARM_UP).await?;
    }

    println!("| grants per CPU-second | Aegis | Keycloak | ratio | ratio of each round | load |");
    let duration = Duration::from_secs(args.seconds());
    for grant in Grant::ALL {
        let mut aegis_rates = Vec::new();
        let mut keycloak_rates = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..args.rounds() {
            let aegis_rate = aegis.measure(grant, duration).await?;
            let keycloak_rate = keycloak.measure(grant, duration).await?;
            aegis_rates.push(aegis_rate);
            keycloak_rates.push(keycloak_rate);
            ratios.push(aegis_rate / keycloak_rate);
        }
        println!(
            "| {} | {:.0} | {:.0} | {:.1} | {ratios:.1?} | {:.1} |",
            grant.name(),
            median(&aegis_rates, |rate| *rate),
            median(&keycloak_rates, |rate| *rate),
            median(&ratios, |ratio| *ratio),
            load_average()
        );
    }
    println!(
        "resident MiB: Aegis and Chainfire {:.0}, Keycloak {:.0}",
        usage(&aegis.pids)?.memory_mib,
        usage(&keycloak.pids)?.memory_mib
    );
    Ok(())
}

/// The sandbox of `platform` kills Keycloak at the end, as it does every process in it.
fn run_on(platform: &Platform, args: &BenchArgs) -> Result<()> {
    let keycloak_home = platform.sandbox().path().join("keycloak");
    let mut keycloak_script = start_keycloak(&keycloak_home)?;

    // This also starts Aegis.
    platform.up_command("--only dns").ok()?;
    let import = platform.hearth("iam user import");
    import.arg(root().join(REALM_FILE)).ok()?;
    let ca = platform.data().join("pki/ca.crt");
    let aegis_pids = vec![platform.pid("aegis")?, platform.pid("chainfire-1")?];
    let mut aegis = Provider::sign_in(AEGIS_URL, &ca, aegis_pids)?;

    keycloak_script.wait_for_log("Listening on", KEYCLOAK_START_TIMEOUT)?;
    let keycloak_pid = find_process("java", &keycloak_home.to_string_lossy())?;
    let keycloak_url = format!("http://127.0.0.1:{KEYCLOAK_PORT}");
    let mut keycloak = Provider::sign_in(&keycloak_url, &ca, vec![keycloak_pid])?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(compare(args, &mut aegis, &mut keycloak))
}

pub(super) fn run(args: &BenchArgs) -> Result<()> {
    std::env::var_os("KEYCLOAK_HOME")
        .context("KEYCLOAK_HOME is not set; run `. scripts/tools.sh && install_keycloak` in this shell")?;
    Platform::scenario_with_binary(args.hearth.canonicalize()?, |platform| run_on(platform, args))
}
