//! Races single-use operations (bootstrap, token refresh, code redemption): 64 identical requests go to three
//! servers at once while the Chainfire leader is killed.
//!
//! Chainfire has three members, each a separate process that re-executes this test binary. `./test --full`
//! repeats the races and kills the leader at a different moment each time.

use std::time::{Duration, Instant};

use crate::common;
use crate::common::browser::{Browser, form};
use crate::common::members::{CLUSTER_WAIT_TIMEOUT, Cluster};
use crate::common::relying_party::{CALLBACK, RelyingParty, VERIFIER};
use crate::common::{PASSWORD, Server, TOKEN};
use axum::body::{Body, to_bytes};
use axum::http::Request;
use chainfire_client::Client;
use hearth_service::tasks::Tasks;
use serde_json::{Value, json};
use test_env::wait;
use tower::ServiceExt as _;

const CONCURRENT_REQUESTS: usize = 64;

/// The POST request that a race repeats.
struct RacedRequest<'a> {
    path: &'a str,
    content_type: &'a str,
    body: &'a str,
}

impl<'a> RacedRequest<'a> {
    const fn to_token_endpoint(body: &'a str) -> Self {
        Self {
            path: "/oauth2/token",
            content_type: "application/x-www-form-urlencoded",
            body,
        }
    }
}

/// Sends the same request 64 times, spread over the servers, and kills the Chainfire leader after the given
/// delay. Returns the bodies of the successful responses.
async fn race(
    cluster: &mut Cluster,
    client: &Client,
    servers: &[Server],
    request: RacedRequest<'_>,
    kill_delay: Duration,
) -> Vec<Value> {
    let leader = test_cluster::leader(client).await.unwrap();
    let RacedRequest {
        path,
        content_type,
        body,
    } = request;
    let mut requests = tokio::task::JoinSet::new();
    let started_at = Instant::now();
    for server in servers.iter().cycle().take(CONCURRENT_REQUESTS) {
        let request = Request::post(path).header("content-type", content_type);
        let router = server.router.clone();
        let request = request.body(Body::from(body.to_owned())).unwrap();
        requests.spawn(async move {
            let response = router.oneshot(request).await.unwrap();
            let status = response.status().as_u16();
            (status, to_bytes(response.into_body(), 1 << 20).await.unwrap())
        });
    }

    tokio::time::sleep(kill_delay).await;
    cluster.members.all[leader].kill();
    let responses = requests.join_all().await;
    cluster.members.all[leader].start();

    let mut counts = std::collections::BTreeMap::<u16, usize>::new();
    for (status, _) in &responses {
        *counts.entry(*status).or_default() += 1;
    }
    println!(
        "{path}, leader killed after {kill_delay:?}, {:?}: {counts:?}",
        started_at.elapsed()
    );
    let successes: Vec<_> = responses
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
    successes
        .iter()
        .map(|(_, body)| serde_json::from_slice(body).unwrap())
        .collect()
}

fn at_most_one(mut winners: Vec<Value>) -> Option<Value> {
    assert!(winners.len() <= 1, "{} winners", winners.len());
    winners.pop()
}

/// Repeated refreshes may all succeed, but the session does not fork: at most one successor works, and once that has been
/// used, the raced token ends the session.
async fn assert_session_did_not_fork(servers: &[Server], raced_token: &str, responses: &[Value]) {
    let refresh = |token: &str| form(&[("grant_type", "refresh_token"), ("refresh_token", token)]);
    let successors = responses
        .iter()
        .map(|tokens| tokens["refresh_token"].as_str().unwrap());
    let mut valid_successors = vec![];
    for successor in std::collections::BTreeSet::from_iter(successors) {
        let response = post_token_request(&servers[1], &refresh(successor)).await;
        if response.status == 200 {
            valid_successors.push(response.json());
        }
    }
    if let Some(last) = at_most_one(valid_successors) {
        for token in [raced_token, last["refresh_token"].as_str().unwrap()] {
            let response = post_token_request(&servers[2], &refresh(token)).await;
            assert_eq!(response.str("/error"), "invalid_grant");
        }
    }
}

/// Posts `body` to the token endpoint, retrying on 503 until Chainfire has a leader again.
async fn post_token_request(server: &Server, body: &str) -> common::TestResponse {
    wait::until_async("the store has a leader", CLUSTER_WAIT_TIMEOUT, async || {
        let response = server.post_form("/oauth2/token", body).await;
        wait::require(response.status != 503, || response.text.clone()).map(|()| response)
    })
    .await
}

