//! Tests which options a configuration results in. `dns_server_import.rs` compares them with a running BIND.

use clap::Parser;
use serde_json::{Value, json};

use super::*;

const ZONE_FILE: &str = "$TTL 60\n@ SOA ns h 7 7200 900 1209600 300\n@ NS ns\nns A 192.0.2.53\n";
/// Every configuration has these keys.
const KEY_NAMES: [&str; 4] = ["a", "b", "one.hosts.z", "two.hosts.z"];
/// Stands for the statements that every primary zone needs.
const PRIMARY: &str = "type primary; file db;";

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    args: ImportServerArgs,
}

struct Import {
    /// The versions of the zone `z`.
    versions: Vec<SourceVersion>,
    unused_settings: Vec<String>,
}

/// Reads the zone `z` of a server whose root has `etc/named.conf`, `db` and `zones/other`.
fn import(config: &str, flags: &str) -> Import {
    let root = tempfile::tempdir().unwrap();
    let keys = KEY_NAMES.map(|name| format!("key {name} {{ algorithm hmac-sha256; secret AAAA; }};"));
    let config = config.replace("PRIMARY", PRIMARY) + &keys.concat();
    for (name, text) in [
        ("etc/named.conf", &*config),
        ("db", ZONE_FILE),
        ("zones/other", ZONE_FILE),
    ] {
        let path = root.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let words = format!(
        "import --root {0} --named-conf {0}/etc/named.conf {flags}",
        root.path().display()
    );
    let bind = Bind::open(&Command::parse_from(words.split_whitespace()).args).unwrap();
    Import {
        versions: bind.read_versions(&"z".parse().unwrap()),
        unused_settings: bind.unused_settings(),
    }
}

/// Returns the options of each version that are not empty, or else why the version is not imported.
fn options(config: &str, flags: &str) -> Value {
    let describe = |version: SourceVersion| match version.zone {
        Ok(Some(zone)) => {
            let mut options = json!(zone.options);
            let empty_values = [json!(null), json!([]), json!(""), json!(false)];
            options
                .as_object_mut()
                .unwrap()
                .retain(|_, value| !empty_values.contains(value));
            options
        }
        Ok(None) => json!(version.notes.concat()),
        Err(error) => json!(format!("{error:#}")),
    };
    import(config, flags).versions.into_iter().map(describe).collect()
}

/// Like [`options`], for a primary zone that notifies nobody.
fn zone_options(statements: &str) -> Value {
    options(&format!("zone z {{ PRIMARY notify no; {statements} }};"), "")[0].take()
}

fn notes(config: &str) -> String {
    import(config, "").versions[0].notes.join("\n")
}

#[track_caller]
fn assert_fails(config: &str, flags: &str, expected: &str) {
    let result = options(config, flags);
    assert!(
        result[0].as_str().is_some_and(|error| error.contains(expected)),
        "{result}"
    );
}

#[test]
fn a_shared_zone_has_the_settings_of_the_view_that_defines_it() {
    let config = "
        options { notify no; };
        view inside { match-clients { 10/8; }; acl peers { 192.0.2.1; }; allow-transfer { peers; }; zone z { PRIMARY }; };
        view outside { acl peers { any; }; allow-transfer { any; }; notify yes; zone z { in-view inside; }; };";
    for flags in ["", "--view outside"] {
        assert_eq!(
            options(config, flags),
            json!([{"allow_transfer": ["192.0.2.1/32"]}])
        );
    }
    assert_fails(config, "--view inside", "--publish-restricted");
}

#[test]
fn each_peer_keeps_its_notify_key() {
    let config = "
        server 192.0.2.0/24 { keys { a; }; };
        server 192.0.2.7 { edns no; };
        server 198.51.100.1 { edns no; };
        masters up port 5300 { 192.0.2.1; 192.0.2.2 port 54 key b; };
        zone z { PRIMARY also-notify { up; ::1; }; NOTIFY };";
    let targets = json!(["192.0.2.1:5300", "192.0.2.2:54", "[::1]:53"]);
    let all = json!({
        "notify": targets,
        "notify_nameservers": true,
        "notify_peer_keys": ["192.0.2.0/24=a.", "192.0.2.7/32=", "192.0.2.2/32=b."],
    });
    assert_eq!(options(&config.replace("NOTIFY", ""), "")[0], all);
    let explicit = json!({"notify": targets, "notify_peer_keys": ["192.0.2.1/32=a.", "192.0.2.2/32=b."]});
    assert_eq!(
        options(&config.replace("NOTIFY", "notify explicit;"), "")[0],
        explicit
    );

    let secondary =
        "zone z { type slave; masters { 192.0.2.1 key a; }; notify primary-only; also-notify { ::1; }; };";
    assert_eq!(
        options(secondary, "")[0],
        json!({"primaries": ["192.0.2.1:53"], "key": "a."})
    );
}

#[test]
fn a_key_that_needs_an_address_keeps_both() {
    let rule = "{ !{ !192.0.2/24; any; }; key a; };";
    let expected = json!({"transfer_peer_keys": ["192.0.2.0/24=a."]});
    assert_eq!(zone_options(&format!("allow-transfer {rule}")), expected);
    let expected = json!({"update_keys": ["a."], "allow_update": ["192.0.2.0/24"]});
    assert_eq!(zone_options(&format!("allow-update {rule}")), expected);
    // The zone has one list of addresses for updates, which must not free `a` from its own.
    let expected = json!({"update_keys": ["b."]});
    assert_eq!(
        zone_options(&format!("allow-update {{ key b; {rule} }};")),
        expected
    );
}

#[test]
fn update_policies_keep_their_limits() {
    for (policy, expected) in [
        (
            "grant a zonesub ANY; grant b. name _acme-challenge.z. txt;",
            json!({"update_keys": ["a."], "update_policy": ["grant b. name _acme-challenge.z. TXT"]}),
        ),
        (
            "deny * name www.z ANY; grant a subdomain z ANY;",
            json!({"update_policy": ["deny a. name www.z. ANY", "grant a. subdomain z. ANY"]}),
        ),
        (
            "grant *.hosts.z self . A; grant EXAMPLE.ORG krb5-self . A;",
            json!({"update_policy": ["grant one.hosts.z. name one.hosts.z. A", "grant two.hosts.z. name two.hosts.z. A"]}),
        ),
        // A denial that is not understood ends the policy.
        (
            "grant a zonesub; deny * tcp-self . PTR; grant b zonesub ANY;",
            json!({"update_policy": ["grant a. zonesub"]}),
        ),
        ("grant a zonesub A(2);", json!({})),
    ] {
        assert_eq!(
            zone_options(&format!("update-policy {{ {policy} }};")),
            expected,
            "{policy}"
        );
    }
}

#[test]
fn views_keep_their_clients() {
    let views = |inside: &str, outside: &str| {
        let config = format!(
            "options {{ notify no; }};
            view In_House {{ match-clients {{ !key b; key a; 10/8; }}; {inside} }};
            view outside {{ {outside} }};"
        );
        options(&config, "")
    };
    let zone = "zone z { PRIMARY };";
    let inside = json!({"view": "in-house", "match_clients": ["10.0.0.0/8"], "view_priority": 10});
    assert_eq!(views(zone, zone), json!([inside, {}]));
    assert_eq!(views(zone, ""), json!([inside]));
    let outside = json!({"view": "outside", "match_clients": ["!10.0.0.0/8", "any"], "view_priority": 20});
    assert_eq!(views("", zone), json!([outside]));

    // The internal version keeps its view even if it comes last and matches everyone.
    let config =
        format!("view outside {{ match-clients {{ !128/1; any; }}; {zone} }}; view inside {{ {zone} }};");
    assert_eq!(options(&config, "")[1]["view"], "inside");

    // A secondary chooses the version with its key.
    let transferable = "zone z { PRIMARY allow-transfer { 10.0.0.2; }; };";
    let versions = views(transferable, transferable);
    assert_eq!(versions[0]["transfer_peer_keys"], json!(["10.0.0.2/32=a."]));
    assert_eq!(versions[1]["transfer_peer_keys"], json!(["10.0.0.2/32=b."]));

    let secondary = "zone z { type secondary; primaries { 192.0.2.1; }; };";
    assert_eq!(views(secondary, "")[0]["allow_query"], json!(["10.0.0.0/8"]));
    assert!(
        views(secondary, zone)[0]
            .to_string()
            .contains("no views of secondary zones")
    );
}

#[test]
fn lists_with_holes_fit_the_servers_limits() {
    let holes = "!2001:db8::7; !2a00:1::7; !192.0.2.7;";
    assert_eq!(
        zone_options(&format!("allow-query {{ {holes} any; }};"))["allow_query"],
        json!(["!192.0.2.7/32", "!2001:db8::7/128", "!2a00:1::7/128", "any"])
    );

    let config = format!("zone z {{ PRIMARY allow-transfer {{ {holes} key a; 2001:db8::/32; }}; }};");
    let options = &options(&config, "")[0];
    for (option, limit) in [("allow_transfer", 64), ("transfer_peer_keys", 256)] {
        assert_eq!(options[option].as_array().unwrap().len(), limit, "{option}");
    }
    assert_eq!(options["allow_transfer"][0], "2001:db8:8000::/33");
    assert!(notes(&config).contains("allow-transfer amounts to 96 networks"));
}

#[test]
fn clients_that_an_earlier_view_takes_by_localnets_get_no_internal_zone() {
    let config = |clients: &str| {
        format!(
            "view guest {{ match-clients {{ localnets; }}; }};
            view main {{ match-clients {{ {clients}; }}; zone z {{ PRIMARY notify no; }}; }};"
        )
    };
    assert_fails(&config("10/8"), "", "an earlier view");
    assert_eq!(options(&config("any"), ""), json!([{}]));
}

#[test]
fn a_restricted_zone_is_published_only_on_request() {
    assert_eq!(
        zone_options("allow-query { localhost; 10/8; };"),
        json!({"allow_query": ["10.0.0.0/8"]})
    );
    assert_eq!(
        zone_options("allow-query { none; };"),
        json!({"allow_query": ["none"]})
    );
    for config in [
        "options { notify no; allow-query { localhost; }; }; zone z { PRIMARY };",
        "options { notify no; allow-query-on { 10.0.0.1; }; }; zone z { PRIMARY };",
    ] {
        assert_fails(config, "", "--publish-restricted");
        assert_eq!(options(config, "--publish-restricted"), json!([{}]));
    }
    for rule in [
        "match-destinations { 10.0.0.1; };",
        "match-clients { !localnets; any; };",
    ] {
        assert_fails(
            &format!("view a {{ {rule} }}; view b {{ zone z {{ PRIMARY }}; }};"),
            "",
            "--view",
        );
    }
}

#[test]
fn every_statement_without_effect_is_reported() {
    let config = "
        options { directory /; allow-transfer { any; }; allow-notify { any; }; also-notify { ::1; }; };
        logging { };
        acl spare { any; };
        server 192.0.2.1 { keys a; provide-ixfr no; };
        view v { minimal-responses yes; zone z { PRIMARY allow-transfer { key b; }; notify-to-soa yes; primaries { ::1; }; }; };";
    let expected = [
        "allow-transfer",
        "allow-notify",
        "logging",
        "acl `spare`",
        "provide-ixfr in server `192.0.2.1`",
        "minimal-responses in view `v`",
        "key `one.hosts.z`",
        "key `two.hosts.z`",
    ];
    assert_eq!(import(config, "").unused_settings, expected);
    assert_eq!(notes(config), "not imported: notify-to-soa, primaries");
}

#[test]
fn files_are_found_in_the_working_directory() {
    let config = "zone z { type primary; file other; notify no; };";
    assert_fails(config, "", "--directory");
    assert_eq!(options(config, "--directory /zones"), json!([{}]));
    assert_fails(
        "zone z { PRIMARY masterfile-format raw; };",
        "",
        "named-compilezone",
    );
}
