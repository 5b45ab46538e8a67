//! The routing rule that drops guests' unchecked packets. The agents of a machine share it.
//!
//! To protect the host too, it must precede the kernel's rule for the table `local`, which has priority 0. Rules of one priority
//! apply in the order of their creation, so that rule is added again and its first copy is deleted. Both have the protocol
//! `kernel`, which systemd-networkd leaves alone.

use std::io;

use nix::libc;

use crate::net::kernel::{
    self, FRA_FWMARK, FRA_FWMASK, FRA_PRIORITY, FRA_PROTOCOL, IPV4, IPV6, LOCAL_TABLE, Rule,
};
use crate::net::layout::GATE_MARK;
use crate::net::netlink::{CREATE, Client, EXCLUSIVE, encode};

const TO_TABLE: u8 = 1;
const BLACKHOLE: u8 = 6;

fn message(family: u8, table: u8, action: u8) -> Vec<u8> {
    let header = vec![family, 0, 0, 0, table, 0, 0, action, 0, 0, 0, 0];
    [
        header,
        encode(FRA_PRIORITY, &[0; 4]),
        encode(FRA_PROTOCOL, &[libc::RTPROT_KERNEL]),
    ]
    .concat()
}

fn blackhole(family: u8) -> Vec<u8> {
    let mark = GATE_MARK.to_ne_bytes();
    let mask = 0xffff_0000_u32.to_ne_bytes();
    [
        message(family, 0, BLACKHOLE),
        encode(FRA_FWMARK, &mark),
        encode(FRA_FWMASK, &mask),
    ]
    .concat()
}

fn rules(client: &mut Client, family: u8) -> io::Result<Vec<Rule>> {
    let mut rules = kernel::rules(client)?;
    rules.retain(|rule| rule.family == family);
    Ok(rules)
}

fn is_ours(rule: &Rule) -> bool {
    rule.priority == 0 && rule.mark == Some(GATE_MARK)
}

fn is_local(rule: &Rule) -> bool {
    rule.priority == 0 && rule.table == LOCAL_TABLE && rule.is_kernels
}

/// Another agent may have done the same.
fn ignoring(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

/// Changes nothing if the rule is in its place.
pub(super) fn add() -> io::Result<()> {
    let mut client = Client::open(libc::NETLINK_ROUTE)?;
    for family in [IPV4, IPV6] {
        let before = rules(&mut client, family)?;
        // A family without any rule is not in this kernel.
        if !before.is_empty() && !before.iter().any(is_ours) {
            let added = client.change(libc::RTM_NEWRULE, CREATE | EXCLUSIVE, &blackhole(family));
            ignoring(io::ErrorKind::AlreadyExists, added)?;
        }
        if before.iter().take_while(|rule| !is_ours(rule)).any(is_local) {
            // Each deletion follows an addition, so the host is never without the rule, however agents interleave or die.
            let local = message(family, libc::RT_TABLE_LOCAL, TO_TABLE);
            client.change(libc::RTM_NEWRULE, CREATE, &local)?;
            if rules(&mut client, family)?.into_iter().filter(is_local).count() > 1 {
                client.change(libc::RTM_DELRULE, 0, &local)?;
            }
        }
    }
    Ok(())
}

pub(super) fn remove() -> io::Result<()> {
    let mut client = Client::open(libc::NETLINK_ROUTE)?;
    for rule in kernel::rules(&mut client)?.into_iter().filter(is_ours) {
        ignoring(
            io::ErrorKind::NotFound,
            client.change(libc::RTM_DELRULE, 0, &blackhole(rule.family)),
        )?;
    }
    Ok(())
}
