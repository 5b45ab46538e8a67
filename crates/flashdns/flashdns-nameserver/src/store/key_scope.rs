//! The scope of a TSIG key, which further restricts the permissions of its owner.

use flashdns_core::{DnsName, Rtype};
use hearth_types::{Name, ProjectId};
use serde::{Deserialize, Serialize};

/// The project, zones, names and types that a key is limited to. An empty list means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyScope {
    pub project: Option<ProjectId>,
    pub project_name: Option<Name>,
    /// Zones as the API refers to them: `NAME`, or `NAME@PROJECT` for a private zone.
    pub zones: Vec<String>,
    /// Name patterns; see [`matches`].
    #[serde(with = "crate::store::serde_names::list")]
    pub names: Vec<DnsName>,
    pub types: Vec<u16>,
}

/// The key of the zone metadata in which a zone lists the TSIG keys that may update it, as in PowerDNS.
pub const UPDATE_KEYS: &str = "TSIG-ALLOW-DNSUPDATE";
/// Placeholder in `zones` that means "the zones that list this key". It is not a valid zone name, so
/// [`KeyScope::allows_zone`] accepts no zone; the zone's own list is checked separately.
const LISTING_ZONES: &str = "(zones that list the key)";

impl KeyScope {
    /// Returns the scope of a key created through the PowerDNS API. Such keys are given to secondaries and
    /// DHCP servers, so they grant nothing until a zone lists them.
    pub fn only_zones_listing_key() -> Self {
        Self {
            zones: vec![LISTING_ZONES.to_owned()],
            ..Self::default()
        }
    }

    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the key may only change records, and not manage zones or keys.
    pub fn limits_records(&self) -> bool {
        !self.zones.is_empty() || !self.names.is_empty() || !self.types.is_empty()
    }

    /// Returns whether the key may act on resources of the project `owner`, or of the cluster if `owner` is
    /// `None`.
    pub fn allows_owner(&self, owner: Option<ProjectId>) -> bool {
        self.project.is_none_or(|project| owner == Some(project))
    }

    pub fn allows_zone(&self, reference: &str) -> bool {
        self.zones.is_empty() || self.zones.iter().any(|zone| zone == reference)
    }

    /// Returns whether the key's name patterns may match any name in `zone`.
    pub fn may_match_in_zone(&self, zone: &DnsName) -> bool {
        self.names.is_empty() || self.names.iter().any(|pattern| may_match_in(pattern, zone))
    }

    pub fn allows_name(&self, name: &DnsName) -> bool {
        self.names.is_empty() || self.names.iter().any(|pattern| matches(pattern, name))
    }

    pub fn allows_type(&self, rtype: Rtype) -> bool {
        self.types.is_empty() || self.types.contains(&rtype.0)
    }
}

/// Returns whether `pattern` may match a name in `zone`: either the pattern lies in the zone, or its `*` can
/// expand to reach the zone, as `*.org` reaches `a.org`.
fn may_match_in(pattern: &DnsName, zone: &DnsName) -> bool {
    if pattern.is_within(zone) {
        return true;
    }
    // For `x.*.org`, the wildcard is `*.org`, and its parent is `org`.
    let mut ancestors = std::iter::successors(Some(pattern.clone()), DnsName::parent);
    let Some(wildcard) = ancestors.find(DnsName::is_wildcard) else {
        return false;
    };
    wildcard.parent().is_some_and(|parent| zone.is_within(&parent))
}

/// Matches `name` against `pattern`. A `*` label matches any number of labels, or at least one if it starts
/// the pattern.
fn matches(pattern: &DnsName, name: &DnsName) -> bool {
    let pattern: Vec<&[u8]> = pattern.labels().collect();
    let name: Vec<&[u8]> = name.labels().collect();
    let Some(star) = pattern.iter().position(|label| *label == b"*") else {
        return pattern == name;
    };
    let before = &pattern[..star];
    let after = &pattern[star + 1..];
    // A leading `*` takes at least one label. Otherwise it may take none, but the two ends must not overlap.
    let min_labels = before.len().max(1) + after.len();
    name.len() >= min_labels && name.starts_with(before) && name.ends_with(after)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_labels() {
        for (pattern, name, expected) in [
            ("www.z", "WWW.z", true),
            ("www.z", "a.www.z", false),
            ("*.z", "z", false),
            ("*.z", "a.b.z", true),
            ("*.z", "a.zz", false),
            ("_acme-challenge.*.z", "_acme-challenge.z", true),
            ("_acme-challenge.*.z", "_acme-challenge.a.b.z", true),
            ("_acme-challenge.*.z", "a._acme-challenge.z", false),
            ("a.*.a", "a", false),
        ] {
            let matched = matches(&pattern.parse().unwrap(), &name.parse().unwrap());
            assert_eq!(matched, expected, "{pattern} {name}");
        }
    }
}
