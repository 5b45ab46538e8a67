//! Races single-use operations (bootstrap, token refresh, code redemption): 64 identical requests go to three
//! servers at once while the Chainfire leader is killed.
//!
//! Chainfire has three members, each a separate process that re-executes this test binary. `./test --full`
//! repeats the races and kills the leader at a different moment each time.

use std::time::{Duration, Instant};

use crate::common;
use crate::common::browser::{Browser, form};
use crate::common::members::{Cluster, PATIENCE};
use crate::common::program::{CALLBACK, Program, VERIFIER};
use crate::common::{PASSWORD, Server, TOKEN};
use axum::body::{Body, to_bytes};
use axum::http::Request;
use chainfire_client::Client;
use hearth_service::tasks::Tasks;
use serde_json::{Value, json};
use test_env::wait;
use tower::ServiceExt as _;

const TRIES: usize = 64;

/// Sends the same request 64 times, spread over the servers, and kills the Chainfire leader after the given
/// delay. `request` is the path, content type and body. Returns the bodies of the successful responses.
async fn race(
    cluster: &mut Cluster,
    client: &Client,
    servers: &[Server],
    request: (&str, &str, String),
    after: Duration,
) -> Vec<Value> {
    let leader = test_cluster::leader(client).await.unwrap();
    let (path, kind, body) = request;
    let mut tries = tokio::task::JoinSet::new();
    let begun = Instant::now();
    for server in servers.iter().cycle().take(TRIES) {
        let request = Request::post(path).header("content-type", kind);
        let router = server.router.clone();
        let request = request.body(Body::from(body.clone())).unwrap();
        tries.spawn(async move {
            let answer = router.oneshot(request).await.unwrap();
            let status = answer.status().as_u16();
            (status, to_bytes(answer.into_body(), 1 << 20).await.unwrap())
        });
    }
    tokio::time::sleep(after).await;
    cluster.members.all[leader].kill();
    let answers = tries.join_all().await;
    cluster.members.all[leader].start();
    let mut counts = std::collections::BTreeMap::<u16, usize>::new();
    answers
        .iter()
        .for_each(|(status, _)| *counts.entry(*status).or_default() += 1);
    println!(
        "{path}, leader killed after {after:?}, {:?}: {counts:?}",
        begun.elapsed()
    );
    let won: Vec<_> = answers
        .iter()
        .filter(|(status, _)| matches!(status, 200 | 201))
        .collect();
    assert!(
        counts
            .keys()
            .all(|status| [200, 201, 400, 409, 412, 503].contains(status)),
        "{counts:?}"
    );
    test_cluster::leader(client).await.unwrap();
    won.iter()
        .map(|(_, body)| serde_json::from_slice(body).unwrap())
        .collect()
}

fn at_most_one(mut winners: Vec<Value>) -> Option<Value> {
    assert!(winners.len() <= 1, "{} winners", winners.len());
    winners.pop()
}

/// Repeated refreshes may all succeed, but the session does not fork: at most one successor works, and once that has been
/// used, the raced token ends the session.
async fn one_successor_works(servers: &[Server], raced: &str, responses: &[Value]) {
    let refresh = |token: &str| form(&[("grant_type", "refresh_token"), ("refresh_token", token)]);
    let successors = responses
        .iter()
        .map(|tokens| tokens["refresh_token"].as_str().unwrap());
    let mut working = vec![];
    for successor in std::collections::BTreeSet::from_iter(successors) {
        let answer = settled(&servers[1], &refresh(successor)).await;
        working.extend((answer.status == 200).then(|| answer.json()));
    }
    if let Some(last) = at_most_one(working) {
        for token in [raced, last["refresh_token"].as_str().unwrap()] {
            assert_eq!(
                settled(&servers[2], &refresh(token)).await.str("/error"),
                "invalid_grant"
            );
        }
    }
}

/// Posts `body` to the token endpoint, retrying on 503 until Chainfire has a leader again.
async fn settled(server: &Server, body: &str) -> common::Answer {
    wait::until_async("the store has a leader", PATIENCE, async || {
        let answer = server.form("/oauth2/token", body).await;
        wait::require(answer.status != 503, || answer.text.clone()).map(|()| answer)
    })
    .await
}

/// Asserts that a redeemed code cannot be redeemed again. If no request in the race got a successful
/// response, the code may still be unused.
async fn no_second(server: &Server, body: &str, was_won: bool) {
    let status = settled(server, body).await.status.as_u16();
    assert!(status == 400 || status == 200 && !was_won, "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn what_works_once_does_so_while_the_leader_dies() {
    const FORM: &str = "application/x-www-form-urlencoded";
    // Log errors for a failing test's output, because responses do not include the underlying Chainfire
    // error.
    let _ = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::ERROR)
        .with_test_writer()
        .try_init();
    let tasks = Tasks::new();
    let mut cluster = Cluster::new();
    cluster.members.start_all();
    let client = cluster.client();
    test_cluster::leader(&client).await.unwrap();
    let (one, two, three) = tokio::join!(
        cluster.server(&tasks),
        cluster.server(&tasks),
        cluster.server(&tasks)
    );
    let servers = [one, two, three];
    let after = |round: u64| Duration::from_millis(3 + 7 * round);

    let boot = json!({"token": TOKEN, "username": "root", "password": PASSWORD}).to_string();
    let request = ("/v1/bootstrap", "application/json", boot.clone());
    // The delay is long because bootstrap first hashes the password, which takes most of its time.
    let winners = race(
        &mut cluster,
        &client,
        &servers,
        request,
        Duration::from_millis(400),
    )
    .await;
    at_most_one(winners);
    // A bootstrap may have committed although its response was lost. If none committed, a retry succeeds now.
    // Either way there is exactly one user.
    let users = wait::until_async("there is an administrator", PATIENCE, async || {
        servers[0]
            .post("/v1/bootstrap", None, &serde_json::from_str(&boot).unwrap())
            .await;
        let snapshot = servers[0].aegis.authorizer().snapshot();
        let users = snapshot.world().principals().count();
        (users > 0).then_some(users)
    })
    .await;
    assert_eq!(users, 1);

    let rounds = test_env::size(1, 20);
    let root = servers[0].sign_in("root").await;
    let program = Program::new(&servers[0], &root, "wiki", true).await;
    let mut won = 0;
    for round in 0..rounds {
        let token = servers[0].tokens("root").await.str("/refresh_token");
        let body = form(&[("grant_type", "refresh_token"), ("refresh_token", &token)]);
        let next = race(
            &mut cluster,
            &client,
            &servers,
            ("/oauth2/token", FORM, body.clone()),
            after(round),
        )
        .await;
        won += usize::from(!next.is_empty());
        one_successor_works(&servers, &token, &next).await;

        let code = program.code(&servers[0], &mut Browser::default(), &[]).await;
        let body = form(&[
            ("grant_type", "authorization_code"),
            ("client_id", program.name),
            ("code", &code),
            ("redirect_uri", CALLBACK),
            ("code_verifier", VERIFIER),
        ]);
        let tokens = race(
            &mut cluster,
            &client,
            &servers,
            ("/oauth2/token", FORM, body.clone()),
            after(round),
        )
        .await;
        let tokens = at_most_one(tokens);
        won += usize::from(tokens.is_some());
        no_second(&servers[1], &body, tokens.is_some()).await;
        if let Some(tokens) = tokens {
            let access = tokens["access_token"].as_str().unwrap();
            assert_eq!(servers[2].get("/oauth2/userinfo", access).await.status, 401);
        }
    }
    println!("{won} of {} races had a successful response", 2 * rounds);
    tasks.stop("the test is over");
}
