//! Tests a signed zone with Knot and BIND secondaries during continuous updates and an algorithm rollover,
//! and TCP queries during transfers.

use std::{
    io::Write,
    net::{Shutdown, TcpStream},
    sync::mpsc,
    time::{Duration, Instant},
};

use flashdns_core::{Rtype, forward::ForwardQuery};
use serde_json::{Value, json};

use super::{
    ZoneFixture,
    batches::Updater,
    secret_of,
    signing::{DAY_S, ZONE, has_tools, validate},
    unbound::Unbound,
};
use crate::{
    common::{
        WAIT_TIMEOUT,
        wire::{self, NOERROR, NXDOMAIN},
    },
    secondaries::{self, PeerServer, PrimaryConfig, ServerKind, records},
};

/// Time after which the resolvers' one-second caches have expired. It stands in for the days by which the
/// test advances the server's clock.
const CACHE_EXPIRY: Duration = Duration::from_millis(2100);

/// Validates responses repeatedly until the secondaries have caught up and all earlier cache entries have
/// expired. Returns the number of rounds.
fn validate_until_settled(fixture: &ZoneFixture, secondaries: &[PeerServer], resolvers: &[Unbound]) -> usize {
    let serial = fixture.serial(ZONE).to_string();
    let mut rounds = 0;
    let mut round = || {
        for unbound in resolvers {
            validate(unbound);

            // The concurrent updates may or may not have added this name yet.
            let response = unbound.send_query(&format!("u{}.{ZONE}", rounds * 7), Rtype::A);
            assert!(matches!(response.rcode, NOERROR | NXDOMAIN), "{}", unbound.log());
            assert!(response.is_validated, "{}", unbound.log());
        }
        rounds += 1;
        std::thread::sleep(Duration::from_millis(test_env::size(200, 50)));
    };
    std::thread::scope(|scope| {
        let wait = scope.spawn(|| {
            for secondary in secondaries {
                secondary.wait_for_serial(ZONE, &serial);
            }
        });
        while !wait.is_finished() {
            round();
        }
    });
    let end = Instant::now() + CACHE_EXPIRY;
    while Instant::now() < end {
        round();
    }
    rounds
}

/// Starts one resolver for each secondary, and one that queries both.
async fn start_resolvers(fixture: &ZoneFixture, ds: &str, secondaries: &[PeerServer]) -> Vec<Unbound> {
    let addresses = Vec::from_iter(secondaries.iter().map(|secondary| secondary.address));
    let max_ttl_s = 1;
    let mut resolvers = Vec::new();
    for servers in addresses.chunks(1).chain([&addresses[..]]) {
        resolvers.push(Unbound::start(fixture.env.data.path(), ZONE, ds, servers, max_ttl_s).await);
    }
    resolvers
}

async fn start_secondaries(fixture: &ZoneFixture) -> [PeerServer; 2] {
    let key = fixture
        .create_key("root", json!({"name": "xfr", "transfer": true}))
        .await;
    let secret = secret_of(&key);
    let primary = PrimaryConfig {
        address: fixture.server.dns,
        key: "xfr",
        secret,
        zones: &[ZONE],
        catalog: None,
    };
    let servers = [ServerKind::Knot, ServerKind::Bind].map(|kind| {
        PeerServer::start(
            kind,
            secondaries::free_address(),
            fixture.env.data.path(),
            &primary,
        )
    });
    for secondary in &servers {
        secondary.wait_for_serial(ZONE, "1");
    }
    let notify = json!({"notify": servers.each_ref().map(|secondary| secondary.address)});
    fixture
        .call("root", &format!("PATCH /v1/zones/{ZONE}"), notify, 200)
        .await;
    servers
}

