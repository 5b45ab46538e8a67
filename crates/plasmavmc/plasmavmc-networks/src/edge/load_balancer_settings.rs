//! Validates the settings of a load balancer and fills in their defaults.

use std::collections::{BTreeMap, BTreeSet};

use hearth_service::error::ApiError;
use hearth_types::Labels;
use plasmavmc_client::edge::{
    HealthCheckProtocol, LoadBalancerHealthCheck, LoadBalancerListener, TransportProtocol,
};
use plasmavmc_core::edge::is_check_path;
use plasmavmc_core::nic::AddressRange;
use plasmavmc_vms::error::invalid;

const MAX_LISTENERS: usize = 16;
const MAX_ALLOWED_SOURCES: usize = 64;

pub(super) fn selector(labels: &BTreeMap<String, String>) -> Result<Labels, ApiError> {
    if labels.is_empty() {
        return Err(invalid("the selector is empty").hint("name the backends' labels, such as `app=web`"));
    }
    Labels::try_from(labels.clone()).map_err(|error| invalid(format!("invalid selector: {error}")))
}

pub(super) fn listeners(requested: &[LoadBalancerListener]) -> Result<Vec<LoadBalancerListener>, ApiError> {
    if !(1..=MAX_LISTENERS).contains(&requested.len()) {
        return Err(invalid(format!(
            "a load balancer has 1 to {MAX_LISTENERS} listeners, not {}",
            requested.len()
        )));
    }
    let mut listeners = requested.to_vec();
    let mut seen = BTreeSet::new();
    for listener in &mut listeners {
        let protocol = listener.protocol;
        let port = listener.port;
        let target_port = *listener.target_port.get_or_insert(port);
        if port == 0 || target_port == 0 {
            return Err(invalid("a listener cannot use port 0").hint("use ports from 1 to 65535"));
        }
        if !seen.insert((protocol, port)) {
            return Err(invalid(format!("the listener {protocol}:{port} is given twice")).hint("remove one"));
        }
    }
    Ok(listeners)
}

pub(super) fn allowed_sources(requested: &[String]) -> Result<Vec<String>, ApiError> {
    if requested.len() > MAX_ALLOWED_SOURCES {
        return Err(invalid(format!(
            "a load balancer has at most {MAX_ALLOWED_SOURCES} allowed sources"
        )));
    }
    let parse_source = |text: &String| match text.parse::<AddressRange>() {
        Ok(range) => Ok(range.net().to_string()),
        Err(_) => {
            Err(invalid(format!("`{text:.64}` is not an IPv4 network")).hint("write it like 198.51.100.0/24"))
        }
    };
    requested.iter().map(parse_source).collect()
}

/// Validates a health check and fills in its defaults. `listeners` must already have their target ports
/// filled in, because the check's port defaults to the first TCP target port.
pub(super) fn health_check(
    requested: &LoadBalancerHealthCheck,
    listeners: &[LoadBalancerListener],
) -> Result<LoadBalancerHealthCheck, ApiError> {
    let mut check = requested.clone();
    if check.protocol == HealthCheckProtocol::None {
        let mut disabled_check = LoadBalancerHealthCheck::default();
        disabled_check.protocol = HealthCheckProtocol::None;
        if check != disabled_check {
            return Err(
                invalid("the health check `none` has no settings").hint("omit them, or check by TCP or HTTP")
            );
        }
        return Ok(check);
    }

    let first_tcp = listeners
        .iter()
        .find(|listener| listener.protocol == TransportProtocol::Tcp);
    let default_port = first_tcp.and_then(|listener| listener.target_port);
    check.port = check.port.or(default_port);
    if check.port.is_none_or(|port| port == 0) {
        return Err(invalid("the health check needs a TCP port of the backends")
            .hint("name one, as in `--check tcp:8080`, or turn checks off with `--check none`"));
    }
    if check.protocol == HealthCheckProtocol::Http {
        let path = check.path.get_or_insert_with(|| "/".to_owned());
        if !is_check_path(path) {
            return Err(invalid("the path of the health check is invalid")
                .hint("start it with `/`, percent-encode spaces, and use at most 256 characters"));
        }
    } else if check.path.is_some() {
        return Err(invalid("only an HTTP health check has a path").hint("omit the path, or check by HTTP"));
    }
    for (field, value, default, maximum) in [
        ("interval_s", &mut check.interval_s, 1, 300),
        ("timeout_s", &mut check.timeout_s, 1, 60),
        ("healthy_threshold", &mut check.healthy_threshold, 2, 10),
        ("unhealthy_threshold", &mut check.unhealthy_threshold, 3, 10),
    ] {
        let effective = *value.get_or_insert(default);
        if !(1..=maximum).contains(&effective) {
            return Err(invalid(format!(
                "`{field}` of the health check must be from 1 to {maximum}"
            )));
        }
    }
    Ok(check)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In the worst case, the backend dies just after a check. The first failing check starts one interval
    /// later, each further one after an interval or a timeout, and the last one runs into its timeout. The
    /// agent's test `failed_backend_is_detected_within_the_documented_time` confirms this formula.
    #[test]
    fn a_dead_backend_is_removed_within_five_seconds_by_default() {
        let mut requested = LoadBalancerHealthCheck::default();
        requested.port = Some(80);
        let check = health_check(&requested, &[]).unwrap();
        let [interval_s, timeout_s, failures] =
            [check.interval_s, check.timeout_s, check.unhealthy_threshold].map(Option::unwrap);
        let worst_s = interval_s + interval_s.max(timeout_s) * (failures - 1) + timeout_s;

        // One of the five seconds is reserved for updating the node's rules.
        assert!(worst_s <= 4, "{check:?}");
    }
}
