//! Tests of projects' primary zones: life cycle, tenant isolation, TSIG keys, transfers and migration of
//! signed zones. This file holds the shared fixture.

mod allow_query;
mod atomic_migration;
mod batches;
mod builtin;
mod catalogs;
mod diagnostics;
mod dname;
mod dry_run;
mod flood;
mod hosting;
mod key_sources;
mod keys;
mod labels;
mod lag;
mod migration;
mod notify_keys;
mod permissions;
mod powerdns_keys;
mod quota;
mod refusals;
mod rollover;
mod serving;
mod signing;
mod tenants;
mod transfer_access;
mod unbound;
mod views;
mod xdp;

use std::net::UdpSocket;

use flashdns_core::Transport;
use flashdns_server::Config;
use iam_client::{Node, Role, testing::TestWorld};
use serde_json::{Value, json};

use crate::common::{Response, RunningServer, TestCluster, nsupdate};

/// A server with the projects `p` and `q`. Its users are `root`, who administers the cluster, and `p-admin`,
/// `p-operator` and `q-admin`, who each have a role in one project.
struct ZoneFixture {
    env: TestCluster,
    server: RunningServer,
    config: Config,
    iam: TestWorld,
    /// Pairs of a user's name and that user's bearer token.
    tokens: Vec<(&'static str, String)>,
}

/// Starts an upstream resolver that returns NXDOMAIN for every query, and returns its address. The resolver
/// exits after a minute without queries.
fn start_upstream() -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap().to_string();
    socket
        .set_read_timeout(Some(crate::common::WAIT_TIMEOUT))
        .unwrap();
    std::thread::spawn(move || {
        let mut message = [0; 512];
        while let Ok((length, peer)) = socket.recv_from(&mut message) {
            // Turn the query into a response: set QR, RD and RA, and the response code NXDOMAIN.
            message[2] = 0x81;
            message[3] = 0x83;
            socket.send_to(&message[..length], peer).unwrap();
        }
    });
    address
}

/// Returns the secret of a key from [`ZoneFixture::create_key`].
fn secret_of(key: &str) -> &str {
    let (_, secret) = key.rsplit_once(':').unwrap();
    secret
}

/// Converts a key from [`ZoneFixture::create_key`] to `NAME:SECRET`, as the PowerDNS API expects it.
fn powerdns_api_key(key: &str) -> &str {
    let (_algorithm, name_and_secret) = key.split_once(':').unwrap();
    name_and_secret
}

impl ZoneFixture {
    async fn new() -> Option<Self> {
        Some(Self::with_env(TestCluster::new()?).await)
    }

    async fn with_env(env: TestCluster) -> Self {
        Self::with_config(env, |_| {}).await
    }

    async fn with_config(env: TestCluster, configure: impl FnOnce(&mut Config)) -> Self {
        env.wait_until_ready().await;
        let iam = TestWorld::new().unwrap();
        let [p, q] = ["p", "q"].map(|name| Node::Project(iam.project(name).unwrap()));
        let users = [
            ("root", Role::Admin, Node::Root),
            ("p-admin", Role::Admin, p),
            ("p-operator", Role::Operator, p),
            ("q-admin", Role::Admin, q),
        ];
        let tokens = users.map(|(name, role, node)| {
            let user = iam.user(name).unwrap();
            iam.bind(user, role, node);
            (name, iam.dns_keys_token(user).unwrap())
        });

        // The server needs a seal key to encrypt secrets, such as those of TSIG keys.
        let mut config = env.config(env.data.path().to_owned());
        let seal = env.pki.dir.path().join("seal.key");
        std::fs::write(&seal, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal);
        config.flashdns.forward.networks = vec!["127.0.0.0/8".to_owned()];
        config.flashdns.forward.upstreams = vec![start_upstream()];
        configure(&mut config);
        let server = env.serve_config(&config, Some(iam.authorizer())).await;
        server.wait_until_serving().await;
        Self {
            env,
            server,
            config,
            iam,
            tokens: tokens.into(),
        }
    }

