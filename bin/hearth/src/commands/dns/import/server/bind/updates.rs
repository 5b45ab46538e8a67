//! Converts `allow-update` and `update-policy` to zone options.

use anyhow::{Result, ensure};
use flashdns_client::zones::ZoneUpdate;
use flashdns_core::update::policy::{NameMatch, Rule, matches_wildcard};
use flashdns_core::{DnsName, Rtype};

use super::access::Acl;
use super::named_conf::Statement;
use super::networks::Networks;
use super::scope::{Scope, Zone};
use super::views::Clients;

/// Sets which keys may update a primary zone, what they may change, and from where.
pub(super) fn set_access(
    zone: Zone<'_>,
    name: &DnsName,
    clients: &Clients<'_>,
    options: &mut ZoneUpdate,
    notes: &mut Vec<String>,
) {
    let mut rules = Vec::new();
    // Each key that may change something, with the addresses from which it may.
    let mut keys = Vec::<(String, Networks)>::new();
    if let Some(policy) = zone.statement.get("update-policy") {
        rules = read_policy(zone.scope, policy, name, notes);
        for key in rules
            .iter()
            .filter(|rule| rule.is_grant)
            .map(|rule| rule.key.to_string())
        {
            let networks = clients.networks(Some(&key));
            if !networks.is_empty() && keys.iter().all(|(other, _)| *other != key) {
                keys.push((key, networks));
            }
        }
    } else if let Some(acl) = Acl::of_zone(zone, "allow-update", notes) {
        if !acl.networks.is_empty() {
            notes.push("not imported: the addresses in allow-update, because updates need a key".to_owned());
        }
        keys = clients.admitted_keys(&acl);
    }

    let sources = common_sources(&mut keys, notes);
    let mut whole_zone_keys = Vec::from_iter(keys.into_iter().map(|(key, _)| key));
    rules.retain(|rule| whole_zone_keys.contains(&rule.key.to_string()));
    // A key needs no rules if it has none, or if its first one grants everything.
    whole_zone_keys.retain(|key| {
        let first_rule = rules.iter().find(|rule| rule.key.to_string() == *key);
        first_rule.is_none_or(|rule| grants_whole_zone(rule, name))
    });
    rules.retain(|rule| !whole_zone_keys.contains(&rule.key.to_string()));

    options.update_keys = Some(whole_zone_keys);
    options.update_policy = Some(rules.iter().map(ToString::to_string).collect());
    // An empty list admits every address.
    options.allow_update = Some(if sources.is_everyone() {
        Vec::new()
    } else {
        sources.to_strings()
    });
}

/// Chooses the addresses that updates must come from, because FlashDNS has one list for all keys of a zone.
/// Removes the keys that this list would admit from more addresses than BIND does.
fn common_sources(keys: &mut Vec<(String, Networks)>, notes: &mut Vec<String>) -> Networks {
    let sources = match keys.first() {
        Some((_, first)) if !keys.iter().any(|(_, networks)| networks.is_everyone()) => first.clone(),
        _ => Networks::everyone(),
    };
    keys.retain(|(key, networks)| {
        let is_kept = networks.contains(&sources);
        if !is_kept {
            notes.push(format!(
                "not imported: updates with the key `{key}`, because it is limited to other addresses than the zone's other keys"
            ));
        } else if !sources.contains(networks) {
            let list = sources.to_strings().join(", ");
            notes.push(format!("like the zone's other keys, `{key}` may update it only from {list}"));
        }
        is_kept
    });
    sources
}

fn grants_whole_zone(rule: &Rule, zone: &DnsName) -> bool {
    let covers_names = match &rule.names {
        NameMatch::Zone => true,
        NameMatch::Subdomain(ancestor) => zone.is_within(ancestor),
        NameMatch::Name(_) | NameMatch::Wildcard(_) => false,
    };
    rule.is_grant && covers_names && rule.types.contains(&Rtype::ANY)
}

/// Returns the rules of an `update-policy` that concern TSIG keys, and reports the others.
fn read_policy(scope: Scope<'_>, policy: &Statement, zone: &DnsName, notes: &mut Vec<String>) -> Vec<Rule> {
    if !policy.word(1).is_empty() {
        notes.push(format!(
            "not imported: `{}`, whose key BIND generates at each start",
            policy.words.join(" ")
        ));
    }
    let mut rules = Vec::new();
    for statement in &policy.block {
        let error = match expand_rule(scope, statement, zone) {
            Ok(expanded) => {
                rules.extend(expanded);
                continue;
            }
            Err(error) => error,
        };
        let text = statement.words.join(" ");
        if may_deny_tsig_keys(scope, statement) {
            // Without this rule, the later ones would allow more than in BIND.
            notes.push(format!(
                "not imported: `{text}` and the rules after it, because {error}"
            ));
            break;
        }
        notes.push(format!("not imported: `{text}`, because {error}"));
    }
    rules
}

/// Returns the defined TSIG keys that the identity of a rule stands for.
fn keys_of_identity(scope: Scope<'_>, identity: &str) -> Vec<DnsName> {
    let Ok(identity) = identity.parse::<DnsName>() else {
        return Vec::new();
    };
    let is_match =
        |key: &DnsName| *key == identity || (identity.is_wildcard() && matches_wildcard(key, &identity));
    let keys = scope.key_names().filter_map(|name| name.parse().ok());
    keys.filter(is_match).collect()
}

fn may_deny_tsig_keys(scope: Scope<'_>, rule: &Statement) -> bool {
    // These match types ignore who has signed the update.
    let ignores_signer =
        ["tcp-self", "6to4-self", "external"].contains(&rule.word(2).to_lowercase().as_str());
    !rule.has_keyword("grant") && (ignores_signer || !keys_of_identity(scope, rule.word(1)).is_empty())
}

/// Rewrites `grant|deny IDENTITY MATCH-TYPE [NAME] [TYPE...]` as one rule for each key.
fn expand_rule(scope: Scope<'_>, statement: &Statement, zone: &DnsName) -> Result<Vec<Rule>> {
    let keys = keys_of_identity(scope, statement.word(1));
    ensure!(!keys.is_empty(), "it names no TSIG key of the configuration");
    let mut rules = Vec::new();
    for key in keys {
        let mut words = statement.words.clone();
        words[1] = key.to_string();
        // The `self` types apply to the key's own name, and ignore the name in the rule.
        let own_names = match statement.word(2).to_lowercase().as_str() {
            "self" => Some(("name", key.to_string())),
            "selfsub" => Some(("subdomain", key.to_string())),
            "selfwild" => Some(("wildcard", format!("*.{key}"))),
            _ => None,
        };
        if let Some((own_match_type, own_name)) = own_names
            && let [_, _, match_type, name, ..] = &mut words[..]
        {
            if !key.is_within(zone) && !zone.is_within(&key) {
                continue;
            }
            own_match_type.clone_into(match_type);
            *name = own_name;
        }
        rules.push(words.join(" ").parse()?);
    }
    Ok(rules)
}
