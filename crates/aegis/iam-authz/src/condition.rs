//! Conditions on bindings and deny policies. A condition is a conjunction of tests on request attributes that
//! the server supplies.
//!
//! A test on a missing attribute is false, so missing information never causes an allow: a binding applies
//! only while its condition holds, and a deny policy is lifted only while its condition holds.
//!
//! Every string that is inserted into a Cedar policy is validated here first. The allowed characters can
//! neither end a string literal nor act as a wildcard.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Maximum number of networks in a condition.
pub const MAX_NETWORKS: usize = 16;
/// Maximum number of entries in each of a condition's tag maps.
pub const MAX_TAGS: usize = 16;
/// Maximum length of a name prefix, tag key or tag value, in bytes.
pub const MAX_TEXT: usize = 63;
const MINUTES_PER_DAY: u16 = 24 * 60;

/// Tests that must all hold. An empty condition always holds and is equivalent to no condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// Holds from this Unix time on, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_before_s: Option<u64>,
    /// Holds until this Unix time (exclusive), in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after_s: Option<u64>,
    /// Holds only during this time of day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hours: Option<Hours>,
    /// Holds only for requests from one of these networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Network>,
    /// Holds only if the caller presented a second factor at most this many seconds ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mfa_within_s: Option<u64>,
    /// Holds only for resources whose name starts with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_prefix: Option<String>,
    /// Holds only for resources that have all of these tags.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// Holds only for resources whose tags are known and include none of these.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub not_tags: BTreeMap<String, String>,
}

/// A time of day, as a half-open range of minutes since midnight UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hours {
    /// The first minute (inclusive).
    pub from: u16,
    /// The end of the range (exclusive).
    pub until: u16,
}

/// An IP network in CIDR notation, such as `10.0.0.0/8` or `2001:db8::/32`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Network(IpNet);

/// Why a condition is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConditionError {
    /// The string is not a valid network.
    #[error(
        "invalid network `{0}`; use CIDR notation without host bits, such as 10.0.0.0/8 or 2001:db8::/32"
    )]
    Network(String),
    /// The hours are not a non-empty range within one day.
    #[error("the hours must begin before they end, within one day (0 to 1440 minutes, UTC)")]
    Hours,
    /// The validity period is empty.
    #[error("the condition ends before it begins")]
    Times,
    /// A time or age does not fit in Cedar's 64-bit signed integer.
    #[error("the time or age `{0}` is too large")]
    Number(u64),
    /// A string is empty, too long, or contains a forbidden character.
    #[error("`{0}` must have 1 to {MAX_TEXT} characters of a-z, A-Z, 0-9 and . _ / -")]
    Text(String),
    /// There are too many networks or tags.
    #[error("a condition has at most {MAX_NETWORKS} networks and {MAX_TAGS} tags of each kind")]
    TooMany,
}

/// Parses `ADDRESS/LENGTH`. The address goes through the standard library's parser, because ipnet's own
/// accepts leading zeros, which other tools read as octal.
fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    let address: IpAddr = address.parse().ok()?;
    let length: u8 = length.parse().ok()?;
    IpNet::new(address, length).ok()
}

impl FromStr for Network {
    type Err = ConditionError;

    fn from_str(text: &str) -> Result<Self, ConditionError> {
        let invalid = || ConditionError::Network(text.to_owned());
        let network = parse_cidr(text).ok_or_else(invalid)?;
        let has_host_bits = network.addr() != network.network();
        // An IPv4-mapped network would never match, because client addresses are converted to IPv4 first.
        let is_ipv4_mapped = network.addr().to_canonical() != network.addr();
        if has_host_bits || is_ipv4_mapped {
            return Err(invalid());
        }
        Ok(Self(network))
    }
}

impl std::fmt::Display for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl Serialize for Network {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Network {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

pub(crate) fn address_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(u32::from(address)),
        IpAddr::V6(address) => u128::from(address),
    }
}

/// Splits an IPv6 address into its high and low halves, because Cedar's integers are signed and have 64 bits.
/// The top bit of each half is flipped, so that the signed order of the halves equals their unsigned order.
pub(crate) fn ordered_halves(bits: u128) -> (i64, i64) {
    const SIGN: u64 = 1 << 63;
    let ordered = |half: u64| (half ^ SIGN).cast_signed();
    let low = u64::try_from(bits & u128::from(u64::MAX)).unwrap_or(0);
    let high = u64::try_from(bits >> 64).unwrap_or(0);
    (ordered(high), ordered(low))
}

impl Network {
    fn first_address(&self) -> u128 {
        address_bits(self.0.network())
    }

    fn last_address(&self) -> u128 {
        address_bits(self.0.broadcast())
    }

    /// Whether every address of `self` is in `other`.
    fn is_within(&self, other: &Self) -> bool {
        other.0.contains(&self.0)
    }

