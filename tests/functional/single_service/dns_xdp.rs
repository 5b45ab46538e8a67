//! Checks that `hearth status` says which path serves UDP.

use anyhow::Result;
use hearth_tests::{Cmd, Platform, wait};

pub(super) fn check_status_names_the_path(platform: &Platform) -> Result<()> {
    if !std::fs::read_to_string("/proc/net/protocols")?.contains("\nXDP ") {
        test_env::unsupported("the kernel has no AF_XDP");
        return Ok(());
    }
    Cmd::new("ip")
        .words("link add xdp0 up numrxqueues 2 numtxqueues 2 type veth peer name xdp1 numrxqueues 2 numtxqueues 2")
        .ok()?;
    platform
        .hearth("config set flashdns.xdp_interfaces xdp0,absent0 --restart")
        .ok()?;
    wait::until_ok("AF_XDP is attached", 30, || {
        let expected = [
            "absent0: sockets, xdp0: AF_XDP (native, queues: 2)",
            "dns-xdp-unavailable",
            "no such interface",
        ];
        platform.hearth("status").ok()?.expect_text(&expected).map(drop)
    })?;
    platform
        .hearth("config unset flashdns.xdp_interfaces --restart")
        .ok()
        .map(drop)
}
