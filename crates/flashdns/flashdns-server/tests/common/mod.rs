//! Shared test harness: an in-process FlashDNS server that reads from a Chainfire process over mutual TLS,
//! and is queried with `dig`.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    reason = "each test file uses a part of the helpers; in tests a failure is a panic"
)]

pub mod wire;

use std::{
    io::Write,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use chainfire_client::{Client, ClientConfig};
use flashdns_core::Transport;
use flashdns_server::{Config, Server};
use hearth_service::tasks::{Kind, Tasks};
use iam_client::Authorizer;
use plasmavmc_dns::names::PublishedName;
use tempfile::TempDir;
use test_cluster::Members;
pub use test_cluster::Pki;
use test_env::wait;

/// Timeout for anything that is expected to happen.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Reports a skipped test, in the format that `./test` counts.
pub fn skip(reason: &str) {
    println!("SKIPPED: {reason}");
}

/// Returns whether `program` is on `PATH` or in `/usr/sbin`. It does not run the program, because `etcd -v`,
/// for example, starts a server.
pub fn installed(program: &str) -> bool {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let extra_dirs = ["/usr/sbin".into()];
    std::env::split_paths(&search_path)
        .chain(extra_dirs)
        .any(|dir| dir.join(program).is_file())
}

pub fn free_port() -> u16 {
    test_env::reserve_port().unwrap()
}

/// An xorshift random number generator whose seed is printed when a test fails.
pub struct TestRng(u64);

impl TestRng {
    pub fn new() -> Self {
        // Setting the lowest bit avoids the seed 0, for which xorshift returns only zeros.
        Self(test_env::seed(0x9e37_79b9) | 1)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize]
    }
}

/// Not a test. [`Members`] starts each Chainfire member by running the test binary again with this entry
/// point.
#[test]
#[ignore = "entry point of a child process"]
fn child() {
    test_cluster::child::run_chainfire();
}

/// A Chainfire cluster, a PKI and a data directory for one test. [`TestCluster::serve`] starts FlashDNS servers on
/// it.
pub struct TestCluster {
    pub chainfire: Members,
    pub store: Client,
    pub pki: Pki,
    pub data: TempDir,
}

/// A running FlashDNS server.
pub struct RunningServer {
    pub dns: SocketAddr,
    pub api: SocketAddr,
    pub clock: flashdns_server::Clock,
    tasks: Tasks,
}

/// An HTTP response, whose body is text or parsed JSON.
#[derive(Debug)]
pub struct Response<Body = String> {
    pub status: u16,
    pub body: Body,
}

impl RunningServer {
    /// Waits until the server answers for the cluster's domain.
    pub async fn wait_until_serving(&self) {
        dig_until(self.dns, &["hearth.internal", "SOA"], |answer| {
            answer.status == "NOERROR"
        })
        .await;
    }

    pub async fn stop(self) {
        self.tasks.stop("test");
        assert!(self.tasks.finished(WAIT_TIMEOUT).await, "some tasks did not stop");
    }

    pub fn dig(&self, args: &[&str]) -> DigOutput {
        dig(self.dns, args)
    }

    /// Returns the value of the first metric line that starts with `name`, or 0 if there is none.
    pub async fn metric(&self, pki: &Pki, name: &str) -> u64 {
        let text = self.get(pki, "/metrics").await;
        let line = text.lines().find(|line| line.starts_with(name));
        line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
    }

    pub async fn get(&self, pki: &Pki, path: &str) -> String {
        self.call(pki, "GET", path, None, None).await.body
    }

    /// Sends an API request with an optional JSON body.
    pub async fn call(
        &self,
        pki: &Pki,
        method: &str,
        path: &str,
        token: Option<&str>,
        body: Option<serde_json::Value>,
    ) -> Response {
        let body = body.map(|body| ("application/json", body.to_string().into_bytes()));
        self.send(pki, method, path, token, body).await
    }

    /// Imports a zone file.
    pub async fn import(
        &self,
        pki: &Pki,
        zone: &str,
        token: Option<&str>,
        file: impl Into<Vec<u8>>,
    ) -> Response {
        let path = format!("/v1/zones/{zone}/file");
        self.send(pki, "PUT", &path, token, Some(("text/dns", file.into())))
            .await
    }

    /// Sends an API request with an optional body, given as its content type and bytes.
    pub async fn send(
        &self,
        pki: &Pki,
        method: &str,
        path: &str,
        token: Option<&str>,
        body: Option<(&str, Vec<u8>)>,
    ) -> Response {
        let url = format!("https://127.0.0.1:{}{path}", self.api.port());
        let mut request = pki.browser().request(method.parse().unwrap(), url);
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        if let Some((content_type, body)) = body {
            request = request.header("content-type", content_type).body(body);
        }
        let reply = request.send().await.unwrap();
        Response {
            status: reply.status().as_u16(),
            body: reply.text().await.unwrap(),
        }
    }
}