    /// Returns a Cedar expression that tests whether the source address is in this network.
    fn cedar_expression(&self) -> String {
        match self.0.addr() {
            IpAddr::V4(_) => format!(
                "(context has ip4 && context.ip4 >= {} && context.ip4 <= {})",
                self.first_address(),
                self.last_address()
            ),
            IpAddr::V6(_) => {
                let (high_from, low_from) = ordered_halves(self.first_address());
                let (high_to, low_to) = ordered_halves(self.last_address());
                // `ip6h` and `ip6l` are the address's high and low halves. A prefix of up to 64 bits
                // constrains only the high half; a longer one fixes it and constrains the low half.
                if self.0.prefix_len() <= 64 {
                    format!(
                        "(context has ip6h && context.ip6h >= {} && context.ip6h <= {})",
                        integer_literal(high_from),
                        integer_literal(high_to)
                    )
                } else {
                    format!(
                        "(context has ip6h && context has ip6l && context.ip6h == {} && context.ip6l >= {} && context.ip6l <= {})",
                        integer_literal(high_from),
                        integer_literal(low_from),
                        integer_literal(low_to)
                    )
                }
            }
        }
    }
}

/// Formats a Cedar integer literal. Cedar reads a negative number as a negated positive one, and the
/// magnitude of `i64::MIN` does not fit in an `i64`. That value is therefore written as a subtraction.
fn integer_literal(value: i64) -> String {
    if value == i64::MIN {
        format!("({} - 1)", i64::MIN + 1)
    } else {
        format!("({value})")
    }
}

fn check_text(text: &str) -> Result<(), ConditionError> {
    let is_valid = !text.is_empty()
        && text.len() <= MAX_TEXT
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._/-".contains(&byte));
    if is_valid {
        Ok(())
    } else {
        Err(ConditionError::Text(text.to_owned()))
    }
}

fn check_number(value: Option<u64>) -> Result<(), ConditionError> {
    match value {
        Some(value) if i64::try_from(value).is_err() => Err(ConditionError::Number(value)),
        _ => Ok(()),
    }
}

/// Whether the test `narrow` implies the same kind of test `wide`. `None` is an absent test, which always
/// holds. `is_within` compares two tests that are both present.
fn test_implies<T>(narrow: Option<T>, wide: Option<T>, is_within: impl FnOnce(T, T) -> bool) -> bool {
    let Some(wide) = wide else {
        return true;
    };
    let Some(narrow) = narrow else {
        return false;
    };
    is_within(narrow, wide)
}

fn contains_all_tags(narrow: &BTreeMap<String, String>, wide: &BTreeMap<String, String>) -> bool {
    wide.iter().all(|(key, value)| narrow.get(key) == Some(value))
}

