//! How fast Aegis decides, and how soon a change is known to every server. `cargo xtask bench aegis` runs it.
//!
//! Everything is in one process: three members of Chainfire, Aegis, the servers that decide for themselves, the clients. So
//! rates are for all of them together, and say what one machine of this kind does at least.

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

use common::members::Members;
use common::{DOMAIN, URL, tls};
use hearth_service::tasks::Tasks;
use hearth_types::{BindingId, OrganisationId, PrincipalId, ProjectId};
use iam_authn::token::{AccessClaims, PublicKey, SigningKey, sign};
use iam_authz::{Binding, Node, Organisation, Principal, PrincipalKind, Project, ResourceRef, Role, Subject};
use iam_client::records::{SigningKeyRecord, VERSION, signing_key_key};
use iam_client::wire::CheckRequest;
use iam_client::{AegisClient, Authorizer, AuthorizerConfig, DEFAULT_AUDIENCE, Snapshot};
use rcgen::PublicKeyData as _;
use serde_json::json;
use uuid::Uuid;

/// Decisions that are timed.
const DECISIONS: usize = 200_000;
/// Servers that decide for themselves.
const SERVERS: usize = 5;
/// Changes of rights that are timed.
const CHANGES: usize = 300;
/// Clients that ask over HTTPS.
const CLIENTS: usize = 32;
const ASKING: Duration = Duration::from_secs(5);

fn show(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize].as_secs_f64() * 1e6;
    println!("{what}: p50 {:.1} us, p99 {:.1} us", at(0.5), at(0.99));
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for bindings in [10_000, 100_000] {
        embedded(bindings);
    }
    whole_cedar(10_000);
    runtime.block_on(remote());
    runtime.block_on(spread());
    keystone();
    println!(
        "load average {}",
        std::fs::read_to_string("/proc/loadavg").unwrap().trim()
    );
}

/// Cedar as it is usually used: all bindings in one policy set.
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

/// A world with as many bindings, nine in ten on projects, the others on organisations.
fn embedded(bindings: usize) {
    let (users, projects) = (bindings / 4, bindings / 10);
    let id = |kind: u128, n: usize| Uuid::from_u128(kind << 64 | n as u128);
    let user = |n: usize| PrincipalId::from_uuid(id(1, n % users));
    let project = |n: usize| ProjectId::from_uuid(id(2, n % projects));
    let organisation = |n: usize| OrganisationId::from_uuid(id(3, n % 10));
    let pair = rcgen::KeyPair::generate().unwrap();
    let key = SigningKey::from_pkcs8_der("bench", &pair.serialize_der());
    let public = SigningKeyRecord {
        v: VERSION,
        key: PublicKey::from_point("bench", pair.der_bytes()).unwrap(),
    };
    let mut snapshot = Snapshot::empty();
    snapshot.apply(
        &signing_key_key("bench"),
        Some(&serde_json::to_vec(&public).unwrap()),
    );
    let world = snapshot.world_mut();
    for n in 0..10 {
        world.put_organisation(
            organisation(n),
            Organisation {
                name: format!("o{n}").parse().unwrap(),
            },
        );
    }
    for n in 0..projects {
        let name = format!("p{n}").parse().unwrap();
        world.put_project(
            project(n),
            Project {
                name,
                organisation: organisation(n),
                folder: None,
            },
        );
    }
    for n in 0..users {
        let name = format!("u{n}").parse().unwrap();
        let (kind, disabled, epoch) = (PrincipalKind::User, false, 1);
        world.put_principal(
            user(n),
            Principal {
                kind,
                name,
                disabled,
                epoch,
                project: None,
                boundary: None,
            },
        );
    }
    for n in 0..bindings {
        let node = if n % 10 == 0 {
            Node::Organisation(organisation(n / 10))
        } else {
            Node::Project(project(n * 7))
        };
        world.put_binding(Binding {
            id: BindingId::from_uuid(id(4, n)),
            subject: Subject::User(user(n)),
            role: Role::ALL[n % 3].into(),
            node,
            condition: None,
        });
    }
    let authorizer = Authorizer::from_snapshot(AuthorizerConfig::new(URL, DOMAIN), snapshot, Duration::ZERO);
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let (mut actors, mut known) = (Vec::new(), Vec::new());
    for n in 0..2000 {
        let claims = AccessClaims {
            iss: URL.to_owned(),
            sub: user(n * 13),
            aud: DEFAULT_AUDIENCE.to_owned(),
            exp: now + 600,
            iat: now,
            jti: n.to_string(),
            client_id: "bench".to_owned(),
            epoch: 1,
            scope: None,
            mfa_at: None,
        };
        let token = sign(&claims, &key).unwrap();
        let begun = Instant::now();
        actors.push(authorizer.authenticate(&token, SystemTime::now()).unwrap());
        known.push(begun.elapsed());
    }
    let (mut times, mut allowed) = (Vec::with_capacity(DECISIONS), 0);
    for n in 0..DECISIONS {
        let actor = &actors[n % actors.len()];
        // Every other one is about a project that the user has a binding on.
        let binding = n % actors.len() * 13 % users;
        let about = if n % 2 == 0 { binding * 7 } else { n };
        let vm = ResourceRef::Child {
            project: project(about),
            kind: "vm",
            id: "one".to_owned(),
        };
        let begun = Instant::now();
        let answer = authorizer.check(actor, "vmc.vm.get", &vm);
        times.push(begun.elapsed());
        allowed += usize::from(answer.is_ok());
    }
    show(
        &format!("{bindings} bindings, a decision in the server ({allowed} of {DECISIONS} allowed)"),
        times,
    );
    show(&format!("{bindings} bindings, whose token it is"), known);
}

