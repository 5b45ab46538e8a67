//! `hearth join`: this machine becomes one of a cluster that others have begun.
//!
//! ```text
//!   token ─> authority, checked by its hash ─> certificates for keys made here ─> configuration files
//!         ─> conf/cluster.toml: from here on `hearth up` goes on as well ─> learner ─> processes ─> vote
//! ```
//!
//! Cut off anywhere, the same command goes on where it was: the keys are kept before they are used.

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chainfire_client::{Client, ClientConfig, Member};
use hearth_node::{NodeSpec, Peer, roles};
use hearth_service::pki::{signing_request, write_private};
use hearth_service::rest::RestError;
use hearth_service::tls::Identity;
use hearth_types::{ErrorKind, Name};
use kindling_client::types::{JoinAnswer, JoinRequest, SigningRequest, identities};
use kindling_client::{KindlingClient, Token};

use super::init::{self, tls_files};
use super::layout::Layout;
use super::up;
use crate::context::{Context, Settings};
use crate::failure::fail;
use crate::output::{Progress, note, print, table};

const KINDLING_PORT: u16 = roles::KINDLING.standard;
/// How long the store may take to let this machine's member in, and to give it a vote.
const STORE_LIMIT: Duration = Duration::from_secs(180);
/// How long the cluster may take to answer at all: its members may be electing a leader.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(500);

pub(crate) struct Options {
    /// A machine of the cluster.
    pub(crate) at: String,
    pub(crate) token: Token,
    /// This machine's own address; found out when absent.
    pub(crate) address: Option<IpAddr>,
    pub(crate) image: Option<PathBuf>,
}

pub(crate) async fn run(data: &Path, options: &Options, context: &Context) -> Result<()> {
    let layout = if Layout::exists(data) {
        known(data, &options.token)?
    } else {
        let layout = admitted(data, options).await?;
        note("this machine has its certificates");
        layout
    };
    start(&layout, options.image.as_deref(), context).await
}

/// The layout of a machine that has joined already with a token for the same node.
fn known(data: &Path, token: &Token) -> Result<Layout> {
    let layout = Layout::load(data)?;
    if layout.spec.joined && layout.spec.name == token.node {
        return Ok(layout);
    }
    Err(fail(
        ErrorKind::AlreadyExists,
        format!(
            "there is a cluster in the data folder `{}` already",
            data.display()
        ),
        "`hearth up` continues with it; to join another one, stop it (`hearth down`) and name another folder with \
         --data-dir, or move this one away",
    ))
}

/// Starts a machine that has its certificates. `hearth up` does the same.
pub(crate) async fn start(layout: &Layout, image: Option<&Path>, context: &Context) -> Result<()> {
    if context.settings().is_err() {
        context.save(&Settings {
            aegis: layout.url(roles::AEGIS),
            plasmavmc: layout.url(roles::PLASMAVMC),
            flashdns: Some(layout.url(roles::FLASHDNS_API)),
            flaredb: Some(layout.url(roles::FLAREDB_GATEWAY)),
            ca: layout.pki("ca.crt"),
            project: super::sign_in::PROJECT.to_owned(),
            session: None,
        })?;
    }
    super::tiny_image::provide(layout, image)?;
    enter_store(layout).await?;
    up::start_supervisor(layout)?;
    get_vote(layout).await?;
    up::wait_ready(layout).await?;
    // The stores of other machines decide this, so the machine has joined either way.
    if let Err(error) = super::database::wait_ready(layout).await {
        note(format!("warning: {error:#}"));
    }
    super::orphans::report(layout, context).await;
    summary(layout)
}

/// Name of a process's files on this machine.
fn file_name(process: &str, node: &Name) -> String {
    match process {
        "chainfire" | "guard" | "agent" => format!("{process}-{node}"),
        _ => process.to_owned(),
    }
}

