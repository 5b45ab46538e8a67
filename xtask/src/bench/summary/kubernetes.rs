//! Compares Chainfire with etcd as the store of a real kube-apiserver, to which one client writes pods. The CPU
//! time is that of the three members, and includes the events for the API server's watch cache.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use hearth_service::{http_client, pki::Authority, tls};
use serde_json::{Value, json};

use crate::bench::cluster::{Cluster, Product, free_ports, write_certificate};
use crate::bench::programs::Programs;
use crate::bench::summary::table::{Sample, Side, Table};

const MEMBERS: usize = 3;
const PODS: usize = 500;
const PODS_PATH: &str = "/api/v1/namespaces/default/pods";
const TOKEN: &str = "bench";
const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn measure(table: &mut Table, programs: &Programs, program: &Path, rounds: usize) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    for (product, side) in [(Product::Etcd, Side::Peer), (Product::Chainfire, Side::Hearth)].repeat(rounds) {
        let cluster = Cluster::start(product, MEMBERS, programs)?;
        let measured = runtime.block_on(measure_writes(table, side, &cluster, program));
        measured.with_context(|| format!("{product:?}"))?;
    }
    Ok(())
}

async fn measure_writes(table: &mut Table, side: Side, cluster: &Cluster, program: &Path) -> Result<()> {
    cluster.connect().await?;
    let server = ApiServer::start(program, cluster)?;
    let ca = tls::anonymous_client_config(&cluster.dir().join("kubernetes/ca"))?;
    let http = http_client::direct_with_tls(&ca).build()?;
    let url = &server.url;

    let deadline = Instant::now() + START_TIMEOUT;
    for path in ["/readyz", "/api/v1/namespaces/default"] {
        let probe = || http.get(format!("{url}{path}")).bearer_auth(TOKEN).send();
        while !probe().await.is_ok_and(|response| response.status().is_success()) {
            ensure!(Instant::now() < deadline, "kube-apiserver does not serve {path}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    let create = |number| http.post(format!("{url}{PODS_PATH}")).json(&pod(number));
    let patch = |number| {
        http.patch(format!("{url}{PODS_PATH}/pod-{number}"))
            .header("content-type", "application/merge-patch+json")
            .body(json!({"metadata": {"labels": {"patched": "true"}}}).to_string())
    };
    let creates: Vec<_> = (0..PODS).map(create).collect();
    let patches: Vec<_> = (0..PODS).map(patch).collect();
    for (name, requests) in [("create", creates), ("patch", patches)] {
        let cpu_before = cluster.usage()?.cpu;
        for request in requests {
            let response = request.bearer_auth(TOKEN).send().await?;
            response.error_for_status()?.bytes().await?;
        }
        let cpu = cluster.usage()?.cpu.saturating_sub(cpu_before);
        let title = format!("Chainfire, {MEMBERS} members, kube-apiserver: {name} a pod");
        table.add(&title, side, Sample::rate(PODS as f64 / cpu.as_secs_f64(), None));
    }
    Ok(())
}

fn pod(number: usize) -> Value {
    json!({
        "metadata": {"name": format!("pod-{number}"), "labels": {"app": "bench"}},
        "spec": {"containers": [{"name": "app", "image": "example.org/app:1"}]},
    })
}

/// A running kube-apiserver. Dropping it kills the process.
struct ApiServer {
    child: Child,
    url: String,
}

impl ApiServer {
    fn start(program: &Path, cluster: &Cluster) -> Result<ApiServer> {
        let dir = cluster.dir().canonicalize()?.join("kubernetes");
        std::fs::create_dir(&dir)?;
        let authority = Authority::create("hearth.internal", SystemTime::now())?;
        write_certificate(&dir, &authority, "server", "service/kubernetes")?;
        std::fs::write(dir.join("tokens"), format!("{TOKEN},admin,1,system:masters\n"))?;

        let port = free_ports(1)?[0];
        let child = Command::new(program)
            .arg(format!(
                "--etcd-servers=http://{}",
                cluster.endpoints().join(",http://")
            ))
            .arg(format!("--secure-port={port}"))
            .args([
                "--bind-address=127.0.0.1",
                "--advertise-address=127.0.0.1",
                "--endpoint-reconciler-type=none",
                "--tls-cert-file=server.crt",
                "--tls-private-key-file=server.key",
                "--token-auth-file=tokens",
                "--service-account-key-file=server.crt",
                "--service-account-signing-key-file=server.key",
                "--service-account-issuer=kubernetes",
                // No controller creates the default service account.
                "--disable-admission-plugins=ServiceAccount",
            ])
            .current_dir(&dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(dir.join("log"))?)
            .spawn()
            .with_context(|| format!("cannot start {}; give --kube-apiserver", program.display()))?;
        let url = format!("https://127.0.0.1:{port}");
        Ok(ApiServer { child, url })
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
