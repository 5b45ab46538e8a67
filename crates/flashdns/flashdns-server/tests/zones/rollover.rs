//! Tests a signed zone with Knot and BIND secondaries during continuous updates and an algorithm rollover,
//! and TCP queries during transfers.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpStream},
    sync::mpsc,
    time::{Duration, Instant},
};

use flashdns_core::{Rtype, forward::Asked};
use serde_json::{Value, json};

use super::{
    World,
    batches::Updater,
    signing::{DAY, ZONE, has_tools, validate},
    unbound::Unbound,
};
use crate::{
    common::PATIENCE,
    secondaries::{self, Kind, Primary, Secondary, records},
};

/// Time after which the resolvers' one-second caches have expired. It stands in for the days by which the
/// test advances the server's clock.
const CACHE_EXPIRY: Duration = Duration::from_millis(2100);

/// Validates responses repeatedly until the secondaries have caught up and all earlier cache entries have
/// expired. Returns the number of rounds.
fn settle(world: &World, secondaries: &[Secondary], resolvers: &[Unbound]) -> usize {
    let serial = world.serial(ZONE).to_string();
    let mut rounds = 0;
    let mut round = || {
        for unbound in resolvers {
            validate(unbound);
            let (rcode, _, is_validated) = unbound.ask(&format!("u{}.{ZONE}", rounds * 7), Rtype::A);
            assert!(matches!(rcode, 0 | 3) && is_validated, "{}", unbound.log());
        }
        rounds += 1;
        std::thread::sleep(Duration::from_millis(test_env::size(200, 50)));
    };
    std::thread::scope(|scope| {
        let wait = scope.spawn(|| {
            secondaries
                .iter()
                .for_each(|secondary| secondary.wait_for(ZONE, &serial))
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
async fn resolvers(world: &World, ds: &str, secondaries: &[Secondary]) -> Vec<Unbound> {
    let addresses = Vec::from_iter(secondaries.iter().map(|secondary| secondary.address));
    let mut all = Vec::new();
    for servers in addresses.chunks(1).chain([&addresses[..]]) {
        all.push(Unbound::start(world.bed.data.path(), ZONE, ds, servers, 1).await);
    }
    all
}

async fn start_secondaries(world: &World) -> [Secondary; 2] {
    let key = world.key("root", json!({"name": "xfr", "transfer": true})).await;
    let secret = key.rsplit(':').next().unwrap();
    let primary = Primary {
        address: world.server.dns,
        key: "xfr",
        secret,
        zones: &[ZONE],
        catalog: None,
    };
    let both = [Kind::Knot, Kind::Bind]
        .map(|kind| Secondary::start(kind, secondaries::address(), world.bed.data.path(), &primary));
    both.iter().for_each(|secondary| secondary.wait_for(ZONE, "1"));
    let notify = json!({"notify": both.each_ref().map(|secondary| secondary.address)});
    world
        .call("root", &format!("PATCH /v1/zones/{ZONE}"), notify, 200)
        .await;
    both
}

#[tokio::test(flavor = "multi_thread")]
async fn unbound_never_fails_under_updates_and_an_algorithm_rollover() {
    if !(has_tools() && Kind::Knot.is_installed() && Kind::Bind.is_installed()) {
        return;
    }
    let Some(world) = World::new().await else { return };
    // Start 15 days in the past so that the rollover ends at the current time, because the resolvers' clock
    // cannot be set.
    let old_ds = world.signed_zone(test_env::size(100, 10_000), -15 * DAY).await;
    let secondaries = start_secondaries(&world).await;
    let updater = Updater::new(&world, ZONE).await;
    let server = world.server.dns;
    let (stop, stopped) = mpsc::channel::<()>();
    let pause = Duration::from_millis(test_env::size(300, 100));
    let updates = std::thread::spawn(move || {
        let ids = (0..).take_while(|_| stopped.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout));
        ids.inspect(|id| updater.send(server, *id, &format!("u{id}"), false))
            .map(|_| updater.receive())
            .collect::<Vec<u8>>()
    });
    let reach = async |days: i64, stage: Value| {
        world.server.clock.set_ahead(days * DAY);
        world
            .wait_for_keys(|status| (status["algorithm_rollover"]["stage"] == stage).then_some(()))
            .await;
    };

    let mut trusting = resolvers(&world, &old_ds, &secondaries).await;
    let mut rounds = settle(&world, &secondaries, &trusting);
    world
        .dnssec("PUT", "/algorithm", json!({"algorithm": "ed25519"}), 200)
        .await;
    world.dnssec("POST", "/rolls", json!({"role": "zsk"}), 412).await;
    for (days, stage) in [(-15, "new_signatures"), (-14, "new_signatures"), (-6, "new_keys")] {
        reach(days, json!(stage)).await;
        rounds += settle(&world, &secondaries, &trusting);
    }
    world.server.clock.set_ahead(-5 * DAY);
    let new_ds = world.confirm_ds().await;
    trusting.extend(resolvers(&world, &new_ds, &secondaries).await);
    rounds += settle(&world, &secondaries, &trusting);
    // The old DS expires, so drop the three resolvers that trust it.
    trusting.drain(..3);
    for (days, stage) in [(-2, json!("old_signatures")), (0, Value::Null)] {
        reach(days, stage).await;
        rounds += settle(&world, &secondaries, &trusting);
    }
    drop(stop);
    let codes = updates.join().unwrap();
    assert!(codes.iter().all(|code| *code == 0), "{codes:?}");

    let ours = records(world.server.dns, ZONE, &["+time=60"]);
    assert!(
        ours.iter()
            .filter(|line| line.contains(" in rrsig "))
            .all(|line| line.split(' ').nth(5) == Some("15"))
    );
    for secondary in &secondaries {
        secondary.wait_for(ZONE, &world.serial(ZONE).to_string());
        let log = secondary.log();
        assert!(records(secondary.address, ZONE, &["+time=60"]) == ours, "{log}");
        assert!(
            !log.contains("not exact") && !log.contains("failed to apply"),
            "{log}"
        );
    }
    let incremental = world
        .server
        .metric(
            &world.bed.pki,
            "flashdns_transfers_total{key=\"xfr.\",outcome=\"changes\"}",
        )
        .await;
    println!(
        "{} updates, {incremental} incremental transfers, {rounds} rounds of queries",
        codes.len()
    );
    assert!(incremental >= 2);
    world.server.stop().await;
}

fn send(mut stream: &TcpStream, rtype: Rtype) {
    let query = Asked::new(ZONE.parse().unwrap(), rtype).query([1, 2]);
    let mut framed = [&u16::try_from(query.len()).unwrap().to_be_bytes()[..], &query].concat();
    // Clear the RD flag.
    framed[4] = 0;
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(&framed).unwrap();
}

/// Reads the next message and returns its number of answer records.
fn receive(mut stream: &TcpStream) -> Option<usize> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).ok()?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).ok()?;
    Some(u16::from_be_bytes([message[6], message[7]]).into())
}

/// The server has one worker thread, and each transfer needs 20 000 RSA signatures.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn tcp_queries_are_answered_while_transfers_sign() {
    const HOSTS: usize = 10_000;
    let Some(world) = World::new().await else { return };
    world.signed_zone(HOSTS, 0).await;
    world
        .dnssec("PUT", "/algorithm", json!({"algorithm": "rsasha256"}), 200)
        .await;
    let transfers = [(); 2].map(|()| TcpStream::connect(world.server.dns).unwrap());
    transfers.iter().for_each(|stream| send(stream, Rtype::AXFR));
    let readers = transfers.each_ref().map(|stream| {
        let stream = stream.try_clone().unwrap();
        assert!(receive(&stream).unwrap() > 1);
        std::thread::spawn(move || std::iter::from_fn(|| receive(&stream)).sum::<usize>())
    });
    let client = TcpStream::connect(world.server.dns).unwrap();
    let begun = Instant::now();
    for _ in 0..50 {
        send(&client, Rtype::SOA);
        assert_eq!(receive(&client), Some(1));
    }
    println!("50 queries in {:?}", begun.elapsed());
    transfers
        .iter()
        .for_each(|stream| stream.shutdown(Shutdown::Both).unwrap());
    for reader in readers {
        assert!(
            reader.join().unwrap() < 5 * HOSTS,
            "the queries waited for a transfer of {} records",
            6 * HOSTS
        );
    }
    drop((client, transfers));
    world.server.stop().await;
}
