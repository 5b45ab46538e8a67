//! Tests FlashDNS on a host with several addresses, with Knot and BIND as peers. All addresses exist only in
//! the test's network namespace.
//!
//! Covers: flashdns-nameserver, flashdns-server, hearth::dns

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, wait};

const NEEDS: &[Requirement] = &[
    Requirement::Program("dig", "bind9-dnsutils"),
    Requirement::Program("named", "bind9"),
    Requirement::Program("knotd", "knot"),
];
/// The host's own address, which the kernel picks as the source of outgoing packets.
const HOST_ADDRESS: &str = "192.0.2.10";
/// The address at which FlashDNS serves the public. Its transfers and NOTIFY messages must come from there.
const SERVICE_ADDRESS: &str = "192.0.2.53";
const KNOT_ADDRESS: &str = "192.0.2.1";
const BIND_ADDRESS: &str = "192.0.2.2";

/// Knot's configuration, in which the remote `flash` is FlashDNS:
///
/// - Template `copy`: Knot is a secondary of FlashDNS's catalog zone `catalog.invalid` and of its members.
/// - Template `own`: Knot is the primary of the signed zones `corp.test` and `lab.corp.test`. They are the
///   members of its catalog zone `knot.invalid`. All three can be transferred only to [`SERVICE_ADDRESS`].
/// - `legacy.test` is in no catalog, and can be transferred only to [`HOST_ADDRESS`].
const KNOT_CONF: &str = "
server:
  listen: 192.0.2.1@53
  rundir: DIR
  udp-workers: 1
  tcp-workers: 1
log:
  - target: stderr
    any: info
database:
  storage: DIR
remote:
  - id: flash
    address: 192.0.2.53
    via: 192.0.2.1
acl:
  - id: service
    address: 192.0.2.53
    action: [notify, transfer]
  - id: host
    address: 192.0.2.10
    action: transfer
  - id: update
    address: 192.0.2.0/24
    action: update
template:
  - id: copy
    storage: DIR
    master: flash
    acl: service
  - id: own
    file: DIR/plain.zone
    zonefile-sync: -1
    acl: [service, update]
    notify: flash
    dnssec-signing: on
    catalog-role: member
    catalog-zone: knot.invalid
zone:
  - domain: catalog.invalid
    template: copy
    catalog-role: interpret
    catalog-template: copy
  - domain: knot.invalid
    storage: DIR
    catalog-role: generate
    acl: service
  - domain: corp.test
    template: own
  - domain: lab.corp.test
    template: own
  - domain: legacy.test
    file: DIR/plain.zone
    acl: host
";

/// Configures BIND as a secondary of FlashDNS's catalog and of a zone that FlashDNS transfers from Knot.
const BIND_CONF: &str = r#"
options {
  directory "DIR"; listen-on { 192.0.2.2; }; listen-on-v6 { none; }; pid-file none; session-keyfile none;
  recursion no; notify no; dnssec-validation no; transfer-source 192.0.2.2; allow-transfer { any; };
  catalog-zones { zone "catalog.invalid" default-primaries { 192.0.2.53; } in-memory yes min-update-interval 1; };
};
controls { };
zone "catalog.invalid" { type secondary; primaries { 192.0.2.53; }; };
zone "corp.test" { type secondary; file "corp"; primaries { 192.0.2.53; }; };
"#;

/// A name server that logs to the test's output.
struct Peer(Child);

