//! Rate limits of a port, as token buckets (`tc-tbf(8)`).
//!
//! Linux can only queue the packets that a device sends. The tap's own queue therefore limits the traffic to
//! the guest, and the traffic from the guest passes through an `ifb` device with a second queue. The tap's
//! root qdisc is `htb` only because the `gate` module's filter can attach to it. Without a class, `htb`
//! passes packets through unshaped.

use super::error::NetError;
use super::ip;
use super::kernel::{Fact, Hook};
use super::sysctl::write_sysctl;

/// How long a packet may wait in the queue.
const LATENCY: &str = "50ms";
/// The bucket holds what the rate allows in a hundredth of a second, and at least two jumbo frames.
const BURSTS_PER_SECOND: u64 = 100;
const MIN_BURST_BYTES: u64 = 18_200;

/// The limits in bits per second; 0 for none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rates {
    pub(super) to_guest: u64,
    pub(super) from_guest: u64,
}

/// Returns the name of a tap's `ifb` device: the tap's name with `hvi` in place of its prefix `hv`.
pub(super) fn ifb_name(tap: &str) -> String {
    format!("hvi{}", tap.get(2..).unwrap_or(tap))
}

/// Returns the `tc` commands that create a tap's qdiscs and remove an older agent's limits, whose redirect
/// filter had priority 1. A command fails if it has nothing to do, so callers ignore errors.
pub(super) fn qdiscs(tap: &str) -> String {
    format!(
        "qdisc replace dev {tap} root handle 1: htb default 1\nqdisc add dev {tap} ingress\n\
         filter del dev {tap} ingress prio 1 u32\n"
    )
}

/// Returns the kernel state that [`apply`] establishes.
pub(super) fn facts(tap: &str, rates: Rates) -> Vec<Fact> {
    let mut facts = Vec::new();
    if rates.to_guest > 0 {
        facts.push(Fact::Qdisc(tap.to_owned(), "tbf"));
    }
    if rates.from_guest > 0 {
        facts.extend([
            Fact::Up(ifb_name(tap)),
            Fact::Qdisc(ifb_name(tap), "tbf"),
            Fact::Filter(tap.to_owned(), Hook::Ingress, "u32".to_owned()),
        ]);
    }
    facts
}

/// Returns the `tc` command that puts a token bucket on `device`. `parent` is `root` or `parent CLASS`.
fn token_bucket_command(device: &str, parent: &str, bits_per_second: u64) -> String {
    let burst = (bits_per_second / 8 / BURSTS_PER_SECOND).max(MIN_BURST_BYTES);
    format!(
        "qdisc replace dev {device} {parent} tbf rate {bits_per_second}bit burst {burst} latency {LATENCY}\n"
    )
}

/// Removes a tap's limits, if it has any.
pub(super) async fn clear(tap: &str) {
    // Class 1:1 holds the limit towards the guest. The filter with priority 2 redirects to the `ifb` device.
    let mut script = qdiscs(tap);
    script += &format!("class del dev {tap} classid 1:1\nfilter del dev {tap} ingress prio 2\n");
    ip::try_all("tc", &script).await;

    let ifb = ifb_name(tap);
    if nix::net::if_::if_nametoindex(ifb.as_str()).is_ok() {
        ip::try_all("ip", &format!("link del {ifb}\n")).await;
    }
}

/// Applies rate limits to a tap. The tap must have no limits yet, or the same ones.
pub(super) async fn apply(tap: &str, rates: Rates) -> Result<(), NetError> {
    let mut script = String::new();
    if rates.to_guest > 0 {
        // This class is practically unlimited. It only gives the token bucket a parent.
        script += &format!(
            "class replace dev {tap} parent 1: classid 1:1 htb rate 200gbit burst 256m cburst 256m quantum 65536\n"
        );
        script += &token_bucket_command(tap, "parent 1:1", rates.to_guest);
    }
    if rates.from_guest > 0 {
        let ifb = ifb_name(tap);
        if nix::net::if_::if_nametoindex(ifb.as_str()).is_err() {
            ip::batch(&format!("link add {ifb} type ifb\n")).await?;
        }
        if let Err(error) = write_sysctl(&format!("net/ipv6/conf/{ifb}/disable_ipv6"), "1") {
            tracing::debug!(%error, ifb, "IPv6 stays on");
        }
        ip::batch(&format!("link set {ifb} up\n")).await?;
        script += &token_bucket_command(&ifb, "root", rates.from_guest);
        // `match u32 0 0` matches every packet.
        script += &format!(
            "filter replace dev {tap} ingress protocol all prio 2 handle 800::1 u32 match u32 0 0 \
             action mirred egress redirect dev {ifb}\n"
        );
    }
    if script.is_empty() {
        return Ok(());
    }
    ip::try_all("tc", &qdiscs(tap)).await;
    ip::run("tc -batch -", &script).await.map(drop)
}
