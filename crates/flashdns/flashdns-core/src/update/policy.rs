//! A zone's update policy: which TSIG key may change which names and types.
//!
//! Rules have the syntax and the meaning of those in BIND's `update-policy`:
//!
//! ```text
//!   grant|deny KEY name|subdomain|wildcard NAME [TYPE...]
//!   grant|deny KEY zonesub [TYPE...]
//! ```
//! The first rule that matches the key, the name and the type decides. Without one, the change is denied.

use std::{fmt, str::FromStr};

use crate::{DnsName, Rtype, text};

/// The names that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameMatch {
    /// Exactly this name. A `*` in it is an ordinary label.
    Name(DnsName),
    /// This name and all names below it.
    Subdomain(DnsName),
    /// The names that this wildcard stands for: all below its parent.
    Wildcard(DnsName),
    /// All names of the zone.
    Zone,
}

/// One rule of an update policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Whether the rule allows the changes that it matches, or denies them.
    pub is_grant: bool,
    pub key: DnsName,
    pub names: NameMatch,
    /// `ANY` stands for all types. An empty list stands for all except SOA, NS and RRSIG.
    pub types: Vec<Rtype>,
}

/// Why a text is not a rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error(
        "a rule has the form `grant|deny KEY name|subdomain|wildcard NAME [TYPE...]`, or `zonesub` without a name"
    )]
    Syntax,
    #[error("`{0}` is not supported; use name, subdomain, wildcard or zonesub")]
    MatchType(String),
    #[error("`{0}` is not a domain name")]
    Name(String),
    #[error("`{0}` does not begin with `*.`")]
    NotWildcard(DnsName),
    #[error("`{0}` stands for several keys; write one rule for each")]
    WildcardKey(DnsName),
    #[error("`{0}` is not a record type")]
    Type(String),
}

fn parse_name(word: Option<&str>) -> Result<DnsName, RuleError> {
    let word = word.ok_or(RuleError::Syntax)?;
    word.parse().map_err(|_| RuleError::Name(word.to_owned()))
}

fn parse_type(word: &str) -> Result<Rtype, RuleError> {
    if word.eq_ignore_ascii_case("ANY") {
        return Ok(Rtype::ANY);
    }
    text::parse_type(word).map_err(|_| RuleError::Type(word.to_owned()))
}

impl FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let mut words = text.split_whitespace();
        let is_grant = match words.next().map(str::to_ascii_lowercase).as_deref() {
            Some("grant") => true,
            Some("deny") => false,
            _ => return Err(RuleError::Syntax),
        };
        let key = parse_name(words.next())?;
        if key.is_wildcard() {
            return Err(RuleError::WildcardKey(key));
        }
        let match_type = words.next().ok_or(RuleError::Syntax)?;
        let names = match match_type.to_ascii_lowercase().as_str() {
            "name" => NameMatch::Name(parse_name(words.next())?),
            "subdomain" => NameMatch::Subdomain(parse_name(words.next())?),
            "wildcard" => NameMatch::Wildcard(parse_name(words.next())?),
            "zonesub" => NameMatch::Zone,
            _ => return Err(RuleError::MatchType(match_type.to_owned())),
        };
        if let NameMatch::Wildcard(name) = &names
            && !name.is_wildcard()
        {
            return Err(RuleError::NotWildcard(name.clone()));
        }
        Ok(Self {
            is_grant,
            key,
            names,
            types: words.map(parse_type).collect::<Result<_, _>>()?,
        })
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = if self.is_grant { "grant" } else { "deny" };
        write!(f, "{action} {} ", self.key)?;
        match &self.names {
            NameMatch::Name(name) => write!(f, "name {name}")?,
            NameMatch::Subdomain(name) => write!(f, "subdomain {name}")?,
            NameMatch::Wildcard(name) => write!(f, "wildcard {name}")?,
            NameMatch::Zone => f.write_str("zonesub")?,
        }
        for &rtype in &self.types {
            match rtype {
                Rtype::ANY => f.write_str(" ANY")?,
                _ => write!(f, " {}", text::format_type(rtype))?,
            }
        }
        Ok(())
    }
}

/// Returns whether `name` is one of the names that `wildcard` stands for.
#[must_use]
pub fn matches_wildcard(name: &DnsName, wildcard: &DnsName) -> bool {
    wildcard
        .parent()
        .is_some_and(|parent| name.is_within(&parent) && *name != parent)
}

impl Rule {
    fn matches(&self, name: &DnsName, rtype: Rtype) -> bool {
        let matches_name = match &self.names {
            NameMatch::Name(exact) => name == exact,
            NameMatch::Subdomain(ancestor) => name.is_within(ancestor),
            NameMatch::Wildcard(wildcard) => matches_wildcard(name, wildcard),
            NameMatch::Zone => true,
        };
        let matches_type = if self.types.is_empty() {
            !matches!(rtype, Rtype::SOA | Rtype::NS | Rtype::RRSIG)
        } else {
            self.types.contains(&Rtype::ANY) || self.types.contains(&rtype)
        };
        matches_name && matches_type
    }
}

/// Returns whether `rules` allow `key` to change the records of type `rtype` at `name`, which is in the zone.
#[must_use]
pub fn allows(rules: &[Rule], key: &DnsName, name: &DnsName, rtype: Rtype) -> bool {
    rules
        .iter()
        .find(|rule| rule.key == *key && rule.matches(name, rtype))
        .is_some_and(|rule| rule.is_grant)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_rule_decides() {
        let rules = [
            "grant acme name _acme-challenge.z txt",
            "grant acme name *.z TXT",
            "deny dhcp name www.lan.z ANY",
            "grant dhcp subdomain lan.z",
            "grant hosts wildcard *.hosts.z A AAAA",
            "GRANT admin zonesub any",
        ]
        .map(|text| text.parse::<Rule>().unwrap());
        for (key, name, rtype, expected) in [
            ("acme", "_ACME-challenge.z", Rtype::TXT, true),
            ("acme", "_acme-challenge.z", Rtype::A, false),
            ("acme", "a._acme-challenge.z", Rtype::TXT, false),
            ("acme", "*.z", Rtype::TXT, true),
            ("acme", "www.z", Rtype::TXT, false),
            ("dhcp", "www.lan.z", Rtype::A, false),
            ("dhcp", "lan.z", Rtype::A, true),
            ("dhcp", "a.b.lan.z", Rtype::TXT, true),
            ("dhcp", "a.lan.z", Rtype::NS, false),
            ("hosts", "hosts.z", Rtype::A, false),
            ("hosts", "a.b.hosts.z", Rtype::AAAA, true),
            ("admin", "z", Rtype::NS, true),
            ("other", "z", Rtype::A, false),
        ] {
            let is_allowed = allows(&rules, &key.parse().unwrap(), &name.parse().unwrap(), rtype);
            assert_eq!(is_allowed, expected, "{key} {name} {rtype:?}");
        }
        for rule in rules {
            assert_eq!(rule.to_string().parse(), Ok(rule));
        }
    }

    #[test]
    fn a_rule_that_is_not_understood_is_refused() {
        for (text, expected) in [
            ("", "has the form"),
            ("allow k zonesub", "has the form"),
            ("grant k name", "has the form"),
            ("grant k tcp-self . PTR", "`tcp-self` is not supported"),
            ("grant k name a..z", "not a domain name"),
            ("grant k wildcard a.z", "does not begin with"),
            ("grant *.z zonesub", "several keys"),
            ("grant k zonesub A(2)", "`A(2)` is not a record type"),
        ] {
            let error = text.parse::<Rule>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
