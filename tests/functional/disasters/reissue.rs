//! Tests which certificates Kindling, the service that joins machines, reissues without a valid client
//! certificate, and who may change a node's address.

use std::fs;

use anyhow::Result;
use hearth_tests::machines::Machine;
use hearth_tests::{Cmd, wait};

/// Builds the reissue request that `owner` would send for one of its certificates, to be sent from `sender`
/// to `server`.
fn reissue_request(owner: &Machine, certificate: &str, sender: &Machine, server: &Machine) -> Result<Cmd> {
    let file = |extension| {
        owner
            .data()
            .join("pki")
            .join(certificate)
            .with_extension(extension)
    };
    let csr = Cmd::new("openssl")
        .words("req -new -subj /CN=x -key")
        .arg(file("key"))
        .ok()?
        .stdout;
    let certificate_pem = fs::read_to_string(file("crt"))?;
    let valid_at = hearth_service::clock::now_s();
    let body = serde_json::json!({"certificate": certificate_pem, "valid_at": valid_at, "csr": csr});
    Ok(sender
        .run("curl")
        .words("--silent --noproxy * --json @- --cacert")
        .arg(owner.data().join("pki/ca.crt"))
        .arg(format!("https://{}:8445/v1/join/reissue", server.address))
        .stdin(body.to_string()))
}

/// Checks that a node's address changes only at that node's own request. `worker` is a compute-only node, and
/// `outsider` is not in the cluster.
pub(super) fn check_only_node_can_change_its_address(
    control: &Machine,
    worker: &Machine,
    outsider: &Machine,
) -> Result<()> {
    // `relay.crt` is a compute-only node's own certificate. A request for it from another address is refused,
    // even with the right key. The same request from the node's own address succeeds.
    reissue_request(worker, "relay", outsider, control)?
        .ok()?
        .expect_text(&["requires the node's client certificate"])?;
    reissue_request(worker, "relay", worker, control)?
        .ok()?
        .expect_text(&["BEGIN CERTIFICATE"])?;
    // A service's certificate is not reissued this way.
    reissue_request(control, "aegis", control, control)?
        .ok()?
        .expect_text(&["not this machine's node certificate"])?;

    // The node itself can move to a new address.
    let old = &worker.address;
    let new = "10.90.0.102";
    let change = format!(
        "ip address del {old}/24 dev eth0; ip address add {new}/24 dev eth0; hearth up --address {new}"
    );
    worker.shell(&change).ok()?;
    wait::until_ok("the cluster knows the address", 60, || {
        control.hearth_ok("node machines")?.expect_text(&[new]).map(drop)
    })
}
