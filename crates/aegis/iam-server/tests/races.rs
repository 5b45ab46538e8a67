//! Races single-use operations (bootstrap, token refresh, code redemption): 64 identical requests go to three
//! servers at once while the Chainfire leader is killed.
//!
//! Chainfire, the cluster's key-value store, has three members. Each is a separate process that re-executes
//! this test binary. `./test --full` repeats the races and kills the leader at a different moment each time.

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
/// delay. Restarts that member afterwards. Returns the bodies of the successful responses.
async fn race(
    cluster: &mut Cluster,
    chainfire: &Client,
    servers: &[Server],
    request: RacedRequest<'_>,
    kill_delay: Duration,
) -> Vec<Value> {
    let leader = test_cluster::leader(chainfire).await.unwrap();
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

    let mut count_by_status = std::collections::BTreeMap::<u16, usize>::new();
    for (status, _) in &responses {
        *count_by_status.entry(*status).or_default() += 1;
    }
    println!(
        "{path}, leader killed after {kill_delay:?}, {:?}: {count_by_status:?}",
        started_at.elapsed()
    );
    // A request may win, lose the race (4xx), or find Chainfire without a leader (503).
    let expected_statuses = [200, 201, 400, 409, 412, 503];
    assert!(
        count_by_status
            .keys()
            .all(|status| expected_statuses.contains(status)),
        "{count_by_status:?}"
    );

    // Wait until Chainfire has a leader again.
    test_cluster::leader(chainfire).await.unwrap();
    responses
        .iter()
        .filter(|(status, _)| matches!(status, 200 | 201))
        .map(|(_, body)| serde_json::from_slice(body).unwrap())
        .collect()
}

/// Asserts that there is at most one winner, and returns it.
fn at_most_one(mut winners: Vec<Value>) -> Option<Value> {
    assert!(winners.len() <= 1, "{} winners", winners.len());
    winners.pop()
}

/// Concurrent refreshes with `raced_token` may all succeed, but must not split the session in two.
/// `responses` are the successful responses, each with a successor of that token.
async fn assert_session_did_not_fork(servers: &[Server], raced_token: &str, responses: &[Value]) {
    let refresh_form = |token: &str| form(&[("grant_type", "refresh_token"), ("refresh_token", token)]);

    // Of the distinct successors, at most one can be redeemed.
    let successors: std::collections::BTreeSet<_> = responses
        .iter()
        .map(|tokens| tokens["refresh_token"].as_str().unwrap())
        .collect();
    let mut redemptions = vec![];
    for successor in successors {
        let response = post_token_request(&servers[1], &refresh_form(successor)).await;
        if response.status == 200 {
            redemptions.push(response.json());
        }
    }
    let Some(newest_tokens) = at_most_one(redemptions) else {
        return;
    };

    // Now that its successor has been used, the raced token counts as stolen. Presenting it ends the session,
    // so the newest refresh token fails too.
    for token in [raced_token, newest_tokens["refresh_token"].as_str().unwrap()] {
        let response = post_token_request(&servers[2], &refresh_form(token)).await;
        assert_eq!(response.str("/error"), "invalid_grant");
    }
}

/// Posts `body` to the token endpoint, retrying on 503 until Chainfire has a leader again.
async fn post_token_request(server: &Server, body: &str) -> common::TestResponse {
    wait::until_async("the store has a leader", CLUSTER_WAIT_TIMEOUT, async || {
        let response = server.post_form("/oauth2/token", body).await;
        if response.status == 503 {
            return Err(response.text);
        }
        Ok(response)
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
    let chainfire = cluster.client();
    test_cluster::leader(&chainfire).await.unwrap();
    let (first, second, third) = tokio::join!(
        cluster.server(&tasks),
        cluster.server(&tasks),
        cluster.server(&tasks)
    );
    let servers = [first, second, third];
    // Each round kills the leader a little later, so that the kill hits different stages of a request.
    let kill_delay = |round: u64| Duration::from_millis(3 + 7 * round);

    race_bootstrap(&mut cluster, &chainfire, &servers).await;

    // A race may have no winner, if the kill has lost every successful response. The count is only printed.
    let rounds = test_env::size(1, 20);
    let root = servers[0].sign_in("root").await;
    let oauth_client = RelyingParty::public(&servers[0], &root, "wiki").await;
    let mut races_with_winner = 0;
    for round in 0..rounds {
        let refreshed = race_refresh_token(&mut cluster, &chainfire, &servers, kill_delay(round)).await;
        if refreshed {
            races_with_winner += 1;
        }
        let redeemed = race_code(
            &mut cluster,
            &chainfire,
            &servers,
            &oauth_client,
            kill_delay(round),
        )
        .await;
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

async fn race_bootstrap(cluster: &mut Cluster, chainfire: &Client, servers: &[Server]) {
    let bootstrap_body = json!({"token": TOKEN, "username": "root", "password": PASSWORD}).to_string();
    let request = RacedRequest {
        path: "/v1/bootstrap",
        content_type: "application/json",
        body: &bootstrap_body,
    };

    // The delay is long because bootstrap first hashes the password, which takes most of its time.
    let winners = race(cluster, chainfire, servers, request, Duration::from_millis(400)).await;
    at_most_one(winners);

    // A bootstrap may have committed although its response was lost. If none committed, a retry succeeds now.
    // Either way there is exactly one user.
    let user_count = wait::until_async("there is an administrator", CLUSTER_WAIT_TIMEOUT, async || {
        let retry_body: Value = serde_json::from_str(&bootstrap_body).unwrap();
        servers[0].post("/v1/bootstrap", None, &retry_body).await;
        let snapshot = servers[0].aegis.authorizer().snapshot();
        match snapshot.world().principals().count() {
            0 => None,
            count => Some(count),
        }
    })
    .await;
    assert_eq!(user_count, 1);
}

/// Races a new refresh token. Returns whether any request succeeded.
async fn race_refresh_token(
    cluster: &mut Cluster,
    chainfire: &Client,
    servers: &[Server],
    kill_delay: Duration,
) -> bool {
    let token = servers[0].session_tokens("root").await.str("/refresh_token");
    let body = form(&[("grant_type", "refresh_token"), ("refresh_token", &token)]);
    let request = RacedRequest::to_token_endpoint(&body);
    let responses = race(cluster, chainfire, servers, request, kill_delay).await;
    assert_session_did_not_fork(servers, &token, &responses).await;
    !responses.is_empty()
}

/// Races a new authorization code. Returns whether any request succeeded.
async fn race_code(
    cluster: &mut Cluster,
    chainfire: &Client,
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
    let winner = at_most_one(race(cluster, chainfire, servers, request, kill_delay).await);
    assert_not_redeemed_twice(&servers[1], &body, winner.is_some()).await;
    if let Some(tokens) = &winner {
        // The other requests have reused the code, which revokes the winner's tokens.
        let access = tokens["access_token"].as_str().unwrap();
        assert_eq!(servers[2].get("/oauth2/userinfo", access).await.status, 401);
    }
    winner.is_some()
}