impl Condition {
    /// Whether the condition has no tests.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self == &Self::default()
    }

    /// Checks that the condition is valid and can be safely translated into a Cedar policy.
    pub fn check(&self) -> Result<(), ConditionError> {
        for value in [self.not_before_s, self.not_after_s, self.mfa_within_s] {
            check_number(value)?;
        }
        if let (Some(from), Some(until)) = (self.not_before_s, self.not_after_s)
            && from >= until
        {
            return Err(ConditionError::Times);
        }
        if let Some(hours) = self.hours
            && (hours.from >= hours.until || hours.until > MINUTES_PER_DAY)
        {
            return Err(ConditionError::Hours);
        }
        if self.networks.len() > MAX_NETWORKS || self.tags.len() > MAX_TAGS || self.not_tags.len() > MAX_TAGS
        {
            return Err(ConditionError::TooMany);
        }
        if let Some(prefix) = &self.name_prefix {
            check_text(prefix)?;
        }
        for (key, value) in self.tags.iter().chain(&self.not_tags) {
            check_text(key)?;
            check_text(value)?;
        }
        Ok(())
    }

    /// Whether `wider` holds whenever this condition does. The check is conservative: it may miss an
    /// implication, but never reports a false one.
    #[must_use]
    pub fn implies(&self, wider: &Self) -> bool {
        let implies_start = test_implies(self.not_before_s, wider.not_before_s, |narrow, wide| {
            narrow >= wide
        });
        let implies_end = test_implies(self.not_after_s, wider.not_after_s, |narrow, wide| narrow <= wide);
        let implies_mfa = test_implies(self.mfa_within_s, wider.mfa_within_s, |narrow, wide| {
            narrow <= wide
        });
        let implies_hours = test_implies(self.hours, wider.hours, |narrow, wide| {
            narrow.from >= wide.from && narrow.until <= wide.until
        });
        let implies_name_prefix = test_implies(
            self.name_prefix.as_deref(),
            wider.name_prefix.as_deref(),
            |narrow, wide| narrow.starts_with(wide),
        );

        // An empty list allows every network.
        let is_in_wider_network =
            |network: &Network| wider.networks.iter().any(|wide| network.is_within(wide));
        let implies_networks = wider.networks.is_empty()
            || (!self.networks.is_empty() && self.networks.iter().all(is_in_wider_network));

        implies_start
            && implies_end
            && implies_mfa
            && implies_hours
            && implies_name_prefix
            && implies_networks
            && contains_all_tags(&self.tags, &wider.tags)
            && contains_all_tags(&self.not_tags, &wider.not_tags)
    }

    /// Returns the condition as a Cedar expression. The condition must have passed [`Self::check`].
    pub(crate) fn to_cedar(&self) -> String {
        let mut tests: Vec<String> = Vec::new();

        if let Some(from) = self.not_before_s {
            tests.push(format!("context has time && context.time >= {from}"));
        }
        if let Some(until) = self.not_after_s {
            tests.push(format!("context has time && context.time < {until}"));
        }
        if let Some(Hours { from, until }) = self.hours {
            tests.push(format!(
                "context has minute && context.minute >= {from} && context.minute < {until}"
            ));
        }
        if !self.networks.is_empty() {
            let alternatives: Vec<String> = self.networks.iter().map(Network::cedar_expression).collect();
            tests.push(format!("({})", alternatives.join(" || ")));
        }
        if let Some(age) = self.mfa_within_s {
            tests.push(format!("context has mfa_age && context.mfa_age <= {age}"));
        }
        if let Some(prefix) = &self.name_prefix {
            tests.push(format!("context has name && context.name like \"{prefix}*\""));
        }
        for (key, value) in &self.tags {
            tests.push(format!(
                "context has tags && context.tags.contains(\"{key}={value}\")"
            ));
        }
        for (key, value) in &self.not_tags {
            tests.push(format!(
                "context has tags && !context.tags.contains(\"{key}={value}\")"
            ));
        }
        if tests.is_empty() {
            return "true".to_owned();
        }
        format!("({})", tests.join(") && ("))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(json: &str) -> Result<Condition, String> {
        let condition: Condition = serde_json::from_str(json).map_err(|error| error.to_string())?;
        condition.check().map_err(|error| error.to_string())?;
        Ok(condition)
    }

    #[test]
    fn invalid_and_unsafe_conditions_are_rejected() {
        for json in [
            // Text that is empty, or that could alter the Cedar policy.
            r#"{"name_prefix":"a\"*"}"#,
            r#"{"name_prefix":""}"#,
            r#"{"name_prefix":"*"}"#,
            r#"{"tags":{"a=b":"c"}}"#,
            r#"{"tags":{"a":"c\\"}}"#,
            // Empty ranges, and numbers that are too large.
            r#"{"hours":{"from":60,"until":60}}"#,
            r#"{"hours":{"from":0,"until":1441}}"#,
            r#"{"not_before_s":5,"not_after_s":5}"#,
            r#"{"mfa_within_s":9223372036854775808}"#,
            // Host bits, too long a prefix, an IPv4-mapped address, no prefix, and a leading zero.
            r#"{"networks":["10.0.0.1/8"]}"#,
            r#"{"networks":["10.0.0.0/33"]}"#,
            r#"{"networks":["::ffff:10.0.0.0/104"]}"#,
            r#"{"networks":["10.0.0.0"]}"#,
            r#"{"networks":["010.0.0.0/8"]}"#,
            // An unknown test.
            r#"{"moon":"full"}"#,
        ] {
            assert!(condition(json).is_err(), "{json}");
        }
    }

    #[test]
    fn a_condition_implies_only_wider_conditions() {
        let narrow = r#"{"not_before_s":10,"not_after_s":20,"hours":{"from":60,"until":120},"networks":["10.1.0.0/16"],
            "mfa_within_s":60,"name_prefix":"web-a","tags":{"env":"dev"}}"#;
        let narrow = condition(narrow).unwrap();
        for (json, expected) in [
            ("{}", true),
            (r#"{"not_before_s":10}"#, true),
            (r#"{"not_before_s":11}"#, false),
            (r#"{"not_after_s":19}"#, false),
            (r#"{"hours":{"from":0,"until":120}}"#, true),
            (r#"{"hours":{"from":0,"until":119}}"#, false),
            (r#"{"networks":["192.168.0.0/16","10.0.0.0/8"]}"#, true),
            (r#"{"networks":["10.1.2.0/24"]}"#, false),
            (r#"{"networks":["::/0"]}"#, false),
            (r#"{"mfa_within_s":61}"#, true),
            (r#"{"mfa_within_s":59}"#, false),
            (r#"{"name_prefix":"web-"}"#, true),
            (r#"{"name_prefix":"web-ab"}"#, false),
            (r#"{"tags":{"env":"prod"}}"#, false),
            (r#"{"not_tags":{"env":"prod"}}"#, false),
        ] {
            assert_eq!(narrow.implies(&condition(json).unwrap()), expected, "{json}");
        }
        assert!(!Condition::default().implies(&narrow));
    }

    #[test]
    fn halves_keep_the_order_of_addresses() {
        let addresses = ["::", "::1", "7fff::", "8000::", "8000::8000:0:0:1", "ffff::"];
        let halves: Vec<_> = addresses
            .map(|text| ordered_halves(address_bits(text.parse().unwrap())))
            .to_vec();
        assert!(halves.is_sorted(), "{halves:?}");
    }
}
