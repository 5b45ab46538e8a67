//! Tests a signed zone with Knot and BIND secondaries during continuous updates and an algorithm rollover,
//! and TCP queries during transfers.
//!
//! The validating resolvers are Unbound processes. `test_env::size(a, b)` is `a` in a normal run and `b` in a
//! full run. The last argument of `call` and `call_dnssec` is the expected HTTP status.
//!
//! An algorithm rollover has these stages: `new_signatures` signs with both algorithms, `new_keys` publishes
//! the new keys, then the parent replaces the DS record, and `old_signatures` lasts from the removal of the
//! old keys until the removal of their signatures.

use std::{
    io::Write,
    net::{Shutdown, SocketAddr, TcpStream},
    sync::mpsc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use flashdns_core::{Rtype, forward::ForwardQuery};
use serde_json::{Value, json};

use super::{
    ZoneFixture,
    batches::Updater,
    secret_of,
    signing::{DAY_S, REAL_TIME, ZONE, check_each_kind_of_response, has_dnssec_tools},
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
/// The rollover starts this many days in the past, so that it ends at the real time. The resolvers need that,
/// because their clock cannot be set.
const ROLLOVER_DAYS: i64 = 15;
/// A `dig` option that allows enough time to transfer a large signed zone.
const LONG_TIMEOUT: &str = "+time=60";

/// Validates responses repeatedly until the secondaries have caught up and all earlier cache entries have
/// expired. Returns the number of rounds.
fn validate_until_settled(fixture: &ZoneFixture, secondaries: &[PeerServer], resolvers: &[Unbound]) -> usize {
    let serial = fixture.serial(ZONE).to_string();
    let mut rounds = 0;
    // One round validates fixed queries of each kind, and then a name that no earlier round has cached.
    let mut run_round = || {
        for unbound in resolvers {
            check_each_kind_of_response(unbound);

            // The background updates add `u0`, `u1` and so on. Skipping ahead in that sequence asks for a
            // name that may or may not exist yet.
            let update_number = rounds * 7;
            let response = unbound.send_query(&format!("u{update_number}.{ZONE}"), Rtype::A);
            assert!(matches!(response.rcode, NOERROR | NXDOMAIN), "{}", unbound.log());
            assert!(response.is_validated, "{}", unbound.log());
        }
        rounds += 1;
        std::thread::sleep(Duration::from_millis(test_env::size(200, 50)));
    };
    // Keep validating while another thread waits for the secondaries.
    std::thread::scope(|scope| {
        let catch_up = scope.spawn(|| {
            for secondary in secondaries {
                secondary.wait_for_serial(ZONE, &serial);
            }
        });
        while !catch_up.is_finished() {
            run_round();
        }
    });
    let end = Instant::now() + CACHE_EXPIRY;
    while Instant::now() < end {
        run_round();
    }
    rounds
}

/// Starts one resolver for each secondary, and one that queries both.
async fn start_resolvers(fixture: &ZoneFixture, ds: &str, secondaries: &[PeerServer]) -> Vec<Unbound> {
    let addresses = Vec::from_iter(secondaries.iter().map(|secondary| secondary.address));
    let max_ttl_s = 1;
    let mut resolvers = Vec::new();
    let each_alone = addresses.chunks(1);
    let all_together = addresses.as_slice();
    for servers in each_alone.chain([all_together]) {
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

/// A thread that keeps adding the names `u0`, `u1` and so on with dynamic updates.
struct BackgroundUpdates {
    /// Nothing is ever sent. Dropping the sender stops the thread.
    stop_on_drop: mpsc::Sender<()>,
    thread: JoinHandle<Vec<u8>>,
}

impl BackgroundUpdates {
    fn start(updater: Updater, server: SocketAddr) -> Self {
        let (stop_on_drop, stop_receiver) = mpsc::channel();
        let pause = Duration::from_millis(test_env::size(300, 100));
        let thread = std::thread::spawn(move || {
            let require_unused_name = false;
            let mut codes = Vec::new();
            let mut id = 0;
            while stop_receiver.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                updater.send(server, id, &format!("u{id}"), require_unused_name);
                codes.push(updater.receive());
                id += 1;
            }
            codes
        });
        Self { stop_on_drop, thread }
    }

    /// Stops the thread, and returns the response code of each update.
    fn finish(self) -> Vec<u8> {
        drop(self.stop_on_drop);
        self.thread.join().unwrap()
    }
}

/// Sets the server's clock to `day`, counted from the start of the rollover.
fn set_day(fixture: &ZoneFixture, day: i64) {
    fixture.server.clock.set_offset((day - ROLLOVER_DAYS) * DAY_S);
}

#[tokio::test(flavor = "multi_thread")]
async fn unbound_never_fails_under_updates_and_an_algorithm_rollover() {
    if !(has_dnssec_tools() && ServerKind::Knot.is_installed() && ServerKind::Bind.is_installed()) {
        return;
    }
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };

    let hosts = test_env::size(100, 10_000);
    let old_ds = fixture.create_signed_zone(hosts, -ROLLOVER_DAYS * DAY_S).await;
    let secondaries = start_secondaries(&fixture).await;
    let updates = BackgroundUpdates::start(Updater::new(&fixture, ZONE).await, fixture.server.dns);

    // Validate with the old algorithm, and then start the rollover.
    let mut resolvers = start_resolvers(&fixture, &old_ds, &secondaries).await;
    let mut rounds = validate_until_settled(&fixture, &secondaries, &resolvers);
    fixture
        .call_dnssec("PUT", "/algorithm", json!({"algorithm": "ed25519"}), 200)
        .await;
    // No other rollover can start meanwhile.
    fixture
        .call_dnssec("POST", "/rolls", json!({"role": "zsk"}), 412)
        .await;

    // Both algorithms sign. The new keys are published once the signatures from before the rollover have
    // expired, after eight days.
    for (day, stage) in [(0, "new_signatures"), (1, "new_signatures"), (9, "new_keys")] {
        set_day(&fixture, day);
        fixture.wait_for_rollover_stage(json!(stage)).await;
        rounds += validate_until_settled(&fixture, &secondaries, &resolvers);
    }

    // The parent publishes the new DS. For a while, resolvers may trust either DS.
    set_day(&fixture, 10);
    let new_ds = fixture.confirm_ds().await;
    let old_resolver_count = resolvers.len();
    resolvers.extend(start_resolvers(&fixture, &new_ds, &secondaries).await);
    rounds += validate_until_settled(&fixture, &secondaries, &resolvers);

    // The old DS expires, so drop the resolvers that trust it. The server then removes the old keys, and
    // later the old signatures, which ends the rollover.
    resolvers.drain(..old_resolver_count);
    let no_rollover = Value::Null;
    for (day, stage) in [(13, json!("old_signatures")), (ROLLOVER_DAYS, no_rollover)] {
        set_day(&fixture, day);
        fixture.wait_for_rollover_stage(stage).await;
        rounds += validate_until_settled(&fixture, &secondaries, &resolvers);
    }

    // Every update succeeded, and the secondaries received incremental transfers (the outcome `changes`).
    let codes = updates.finish();
    assert!(codes.iter().all(|code| *code == NOERROR), "{codes:?}");
    check_zone_after_rollover(&fixture, &secondaries);
    let incremental_transfers = fixture
        .server
        .metric(
            &fixture.env.pki,
            "flashdns_transfers_total{key=\"xfr.\",outcome=\"changes\"}",
        )
        .await;
    println!(
        "{} updates, {incremental_transfers} incremental transfers, {rounds} rounds of queries",
        codes.len()
    );
    assert!(incremental_transfers >= 2);
    fixture.server.stop().await;
}

/// Only signatures with algorithm 15, Ed25519, remain, and the secondaries hold the same records.
fn check_zone_after_rollover(fixture: &ZoneFixture, secondaries: &[PeerServer]) {
    let primary_records = records(fixture.server.dns, ZONE, &[LONG_TIMEOUT]);
    for signature in primary_records.iter().filter(|line| line.contains(" in rrsig ")) {
        // The fields are the name, TTL, class, `rrsig`, the covered type and the algorithm.
        let algorithm = signature.split(' ').nth(5);
        assert_eq!(algorithm, Some("15"));
    }
    for secondary in secondaries {
        secondary.wait_for_serial(ZONE, &fixture.serial(ZONE).to_string());
        let log = secondary.log();
        assert!(
            records(secondary.address, ZONE, &[LONG_TIMEOUT]) == primary_records,
            "{log}"
        );
        // A secondary logs one of these messages when an IXFR does not fit its copy of the zone.
        assert!(
            !log.contains("not exact") && !log.contains("failed to apply"),
            "{log}"
        );
    }
}

fn send_apex_query(mut stream: &TcpStream, rtype: Rtype) {
    let message_id = [1, 2];
    let query = ForwardQuery::new(ZONE.parse().unwrap(), rtype).to_message(message_id);
    let mut framed = wire::framed(&query);

    // Clear the RD flag.
    let flags_offset = 4; // After the length and the ID.
    framed[flags_offset] = 0;
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(&framed).unwrap();
}

/// Reads the next message and returns its number of answer records, or `None` once the stream has ended.
fn read_answer_count(mut stream: &TcpStream) -> Option<usize> {
    let message = wire::read_framed(&mut stream).ok()?;
    Some(wire::answer_count(&message).into())
}

/// Counts the records of the remaining messages, until the stream ends.
fn count_remaining_records(stream: &TcpStream) -> usize {
    let mut record_count = 0;
    while let Some(answer_count) = read_answer_count(stream) {
        record_count += answer_count;
    }
    record_count
}

/// The server has one worker thread, and each transfer needs 20 000 RSA signatures.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn tcp_queries_are_answered_while_transfers_sign() {
    const HOSTS: usize = 10_000;
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture.create_signed_zone(HOSTS, REAL_TIME).await;
    fixture
        .call_dnssec("PUT", "/algorithm", json!({"algorithm": "rsasha256"}), 200)
        .await;

    // Start two transfers, and count their records in the background.
    let connect = || TcpStream::connect(fixture.server.dns).unwrap();
    let transfers = [connect(), connect()];
    for stream in &transfers {
        send_apex_query(stream, Rtype::AXFR);
    }
    let readers = transfers.each_ref().map(|stream| {
        let stream = stream.try_clone().unwrap();
        // The first message proves that the transfer has begun.
        assert!(read_answer_count(&stream).unwrap() > 1);
        std::thread::spawn(move || count_remaining_records(&stream))
    });

    // Send queries meanwhile, and cut the transfers off as soon as the last query is answered.
    let client = connect();
    let start = Instant::now();
    for _ in 0..50 {
        send_apex_query(&client, Rtype::SOA);
        assert_eq!(read_answer_count(&client), Some(1));
    }
    println!("50 queries in {:?}", start.elapsed());
    for stream in &transfers {
        stream.shutdown(Shutdown::Both).unwrap();
    }
    // A complete transfer has six records per host: A and NSEC, each signed with both algorithms. A reader
    // with fewer than five per host proves that the queries finished well before its transfer.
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