impl TestCluster {
    /// Starts a cluster with one Chainfire member. Reports a skip and returns `None` if `dig` is not
    /// installed.
    pub fn new() -> Option<Self> {
        Self::with_members(1)
    }

    /// Like [`TestCluster::new`], with `count` Chainfire members.
    pub fn with_members(count: usize) -> Option<Self> {
        Self::in_trust_domain("hearth.internal", count)
    }

    /// Like [`TestCluster::with_members`], with certificates of `trust_domain`.
    pub fn in_trust_domain(trust_domain: &str, count: usize) -> Option<Self> {
        if !installed("dig") {
            skip("dig is not installed (apt install bind9-dnsutils)");
            return None;
        }
        let pki = Pki::new(trust_domain);
        let chainfire = Members::start(&pki, count);
        Some(Self {
            store: pki.client(chainfire.endpoints(), "operator/root"),
            chainfire,
            pki,
            data: tempfile::tempdir().unwrap(),
        })
    }

    pub async fn wait_until_ready(&self) {
        wait::until_async("Chainfire serves", WAIT_TIMEOUT, async || {
            self.store.get("ready").await
        })
        .await;
    }

    /// Returns a configuration that reaches all Chainfire members directly.
    pub fn config(&self, data_dir: PathBuf) -> Config {
        let mut config = self.config_via(data_dir, self.chainfire.all[0].client_port());
        config.chainfire_client = ClientConfig::new(self.chainfire.endpoints());
        config
    }

    /// Returns a configuration that reaches Chainfire through `port`, such as a [`Proxy`]'s.
    pub fn config_via(&self, data_dir: PathBuf, port: u16) -> Config {
        let header = self.pki.config_header("flashdns", "service/flashdns", &data_dir);
        let text = format!(
            "{header}[chainfire_client]\nendpoints = [\"127.0.0.1:{port}\"]\n\
             [flashdns]\nlisten_dns = [\"127.0.0.1:0\"]\nlisten_api = \"127.0.0.1:0\"\n\
             domain = \"hearth.internal\"\nreverse_networks = [\"10.77.0.0/16\", \"fd00:77::/32\"]\n\
             aegis_url = \"https://127.0.0.1:8443\"\n"
        );
        toml::from_str(&text).unwrap()
    }

    pub async fn serve(&self) -> RunningServer {
        self.serve_with(self.data.path().to_owned(), None).await
    }

    pub async fn serve_from(&self, data_dir: PathBuf) -> RunningServer {
        self.serve_with(data_dir, None).await
    }

    pub async fn serve_with(&self, data_dir: PathBuf, authorizer: Option<Authorizer>) -> RunningServer {
        self.serve_config(&self.config(data_dir), authorizer).await
    }

    pub async fn serve_config(&self, config: &Config, authorizer: Option<Authorizer>) -> RunningServer {
        let server = Server::bind(config).await.unwrap();
        self.start(server, authorizer)
    }

    pub fn start(&self, server: Server, authorizer: Option<Authorizer>) -> RunningServer {
        let dns = server.dns_addresses()[0];
        let api = server.api_address();
        let tasks = Tasks::new();
        let clock = server.clock();
        server.start(&tasks, authorizer);
        RunningServer {
            dns,
            api,
            clock,
            tasks,
        }
    }

    /// Publishes a running VM's name in the project `default`, as the VM service PlasmaVMC does.
    pub async fn publish(&self, name: &str, addresses: &[&str]) -> PublishedName {
        let published = PublishedName {
            project: "default".parse().unwrap(),
            name: name.parse().unwrap(),
            vm: "0190d0c0-0000-7000-8000-000000000001".parse().unwrap(),
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
            ttl_s: 30,
            // The shared network.
            network: 0,
        };
        // Retry, because Chainfire may be electing a new leader.
        wait::until_async("the name is stored", WAIT_TIMEOUT, async || {
            self.store.put(published.key(), published.value().unwrap()).await
        })
        .await;
        published
    }
}

/// A TCP proxy to Chainfire whose connections can be cut.
pub struct Proxy {
    pub port: u16,
    is_connected: tokio::sync::watch::Sender<bool>,
    tasks: Tasks,
}

impl Proxy {
    pub async fn start(target_port: u16) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (is_connected, connected_rx) = tokio::sync::watch::channel(true);
        let tasks = Tasks::new();
        let connection_tasks = tasks.clone();
        tasks.spawn("proxy", Kind::Background, async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut connected_rx = connected_rx.clone();
                connection_tasks.spawn("proxied", Kind::Background, async move {
                    if !*connected_rx.borrow_and_update() {
                        return Ok(());
                    }
                    let mut upstream = tokio::net::TcpStream::connect(("127.0.0.1", target_port)).await?;
                    tokio::select! {
                        // Check for the cut first, so that later data does not get through if this task is
                        // polled late.
                        biased;
                        _ = connected_rx.wait_for(|is_connected| !is_connected) => {}
                        _ = tokio::io::copy_bidirectional(&mut client, &mut upstream) => {}
                    }
                    Ok(())
                });
            }
            Ok(())
        });
        Self {
            port,
            is_connected,
            tasks,
        }
    }

    /// Cuts all connections and refuses new ones, or lets them through again.
    pub fn set_connected(&self, is_connected: bool) {
        self.is_connected.send_replace(is_connected);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.set_connected(false);
        self.tasks.stop("test");
    }
}

