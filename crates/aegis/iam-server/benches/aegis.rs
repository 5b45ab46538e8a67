//! Measures how fast Aegis answers authorization checks, and how soon a policy change reaches every server.
//! Run it with `cargo xtask bench aegis`.
//!
//! Everything runs in one process: three Chainfire members, Aegis, the servers' local authorizers and the
//! clients. They share the CPUs, so the rates are a lower bound for this kind of host.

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
/// Duration of each load run. It is also the timeout for a change to reach the servers.
const ASKING: Duration = Duration::from_secs(5);

fn show(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize].as_secs_f64() * 1e6;
    println!("{what}: p50 {:.1} us, p99 {:.1} us", at(0.5), at(0.99));
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    whole_cedar(10_000);
    runtime.block_on(remote());
    runtime.block_on(spread());
    keystone();
    println!(
        "load average {}",
        std::fs::read_to_string("/proc/loadavg").unwrap().trim()
    );
}

/// Baseline: Cedar as it is usually used, with all bindings in one policy set.
fn whole_cedar(bindings: usize) {
    use cedar_policy as cedar;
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
    let time = |n: usize| {
        let [user, action, project] = uids(n).map(|uid| uid.parse().unwrap());
        let request = cedar::Request::new(user, action, project, cedar::Context::empty(), None).unwrap();
        let begun = Instant::now();
        let answer = cedar::Authorizer::new().is_authorized(&request, &policies, &cedar::Entities::empty());
        assert_eq!(answer.decision(), cedar::Decision::Allow);
        begun.elapsed()
    };
    show(
        &format!("{bindings} bindings, Cedar over all of them"),
        (0..200).map(time).collect(),
    );
}

fn keystone() {
    let Some(python) = std::env::var_os("AEGIS_KEYSTONE") else {
        return println!("SKIPPED: AEGIS_KEYSTONE names no Python that has PyPI's `keystone`");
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
async fn remote() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new();
    let (server, url) = tls::serve(dir.path(), "127.0.0.1", &tasks).await;
    let token = server.first_administrator().await;
    let client = AegisClient::new(&url, &dir.path().join("ca.crt"))
        .unwrap()
        .with_token(&token);
    let question = Arc::new(CheckRequest {
        subject: None,
        action: "vmc.vm.get".to_owned(),
        on: "project/default".to_owned(),
        given: None,
    });
    let decisions = tls::decisions(dir.path(), &url);
    // In the gRPC case a service checks a user's access, and authenticates with its client certificate.
    server
        .bind(&token, "workload/service/aegis", "viewer", "root")
        .await;
    for clients in [1, CLIENTS] {
        ask("HTTPS with a token", clients, || {
            let client = client.clone();
            let question = Arc::clone(&question);
            async move { client.check(&question).await.unwrap().allowed }
        })
        .await;
        ask("gRPC with a certificate", clients, || {
            let mut decisions = decisions.clone();
            let asked = iam_client::grpc::CheckRequest {
                subject: "user/root".to_owned(),
                action: question.action.clone(),
                on: question.on.clone(),
                at_least_revision: 0,
            };
            async move { decisions.check(asked).await.unwrap().get_ref().allowed }
        })
        .await;
    }
    tasks.stop("benchmark finished");
}

/// Keeps `clients` checks in flight for `ASKING`, then prints their rate and latency.
async fn ask<F: Future<Output = bool> + Send + 'static>(how: &str, clients: usize, question: impl Fn() -> F) {
    let begun = Instant::now();
    let mut asking = tokio::task::JoinSet::new();
    let mut times = Vec::new();
    while begun.elapsed() < ASKING {
        while asking.len() < clients {
            let asked = Instant::now();
            let answer = question();
            asking.spawn(async move { answer.await.then(|| asked.elapsed()) });
        }
        times.push(
            asking
                .join_next()
                .await
                .unwrap()
                .unwrap()
                .expect("the check should be allowed"),
        );
    }
    let rate = times.len() as f64 / begun.elapsed().as_secs_f64();
    show(
        &format!("a question over {how}, {clients} at once, {rate:.0} a second"),
        times,
    );
}

