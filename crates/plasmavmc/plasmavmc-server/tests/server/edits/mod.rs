//! Tests of changes in place. Every request is first sent as a dry run, which must give the same verdict.

mod dedicated;
mod disk_list;
mod disks;
mod networks;
mod pci_devices;
mod placement;
mod rebuild;

use iam_client::feature_level::{self, FeatureLevelRecord};
use plasmavmc_client::agent::VmSpec;
use serde_json::{Value, json};

use crate::agent::Guest;
use crate::dry_run::assert_dry_run;
use crate::harness::{Cluster, wait_until};
use crate::rest::RestFixture;

/// Starts a cluster of one node, `node0`, at the newest feature level.
async fn start() -> RestFixture {
    let rest = RestFixture::start().await;
    finalize(&rest).await;
    rest
}

async fn finalize(rest: &RestFixture) {
    let record = json!(FeatureLevelRecord::NEWEST).to_string();
    rest.cluster.store.put(feature_level::KEY, record).await.unwrap();
}

/// Runs request lines, each after its dry run, and returns the last response. A line may end with `=> TEXT`,
/// which its error message must contain.
async fn play(rest: &RestFixture, script: &str) -> Value {
    let mut response = Value::Null;
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (request, expected_error) = line.split_once(" => ").unwrap_or((line, ""));
        let predicted = assert_dry_run(rest, &[request]).await;
        response = rest.run(request).await;
        assert_eq!(
            predicted["error"]["message"], response["error"]["message"],
            "{line}"
        );
        let message = response["error"]["message"].as_str().unwrap_or_default();
        assert!(message.contains(expected_error), "{line}: {message}");
    }
    response
}

async fn get(rest: &RestFixture, path: &str) -> Value {
    rest.send(&format!("200 GET {path}")).await.unwrap()
}

/// Waits until the response to a `GET` has `expected` at the JSON pointer.
async fn wait_for(rest: &RestFixture, path: &str, pointer: &str, expected: Value) {
    wait_until(&format!("{path} has {expected} at {pointer}"), async || {
        let response = rest.send(&format!("200 GET {path}")).await.ok()?;
        (response.pointer(pointer).unwrap_or(&Value::Null) == &expected).then_some(())
    })
    .await;
}

fn guest(rest: &RestFixture, name: &str) -> Guest {
    let mut guests = rest.nodes.iter().flat_map(|node| node.guests());
    guests
        .find(|guest| {
            guest
                .assignment
                .spec
                .as_ref()
                .is_some_and(|spec| spec.name == name)
        })
        .unwrap()
}

/// Returns the specification that the VM's node has received.
fn spec(rest: &RestFixture, name: &str) -> VmSpec {
    guest(rest, name).assignment.spec.unwrap()
}

/// Sends a request, kills the server when it reaches the fail point, and starts another in its place. Returns
/// the response, if there was one.
async fn crash_at(mut rest: RestFixture, point: &str, line: &str) -> (RestFixture, Option<Value>) {
    let mut reached = rest.server.fail_points.arm(point);
    let response = tokio::select! {
        result = &mut reached => result.map(|()| None).unwrap(),
        response = rest.send(line) => {
            reached.await.unwrap();
            Some(response.unwrap())
        }
    };
    rest.server = rest
        .cluster
        .replace_server(rest.server, "vmc-1", Cluster::default_config())
        .await;
    rest.reconnect();
    (rest, response)
}
