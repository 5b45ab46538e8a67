//! Measures how fast Aegis, the IAM service, answers authorization checks, and how soon a policy change
//! reaches every server. Run it with `cargo xtask bench aegis`.
//!
//! Aegis stores the policy in Chainfire, a Raft key-value store. Every other server has a local authorizer
//! that follows the policy there, so an authorizer stands for a server in this benchmark.
//!
//! Everything runs in one process: three Chainfire members, Aegis, the authorizers and the clients. They
//! share the CPUs, so the rates are a lower bound for this kind of host.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a benchmark stops at the first failure"
)]

#[path = "../tests/common/mod.rs"]
mod common;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use common::members::Cluster;
use common::{DOMAIN, URL, tls};
use hearth_service::tasks::Tasks;
use iam_authz::{ResourceRef, Role};
use iam_client::wire::CheckRequest;
use iam_client::{AegisClient, Authorizer, AuthorizerConfig};
use serde_json::json;

/// Number of simulated servers, each with a local authorizer.
const SERVERS: usize = 5;
/// Number of policy changes that are timed.
const CHANGES: usize = 300;
/// Number of concurrent clients.
const CLIENTS: usize = 32;
/// Duration of each load run.
const RUN_DURATION: Duration = Duration::from_secs(5);
/// How long a grant or a revocation may take to reach the servers.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

fn print_percentiles(label: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let percentile_us =
        |fraction: f64| times[((times.len() - 1) as f64 * fraction) as usize].as_secs_f64() * 1e6;
    println!(
        "{label}: p50 {:.1} us, p99 {:.1} us",
        percentile_us(0.5),
        percentile_us(0.99)
    );
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    bench_plain_cedar(10_000);
    runtime.block_on(bench_remote_checks());
    runtime.block_on(bench_propagation());
    bench_keystone();
    println!(
        "load average {}",
        std::fs::read_to_string("/proc/loadavg").unwrap().trim()
    );
}

/// Baseline: Cedar as it is usually used, with all bindings in one policy set.
fn bench_plain_cedar(bindings: usize) {
    use cedar_policy as cedar;

    // The entities of binding `n`. Each user has four bindings, and each project has ten. The factor 7 only
    // shuffles the projects.
    let uids = |n: usize| {
        [
            format!("User::\"{}\"", n % (bindings / 4)),
            "Action::\"get\"".to_owned(),
            format!("Project::\"{}\"", n * 7 % (bindings / 10)),
        ]
    };
    let permit = |[user, action, project]: [String; 3]| {
        format!("permit(principal in {user}, action in {action}, resource in {project});")
    };
    let policies: cedar::PolicySet = (0..bindings)
        .map(uids)
        .map(permit)
        .collect::<String>()
        .parse()
        .unwrap();

    let time_check = |n: usize| {
        let [user, action, project] = uids(n).map(|uid| uid.parse().unwrap());
        let request = cedar::Request::new(user, action, project, cedar::Context::empty(), None).unwrap();
        let started_at = Instant::now();
        let response = cedar::Authorizer::new().is_authorized(&request, &policies, &cedar::Entities::empty());
        assert_eq!(response.decision(), cedar::Decision::Allow);
        started_at.elapsed()
    };
    print_percentiles(
        &format!("{bindings} bindings, Cedar over all of them"),
        (0..200).map(time_check).collect(),
    );
}

/// Baseline: OpenStack Keystone, measured by a Python script.
fn bench_keystone() {
    let Some(python) = std::env::var_os("AEGIS_KEYSTONE") else {
        println!("SKIPPED: AEGIS_KEYSTONE names no Python that has PyPI's `keystone`");
        return;
    };
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/keystone_peer.py");
    assert!(
        std::process::Command::new(python)
            .arg(script)
            .status()
            .unwrap()
            .success()
    );
}