/// Measures the time from a request that changes the policy until every server has applied the change.
async fn spread() {
    let cluster = Cluster::new();
    let tasks = Tasks::new();
    for member in &cluster.members.all {
        let config = hearth_service::config::load(&member.config).unwrap();
        chainfire_server::run(config, tasks.clone()).await.unwrap();
    }
    test_cluster::leader(&cluster.client()).await.unwrap();
    let server = cluster.server(&tasks).await;
    let root = server.first_administrator().await;
    let mut servers = Vec::new();
    for _ in 0..SERVERS {
        // `sign_in` returns tokens whose audience is Aegis, so these authorizers must accept that audience.
        let config = AuthorizerConfig::new(URL, DOMAIN).of_aegis();
        servers.push(Authorizer::start(cluster.client(), config, &tasks).await.unwrap());
    }
    let mut answered = Vec::new();
    let mut known = Vec::new();
    for n in 0..CHANGES {
        let grant = json!({"subject": format!("workload/node/n{n}"), "role": Role::ALL[n % 3].to_string(), "on": "project/default"});
        let begun = Instant::now();
        let answer = server.post("/v1/bindings", Some(&root), &grant).await;
        answered.push(begun.elapsed());
        assert_eq!(answer.status, 201, "{}", answer.text);
        let revision: i64 = answer.headers["hearth-revision"]
            .to_str()
            .unwrap()
            .parse()
            .unwrap();
        while servers
            .iter()
            .any(|server| server.snapshot().revision() < revision)
        {
            tokio::time::sleep(Duration::from_micros(200)).await;
        }
        known.push(begun.elapsed());
    }
    show("a change of rights, until it is answered", answered);
    show(
        &format!("a change of rights, until {SERVERS} servers decide by it"),
        known,
    );
    revocations(&server, &servers).await;
    tasks.stop("benchmark finished");
}

/// Measures the time from a revocation request until every server denies access, while one thread polls all
/// of them continuously.
async fn revocations(server: &common::Server, servers: &[Authorizer]) {
    let allows = |server: &Authorizer, token: &str| {
        let actor = server.authenticate(token, SystemTime::now());
        actor.is_ok_and(|actor| server.check(&actor, "iam.user.list", &ResourceRef::Root).is_ok())
    };
    let mut times = [const { Vec::new() }; 3];
    for n in 0..CHANGES {
        let root = server.sign_in("root").await;
        let name = format!("u{n}");
        let token = server.user(&root, &name).await;
        let binding = server
            .bind(&root, &format!("user/{name}"), "viewer", "root")
            .await;
        for one in servers {
            one.at_least(server.aegis.authorizer().snapshot().revision(), ASKING)
                .await
                .unwrap();
            let actor = one.authenticate(&token, SystemTime::now());
            assert!(allows(one, &token), "{name} is refused too early: {actor:?}");
        }
        let (method, path, body) = match n % 3 {
            0 => ("PATCH", format!("/v1/users/{name}"), json!({"disabled": true})),
            1 => ("DELETE", format!("/v1/bindings/{binding}"), json!(null)),
            _ => ("POST", "/v1/signing-keys".to_owned(), json!({"at_once": true})),
        };
        let servers = servers.to_vec();
        let begun = Instant::now();
        let load = tokio::task::spawn_blocking(move || {
            while servers.iter().any(|one| allows(one, &token)) {
                assert!(begun.elapsed() < ASKING, "access was not revoked in time");
            }
            begun.elapsed()
        });
        server
            .send(
                method,
                &path,
                &common::As::Token(root),
                "application/json",
                body.to_string(),
            )
            .await;
        times[n % 3].push(load.await.unwrap());
    }
    for (what, times) in [
        "a user is disabled",
        "a binding is removed",
        "the key is replaced",
    ]
    .into_iter()
    .zip(times)
    {
        show(&format!("{what}, until the last allow"), times);
    }
}
