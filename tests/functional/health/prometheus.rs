//! Runs Prometheus with the shipped configuration, rules and dashboards.
//!
//! Covers: monitor-server, flaredb-metrics, hearth::metrics, hearth::monitoring

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, root, send_signal, wait};
use nix::sys::signal::Signal;
use serde_json::Value;

use super::{API, CURL, create_viewer_key, get, set_foreign_firewall};

const NEEDS: [Requirement; 3] = [
    CURL,
    Requirement::Program("prometheus", "prometheus"),
    Requirement::Program("dig", "bind9-dnsutils"),
];
/// PromQL keywords that are followed by a list of labels.
const GROUPING_KEYWORDS: [&str; 4] = ["by", "without", "on", "ignoring"];
const OPERATORS: [&str; 3] = ["and", "or", "unless"];

#[test]
fn every_panel_and_alert_has_its_series_and_alerts_fire() -> Result<()> {
    if test_env::requires_full("Prometheus") {
        return Ok(());
    }
    Platform::scenario(&NEEDS, |platform| {
        // A node reports the traffic of its default route's interface, so it needs a default route.
        Cmd::new("ip").words("link add uplink up type bridge").ok()?;
        Cmd::new("ip").words("route add default dev uplink").ok()?;
        platform.up("--nodes 1 --no-first-vm")?;
        // Nothing listens on this port, so forwarded queries fail.
        platform
            .hearth("config set flashdns.forward.upstreams [\"127.0.0.1:9\"] --restart")
            .ok()?;
        let key = create_viewer_key(platform)?;
        platform
            .hearth("vm create web --image tiny --memory 96MiB --wait")
            .ok()?;
        platform.hearth("vm pause web --wait").ok()?;

        let directory = platform.sandbox().path().join("prometheus");
        configure(platform, &directory, &key)?;
        let mut prometheus = Cmd::new("prometheus")
            .words(
                "--config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address=127.0.0.1:9090",
            )
            .dir(&directory)
            .into_command()
            .stderr(File::create(platform.data().join("log/prometheus.log"))?)
            .spawn()?;
        // Stop Prometheus even if a check fails.
        let outcome = check_dashboard_series(platform, &key).and_then(|()| check_alerts_fire(platform, &key));
        prometheus.kill()?;
        prometheus.wait()?;
        outcome
    })
}

/// Writes the shipped configuration and rules to `directory`, with shorter intervals and without the alerts'
/// `for:` delays.
fn configure(platform: &Platform, directory: &Path, key: &str) -> Result<()> {
    let shipped = root().join("monitoring/prometheus");
    let read = |name: &str| fs::read_to_string(shipped.join(name));
    fs::create_dir(directory)?;
    fs::write(directory.join("hearth.key"), format!("{key}\n"))?;
    fs::copy(
        platform.data().join("pki/ca.crt"),
        directory.join("hearth-ca.crt"),
    )?;

    // Validate the files as they are shipped.
    fs::write(directory.join("prometheus.yml"), read("prometheus.yml")?)?;
    fs::write(directory.join("hearth-alerts.yml"), read("hearth-alerts.yml")?)?;
    Cmd::new("promtool")
        .words("check config prometheus.yml")
        .dir(directory)
        .ok()?;

    // Overwrite them with versions that react faster.
    let config = read("prometheus.yml")?
        .replace(" 30s", " 8s")
        .replace(" 29s", " 8s");
    fs::write(
        directory.join("prometheus.yml"),
        format!("global: {{evaluation_interval: 2s}}\n{config}"),
    )?;
    let rules = read("hearth-alerts.yml")?;
    let undelayed_rules: Vec<&str> = rules
        .lines()
        .filter(|line| !line.trim_start().starts_with("for:"))
        .collect();
    Ok(fs::write(
        directory.join("hearth-alerts.yml"),
        undelayed_rules.join("\n"),
    )?)
}

/// Calls the HTTP API of Prometheus, and returns the `data` of the response. `query` is empty for endpoints
/// that take no expression.
fn prometheus_api(path: &str, query: &str) -> Result<Value> {
    let curl = Cmd::new("curl")
        .words("-sS --noproxy * -G --data-urlencode")
        .arg(format!("query={query}"));
    let mut response = curl
        .arg(format!("http://127.0.0.1:9090/api/v1/{path}"))
        .ok()?
        .json()?;
    ensure!(response["status"] == "success", "{query}: {response}");
    Ok(response["data"].take())
}

fn check_has_result(query: &str) -> Result<()> {
    ensure!(
        prometheus_api("query", query)?["result"][0].is_object(),
        "`{query}` has no result"
    );
    Ok(())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the series selectors of a PromQL expression, including their label matchers.
fn selectors(expression: &str) -> Vec<&str> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut series = vec![];
    let mut rest = expression;
    while let Some(start) = rest.find(is_name_char) {
        rest = &rest[start..];
        let word_length = rest.find(|c| !is_name_char(c)).unwrap_or(rest.len());
        let (word, after) = rest.split_at(word_length);

        // A token is a word together with its label list (`by (a, b)`) or label matchers (`x{a="b"}`).
        let length_through = |end: char| rest.find(end).map_or(rest.len(), |index| index + 1);
        let token_length = if GROUPING_KEYWORDS.contains(&word) {
            length_through(')')
        } else if after.starts_with('{') {
            length_through('}')
        } else {
            word.len()
        };

        // Any word other than a function, a keyword or a number names a series.
        let is_call = after.starts_with('(') || after.starts_with(" by ");
        let is_keyword = GROUPING_KEYWORDS.contains(&word) || OPERATORS.contains(&word);
        let is_number = word.starts_with(|c: char| c.is_ascii_digit());
        if !is_call && !is_keyword && !is_number {
            series.push(&rest[..token_length]);
        }
        rest = &rest[token_length..];
    }
    series
}