/// The parsed output of `dig`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigOutput {
    pub status: String,
    pub flags: String,
    pub answer: Vec<String>,
    pub authority: Vec<String>,
    pub text: String,
}

/// Runs `dig`. The records of each section are sorted, and formatted as `NAME TTL CLASS TYPE DATA` with
/// single spaces.
pub fn dig(server: SocketAddr, args: &[&str]) -> DigOutput {
    let output = Command::new("dig")
        .args(["+time=2", "+tries=1", "-p", &server.port().to_string()])
        .arg(format!("@{}", server.ip()))
        .args(args)
        .output()
        .unwrap();
    let text = sort_bare_addresses(&String::from_utf8(output.stdout).unwrap());
    DigOutput {
        status: text_between(&text, "status: ", ','),
        flags: text_between(&text, ";; flags: ", ';'),
        answer: section_records(&text, "ANSWER"),
        authority: section_records(&text, "AUTHORITY"),
        text,
    }
}

/// Sorts each run of lines that hold only an address, as `dig +short` prints them. The server rotates
/// addresses, so their order would otherwise vary.
fn sort_bare_addresses(text: &str) -> String {
    let address = |line: &&str| line.trim().parse::<IpAddr>().ok();
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    for run in lines.chunk_by_mut(|a, b| address(a).is_some() && address(b).is_some()) {
        run.sort_by_key(address);
    }
    lines.concat()
}

/// Returns the text between `start` and the next `end`, or an empty string if `start` does not occur.
fn text_between(text: &str, start: &str, end: char) -> String {
    let Some((_, rest)) = text.split_once(start) else {
        return String::new();
    };
    rest.split(end).next().unwrap_or("").trim().to_owned()
}

/// Returns the sorted records of one section of `dig`'s output.
fn section_records(text: &str, section: &str) -> Vec<String> {
    let heading = format!(";; {section} SECTION:\n");
    let Some((_, rest)) = text.split_once(&heading) else {
        return Vec::new();
    };
    let mut records: Vec<String> = rest
        .lines()
        .take_while(|line| !line.is_empty())
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    records.sort();
    records
}

/// Repeats the query until the predicate accepts the answer. Panics with the last answer on timeout.
pub async fn dig_until(
    server: SocketAddr,
    args: &[&str],
    is_expected: impl Fn(&DigOutput) -> bool,
) -> DigOutput {
    wait::until_async(&format!("the answer to {args:?}"), WAIT_TIMEOUT, async || {
        let answer = dig(server, args);
        wait::require(is_expected(&answer), || answer.text.clone()).map(|()| answer)
    })
    .await
}

/// Runs `nsupdate` with the script `lines`, and returns its output, which is empty on success.
pub fn nsupdate(server: SocketAddr, key: Option<&str>, transport: Transport, lines: &str) -> String {
    let mut command = Command::new("nsupdate");
    // Give up after 20 seconds, and retry twice over UDP. `-v` selects TCP.
    command.args(["-t", "20", "-r", "2"]);
    if matches!(transport, Transport::Tcp) {
        command.arg("-v");
    }
    if let Some(key) = key {
        command.args(["-y", key]);
    }
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let script = format!("server 127.0.0.1 {}\n{lines}\nsend\n", server.port());
    child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let combined = [output.stdout, output.stderr].concat();
    String::from_utf8(combined).unwrap().trim().to_owned()
}

/// Sends one datagram, and returns the response.
pub fn exchange(server: SocketAddr, message: &[u8]) -> Vec<u8> {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut response = [0; 2048];
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.send_to(message, server).unwrap();
    let length = socket.recv(&mut response).unwrap();
    response[..length].to_vec()
}

/// Waits until the server answers with the SOA of every zone, and prints how long that took.
pub fn wait_for_zones(label: &str, server: SocketAddr, zones: &[String]) {
    use flashdns_core::incoming::{Query, encode_query, parse_soa_reply};
    let query_id = [1, 1];
    // One timeout covers all zones. It is longer in a long test run, which has more zones.
    let timeout = WAIT_TIMEOUT * test_env::size(2, 10);
    let started = Instant::now();
    for zone in zones {
        let name = zone.parse().unwrap();
        let remaining = timeout.saturating_sub(started.elapsed());
        wait::until(&format!("{zone} is served {label}"), remaining, || {
            let reply = exchange(server, &encode_query(&name, query_id, Query::Soa));
            parse_soa_reply(&name, query_id, &reply).is_ok()
        });
    }
    println!("{} zones {label}: {:?}", zones.len(), started.elapsed());
}
