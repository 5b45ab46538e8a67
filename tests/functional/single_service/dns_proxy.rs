//! Tests FlashDNS behind dnsdist on the same machine.

use std::process::Stdio;

use anyhow::{Context, Result};
use hearth_tests::{Cmd, Platform, wait};

use super::{ZONE, wait_until_resolves};

/// The dnsdist configuration. Port 5301 forwards without the PROXY protocol, and port 5302 with it.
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
    let mut dnsdist = Cmd::new("dnsdist")
        .words("--supervised --disable-syslog -C")
        .arg(file)
        .into_command();
    let mut dnsdist = dnsdist
        .stdout(Stdio::null())
        .spawn()
        .context("starting dnsdist")?;
    let result = check(platform);
    dnsdist.kill()?;
    dnsdist.wait()?;
    result
}

fn check(platform: &Platform) -> Result<()> {
    let dig = |words: &str| Cmd::new("dig").words("@127.0.0.1").words(words);
    wait_until_resolves(5301)?;
    dig("-p 5301 foreign.test").ok()?.expect_text(&["REFUSED"])?;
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
            query_from("127.0.0.9", &format!("+time=1 www.{ZONE}"))?
                .expect_text(&["192.0.2.7"])
                .map(drop)
        })?;
        query_from("127.0.0.9", "foreign.test")?.expect_text(&["REFUSED"])?;
        // This client may recurse. The query is forwarded and fails, because the upstream does not exist.
        query_from("127.0.0.2", "foreign.test")?.expect_text(&["SERVFAIL"])?;
    }
    Ok(())
}
