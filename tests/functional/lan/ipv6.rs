//! Tests IPv6 between guests on different machines, in the shared network and in a private one, before and
//! after a live migration.

use anyhow::Result;
use hearth_tests::lan::Lan;

use crate::functional::networking::ipv6::configure_ipv6;
use crate::functional::networking::nics::{PING_REPLIED, ping_command};
use crate::functional::networking::wait_for_output;

pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let initial_host_networks = lan.host_networks()?;
    lan.control
        .hearth_ok("network create six --subnet 10.60.0.0/24 --ipv6-subnet auto")?;
    // Without arguments, a VM is in the shared network.
    for network_args in ["", "--network six"] {
        lan.create_vm("near", 1, network_args)?;
        lan.create_vm("far", 2, network_args)?;
        let mut near = lan.console("near", "near")?;
        configure_ipv6(&mut near, &lan.json("vm show near")?)?;
        let far_address = configure_ipv6(&mut lan.console("far", "far")?, &lan.json("vm show far")?)?;

        // `near` reaches `far`, and resolves its name and its address.
        wait_for_output(&mut near, &ping_command(&far_address), PING_REPLIED)?;
        wait_for_output(
            &mut near,
            "nslookup -type=AAAA far.default.hearth.internal",
            &far_address,
        )?;
        wait_for_output(
            &mut near,
            &format!("nslookup {far_address}"),
            "far.default.hearth.internal",
        )?;

        lan.control.hearth_ok("vm migrate far --to node03 --wait")?;
        wait_for_output(&mut near, &ping_command(&far_address), PING_REPLIED)?;
        lan.delete_vms(&["near", "far"])?;
    }
    lan.control.hearth_ok("network delete six")?;
    lan.wait_for_network_cleanup(&initial_host_networks)
}