impl Peer {
    /// `words` are the arguments that precede the configuration file. In `config`, `DIR` stands for the
    /// peer's directory. That directory also gets the zone file `plain.zone`, in which `www` is 192.0.2.80.
    fn start(platform: &Platform, program: &str, words: &str, config: &str) -> Result<Self> {
        let dir = platform.sandbox().path().join(program);
        fs::create_dir(&dir)?;
        fs::write(
            dir.join("plain.zone"),
            "$TTL 300\n@ SOA ns h 1 3600 3600 86400 60\n@ NS ns.invalid.\nwww 30 A 192.0.2.80\n",
        )?;
        fs::write(dir.join("conf"), config.replace("DIR", &dir.to_string_lossy()))?;
        Ok(Self(
            Cmd::new(program)
                .words(words)
                .arg(dir.join("conf"))
                .into_command()
                .spawn()?,
        ))
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Adds a local address and routes it with [`HOST_ADDRESS`] as the source address, as if it belonged to another
/// machine.
fn add_address(address: &str) -> Result<()> {
    Cmd::new("ip")
        .words(&format!("address add {address}/32 dev lo"))
        .ok()?;
    Cmd::new("ip")
        .words(&format!(
            "route replace local {address} dev lo src {HOST_ADDRESS} table local"
        ))
        .ok()
        .map(drop)
}

/// Adds the four addresses, and starts a DNS-only node with the FlashDNS `settings`, each as `KEY VALUE`.
fn start_dns_node(platform: &Platform, settings: &[&str]) -> Result<()> {
    for address in [HOST_ADDRESS, SERVICE_ADDRESS, KNOT_ADDRESS, BIND_ADDRESS] {
        add_address(address)?;
    }
    platform.up_command("--only dns").ok()?;
    for setting in settings {
        platform.hearth(&format!("config set flashdns.{setting}")).ok()?;
    }
    platform.hearth("config apply").ok()?;
    wait::until_ok("the API responds", 60, || {
        platform.hearth("dns zones").ok().map(drop)
    })
}

fn dig(server: &str, words: &str) -> Result<String> {
    Ok(Cmd::new("dig").words(&format!("@{server} {words}")).ok()?.stdout)
}

fn wait_for_answer(server: &str, query: &str, expected: &str) -> Result<()> {
    wait::until_ok(&format!("{server} answers {query} with {expected}"), 60, || {
        let text = dig(server, &format!("+time=1 +tries=1 {query}"))?;
        ensure!(text.contains(expected), "{text}");
        Ok(())
    })
}

#[test]
fn knot_and_bind_follow_a_catalog_from_the_service_address() -> Result<()> {
    Platform::scenario(NEEDS, |platform| {
        start_dns_node(
            platform,
            &["public_addresses 192.0.2.53", "forward.upstreams 127.0.0.1:1"],
        )?;
        let hearth_dns = |words: &str| platform.hearth(&format!("dns {words}")).ok();

        // FlashDNS becomes a secondary of Knot's catalog, and of `legacy.test`, which is in no catalog.
        let _knot = Peer::start(platform, "knotd", "-c", KNOT_CONF)?;
        // Wait until Knot has started. `-b` sets dig's source address.
        let query = format!("knot.invalid SOA +tcp -b {SERVICE_ADDRESS}");
        wait_for_answer(KNOT_ADDRESS, &query, "NOERROR")?;
        hearth_dns(&format!(
            "zone create knot.invalid --primaries {KNOT_ADDRESS} --catalog"
        ))?;
        hearth_dns(&format!("zone create legacy.test --primaries {KNOT_ADDRESS}"))?;
        for zone in ["corp.test", "lab.corp.test", "legacy.test"] {
            wait_for_answer(SERVICE_ADDRESS, &format!("www.{zone}"), "192.0.2.80")?;
        }

        // Let BIND transfer the zones that FlashDNS gets from Knot.
        hearth_dns(&format!(
            "zone update knot.invalid --allow-transfer {BIND_ADDRESS} --notify {BIND_ADDRESS}"
        ))?;

        // FlashDNS produces its own catalog, which Knot and BIND follow. The catalog must also list
        // `early.test`, which is created first.
        hearth_dns("zone create early.test")?;
        let both_peers = format!("--allow-transfer 192.0.2.0/30 --notify {KNOT_ADDRESS},{BIND_ADDRESS}");
        hearth_dns(&format!("zone create catalog.invalid --producer {both_peers}"))?;
        let _bind = Peer::start(platform, "named", "-g -4 -n 1 -c", BIND_CONF)?;

        // The refresh interval is an hour, so each change arrives in time only through a NOTIFY.
        let wait_on_secondaries = |query: &str, expected: &str| {
            [KNOT_ADDRESS, BIND_ADDRESS]
                .iter()
                .try_for_each(|peer| wait_for_answer(peer, query, expected))
        };
        wait_on_secondaries("early.test SOA", "hostmaster.early.test")?;
        hearth_dns("zone create shop.test")?;
        wait_on_secondaries("shop.test SOA", "hostmaster.shop.test")?;
        hearth_dns("record add shop.test www A 198.51.100.1")?;
        wait_on_secondaries("www.shop.test", "198.51.100.1")?;
        hearth_dns("zone show shop.test")?.expect_text(&["member of", "catalog.invalid."])?;
        hearth_dns("zone delete early.test")?;
        wait_on_secondaries("early.test SOA", "REFUSED")?;

        // A record that is added at Knot reaches BIND, and FlashDNS's CLI shows the zones from Knot.
        check_signed_changes_propagate().context("from Knot through FlashDNS to BIND")?;
        hearth_dns("record list corp.test --type A")?.expect_text(&["new.corp.test.", "198.51.100.2"])?;
        hearth_dns("export lab.corp.test")?.expect_text(&["SOA", "192.0.2.80"])?;
        check_name_servers_are_notified(platform).context("NOTIFY to the NS set")
    })
}

/// Adds a record to the signed zone `corp.test` at Knot. The change must reach BIND by way of FlashDNS.
fn check_signed_changes_propagate() -> Result<()> {
    wait_for_answer(BIND_ADDRESS, "www.corp.test", "192.0.2.80")?;
    let soa = dig(BIND_ADDRESS, "corp.test SOA +short")?;
    // The serial is the third field of the SOA record.
    let serial = soa.split(' ').nth(2).context("no serial")?;
    Cmd::new("nsupdate")
        .stdin(format!(
            "server {KNOT_ADDRESS}\nzone corp.test\nadd new.corp.test 77 A 198.51.100.2\nsend\n"
        ))
        .ok()?;
    wait_for_answer(BIND_ADDRESS, "new.corp.test", "198.51.100.2")?;

    // Incremental and full transfers yield the same records as at Knot.
    let transfer = |server: &str, client: &str, kind: &str| -> Result<BTreeSet<String>> {
        let records = dig(server, &format!("-b {client} corp.test {kind} +noall +answer"))?;
        Ok(records.lines().map(str::to_owned).collect())
    };
    let ixfr = format!("IXFR={serial}");
    let ixfr_from_knot = transfer(KNOT_ADDRESS, SERVICE_ADDRESS, &ixfr)?;
    let ixfr_from_flashdns = transfer(SERVICE_ADDRESS, BIND_ADDRESS, &ixfr)?;
    // An unsigned change would give at most four distinct lines: the new record and the SOA records. This
    // change has more, because it includes signatures.
    ensure!(
        ixfr_from_knot.len() > 4 && ixfr_from_flashdns == ixfr_from_knot,
        "{ixfr_from_flashdns:#?} {ixfr_from_knot:#?}"
    );
    let axfr_from_bind = transfer(BIND_ADDRESS, HOST_ADDRESS, "AXFR")?;
    let axfr_from_knot = transfer(KNOT_ADDRESS, SERVICE_ADDRESS, "AXFR")?;
    ensure!(axfr_from_bind == axfr_from_knot);
    Ok(())
}

/// Checks that `--notify-nameservers` notifies each name server of a zone except its primary. The zone
/// `ns.test` has the primary `a.ns.test`, and the secondaries `b.ns.test` and `c.shop.test`. The address of
/// `c.shop.test` must be looked up in the zone `shop.test`, which the caller has created.
fn check_name_servers_are_notified(platform: &Platform) -> Result<()> {
    let listen = |address: &str| -> Result<UdpSocket> {
        add_address(address)?;
        let socket = UdpSocket::bind((address, 53))?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        Ok(socket)
    };
    let primary = listen("192.0.2.20")?;
    let secondaries = [listen("192.0.2.21")?, listen("192.0.2.22")?];
    for words in [
        "zone create ns.test --nameservers a.ns.test,b.ns.test,c.shop.test",
        "record add ns.test a A 192.0.2.20",
        "record add ns.test b A 192.0.2.21",
        "record add shop.test c A 192.0.2.22",
        "zone update ns.test --notify-nameservers",
    ] {
        platform.hearth(&format!("dns {words}")).ok()?;
    }

    let header_len = 12;
    let zone_in_wire_format = b"\x02ns\x04test\0";
    let mut message = [0; 512];
    for socket in secondaries {
        let (_, source) = socket.recv_from(&mut message)?;
        ensure!(source.ip().to_string() == SERVICE_ADDRESS);
        ensure!(message[header_len..].starts_with(zone_in_wire_format));
    }
    primary.set_nonblocking(true)?;
    ensure!(
        primary.recv(&mut message).is_err(),
        "the SOA's primary was notified"
    );
    Ok(())
}

#[test]
fn wildcard_and_absent_addresses_are_served() -> Result<()> {
    Platform::scenario(NEEDS, |platform| {
        for address in ["2001:db8::10", "2001:db8::53"] {
            Cmd::new("ip")
                .words(&format!("address add {address}/128 dev lo nodad"))
                .ok()?;
        }

        // Listen on the wildcard addresses, and on two public addresses (`.99` and `::99`) that the host does
        // not have yet. Nothing listens at the upstream, so forwarded queries fail.
        start_dns_node(
            platform,
            &[
                r#"listen_dns ["127.0.0.1:5300","0.0.0.0:5300","[::]:5300"]"#,
                "public_addresses 192.0.2.99,2001:db8::99",
                r#"listen_dot ["192.0.2.99:853"]"#,
                r#"listen_doh ["192.0.2.99:443","0.0.0.0:444","[::]:444"]"#,
                "forward.networks 192.0.2.0/24",
                "forward.upstreams 127.0.0.1:1",
            ],
        )?;
        platform.hearth("dns zone create shop.test").ok()?;
        platform
            .hearth("dns record add shop.test www A 198.51.100.1")
            .ok()?;

        // dig ignores a response from a different source address, so this checks the response's source.
        for (server, client) in [
            (SERVICE_ADDRESS, HOST_ADDRESS),
            (HOST_ADDRESS, SERVICE_ADDRESS),
            ("2001:db8::53", "2001:db8::10"),
        ] {
            for transport in ["+notcp", "+tcp"] {
                wait_for_answer(
                    server,
                    &format!("-p 5300 -b {client} {transport} www.shop.test"),
                    "198.51.100.1",
                )?;
            }
        }
        wait_for_answer(SERVICE_ADDRESS, "-p 444 +https www.shop.test", "198.51.100.1")?;

        // FlashDNS sends responses in two ways, and both must use the queried address as the source. The
        // response to a forwarded query is sent alone. Answers from its own zones are sent in batches.
        ensure!(dig(SERVICE_ADDRESS, "-p 5300 +time=30 +tries=1 foreign.test")?.contains("SERVFAIL"));
        check_batched_response_sources()?;

        check_late_addresses_are_served()
    })
}

/// An address that appears after startup is served without a restart.
fn check_late_addresses_are_served() -> Result<()> {
    add_address("192.0.2.99")?;
    Cmd::new("ip")
        .words("address add 2001:db8::99/128 dev lo nodad")
        .ok()?;
    for transport in ["+notcp", "+tcp", "+tls", "+https"] {
        wait_for_answer(
            "192.0.2.99",
            &format!("{transport} www.shop.test"),
            "198.51.100.1",
        )?;
    }
    wait_for_answer("2001:db8::99", "www.shop.test", "198.51.100.1")
}

/// Sends a burst of queries to several addresses, and checks that each response comes from the address that
/// was queried.
fn check_batched_response_sources() -> Result<()> {
    // No peers run in this test, so Knot's and BIND's addresses are just further addresses of the host.
    let socket = UdpSocket::bind((KNOT_ADDRESS, 0))?;
    // Repeat addresses, so that neighbouring responses in a batch have both equal and different sources.
    let servers = [
        HOST_ADDRESS,
        HOST_ADDRESS,
        SERVICE_ADDRESS,
        SERVICE_ADDRESS,
        BIND_ADDRESS,
    ];
    socket.set_read_timeout(Some(Duration::from_secs(60)))?;
    let server_for_id = |id: u8| servers[usize::from(id) % servers.len()];

    let query_count = 50;
    for id in 0..query_count {
        socket.send_to(&shop_soa_query(id), (server_for_id(id), 5300))?;
    }
    for _ in 0..query_count {
        let mut response = [0; 512];
        let (_, source) = socket.recv_from(&mut response)?;
        // A response starts with its query's 16-bit id, of which only the low byte is used here.
        let id = response[1];
        ensure!(source.ip().to_string() == server_for_id(id), "{source}");
    }
    Ok(())
}

/// Encodes a DNS query for the SOA record of `shop.test`.
fn shop_soa_query(id: u8) -> Vec<u8> {
    let id_bytes = u16::from(id).to_be_bytes();
    let no_flags = b"\0\0";
    let one_question_and_no_records = b"\0\x01\0\0\0\0\0\0";
    let name = b"\x04shop\x04test\0";
    let type_soa_and_class_in = b"\0\x06\0\x01";
    [
        &id_bytes[..],
        no_flags,
        one_question_and_no_records,
        name,
        type_soa_and_class_in,
    ]
    .concat()
}