/// Measures authorization checks that clients send over HTTPS and gRPC.
async fn bench_remote_checks() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let (server, url) = tls::serve(dir.path(), "127.0.0.1", &tasks).await;
    let token = server.create_first_administrator().await;
    let client = AegisClient::new(&url, &dir.path().join("ca.crt"))
        .unwrap()
        .with_token(&token);
    let request = Arc::new(CheckRequest {
        subject: None,
        action: "vmc.vm.get".to_owned(),
        on: "project/default".to_owned(),
        given: None,
    });
    let decisions = tls::connect_decisions(dir.path(), &url);
    // In the gRPC case a service checks a user's access, and authenticates with its client certificate.
    server
        .bind(&token, "workload/service/aegis", "viewer", "root")
        .await;
    for clients in [1, CLIENTS] {
        run_load("HTTPS with a token", clients, || {
            let client = client.clone();
            let request = Arc::clone(&request);
            async move { client.check(&request).await.unwrap().allowed }
        })
        .await;
        run_load("gRPC with a certificate", clients, || {
            let mut decisions = decisions.clone();
            let grpc_request = iam_client::grpc::CheckRequest {
                subject: "user/root".to_owned(),
                action: request.action.clone(),
                on: request.on.clone(),
                at_least_revision: 0,
            };
            async move { decisions.check(grpc_request).await.unwrap().get_ref().allowed }
        })
        .await;
    }
    tasks.stop("benchmark finished");
}

/// Keeps `clients` checks in flight for `RUN_DURATION`, then prints their rate and latency. The future from
/// `send_check` returns whether the check was allowed.
async fn run_load<F: Future<Output = bool> + Send + 'static>(
    transport: &str,
    clients: usize,
    send_check: impl Fn() -> F,
) {
    let started_at = Instant::now();
    let mut in_flight = tokio::task::JoinSet::new();
    let mut times = Vec::new();
    while started_at.elapsed() < RUN_DURATION {
        while in_flight.len() < clients {
            let sent_at = Instant::now();
            let response = send_check();
            in_flight.spawn(async move {
                let is_allowed = response.await;
                (is_allowed, sent_at.elapsed())
            });
        }
        let (is_allowed, time) = in_flight.join_next().await.unwrap().unwrap();
        assert!(is_allowed, "the check should be allowed");
        times.push(time);
    }
    let rate = times.len() as f64 / started_at.elapsed().as_secs_f64();
    print_percentiles(
        &format!("a question over {transport}, {clients} at once, {rate:.0} a second"),
        times,
    );
}

/// Measures the time from a request that changes the policy until every server has applied the change.
async fn bench_propagation() {
    let cluster = Cluster::new();
    let tasks = Tasks::new();
    for member in &cluster.members.all {
        let config = hearth_service::config::load(&member.config).unwrap();
        chainfire_server::run(config, tasks.clone()).await.unwrap();
    }
    test_cluster::leader(&cluster.client()).await.unwrap();
    let server = cluster.server(&tasks).await;
    let root_token = server.create_first_administrator().await;
    let mut authorizers = Vec::new();
    for _ in 0..SERVERS {
        // The test helpers sign in with tokens whose audience is Aegis, so the authorizers must accept it.
        let config = AuthorizerConfig::new(URL, DOMAIN).for_aegis();
        authorizers.push(Authorizer::start(cluster.client(), config, &tasks).await.unwrap());
    }

    let mut response_times = Vec::new();
    let mut propagation_times = Vec::new();
    for n in 0..CHANGES {
        // A new subject makes each binding a change. The role varies among the three built-in roles.
        let subject = format!("workload/node/n{n}");
        let role = Role::ALL[n % 3].to_string();
        let grant = json!({"subject": subject, "role": role, "on": "project/default"});
        let started_at = Instant::now();
        let response = server.post("/v1/bindings", Some(&root_token), &grant).await;
        response_times.push(started_at.elapsed());
        assert_eq!(response.status, 201, "{}", response.text);

        let revision: i64 = response.headers["hearth-revision"]
            .to_str()
            .unwrap()
            .parse()
            .unwrap();
        let lacks_change = |authorizer: &Authorizer| authorizer.snapshot().revision() < revision;
        while authorizers.iter().any(lacks_change) {
            tokio::time::sleep(Duration::from_micros(200)).await;
        }
        propagation_times.push(started_at.elapsed());
    }

    print_percentiles("a change of rights, until it is answered", response_times);
    print_percentiles(
        &format!("a change of rights, until {SERVERS} servers decide by it"),
        propagation_times,
    );
    bench_revocations(&server, &authorizers).await;
    tasks.stop("benchmark finished");
}