#[tokio::test(flavor = "multi_thread")]
async fn unbound_never_fails_under_updates_and_an_algorithm_rollover() {
    if !(has_tools() && ServerKind::Knot.is_installed() && ServerKind::Bind.is_installed()) {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };

    // Start 15 days in the past so that the rollover ends at the current time, because the resolvers' clock
    // cannot be set.
    let old_ds = fixture
        .create_signed_zone(test_env::size(100, 10_000), -15 * DAY_S)
        .await;
    let secondaries = start_secondaries(&fixture).await;

    // Add names in the background until `stop` is dropped.
    let updater = Updater::new(&fixture, ZONE).await;
    let server = fixture.server.dns;
    let (stop, stop_receiver) = mpsc::channel::<()>();
    let pause = Duration::from_millis(test_env::size(300, 100));
    let updates = std::thread::spawn(move || {
        let if_unused = false;
        let mut codes = Vec::new();
        let mut id = 0;
        while stop_receiver.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
            updater.send(server, id, &format!("u{id}"), if_unused);
            codes.push(updater.receive());
            id += 1;
        }
        codes
    });
    let advance_to_stage = async |days: i64, stage: Value| {
        fixture.server.clock.set_offset(days * DAY_S);
        fixture.wait_for_rollover_stage(stage).await;
    };

    // Go through the stages of the rollover, and validate in each.
    let mut validators = start_resolvers(&fixture, &old_ds, &secondaries).await;
    let mut rounds = validate_until_settled(&fixture, &secondaries, &validators);
    fixture
        .call_dnssec("PUT", "/algorithm", json!({"algorithm": "ed25519"}), 200)
        .await;
    // No other rollover can start meanwhile.
    fixture
        .call_dnssec("POST", "/rolls", json!({"role": "zsk"}), 412)
        .await;
    for (days, stage) in [(-15, "new_signatures"), (-14, "new_signatures"), (-6, "new_keys")] {
        advance_to_stage(days, json!(stage)).await;
        rounds += validate_until_settled(&fixture, &secondaries, &validators);
    }
    fixture.server.clock.set_offset(-5 * DAY_S);
    let new_ds = fixture.confirm_ds().await;
    validators.extend(start_resolvers(&fixture, &new_ds, &secondaries).await);
    rounds += validate_until_settled(&fixture, &secondaries, &validators);

    // The old DS expires, so drop the three resolvers that trust it.
    validators.drain(..3);
    for (days, stage) in [(-2, json!("old_signatures")), (0, Value::Null)] {
        advance_to_stage(days, stage).await;
        rounds += validate_until_settled(&fixture, &secondaries, &validators);
    }
    drop(stop);
    let codes = updates.join().unwrap();
    assert!(codes.iter().all(|code| *code == NOERROR), "{codes:?}");
    check_zone_after_rollover(&fixture, &secondaries);
    let incremental = fixture
        .server
        .metric(
            &fixture.env.pki,
            "flashdns_transfers_total{key=\"xfr.\",outcome=\"changes\"}",
        )
        .await;
    println!(
        "{} updates, {incremental} incremental transfers, {rounds} rounds of queries",
        codes.len()
    );
    assert!(incremental >= 2);
    fixture.server.stop().await;
}

/// Only signatures with algorithm 15, Ed25519, remain, and the secondaries hold the same records.
fn check_zone_after_rollover(fixture: &ZoneFixture, secondaries: &[PeerServer]) {
    let primary_records = records(fixture.server.dns, ZONE, &["+time=60"]);
    assert!(
        primary_records
            .iter()
            .filter(|line| line.contains(" in rrsig "))
            .all(|line| line.split(' ').nth(5) == Some("15"))
    );
    for secondary in secondaries {
        secondary.wait_for_serial(ZONE, &fixture.serial(ZONE).to_string());
        let log = secondary.log();
        assert!(
            records(secondary.address, ZONE, &["+time=60"]) == primary_records,
            "{log}"
        );
        assert!(
            !log.contains("not exact") && !log.contains("failed to apply"),
            "{log}"
        );
    }
}

fn send_apex_query(mut stream: &TcpStream, rtype: Rtype) {
    let query = ForwardQuery::new(ZONE.parse().unwrap(), rtype).to_message([1, 2]);
    let mut framed = wire::framed(&query);

    // Clear the RD flag.
    let flags_offset = 4; // After the length and the ID.
    framed[flags_offset] = 0;
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(&framed).unwrap();
}

/// Reads the next message and returns its number of answer records.
fn read_answer_count(mut stream: &TcpStream) -> Option<usize> {
    let message = wire::read_framed(&mut stream).ok()?;
    Some(wire::answer_count(&message).into())
}

/// The server has one worker thread, and each transfer needs 20 000 RSA signatures.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn tcp_queries_are_answered_while_transfers_sign() {
    const HOSTS: usize = 10_000;
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_signed_zone(HOSTS, 0).await;
    fixture
        .call_dnssec("PUT", "/algorithm", json!({"algorithm": "rsasha256"}), 200)
        .await;

    // Start two transfers, and count their records in the background.
    let transfers = [(); 2].map(|()| TcpStream::connect(fixture.server.dns).unwrap());
    for stream in &transfers {
        send_apex_query(stream, Rtype::AXFR);
    }
    let readers = transfers.each_ref().map(|stream| {
        let stream = stream.try_clone().unwrap();
        assert!(read_answer_count(&stream).unwrap() > 1);
        std::thread::spawn(move || std::iter::from_fn(|| read_answer_count(&stream)).sum::<usize>())
    });

    // The queries must finish well before the transfers do.
    let client = TcpStream::connect(fixture.server.dns).unwrap();
    let start = Instant::now();
    for _ in 0..50 {
        send_apex_query(&client, Rtype::SOA);
        assert_eq!(read_answer_count(&client), Some(1));
    }
    println!("50 queries in {:?}", start.elapsed());
    for stream in &transfers {
        stream.shutdown(Shutdown::Both).unwrap();
    }
    // A complete transfer has six records per host: A and NSEC, each signed with both algorithms.
    for reader in readers {
        assert!(
            reader.join().unwrap() < 5 * HOSTS,
            "the queries waited for a transfer of {} records",
            6 * HOSTS
        );
    }
    drop((client, transfers));
    fixture.server.stop().await;
}
