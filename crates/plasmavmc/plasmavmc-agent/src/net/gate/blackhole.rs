//! The routing rule that drops guests' packets which the firewall has not checked. Such packets still carry
//! [`GATE_MARK`]. All agents on a host share the rule.
//!
//! To protect the host itself too, the rule must precede the kernel's rule for the `local` table, which has
//! priority 0. Rules of equal priority apply in the order of their creation, so the `local` rule is added
//! again and its first copy is deleted. Both rules have the protocol `kernel`, which systemd-networkd does
//! not remove.

use std::io;

use nix::libc;

use crate::net::kernel::{
    self, FRA_FWMARK, FRA_FWMASK, FRA_PRIORITY, FRA_PROTOCOL, IPV4, IPV6, LOCAL_TABLE, Rule,
};
use crate::net::layout::GATE_MARK;
use crate::net::netlink::{CREATE, Client, EXCLUSIVE, encode};

// The actions `FR_ACT_TO_TBL` and `FR_ACT_BLACKHOLE`.
const TO_TABLE: u8 = 1;
const BLACKHOLE: u8 = 6;

/// Encodes a rule with priority 0 and the protocol `kernel`.
fn message(family: u8, table: u8, action: u8) -> Vec<u8> {
    // `struct fib_rule_hdr` of `linux/fib_rules.h`.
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
        message(family, libc::RT_TABLE_UNSPEC, BLACKHOLE),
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
    rule.priority == 0 && rule.table == LOCAL_TABLE && rule.is_kernel_default
}

/// Treats one kind of error as success, because another agent may have made the same change.
fn ignore_error(kind: io::ErrorKind, result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == kind => Ok(()),
        other => other,
    }
}

/// Adds the rule ahead of the `local` rule. Does nothing if it is already in that position.
pub(super) fn add() -> io::Result<()> {
    let mut client = Client::open(libc::NETLINK_ROUTE)?;
    for family in [IPV4, IPV6] {
        let existing = rules(&mut client, family)?;
        // A family without any rules is not supported by this kernel.
        if !existing.is_empty() && !existing.iter().any(is_ours) {
            let added = client.change(libc::RTM_NEWRULE, CREATE | EXCLUSIVE, &blackhole(family));
            ignore_error(io::ErrorKind::AlreadyExists, added)?;
        }
        // If the rule was missing, it has just been added last, so every existing rule precedes it.
        let mut preceding = existing.iter().take_while(|rule| !is_ours(rule));
        if preceding.any(is_local) {
            // Each deletion follows an addition, so the host always has a `local` rule, even if agents run
            // this concurrently or crash.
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
        ignore_error(
            io::ErrorKind::NotFound,
            client.change(libc::RTM_DELRULE, 0, &blackhole(rule.family)),
        )?;
    }
    Ok(())
}
