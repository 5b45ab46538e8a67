//! Dry runs, and conditional changes that apply only if a record set has the expected data.
//!
//! A dry run takes a list of API requests. It returns the response that each would get after the earlier ones
//! in the list, and changes nothing.

use serde_json::{Value, json};

use super::ZoneFixture;

/// Builds a change that sets a record of `www`. With `expected`, it applies only if the set has exactly that
/// data; an empty list requires that there is no set.
fn change(rtype: &str, data: &str, expected: Option<&[&str]>) -> Value {
    json!({"changes": [{"action": "set", "name": "www.p.example", "type": rtype, "data": [data], "expected": expected}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_has_the_outcomes_of_the_real_requests_and_no_effect() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    let zone = json!({"name": "p.example", "project": "p"});
    let changes = "POST /v1/zones/p.example/changes";
    // Each step is a request, its body and the expected status.
    let steps = [
        ("POST /v1/zones", zone.clone(), 201),
        // A change applies only if the expected data is the current data. Otherwise it gets 412.
        (changes, change("A", "192.0.2.1", Some(&[])), 200),
        (changes, change("A", "192.0.2.2", Some(&[])), 412),
        (changes, change("A", "192.0.2.2", Some(&["192.0.2.9"])), 412),
        (changes, change("A", "192.0.2.2", Some(&["192.0.2.1"])), 200),
        // The address is malformed.
        (changes, change("A", "192.0.2", None), 400),
        // The CNAME conflicts with the A record until the zone is created again.
        (changes, change("CNAME", "example.net.", None), 412),
        ("DELETE /v1/zones/p.example", Value::Null, 204),
        ("GET /v1/zones/p.example", Value::Null, 404),
        ("POST /v1/zones", zone, 201),
        (changes, change("CNAME", "example.net.", None), 200),
    ];
    // Sends `steps` as one dry run, and checks the status of each simulated response.
    let assert_dry_run = async |user: &str, steps: &[(&str, Value, u16)]| {
        let requests = steps.iter().map(|(request, body, _)| {
            let (method, path) = request.split_once(' ').unwrap();
            json!({"method": method, "path": path, "body": body})
        });
        let run = json!({"requests": requests.collect::<Vec<_>>()});
        let result = fixture.call(user, "POST /v1/dry-run/flashdns", run, 200).await;
        for (index, step) in steps.iter().enumerate() {
            let (_, _, status) = step;
            assert_eq!(
                result["responses"][index]["status"], *status,
                "{step:?}: {result}"
            );
        }
    };

    // Dry-run the remaining steps before each real step. Every step is thus tested after both simulated and
    // real changes.
    for (index, (request, body, status)) in steps.iter().enumerate() {
        assert_dry_run("p-admin", &steps[index..]).await;
        fixture.call("p-admin", request, body.clone(), *status).await;
    }
    // A dry run checks permissions: the administrator of another project cannot see the zone. It also refuses
    // operations that it cannot simulate, such as signing a zone.
    assert_dry_run("q-admin", &[("DELETE /v1/zones/p.example", Value::Null, 404)]).await;
    assert_dry_run("root", &[("POST /v1/zones/p.example/dnssec", Value::Null, 501)]).await;
}
