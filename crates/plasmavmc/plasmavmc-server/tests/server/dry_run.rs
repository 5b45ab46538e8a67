//! Tests that a dry run returns the same results as the real requests and changes nothing.

use iam_client::{Node, Role};
use serde_json::{Value, json};

use crate::rest::{RestFixture, parse_request_line};

/// One request on each line: expected status, method, path and optional body. Each step builds on the earlier
/// ones. The only node has 4 GiB of memory, so a second VM with 3 GiB (3221225472 bytes) is refused.
const STEPS: &str = r#"200 POST networks {"name": "back", "subnet": "10.60.0.0/24"}
    400 POST networks {"name": "tiny", "subnet": "10.61.0.0/31"}
    200 POST security-groups {"name": "web"}
    400 POST vms {"name": "a", "image": "tinyy"}
    202 POST vms {"name": "a", "image": "tiny", "network": "back", "security_groups": ["web"], "memory_bytes": 3221225472}
    429 POST vms {"name": "b", "image": "tiny", "memory_bytes": 3221225472}
    412 DELETE networks/back
    202 POST volumes {"name": "data", "size_bytes": 16777216}
    202 POST volumes/data/attach {"vm": "a"}
    412 DELETE volumes/data
    202 POST volumes/data/detach
    202 DELETE volumes/data
    202 POST volumes {"name": "data", "size_bytes": 1048576}
    202 POST vms/a/stop {}
    202 POST vms/a/start
    202 DELETE vms/a
    204 DELETE networks/back
    202 POST vms {"name": "a", "image": "tiny", "memory_bytes": 3221225472}
    200 PUT quota {"vms": 1}
    429 POST vms {"name": "b", "image": "tiny"}"#;

/// Sends `lines` as one dry run, checks the status of each, and returns the body of the first response.
pub(crate) async fn assert_dry_run(rest: &RestFixture, lines: &[&str]) -> Value {
    let (expected, requests): (Vec<_>, Vec<_>) = lines.iter().map(|line| parse_request_line(line)).unzip();
    let result = rest
        .run(&format!(
            "200 POST /v1/dry-run/plasmavmc {}",
            json!({"requests": requests})
        ))
        .await;
    let statuses: Vec<_> = result["responses"]
        .as_array()
        .unwrap()
        .iter()
        .map(|response| response["status"].clone())
        .collect();
    assert_eq!(statuses, expected, "from {}: {result}", lines[0]);
    result["responses"][0]["body"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_predicts_each_step_after_both_simulated_and_real_steps() {
    let mut rest = RestFixture::start().await;
    let steps = STEPS.lines().collect::<Vec<_>>();

    // A dry run of all steps writes no records and starts no operations.
    let before = rest.cluster.vm_keys().await;
    assert_dry_run(&rest, &steps).await;
    assert_eq!(rest.cluster.vm_keys().await, before);
    assert_eq!(rest.run("200 GET operations").await["items"], json!([]));

    // Before each step is run for real, it is dry-run together with the steps that follow it.
    let batch_size = test_env::size(4, steps.len());
    for (index, step) in steps.iter().enumerate() {
        let end = steps.len().min(index + batch_size);
        let predicted = assert_dry_run(&rest, &steps[index..end]).await;
        let actual = rest.run(step).await;
        assert_eq!(predicted["error"]["message"], actual["error"]["message"]);
    }

    // An operation that has no dry run gets status 501. An empty dry run is refused.
    assert_dry_run(
        &rest,
        &[
            "501 DELETE /v1/images/tiny",
            "501 POST /v1/dry-run/plasmavmc {}",
            "501 GET nothing",
        ],
    )
    .await;
    rest.run(r#"400 POST /v1/dry-run/plasmavmc {"requests": []}"#)
        .await;

    // A dry run checks permissions as the real request does.
    rest.token = rest.cluster.user_token("viewer", Role::Viewer, Node::Root);
    assert_dry_run(&rest, &["403 DELETE vms/a", "200 GET vms/a"]).await;
    let other = rest.cluster.iam.project("other").unwrap();
    rest.token = rest
        .cluster
        .user_token("stranger", Role::Admin, Node::Project(other));
    assert_dry_run(&rest, &["404 DELETE vms/a", "404 GET vms/a"]).await;
}
