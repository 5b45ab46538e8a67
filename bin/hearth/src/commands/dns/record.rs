//! `hearth dns record`: lists, adds, replaces and deletes the records of a zone.
//!
//! Instead of having fixed data, a name can *follow* a VM or floating IP. The server then keeps its A and
//! AAAA records equal to that resource's addresses.

use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::Result;
use flashdns_client::DnsClient;
use flashdns_client::records::{Record, RecordAction, RecordChange, Source};
use flashdns_core::user_input;
use hearth_types::Name;

use crate::cli::dns::record::{DnsRecord, RecordSetName};
use crate::commands::env::Env;
use crate::commands::listing;
use crate::output::{Row, note};

/// Maximum length of one character string in a TXT record.
const MAX_TXT_STRING_BYTES: usize = 255;

impl Row for Record {
    const HEADER: &'static [&'static str] = &["name", "ttl", "type", "data", "source"];

    fn cells(&self) -> Vec<String> {
        let source = if let Some(vm) = &self.vm {
            format!("follows {vm}")
        } else if let Some(ip) = &self.floating_ip {
            format!("follows floating IP {ip}")
        } else if matches!(self.source, Source::Vm) {
            "vm".to_owned()
        } else {
            "stored".to_owned()
        };
        vec![
            user_input::unescape_classless(&self.name),
            self.ttl_s.to_string(),
            self.rtype.clone(),
            user_input::unescape_classless(&self.data),
            source,
        ]
    }
}

/// Returns the fully qualified form of a name that the user typed. `zone` may end in `@PROJECT`.
///
/// `@` is the zone's apex. Any other name is relative to the zone, unless it ends in a dot or already ends in
/// the zone's name. Invalid names are left for the server to reject.
fn qualify(name: &str, zone: &str) -> String {
    let zone_name = zone.rsplit_once('@').map_or(zone, |(zone_name, _)| zone_name);
    let parsed_zone = user_input::parse_zone(zone_name).ok();
    let apex = match &parsed_zone {
        Some(parsed) => user_input::unescape_classless(&parsed.to_string()),
        None => format!("{}.", zone_name.trim_end_matches('.')),
    };
    if name == "@" {
        return apex;
    }

    // An IP address stands for its name in a reverse zone, and is passed on unchanged.
    let is_ipv4_in_reverse_zone = apex.ends_with(".in-addr.arpa.") && name.parse::<Ipv4Addr>().is_ok();
    let is_address = is_ipv4_in_reverse_zone || name.parse::<Ipv6Addr>().is_ok();
    if name.ends_with('.') || is_address {
        return name.to_owned();
    }

    let parsed_name = user_input::parse_name(name).ok().or_else(|| name.parse().ok());
    if let Some(parsed_name) = parsed_name
        && let Some(parsed_zone) = parsed_zone
        && parsed_name.is_within(&parsed_zone)
    {
        return format!("{name}.");
    }
    format!("{name}.{apex}")
}

/// Quotes and escapes `text` as TXT data, split into strings of at most `MAX_TXT_STRING_BYTES` bytes.
fn quote_txt(text: &str) -> String {
    let mut quoted = String::from('"');
    for (index, byte) in text.bytes().enumerate() {
        if index > 0 && index % MAX_TXT_STRING_BYTES == 0 {
            quoted.push_str("\" \"");
        }
        let is_printable = matches!(byte, b' '..=b'~');
        if is_printable && byte != b'"' && byte != b'\\' {
            quoted.push(byte.into());
        } else {
            quoted.push_str(&format!("\\{byte:03}"));
        }
    }
    quoted + "\""
}

/// Converts a command-line argument to record data in presentation format.
///
/// TXT data is quoted again, because the shell has removed its quotes and spaces would otherwise split it
/// into several strings. A target name without a dot is relative to the zone.
fn to_presentation_format(rtype: &str, data: &str, zone: &str) -> String {
    // The generic form of RFC 3597 is the same for all types.
    if data.starts_with("\\#") {
        return data.to_owned();
    }
    match rtype.to_ascii_uppercase().as_str() {
        "TXT" | "SPF" if !data.starts_with('"') => quote_txt(data),
        "CNAME" | "DNAME" | "ALIAS" | "NS" | "PTR" | "MX" | "SRV" => {
            // The target name is the last word. In MX and SRV records, numbers precede it.
            let data = data.trim();
            let last_word_start = data.rfind([' ', '\t']).map_or(0, |index| index + 1);
            let (numbers, target) = data.split_at(last_word_start);
            let is_number = target.bytes().all(|byte| byte.is_ascii_digit());
            let is_relative = !target.contains('.') && !is_number;
            if is_relative {
                format!("{numbers}{}", qualify(target, zone))
            } else {
                data.to_owned()
            }
        }
        _ => data.to_owned(),
    }
}