#[test]
fn selectors_are_found_in_expressions() {
    let expression = "max by (a, b) (rate(x_total{c=~\"5..\"}[5m])) / y > 0.5 and time() - z";
    assert_eq!(selectors(expression), ["x_total{c=~\"5..\"}", "y", "z"]);
}

/// Sends requests of every kind that a panel or an alert counts, including failing ones.
fn generate_traffic(platform: &Platform, key: &str) -> Result<()> {
    get(platform, key, &format!("{API}/v1/databases"))?;
    for name in ["web.default.hearth.internal", "www.example.com"] {
        Cmd::new("dig")
            .words(&format!("+time=5 +tries=1 @127.0.0.1 -p 5300 {name}"))
            .run()?;
    }
    Ok(())
}

/// Waits until every panel of the shipped dashboards has data, and no alert fires.
fn check_dashboard_series(platform: &Platform, key: &str) -> Result<()> {
    let processes = items(&platform.json("status --local")?).count();
    wait::until_ok("every target is up", 180, || {
        // The one extra target serves the health checks.
        check_has_result(&format!("sum(up) == {}", processes + 1))
    })?;
    for file in fs::read_dir(root().join("monitoring/grafana"))? {
        let dashboard: Value = serde_json::from_slice(&fs::read(file?.path())?)?;
        ensure!(
            dashboard["panels"][0]["targets"][0].is_object(),
            "no panels: {dashboard}"
        );
        for panel in items(&dashboard["panels"]) {
            let expressions: Vec<String> = items(&panel["targets"])
                .filter_map(|target| target["expr"].as_str())
                .map(|text| text.replace("$__rate_interval", "2m"))
                .collect();
            wait::until_ok(&format!("the panel {} has data", panel["title"]), 120, || {
                let outcome = check_panel_has_data(&expressions);
                // Some series only appear after a request, so send requests before the next attempt.
                if outcome.is_err() {
                    generate_traffic(platform, key)?;
                }
                outcome
            })?;
        }
    }

    wait::until_ok("no alert fires", 120, || {
        let mut firing = firing_alerts()?;
        // Ignore alerts that depend on the test host or on the failing queries above.
        let ignored = [
            "disk-low",
            "HearthDiskFillingUp",
            "HearthNodeMemoryHigh",
            "HearthChainfireSlowDisk",
            "HearthDnsErrors",
        ];
        firing.retain(|alert| !ignored.iter().any(|name| alert.contains(name)));
        ensure!(firing.is_empty(), "{firing:?}");
        Ok(())
    })
}

/// Checks that every series in a panel's queries exists, and that the last query has a result.
fn check_panel_has_data(expressions: &[String]) -> Result<()> {
    for expression in expressions {
        for selector in selectors(expression) {
            check_has_result(selector)?;
        }
    }
    // An earlier query may be empty: one of them selects only the health checks that currently fail.
    check_has_result(expressions.last().context("no query")?)
}

/// Returns the firing alerts, formatted as `NAME: SUMMARY`.
fn firing_alerts() -> Result<BTreeSet<String>> {
    let alerts = prometheus_api("alerts", "")?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let firing = items(&alerts["alerts"]).filter(|alert| alert["state"] == "firing");
    let line = |alert: &Value| {
        format!(
            "{}: {}",
            text(&alert["labels"]["alertname"]),
            text(&alert["annotations"]["summary"])
        )
    };
    Ok(firing.map(line).collect())
}

fn wait_for_alert(alert: &str) -> Result<()> {
    wait::until_ok(&format!("`{alert}` fires"), 240, || {
        let firing = firing_alerts()?;
        ensure!(firing.iter().any(|line| line.starts_with(alert)), "{firing:?}");
        Ok(())
    })
}

fn check_alerts_fire(platform: &Platform, key: &str) -> Result<()> {
    set_foreign_firewall(Cmd::new("nft"), "forward", "policy drop")?;
    // With an invalid configuration, the killed gateway cannot restart.
    fs::write(platform.data().join("conf/flaredb-gateway.toml"), "[")?;
    send_signal(platform.pid("flaredb-gateway")?, Signal::SIGKILL);
    wait_for_alert("HearthCritical: forward-drop on node01")?;
    wait_for_alert("HearthCritical: process-down on node01")?;
    wait_for_alert("HearthProcessDown: flaredb-gateway on node01")?;
    wait::until_ok("failing requests raise alerts", 120, || {
        generate_traffic(platform, key)?;
        let firing = format!("{:?}", firing_alerts()?);
        ensure!(firing.contains("HearthApiErrors"), "{firing}");
        ensure!(firing.contains("HearthDnsErrors"), "{firing}");
        Ok(())
    })?;

    // Every series that a rule refers to exists.
    let rules = prometheus_api("rules", "")?;
    ensure!(items(&rules["groups"][0]["rules"]).count() > 10, "{rules}");
    for rule in items(&rules["groups"][0]["rules"]) {
        ensure!(rule["health"] == "ok", "{rule}");
        for selector in selectors(rule["query"].as_str().context("no query")?) {
            wait::until_ok(&format!("{} has its series", rule["name"]), 60, || {
                check_has_result(selector)
            })?;
        }
    }

    platform.hearth("down --guest-timeout 1").ok()?;
    wait_for_alert("HearthUnreachable")
}