/// A way to take access away from a token.
#[derive(Clone, Copy)]
enum Revocation {
    DisableUser,
    RemoveBinding,
    ReplaceKey,
}

impl Revocation {
    const ALL: [Self; 3] = [Self::DisableUser, Self::RemoveBinding, Self::ReplaceKey];

    const fn label(self) -> &'static str {
        match self {
            Self::DisableUser => "a user is disabled",
            Self::RemoveBinding => "a binding is removed",
            Self::ReplaceKey => "the key is replaced",
        }
    }
}

/// Measures the time from a revocation request until every server denies access, while one thread polls all
/// of them continuously.
async fn bench_revocations(server: &common::Server, authorizers: &[Authorizer]) {
    let allows = |authorizer: &Authorizer, token: &str| {
        let actor = authorizer.authenticate(token, SystemTime::now());
        actor.is_ok_and(|actor| {
            authorizer
                .check(&actor, "iam.user.list", &ResourceRef::Root)
                .is_ok()
        })
    };

    let mut times_by_revocation = Revocation::ALL.map(|revocation| (revocation, Vec::new()));
    for n in 0..CHANGES {
        // The kinds of revocation take turns.
        let (revocation, times) = &mut times_by_revocation[n % Revocation::ALL.len()];

        // Replacing the signing key also revokes the administrator's token, so sign in for every round.
        let root_token = server.sign_in("root").await;

        // Grant a new user access, and wait until every server allows it.
        let name = format!("u{n}");
        let token = server.create_user(&root_token, &name).await;
        let binding = server
            .bind(&root_token, &format!("user/{name}"), "viewer", "root")
            .await;
        for authorizer in authorizers {
            let aegis_revision = server.aegis.authorizer().snapshot().revision();
            authorizer
                .wait_for_revision(aegis_revision, PROPAGATION_TIMEOUT)
                .await
                .unwrap();
            let actor = authorizer.authenticate(&token, SystemTime::now());
            assert!(
                allows(authorizer, &token),
                "{name} is refused too early: {actor:?}"
            );
        }

        // Start polling, then revoke the access.
        let (method, path, body) = match revocation {
            Revocation::DisableUser => ("PATCH", format!("/v1/users/{name}"), json!({"disabled": true})),
            Revocation::RemoveBinding => ("DELETE", format!("/v1/bindings/{binding}"), json!(null)),
            Revocation::ReplaceKey => ("POST", "/v1/signing-keys".to_owned(), json!({"at_once": true})),
        };
        let authorizers = authorizers.to_vec();
        let started_at = Instant::now();
        let poller = tokio::task::spawn_blocking(move || {
            while authorizers.iter().any(|authorizer| allows(authorizer, &token)) {
                assert!(
                    started_at.elapsed() < PROPAGATION_TIMEOUT,
                    "access was not revoked in time"
                );
            }
            started_at.elapsed()
        });
        server
            .send(
                method,
                &path,
                &common::RequestAuth::Token(root_token),
                "application/json",
                body.to_string(),
            )
            .await;
        times.push(poller.await.unwrap());
    }

    for (revocation, times) in times_by_revocation {
        let label = revocation.label();
        print_percentiles(&format!("{label}, until the last allow"), times);
    }
}
