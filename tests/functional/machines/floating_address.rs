//! Steps that check the API's floating address.

use anyhow::{Result, ensure};
use hearth_tests::machines::Machine;
use hearth_tests::{Cmd, exit_code, wait};

const ADDRESS: &str = "10.90.0.100";

/// Gives the cluster its address while `first` is its only machine.
pub(super) fn set(first: &Machine) -> Result<()> {
    first.run("ip").words("address add 10.90.0.60/32 dev lo").ok()?;
    for (address, reason) in [
        ("10.90.0.60", "already an address of this machine"),
        ("10.91.0.100", "not a host address in 10.90.0.0/24"),
        ("10.90.0.255", "not a host address"),
        (first.address.as_str(), "a node's own address"),
    ] {
        let refusal = first
            .hearth(&format!("config set public.address {address}"))
            .expect_failure()?;
        refusal.expect_text(&[reason])?;
        ensure!(refusal.code == Some(exit_code::INVALID_ARGUMENT), "{refusal}");
    }

    // Until the API proxy restarts, no node holds the address.
    first.hearth_ok(&format!("config set public.address {ADDRESS}"))?;
    first
        .hearth("status")
        .expect_failure()?
        .expect_text(&["api-address-down", "hearth config apply"])?;

    // The address is not taken while another host has it.
    let on_other_host = |verb: &str| {
        Cmd::new("ip")
            .words(&format!("address {verb} {ADDRESS}/24 dev lan"))
            .ok()
    };
    on_other_host("add")?;
    first.hearth_ok("config apply")?;
    wait::until_ok("the conflict is reported", 60, || {
        let status = first.hearth("status").expect_failure()?;
        status.expect_text(&["another host uses"]).map(drop)
    })?;
    ensure!(!has_address(first)?);
    on_other_host("del").map(drop)
}

fn has_address(machine: &Machine) -> Result<bool> {
    let addresses = machine.run("ip").words("-brief address").ok()?;
    Ok(addresses.stdout.contains(ADDRESS))
}

/// Waits until `client` reaches the issuer at the address, and checks that no two of `candidates` have the
/// address meanwhile. A killed holder leaves its address to the kernel.
pub(super) fn check_is_served(client: &Machine, candidates: [&Machine; 2]) -> Result<()> {
    let issuer = format!("https://{ADDRESS}:8440");
    let discovery = wait::until("the floating address serves OIDC discovery", 60, || {
        // Reading the first machine twice rules out a move between the two reads.
        let [one, other] = candidates;
        let is_shared = has_address(one)? && has_address(other)? && has_address(one)?;
        ensure!(!is_shared, "two machines have the address");
        let response = client
            .run("curl")
            .words("-sS --fail --max-time 2 --noproxy * --cacert")
            .arg(client.data().join("pki/ca.crt"))
            .arg(format!("{issuer}/.well-known/openid-configuration"))
            .run()?;
        Ok((response.code == Some(0)).then_some(response))
    })?
    .json()?;
    ensure!(discovery["issuer"] == issuer.as_str(), "{discovery}");
    ensure!(
        discovery["jwks_uri"] == format!("{issuer}/jwks.json").as_str(),
        "{discovery}"
    );
    Ok(())
}