/// Shows the token, and writes down what it is good for.
async fn admitted(data: &Path, options: &Options) -> Result<Layout> {
    let server = resolved(&options.at).await?;
    let address = match options.address {
        Some(address) => address,
        None => own_address(server)?,
    };
    init::is_own(address)?;
    let node = &options.token.node;
    let spec = NodeSpec {
        address: Some(address),
        joined: true,
        ..NodeSpec::new(node.clone())
    };
    let mut layout = Layout::new(data, spec)?;
    init::ports_are_free(&layout)?;
    let url = format!("https://{server}");
    let authority = kindling_client::authority(&url, &options.token.authority).await?;
    init::directories(&layout)?;
    let ca = layout.pki("ca.crt");
    write_private(&ca, authority.as_bytes())?;
    fs::set_permissions(&ca, fs::Permissions::from_mode(0o644))?;

    let request = JoinRequest {
        node: node.clone(),
        secret: options.token.secret.clone(),
        address,
        requests: signing_requests(&layout, node)?,
    };
    let kindling = KindlingClient::new(&url, &ca, None)?;
    let answer = patiently(async || kindling.join(&request).await).await?;
    for certificate in &answer.certificates {
        let name = file_name(&certificate.process, node);
        write_private(
            &layout.pki(&format!("{name}.crt")),
            certificate.certificate.as_bytes(),
        )?;
    }
    for (service, file) in [("aegis", "seal.key"), ("flashdns", "dns-seal.key")] {
        let identity = Identity::load(&tls_files(&layout, service))?;
        let kindling = KindlingClient::with_identity(&url, &identity)?;
        let seal = patiently(async || kindling.seal_key().await).await?;
        let key = STANDARD.decode(seal.key).context("a seal key is not readable")?;
        write_private(&layout.pki(file), &key)?;
    }
    adopt(&mut layout.spec, answer);
    layout.save_spec()?;
    init::complete(&layout)?;
    for (process, _) in identities(node) {
        let _ = fs::remove_file(csr_file(&layout, &file_name(process, node)));
    }
    Ok(layout)
}

/// Repeats what the cluster cannot answer for the time being: the same request gets the same answer.
async fn patiently<T>(call: impl AsyncFn() -> Result<T, RestError>) -> Result<T, RestError> {
    let begin = Instant::now();
    loop {
        match call().await {
            Err(error)
                if matches!(
                    error.kind(),
                    Some(ErrorKind::Unavailable | ErrorKind::DeadlineExceeded)
                ) && begin.elapsed() < ANSWER_LIMIT =>
            {
                tokio::time::sleep(LOOK).await;
            }
            answer => return answer,
        }
    }
}

fn adopt(spec: &mut NodeSpec, answer: JoinAnswer) {
    let peers = answer.others.into_iter();
    spec.peers = peers
        .map(|other| Peer {
            name: other.node,
            address: other.address,
        })
        .collect();
    spec.domain = answer.domain;
    spec.issuer = Some(answer.issuer);
}

fn csr_file(layout: &Layout, name: &str) -> PathBuf {
    layout.pki(&format!("{name}.csr"))
}

/// One for each process. The keys are made once: the token is good for these.
fn signing_requests(layout: &Layout, node: &Name) -> Result<Vec<SigningRequest>> {
    let mut requests = vec![];
    for (process, path) in identities(node) {
        let name = file_name(process, node);
        let file = csr_file(layout, &name);
        if !file.exists() {
            let (key, csr) = signing_request(&path)?;
            write_private(&layout.pki(&format!("{name}.key")), key.as_bytes())?;
            write_private(&file, csr.as_bytes())?;
        }
        requests.push(SigningRequest {
            process: process.to_owned(),
            csr: fs::read_to_string(&file).with_context(|| format!("cannot read `{}`", file.display()))?,
        });
    }
    Ok(requests)
}

/// `ADDRESS`, `ADDRESS:PORT` or a name instead of the address.
async fn resolved(at: &str) -> Result<SocketAddr> {
    if let Ok(ip) = at.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, KINDLING_PORT));
    }
    let with_port = if at.contains(':') {
        at.to_owned()
    } else {
        format!("{at}:{KINDLING_PORT}")
    };
    let found = tokio::net::lookup_host(&with_port)
        .await
        .ok()
        .and_then(|mut all| all.next());
    found.ok_or_else(|| {
        fail(
            ErrorKind::InvalidArgument,
            format!("`{at}` is neither an address nor a name that is known here"),
            "give the address that the first machine was started with (`hearth up --address`)",
        )
    })
}

