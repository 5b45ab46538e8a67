//! Tests the types of the inventory, and the roles and ports that Nix derives from a node spec.
//!
//! Covers: nix/, hearth-node

use anyhow::{Result, ensure};
use serde_json::json;

use super::{eval_nix, instantiate, skip_without_nix, validate};

/// Returns a Nix expression that checks the repository's inventory after changes to it and to node02.
fn checked_inventory(cluster_changes: &str, node_changes: &str) -> String {
    format!(
        "let base = import ./cluster.nix;
             nodes = base.nodes // {{ node02 = base.nodes.node02 // {{ {node_changes} }}; }};
         in import ./lib/inventory.nix (base // {{ inherit nodes; }} // {{ {cluster_changes} }})"
    )
}

#[test]
fn mistakes_in_the_inventory_are_named() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    for (cluster_changes, node_changes) in [
        ("", ""),
        (r#"first = null; spec.issuer = "https://10.90.0.11:8443";"#, ""),
        (
            r#"extra.site = "b";"#,
            r#"vlan = null; address = "fd00::2"; roles = [ "chainfire" ];"#,
        ),
    ] {
        eval_nix(&checked_inventory(cluster_changes, node_changes))?;
    }
    for (cluster_changes, node_changes, expected) in [
        (
            "",
            r#"miror = "b";"#,
            "`inventory.nodes.node02.miror` is not a known key",
        ),
        ("", r#"vlan = "7";"#, "node02.vlan` must be a number"),
        ("", "vlan = 4095;", "from 1 to 4094"),
        ("", r#"dataDisks = "a";"#, "must be a list"),
        ("", r#"roles = [ "compte" ];"#, "roles[0]` must be one of"),
        ("", r#"mac = "52-54-00-90-00-02";"#, "must be a MAC address"),
        ("", r#"address = "10.90.0.12/24";"#, "without a prefix length"),
        (
            "",
            r#"address = "10.90.0.11";"#,
            "address 10.90.0.11 is used twice",
        ),
        (
            "",
            r#"bond = [ "52:54:00:90:00:01" ];"#,
            "52:54:00:90:00:01 is used twice",
        ),
        ("network.vlann = 7;", "", "`inventory.network.vlann` is not"),
        ("sshkeys = [ ];", "", "`inventory.sshkeys` is not"),
        ("nodes.node01 = { };", "", "node01.address` is missing"),
        (r#"first = "node09";"#, "", "not in `nodes`"),
        ("first = null;", "", "`spec.issuer` must be"),
    ] {
        instantiate("--eval --expr")
            .arg(checked_inventory(cluster_changes, node_changes))
            .expect_failure()?
            .expect_text(&[expected])?;
    }
    Ok(())
}

/// Returns a Nix expression for the spec of node02, with changes.
fn changed_spec(changes: &str) -> String {
    format!(r#"(import ./lib/spec.nix (import ./cluster.nix) "node02" // {{ {changes} }})"#)
}

#[test]
fn nix_and_hearthd_select_the_same_roles() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    for changes in [
        "",
        r#"roles = [ "control-plane" ];"#,
        r#"roles = [ "compute" ];"#,
        r#"roles = [ "witness" ];"#,
        r#"disabled_roles = [ "metrics" "flashdns" ];"#,
        r#"roles = [ "dns" ]; joined = false; peers = [ ];"#,
        r#"roles = [ "dns" ]; joined = false; peers = [ ]; public.address = "10.90.0.100";"#,
        r#"roles = [ "store" "database" ]; joined = false; peers = [ ]; public.name = "db.example.com";"#,
    ] {
        let spec = changed_spec(changes);
        let by_nix = eval_nix(&format!("map (role: role.name) (import ./lib/roles.nix {spec})"))?;
        let processes = validate(directory.path(), &eval_nix(&spec)?)?.ok()?.stdout;
        let by_hearthd = Vec::from_iter(processes.lines().filter_map(|line| line.split(' ').nth(1)));
        ensure!(
            by_nix == json!(by_hearthd),
            "{changes}: {by_nix} and {by_hearthd:?}"
        );
    }
    Ok(())
}

#[test]
fn the_open_ports_follow_the_overrides() -> Result<()> {
    if skip_without_nix() {
        return Ok(());
    }
    let public = r#"public_addresses = [ "192.0.2.1" ];"#;
    let certificate = r#"tls_certificate = "/c";"#;
    let dns_ports = [53, 443, 853, 5300, 5353, 8853];
    for (overrides, tcp, udp) in [
        (String::new(), vec![5300], vec![5300]),
        (certificate.to_owned(), vec![5300], vec![5300]),
        (
            format!("{public} {certificate}"),
            vec![53, 443, 853, 5300],
            vec![53, 5300],
        ),
        (
            format!(r#"{public} {certificate} listen_dot = [ "[::]:8853" ];"#),
            vec![53, 5300, 8853],
            vec![53, 5300],
        ),
        (
            r#"listen_dns = [ "127.0.0.1:5300" "[::1]:53" "0.0.0.0:5353" ];"#.to_owned(),
            vec![5353],
            vec![5353],
        ),
    ] {
        let spec = changed_spec(&format!("overrides.flashdns = {{ {overrides} }};"));
        let ports = eval_nix(&format!("import ./lib/ports.nix {spec}"))?;
        let mut open_tcp: Vec<u16> = serde_json::from_value(ports["tcp"].clone())?;
        open_tcp.retain(|port| dns_ports.contains(port));
        ensure!(
            open_tcp == tcp && ports["udp"] == json!(udp),
            "{overrides}: {ports}"
        );
    }

    let compute_only = changed_spec(r#"roles = [ "compute" ];"#);
    let ports = eval_nix(&format!("import ./lib/ports.nix {compute_only}"))?;
    ensure!(ports == json!({ "tcp": [8451], "udp": [] }), "{ports}");
    Ok(())
}
