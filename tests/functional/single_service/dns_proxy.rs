//! Tests FlashDNS behind dnsdist on the same machine.

use std::process::Stdio;

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, wait};

use super::{ZONE, wait_until_www_resolves};

/// The address of `www` in `ZONE`. The caller has created this record.
const WWW_ADDRESS: &str = "192.0.2.7";
/// A client inside the network that the test allows to recurse, 127.0.0.0/30.
const RECURSIVE_CLIENT: &str = "127.0.0.2";
/// A client outside that network.
const ORDINARY_CLIENT: &str = "127.0.0.9";

/// The dnsdist configuration. Both ports forward to FlashDNS on port 5300: port 5301 without the PROXY
/// protocol, and port 5302 with it.
const CONFIGURATION: &str = r#"setSecurityPollSuffix("")
addLocal("127.0.0.1:5301")
addLocal("127.0.0.1:5302")
newServer({address="127.0.0.1:5300", checkName="hearth.internal.", checkType="SOA"})
newServer({address="127.0.0.1:5300", checkName="hearth.internal.", checkType="SOA", useProxyProtocol=true, pool="named"})
addAction(DSTPortRule(5302), PoolAction("named"))
"#;

pub(super) fn check_access_rules_use_client_address(platform: &Platform) -> Result<()> {
    let file = platform.sandbox().path().join("dnsdist.conf");
    std::fs::write(&file, CONFIGURATION)?;
    let mut command = Cmd::new("dnsdist")
        .words("--supervised --disable-syslog -C")
        .arg(file)
        .into_command();
    let mut dnsdist = command
        .stdout(Stdio::null())
        .spawn()
        .context("starting dnsdist")?;
    let result = check_queries_through_proxy(platform);
    dnsdist.kill()?;
    dnsdist.wait()?;
    result
}

fn check_queries_through_proxy(platform: &Platform) -> Result<()> {
    let dig = |words: &str| Cmd::new("dig").words("@127.0.0.1").words(words);

    // Without the PROXY protocol, FlashDNS answers for its own zones and refuses other names.
    wait_until_www_resolves(5301)?;
    dig("-p 5301 foreign.test").ok()?.expect_text(&["REFUSED"])?;

    // A query with a PROXY header gets no answer while the proxy is not trusted.
    dig(&format!("-p 5302 +time=1 +tries=1 www.{ZONE}"))
        .run()?
        .expect_text(&["timed out"])
        .context("an unlisted proxy")?;

    // Once the proxy is trusted, the rules apply to the client address that it passes on.
    for setting in [
        "forward.upstreams 127.0.0.1:1",
        "forward.networks 127.0.0.0/30",
        "proxy_networks 127.0.0.1 --restart",
    ] {
        platform.hearth(&format!("config set flashdns.{setting}")).ok()?;
    }
    for transport in ["+notcp", "+tcp"] {
        let query_from =
            |client: &str, name: &str| dig(&format!("-p 5302 {transport} -b {client} {name}")).ok();
        wait::until_ok("dnsdist's health check passes", 30, || {
            query_from(ORDINARY_CLIENT, &format!("+time=1 www.{ZONE}"))?
                .expect_text(&[WWW_ADDRESS])
                .map(drop)
        })?;
        query_from(ORDINARY_CLIENT, "foreign.test")?.expect_text(&["REFUSED"])?;
        // This query is forwarded. It fails only because nothing listens at the upstream's address.
        query_from(RECURSIVE_CLIENT, "foreign.test")?.expect_text(&["SERVFAIL"])?;
    }
    Ok(())
}