/// The address with which this machine speaks to the other one. Nothing is sent.
fn own_address(server: SocketAddr) -> Result<IpAddr> {
    let any: SocketAddr = if server.is_ipv4() {
        ([0, 0, 0, 0], 0).into()
    } else {
        ([0_u16; 8], 0).into()
    };
    let address = UdpSocket::bind(any).and_then(|socket| {
        socket.connect(server)?;
        socket.local_addr()
    });
    let address = address.with_context(|| format!("there is no way from this machine to {}", server.ip()))?;
    Ok(address.ip())
}

/// The store, as this machine's member reaches it.
fn store(layout: &Layout) -> Result<Client> {
    let identity = Identity::load(&tls_files(layout, &layout.operator()))?;
    // The others first: this machine's member may not run yet, and answers little before it has a vote.
    let mut endpoints = layout.chainfire_endpoints();
    endpoints.rotate_left(1);
    Ok(Client::connect(&ClientConfig::new(endpoints), Some(identity))?)
}

fn peer_url(layout: &Layout) -> Result<String> {
    let address = layout.spec.address.context("this machine has no address")?;
    Ok(format!(
        "https://{}",
        SocketAddr::new(address, layout.port(roles::CHAINFIRE_PEER))
    ))
}

fn own<'a>(members: &'a [Member], url: &str) -> Option<&'a Member> {
    let is_own = |member: &&Member| member.peer_urls.iter().any(|known| known == url);
    members.iter().find(is_own)
}

/// Has the store expect this machine's member, as a learner. Not again once it has been one: who was removed stays so.
async fn enter_store(layout: &Layout) -> Result<()> {
    if layout.state(&layout.operator()).join("member").exists() {
        return Ok(());
    }
    let (client, url) = (store(layout)?, peer_url(layout)?);
    until_done("the store to let this machine's member in", async || {
        if own(&client.member_list().await?, &url).is_some() {
            return Ok(true);
        }
        client.member_add(std::slice::from_ref(&url), true).await?;
        Ok(true)
    })
    .await
}

/// A learner has caught up after a while; then it gets its vote.
async fn get_vote(layout: &Layout) -> Result<()> {
    let (client, url) = (store(layout)?, peer_url(layout)?);
    until_done("this machine's member to catch up", async || {
        let members = client.member_list().await?;
        match own(&members, &url) {
            Some(member) if member.is_learner => {
                client.member_promote(member.id).await?;
                Ok(true)
            }
            Some(_) => Ok(true),
            None => Ok(false),
        }
    })
    .await
}

/// Repeats what the store refuses for the time being: another member that joins, one that has not caught up.
async fn until_done(what: &str, attempt: impl AsyncFn() -> chainfire_client::Result<bool>) -> Result<()> {
    let begin = Instant::now();
    let mut progress = Progress::new();
    loop {
        let why = match attempt().await {
            Ok(true) => return Ok(()),
            Ok(false) => "the cluster does not know it: it was removed".to_owned(),
            Err(error) => error.to_string(),
        };
        if begin.elapsed() > STORE_LIMIT {
            return Err(fail(
                ErrorKind::Unavailable,
                format!("waited in vain for {what}: {why}"),
                "`hearth status` on the other machines shows whether they are well; `hearth up` tries again here",
            ));
        }
        progress.show(format!("waiting for {what} ({why})"));
        tokio::time::sleep(LOOK).await;
    }
}

fn summary(layout: &Layout) -> Result<()> {
    let address = layout.spec.address.context("this machine has no address")?;
    let others: Vec<String> = layout
        .spec
        .peers
        .iter()
        .map(|other| format!("{} at {}", other.name, other.address))
        .collect();
    let rows = [
        ("this machine", format!("{} at {address}", layout.spec.name)),
        ("joined", others.join(", ")),
        ("data", layout.data.display().to_string()),
        ("logs", layout.data.join("log").display().to_string()),
        (
            "next",
            "hearth status; hearth login --username admin; hearth down".to_owned(),
        ),
    ];
    let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]);
    print(&table(&["what", "where"], rows))
}