pub(super) async fn run(env: &Env, client: &DnsClient, command: DnsRecord) -> Result<()> {
    match command {
        DnsRecord::List { zone, name, rtype } => {
            let name = name.map(|name| qualify(&name, &zone));
            listing::print(env, client, async |client| {
                client
                    .list_records(&zone, name.as_deref(), rtype.as_deref())
                    .await
            })
            .await
        }
        DnsRecord::Add { set, data, ttl } => {
            let followed = FollowedResource::default();
            apply_change(env, client, RecordAction::Add, set, data, ttl, followed).await
        }
        DnsRecord::Set {
            set,
            data,
            vm,
            floating_ip,
            ttl,
        } => {
            let followed = FollowedResource { vm, floating_ip };
            apply_change(env, client, RecordAction::Set, set, data, ttl, followed).await
        }
        DnsRecord::Delete { set, data } => {
            let ttl = None;
            let followed = FollowedResource::default();
            apply_change(env, client, RecordAction::Delete, set, data, ttl, followed).await
        }
    }
}

/// The VM or floating IP whose addresses a record set follows. A static record set has neither.
#[derive(Default)]
struct FollowedResource {
    vm: Option<Name>,
    floating_ip: Option<Name>,
}

/// Sends one change of a record set. Unless the change is a deletion, lists the resulting records.
async fn apply_change(
    env: &Env,
    client: &DnsClient,
    action: RecordAction,
    RecordSetName { zone, name, rtype }: RecordSetName,
    data: Vec<String>,
    ttl_s: Option<u32>,
    followed: FollowedResource,
) -> Result<()> {
    let FollowedResource { vm, floating_ip } = followed;
    let name = qualify(&name, &zone);
    let mut change = RecordChange::new(action, &name, &rtype);
    let data: Vec<String> = data
        .iter()
        .map(|data| to_presentation_format(&rtype, data, &zone))
        .collect();
    if !data.is_empty() {
        change.data = Some(data);
    }
    change.ttl_s = ttl_s;
    change.vm = vm.clone();
    change.floating_ip = floating_ip.clone();

    let applied = client.change_records(&zone, vec![change]).await?;
    let changed_nothing = applied.id.is_none();
    if changed_nothing {
        note("nothing changed");
    } else if action == RecordAction::Delete {
        note(format!(
            "deleted {} records of `{name}`",
            rtype.to_ascii_uppercase()
        ));
    }
    if action == RecordAction::Delete {
        return Ok(());
    }

    // Show the result. A name that follows a resource may have both A and AAAA records.
    let follows_resource = vm.is_some() || floating_ip.is_some();
    let type_filter = if follows_resource {
        None
    } else {
        Some(rtype.as_str())
    };
    let mut records = client.list_records(&zone, Some(&name), type_filter).await?;
    if follows_resource {
        records.retain(|record| record.vm.is_some() || record.floating_ip.is_some());
    }

    let has_no_address = records.iter().all(|record| record.data.is_empty());
    if let Some(ip) = floating_ip
        && has_no_address
    {
        note(format!(
            "`{name}` has no address until the floating IP `{ip}` exists"
        ));
    }
    if let Some(vm) = vm
        && has_no_address
    {
        note(format!(
            "`{name}` has no address until the VM `{vm}` runs; in a public zone, it must be on the routed network"
        ));
    }
    env.out.list(&records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_be_relative_or_fully_qualified() {
        for (name, expected) in [
            ("@", "example.com."),
            ("www", "www.example.com."),
            ("*.apps", "*.apps.example.com."),
            ("www.Example.com", "www.Example.com."),
            ("myexample.com", "myexample.com.example.com."),
            ("other.org.", "other.org."),
        ] {
            assert_eq!(qualify(name, "example.com"), expected);
            assert_eq!(qualify(name, "Example.com.@shop"), expected);
        }
    }

    #[test]
    fn arguments_are_converted_to_presentation_format() {
        for (rtype, data, expected) in [
            ("txt", "v=spf1 -all", r#""v=spf1 -all""#),
            ("TXT", r#""a" "b""#, r#""a" "b""#),
            ("TXT", "a\"\\é;", r#""a\034\092\195\169;""#),
            ("TXT", "", r#""""#),
            ("CNAME", "www", "www.z."),
            ("CNAME", "@", "z."),
            ("CNAME", "cdn.example.net", "cdn.example.net"),
            ("MX", "10 mail", "10 mail.z."),
            ("MX", "0 .", "0 ."),
            ("MX", "10", "10"),
        ] {
            assert_eq!(to_presentation_format(rtype, data, "z"), expected);
        }
        // A text that is one byte too long for a single string.
        assert_eq!(
            quote_txt(&"x".repeat(256)),
            format!("\"{}\" \"x\"", "x".repeat(255))
        );
    }
}