/// Another program asks over HTTPS.
async fn remote() {
    let (dir, tasks) = (tempfile::tempdir().unwrap(), Tasks::new());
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
    // A service asks about a user, and is known by the certificate of its connection.
    server
        .bind(&token, "workload/service/aegis", "viewer", "root")
        .await;
    for clients in [1, CLIENTS] {
        ask("HTTPS with a token", clients, || {
            let (client, question) = (client.clone(), Arc::clone(&question));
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
    tasks.stop("it is over");
}

/// Keeps so many questions under way.
async fn ask<F: Future<Output = bool> + Send + 'static>(how: &str, clients: usize, question: impl Fn() -> F) {
    let (begun, mut asking, mut times) = (Instant::now(), tokio::task::JoinSet::new(), Vec::new());
    while begun.elapsed() < ASKING {
        while asking.len() < clients {
            let (asked, answer) = (Instant::now(), question());
            asking.spawn(async move { answer.await.then(|| asked.elapsed()) });
        }
        times.push(asking.join_next().await.unwrap().unwrap().expect("it is allowed"));
    }
    let rate = times.len() as f64 / begun.elapsed().as_secs_f64();
    show(
        &format!("a question over {how}, {clients} at once, {rate:.0} a second"),
        times,
    );
}

/// From the request to change a right until every server decides by it.
async fn spread() {
    let (members, tasks) = (Members::new(), Tasks::new());
    for n in 0..3 {
        let config = toml::from_str(&std::fs::read_to_string(members.config(n)).unwrap()).unwrap();
        chainfire_server::run(config, tasks.clone()).await.unwrap();
    }
    members.leader(&members.client()).await;
    let server = members.server(&tasks).await;
    let root = server.first_administrator().await;
    let mut servers = Vec::new();
    for _ in 0..SERVERS {
        // `sign_in` gives tokens that only Aegis takes.
        let config = AuthorizerConfig::new(URL, DOMAIN).of_aegis();
        servers.push(Authorizer::start(members.client(), config, &tasks).await.unwrap());
    }
    let (mut answered, mut known) = (Vec::new(), Vec::new());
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
    tasks.stop("it is over");
}

/// From the request to take something away until no server allows any more, while one thread asks them all without a pause.
async fn revocations(server: &common::Server, servers: &[Authorizer]) {
    let allows = |server: &Authorizer, token: &str| {
        let actor = server.authenticate(token, SystemTime::now());
        actor.is_ok_and(|actor| server.check(&actor, "iam.user.list", &ResourceRef::Root).is_ok())
    };
    let mut times = [const { Vec::new() }; 3];
    for n in 0..CHANGES {
        let (root, name) = (server.sign_in("root").await, format!("u{n}"));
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
        let (servers, begun) = (servers.to_vec(), Instant::now());
        let load = tokio::task::spawn_blocking(move || {
            while servers.iter().any(|one| allows(one, &token)) {
                assert!(begun.elapsed() < ASKING, "it is still allowed");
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