    /// Starts another server of the same cluster, with a separate data directory.
    async fn start_second_server(&self) -> RunningServer {
        let mut config = self.config.clone();
        config.service.data_dir = self.env.data.path().join("second");
        self.env.serve_config(&config, Some(self.iam.authorizer())).await
    }

    /// Returns the token of `user`, wrapped in `Some` as [`RunningServer::call`] takes it. Panics if the user
    /// is unknown.
    fn token(&self, user: &str) -> Option<&str> {
        let (_, token) = self.tokens.iter().find(|(name, _)| *name == user).unwrap();
        Some(token)
    }

    /// Sends `request`, such as `GET /v1/zones`, as `user` and asserts the status. `Value::Null` sends no
    /// body. Returns the response's JSON body, or `Value::Null` if there is none.
    async fn call(&self, user: &str, request: &str, body: Value, status: u16) -> Value {
        let (method, path) = request.split_once(' ').unwrap();
        let body = if body.is_null() { None } else { Some(body) };
        let Response {
            status: actual_status,
            body: text,
        } = self
            .server
            .call(&self.env.pki, method, path, self.token(user), body)
            .await;
        assert_eq!(actual_status, status, "{user}: {request}: {text}");
        serde_json::from_str(&text).unwrap_or_default()
    }

    async fn create_zone(&self, user: &str, zone: Value) -> Value {
        self.call(user, "POST /v1/zones", zone, 201).await
    }

    /// Replaces record sets, each given as `NAME TYPE DATA`.
    async fn set_records(&self, user: &str, zone: &str, records: &[&str], status: u16) -> Value {
        let change = |record: &&str| {
            let fields: Vec<&str> = record.splitn(3, ' ').collect();
            let [name, rtype, data] = fields[..] else {
                panic!("{record}")
            };
            json!({"action": "set", "name": name, "type": rtype, "data": [data]})
        };
        let changes = json!({"changes": records.iter().map(change).collect::<Vec<_>>()});
        self.call(user, &format!("POST /v1/zones/{zone}/changes"), changes, status)
            .await
    }

    /// Creates a TSIG key and returns it as `ALGORITHM:NAME:SECRET`, the format of the `-y` option of `dig`
    /// and `nsupdate`.
    async fn create_key(&self, user: &str, key: Value) -> String {
        let response = self.call(user, "POST /v1/keys", key, 201).await;
        ["algorithm", "name", "secret"]
            .map(|field| response[field].as_str().unwrap())
            .join(":")
    }

    /// Runs `nsupdate` over TCP with `key`. Returns its output, which is empty on success.
    fn update(&self, key: &str, lines: &str) -> String {
        nsupdate(self.server.dns, Some(key), Transport::Tcp, lines)
    }

    /// Runs `nsupdate` over TCP with `key`, and asserts that the server accepts the update.
    #[track_caller]
    fn assert_update_accepted(&self, key: &str, lines: &str) {
        assert_eq!(self.update(key, lines), "");
    }

    /// Sends a non-recursive query, such as `www.example.org A`, and returns the data of the answer records,
    /// separated by commas.
    fn send_query(&self, query: &str) -> String {
        let words: Vec<&str> = query.split(' ').chain(["+norecurse", "+short"]).collect();
        self.server.dig(&words).text.trim().replace('\n', ", ")
    }

    fn serial(&self, zone: &str) -> u32 {
        let soa = self.send_query(&format!("{zone} SOA"));
        let serial = soa.split(' ').nth(2).unwrap();
        serial.parse().unwrap()
    }

    /// Publishes the DNS name of a running VM in project `p`. Without an address, removes the name as if the
    /// VM had stopped.
    async fn publish_vm(&self, name: &str, address: Option<&str>) {
        let key = format!("{}p/{name}", plasmavmc_dns::names::PREFIX);
        let Some(address) = address else {
            self.env.store.delete(key).await.unwrap();
            return;
        };
        let vm = json!({
            "project": "p",
            "name": name,
            "vm": "0190d0c0-0000-7000-8000-000000000001",
            "addresses": [address],
            "ttl_s": 30,
        });
        self.env.store.put(key, vm.to_string()).await.unwrap();
    }
}