/// Asserts that a redeemed code cannot be redeemed again. If no request in the race got a successful
/// response, the code may still be unused.
async fn assert_not_redeemed_twice(server: &Server, body: &str, was_redeemed: bool) {
    let status = post_token_request(server, body).await.status.as_u16();
    if was_redeemed {
        assert_eq!(status, 400);
    } else {
        assert!(matches!(status, 200 | 400), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn single_use_operations_succeed_at_most_once_during_leader_failover() {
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
    let (first, second, third) = tokio::join!(
        cluster.server(&tasks),
        cluster.server(&tasks),
        cluster.server(&tasks)
    );
    let servers = [first, second, third];
    let kill_delay = |round: u64| Duration::from_millis(3 + 7 * round);

    race_bootstrap(&mut cluster, &client, &servers).await;

    let rounds = test_env::size(1, 20);
    let root = servers[0].sign_in("root").await;
    let oauth_client = RelyingParty::public(&servers[0], &root, "wiki").await;
    let mut races_with_winner = 0;
    for round in 0..rounds {
        let refreshed = race_refresh_token(&mut cluster, &client, &servers, kill_delay(round)).await;
        if refreshed {
            races_with_winner += 1;
        }
        let redeemed = race_code(&mut cluster, &client, &servers, &oauth_client, kill_delay(round)).await;
        if redeemed {
            races_with_winner += 1;
        }
    }

    println!(
        "{races_with_winner} of {} races had a successful response",
        2 * rounds
    );
    tasks.stop("the test is over");
}

async fn race_bootstrap(cluster: &mut Cluster, client: &Client, servers: &[Server]) {
    let bootstrap_body = json!({"token": TOKEN, "username": "root", "password": PASSWORD}).to_string();
    let request = RacedRequest {
        path: "/v1/bootstrap",
        content_type: "application/json",
        body: &bootstrap_body,
    };

    // The delay is long because bootstrap first hashes the password, which takes most of its time.
    let winners = race(cluster, client, servers, request, Duration::from_millis(400)).await;
    at_most_one(winners);

    // A bootstrap may have committed although its response was lost. If none committed, a retry succeeds now.
    // Either way there is exactly one user.
    let users = wait::until_async("there is an administrator", CLUSTER_WAIT_TIMEOUT, async || {
        servers[0]
            .post(
                "/v1/bootstrap",
                None,
                &serde_json::from_str(&bootstrap_body).unwrap(),
            )
            .await;
        let snapshot = servers[0].aegis.authorizer().snapshot();
        let users = snapshot.world().principals().count();
        (users > 0).then_some(users)
    })
    .await;
    assert_eq!(users, 1);
}

/// Races a new refresh token. Returns whether any request succeeded.
async fn race_refresh_token(
    cluster: &mut Cluster,
    client: &Client,
    servers: &[Server],
    kill_delay: Duration,
) -> bool {
    let token = servers[0].session_tokens("root").await.str("/refresh_token");
    let body = form(&[("grant_type", "refresh_token"), ("refresh_token", &token)]);
    let request = RacedRequest::to_token_endpoint(&body);
    let responses = race(cluster, client, servers, request, kill_delay).await;
    assert_session_did_not_fork(servers, &token, &responses).await;
    !responses.is_empty()
}

/// Races a new authorization code. Returns whether any request succeeded.
async fn race_code(
    cluster: &mut Cluster,
    client: &Client,
    servers: &[Server],
    oauth_client: &RelyingParty,
    kill_delay: Duration,
) -> bool {
    let code = oauth_client
        .authorization_code(&servers[0], &mut Browser::default(), &[])
        .await;
    let body = form(&[
        ("grant_type", "authorization_code"),
        ("client_id", oauth_client.name),
        ("code", &code),
        ("redirect_uri", CALLBACK),
        ("code_verifier", VERIFIER),
    ]);
    let request = RacedRequest::to_token_endpoint(&body);
    let winner = at_most_one(race(cluster, client, servers, request, kill_delay).await);
    assert_not_redeemed_twice(&servers[1], &body, winner.is_some()).await;
    if let Some(tokens) = &winner {
        // The other requests have reused the code, which revokes the winner's tokens.
        let access = tokens["access_token"].as_str().unwrap();
        assert_eq!(servers[2].get("/oauth2/userinfo", access).await.status, 401);
    }
    winner.is_some()
}
