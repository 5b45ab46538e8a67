//! Tests IPv6 between guests on different machines, in the shared network and in a private one, before and
//! after a live migration.

use anyhow::Result;
use hearth_tests::lan::Lan;

use crate::functional::networking::ipv6::configure;
use crate::functional::networking::nics::ping;
use crate::functional::networking::prints;

pub(super) fn step(lan: &Lan<'_>) -> Result<()> {
    let before = lan.host_networks()?;
    lan.control
        .done("network create six --subnet 10.60.0.0/24 --ipv6-subnet auto")?;
    for network in ["", "--network six"] {
        lan.create_vm("near", 1, network)?;
        lan.create_vm("far", 2, network)?;
        let mut near = lan.console("near", "near")?;
        configure(&mut near, &lan.json("vm show near")?)?;
        let far = configure(&mut lan.console("far", "far")?, &lan.json("vm show far")?)?;
        prints(&mut near, &ping(&far), "up-0")?;
        prints(&mut near, "nslookup -type=AAAA far.default.hearth.internal", &far)?;
        prints(
            &mut near,
            &format!("nslookup {far}"),
            "far.default.hearth.internal",
        )?;
        lan.control.done("vm migrate far --to node03 --wait")?;
        prints(&mut near, &ping(&far), "up-0")?;
        lan.delete_vms(&["near", "far"])?;
    }
    lan.control.done("network delete six")?;
    lan.nothing_is_left(&before)
}
