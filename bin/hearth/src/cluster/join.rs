//! `hearth join`: adds this machine to an existing cluster.
//!
//! 1. Fetch the cluster's CA certificate and verify it against the hash in the join token.
//! 2. Ask Kindling, the service that admits new machines, which roles the token grants, and probe the ports in
//!    both directions.
//! 3. Generate keys locally and exchange the token for their certificates.
//! 4. Write the node spec (conf/node.toml), then conf/cluster.toml, which marks the node as created. From
//!    here on, `hearth up` also resumes the join.
//! 5. Add this node's member to Chainfire, the cluster's Raft store, as a learner.
//! 6. Start the processes.
//! 7. Promote the learner to a voter.
//!
//! A compute-only node has no Chainfire member, so it skips steps 5 and 7. The command can be interrupted at
//! any point and run again, because keys are stored before they are used.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chainfire_client::{Client, ClientConfig, Member};
use hearth_node::{NodeSpec, Peer, RoleSet, SpecFile, roles};
use hearth_service::pki::{signing_request, write_private};
use hearth_service::rest::RestError;
use hearth_service::tls::Identity;
use hearth_types::ErrorKind;
use kindling_client::types::{
    ClusterSettings, JoinPlan, JoinPlanDetails, JoinPlanRequest, JoinRequest, JoinResponse, PlannedProcess,
    SigningRequest, identities,
};
use kindling_client::{KindlingClient, Token};

use super::init;
use super::layout::Layout;
use super::supervisor;
use super::unit_files::{self, InstallUnits};
use crate::context::Context;
use crate::failure::fail;
use crate::output::{Progress, note, print, table};

const KINDLING_PORT: u16 = roles::KINDLING.standard;
/// How long Chainfire may take to add this node's member, and again to promote it.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// How long requests to Kindling are retried while the cluster is unavailable, as during a leader election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Options {
    /// Address of a machine that is already in the cluster.
    pub(crate) cluster_address: String,
    pub(crate) units: InstallUnits,
    pub(crate) token: Token,
    /// This machine's address. If `None`, it comes from an existing node spec or from the route to the
    /// cluster.
    pub(crate) address: Option<IpAddr>,
    /// The file of the built-in guest image `tiny`, if the caller supplies it.
    pub(crate) image: Option<PathBuf>,
}

pub(crate) async fn run(data: &Path, options: &Options, context: &Context) -> Result<()> {
    let is_new = !Layout::exists(data);
    let layout = if is_new {
        let layout = enroll(data, options).await?;
        note("received this node's certificates");
        layout
    } else {
        load_joined_node(data, &options.token)?
    };
    unit_files::prepare(&layout, options.units, is_new).await?;
    start(&layout, options.image.as_deref(), context).await
}

/// Loads the layout of a machine that has already joined. Fails unless it joined as the node that `token`
/// names.
fn load_joined_node(data: &Path, token: &Token) -> Result<Layout> {
    let layout = Layout::load(data)?;
    if layout.spec.joined && layout.spec.name == token.node {
        return Ok(layout);
    }
    Err(fail(
        ErrorKind::AlreadyExists,
        format!(
            "the data directory `{}` already belongs to a cluster",
            data.display()
        ),
        "`hearth up` starts it; to join another cluster, run `hearth down`, then move the directory away or use --data-dir",
    ))
}

/// Starts a joined node that has its certificates. `hearth up` also calls this.
pub(crate) async fn start(layout: &Layout, image: Option<&Path>, context: &Context) -> Result<()> {
    // Save a CLI context (a named connection) for this cluster if the selected context is unusable. If the
    // user named no context and another one already trusts this cluster's CA, a new one is not needed.
    let is_context_unusable = context.settings().is_err();
    let is_cluster_saved = || context.has_ca(&layout.pki("ca.crt"));
    if is_context_unusable && (context.is_named() || !is_cluster_saved()) {
        let session = None;
        context.save_cluster(&super::sign_in::context_settings(layout, session))?;
    }
    if layout.spec.runs("agent") {
        super::tiny_image::ensure_image(layout, image)?;
    }
    super::services::renew_lapsed_certificates(layout).await?;
    let has_chainfire_member = layout.spec.runs("chainfire");
    if has_chainfire_member {
        add_learner(layout).await?;
    }

    supervisor::start(layout)?;
    // If `hearth up --address` has just changed this node's address, tell Chainfire.
    super::address::announce(layout).await?;
    if has_chainfire_member {
        promote(layout).await?;
    }
    supervisor::wait_ready(layout).await?;

    // The database's readiness depends on the stores of other machines, so a failure here does not fail the
    // join.
    if let Err(error) = super::database::wait_ready(layout).await {
        note(format!(
            "warning: {error:#}; start the missing stores, or run `hearth db recover` if their disks are lost"
        ));
    }
    supervisor::wait_registered(layout).await;
    // Report resources that exist but have no record, as after the restore of an older backup.
    super::orphans::report(layout, context).await;
    print_summary(layout)
}

/// Exchanges the token for certificates, and writes the node spec.
async fn enroll(data: &Path, options: &Options) -> Result<Layout> {
    let server = resolve_server(&options.cluster_address).await?;
    let token = &options.token;
    // A node spec may exist already, such as the one that NixOS links into place. The token makes this a
    // joining node, even if the spec is that of the machine which once created the cluster.
    let existing_spec = match SpecFile::read(&SpecFile::path(data))? {
        Some(file) => Some(file.spec_for_join()?),
        None => None,
    };
    let address_in_spec = existing_spec.as_ref().and_then(|spec| spec.address);
    let address = match options.address.or(address_in_spec) {
        Some(address) => address,
        None => source_address(server)?,
    };
    init::check_own_address(address)?;

    // Start with a provisional spec, which the following steps fill in.
    let spec = NodeSpec {
        address: Some(address),
        joined: true,
        ..NodeSpec::new(token.node.clone())
    };
    let mut layout = Layout::new(data, spec)?;

    let url = format!("https://{server}");
    let ca = fetch_and_store_ca(&layout, &url, token).await?;

    // Fetching the plan does not use the token up, so a machine that fails the checks can try again.
    let kindling = KindlingClient::new(&url, &ca, None)?;
    let details = fetch_plan(&kindling, token).await?;
    layout.spec.public.address = details.public_address;
    let plan = JoinPlan::from(details);
    adopt_and_check_plan(&mut layout, &plan, existing_spec.as_ref())?;
    let credentials = JoinPlanRequest {
        node: token.node.clone(),
        secret: token.secret.clone(),
    };
    super::port_probe::run(&layout, address, &kindling, &credentials).await?;

    // Exchange the token for certificates.
    let request = JoinRequest {
        node: token.node.clone(),
        secret: token.secret.clone(),
        address,
        requests: load_or_create_signing_requests(&layout, &plan)?,
    };
    let response = retry_while_unavailable(async || kindling.join(&request).await).await?;
    store_credentials(&layout, &url, &response).await?;

    // Keep an existing spec, or derive a new one from the cluster's settings.
    if let Some(existing_spec) = existing_spec {
        if existing_spec.domain != response.domain {
            return Err(mismatch_error("domain", &existing_spec.domain, &response.domain));
        }
        layout.spec = existing_spec;
        // This adds `joined` to a spec that Hearth may write, as a rollback needs it.
        layout.save_spec()?;
    } else {
        inherit_cluster_settings(&mut layout.spec, response, plan.settings)?;
        layout.save_spec()?;
    }
    init::complete_setup(&layout)?;

    // The signing requests were kept only so that an interrupted join could be resumed.
    for process in layout.processes() {
        let _ = fs::remove_file(csr_file(&layout, &process.name));
    }
    Ok(layout)
}

/// Copies the plan's roles and guest range into the provisional spec of `layout`, and checks that this
/// machine can run with them.
fn adopt_and_check_plan(
    layout: &mut Layout,
    plan: &JoinPlan,
    existing_spec: Option<&NodeSpec>,
) -> Result<()> {
    let roles = plan.roles.iter().map(|role| role.parse::<RoleSet>());
    layout.spec.roles = roles
        .collect::<Result<_, _>>()
        .context("the token grants a role that this version does not know")?;
    if let Some(existing_spec) = existing_spec {
        check_describes_same_node(existing_spec, &layout.spec)?;
    }
    supervisor::check_ports_are_free(layout)?;

    if let Some(settings) = &plan.settings {
        layout.spec.networks.routed = settings
            .routed_network
            .parse()
            .context("the cluster's guest range")?;
    }
    let spec_to_run = existing_spec.unwrap_or(&layout.spec);
    super::public_address::check(spec_to_run)?;
    super::guest_network::check(spec_to_run)
}

/// Fetches the CA certificate, which must match the hash in the token. Only then creates the node's
/// directories and stores the certificate. Returns its path.
async fn fetch_and_store_ca(layout: &Layout, url: &str, token: &Token) -> Result<PathBuf> {
    let certificate = kindling_client::fetch_ca_certificate(url, &token.authority).await?;
    init::create_directories(layout)?;
    let path = layout.pki("ca.crt");
    write_private(&path, certificate.as_bytes())?;
    // The certificate is no secret, unlike the keys beside it.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644))?;
    Ok(path)
}

/// Asks Kindling for the roles and processes that the token grants. Kindling 0.1.0 lacks this call and always
/// grants both the control-plane and compute roles.
async fn fetch_plan(kindling: &KindlingClient, token: &Token) -> Result<JoinPlanDetails, RestError> {
    let request = JoinPlanRequest {
        node: token.node.clone(),
        secret: token.secret.clone(),
    };
    match retry_while_unavailable(async || kindling.join_plan_details(&request).await).await {
        Err(error) if error.kind() == Some(ErrorKind::NotFound) => Ok(plan_of_kindling_0_1_0(token).into()),
        result => result,
    }
}

fn plan_of_kindling_0_1_0(token: &Token) -> JoinPlan {
    let roles = [RoleSet::ControlPlane, RoleSet::Compute].map(|role| role.to_string());
    let processes = identities(&token.node).map(|(process, identity)| PlannedProcess {
        process: process.to_owned(),
        identity,
    });
    JoinPlan {
        roles: roles.into(),
        processes: processes.collect(),
        settings: None,
    }
}

fn mismatch_error(key: &str, existing: &str, required: &str) -> anyhow::Error {
    fail(
        ErrorKind::FailedPrecondition,
        format!("`{key}` is `{existing}` in the existing conf/node.toml, but this join needs `{required}`"),
        "correct that file (on NixOS, the inventory), or create a matching token with `hearth node token create --name NAME --roles ROLES`",
    )
}

/// Checks that an existing spec describes the same node as the token and the options.
fn check_describes_same_node(existing: &NodeSpec, required: &NodeSpec) -> Result<()> {
    let fields = |spec: &NodeSpec| {
        let roles: BTreeSet<_> = spec.roles.iter().map(|role| role.as_str()).collect();
        let address = spec.address.map(|address| address.to_string());
        [
            ("name", spec.name.to_string()),
            ("roles", Vec::from_iter(roles).join(",")),
            ("address", address.unwrap_or_default()),
        ]
    };
    for ((key, actual), (_, expected)) in fields(existing).into_iter().zip(fields(required)) {
        if actual != expected {
            return Err(mismatch_error(key, &actual, &expected));
        }
    }
    Ok(())
}

/// Writes the certificates, and fetches the seal keys with which Aegis (identity) and FlashDNS encrypt their
/// stored secrets.
async fn store_credentials(layout: &Layout, url: &str, response: &JoinResponse) -> Result<()> {
    for process in layout.processes() {
        let issued = response
            .certificates
            .iter()
            .find(|issued| issued.process == process.role.join_name());
        if let Some(issued) = issued {
            write_private(&layout.tls(&process.name).cert, issued.certificate.as_bytes())?;
        }
    }

    for (service, file) in [("aegis", "seal.key"), ("flashdns", "dns-seal.key")] {
        if layout.spec.runs(service) {
            // The service's own certificate determines which seal key Kindling returns.
            let kindling = KindlingClient::with_identity(url, &Identity::load(&layout.tls(service))?)?;
            let seal = retry_while_unavailable(async || kindling.seal_key().await).await?;
            let key = STANDARD
                .decode(seal.key)
                .context("Kindling sent an invalid seal key")?;
            write_private(&layout.pki(file), &key)?;
        }
    }
    Ok(())
}

/// Retries `call` while the cluster is unavailable. This is safe because the join requests are idempotent.
pub(super) async fn retry_while_unavailable<T>(
    call: impl AsyncFn() -> Result<T, RestError>,
) -> Result<T, RestError> {
    let started = Instant::now();
    loop {
        let error = match call().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let is_temporary = matches!(
            error.kind(),
            Some(ErrorKind::Unavailable | ErrorKind::DeadlineExceeded)
        );
        if !is_temporary || started.elapsed() >= RETRY_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Copies the cluster-wide settings and the list of peers into `spec`. An older Kindling sends no `settings`.
fn inherit_cluster_settings(
    spec: &mut NodeSpec,
    response: JoinResponse,
    settings: Option<ClusterSettings>,
) -> Result<()> {
    let peers = response.others.into_iter();
    spec.peers = peers
        .map(|other| Peer {
            name: other.node,
            address: other.address,
        })
        .collect();
    spec.domain = response.domain;
    let Some(settings) = settings else {
        // The response has only the public issuer of access tokens.
        spec.issuer = Some(response.issuer);
        return Ok(());
    };

    if spec.runs("chainfire") {
        inherit_raft_timing(spec, &settings);
    }
    // This is the issuer that applies while the cluster has no public name.
    spec.issuer = Some(settings.issuer);

    let invalid_network = "Kindling sent an invalid guest network";
    spec.networks.routed = settings.routed_network.parse().context(invalid_network)?;
    let routed6 = settings.routed_network6.map(|network| network.parse());
    spec.networks.routed6 = routed6.transpose().context(invalid_network)?;
    spec.networks.user = settings.user_network.parse().context(invalid_network)?;

    spec.public.name = settings.public_name;
    spec.public.url = settings.public_url;
    spec.public.trusted_proxies = settings.trusted_proxies;
    Ok(())
}

/// Gives this node's Chainfire member the cluster's Raft timing. A member whose election timeout is shorter
/// than the leader's heartbeat interval would keep starting elections.
fn inherit_raft_timing(spec: &mut NodeSpec, settings: &ClusterSettings) {
    let timing = [
        ("heartbeat_interval_ms", settings.chainfire_heartbeat_interval_ms),
        ("election_timeout_ms", settings.chainfire_election_timeout_ms),
    ];
    for (key, ms) in timing {
        if let Some(ms) = ms {
            let overrides = spec.overrides.entry("chainfire".to_owned()).or_default();
            overrides.insert(key.to_owned(), i64::from(ms).into());
        }
    }
}

fn csr_file(layout: &Layout, name: &str) -> PathBuf {
    layout.pki(&format!("{name}.csr"))
}

/// Returns a signing request for each process that both this node and the plan list. Other processes get
/// their certificates when they first start.
///
/// The keys are generated only once, because the token's first use binds it to them, and a repeated join must
/// present the same keys. Each key is written before its CSR, so an existing CSR file implies that its key is
/// stored.
fn load_or_create_signing_requests(layout: &Layout, plan: &JoinPlan) -> Result<Vec<SigningRequest>> {
    let mut requests = vec![];
    for process in layout.processes() {
        let name = process.role.join_name();
        let is_planned = plan.processes.iter().any(|planned| planned.process == name);
        if !is_planned {
            continue;
        }
        let file = csr_file(layout, &process.name);
        if !file.exists() {
            let (key, csr) = signing_request(&process.identity)?;
            write_private(&layout.tls(&process.name).key, key.as_bytes())?;
            write_private(&file, csr.as_bytes())?;
        }
        requests.push(SigningRequest {
            process: name,
            csr: fs::read_to_string(&file).with_context(|| format!("cannot read `{}`", file.display()))?,
        });
    }
    Ok(requests)
}

/// Resolves `HOST` or `HOST:PORT`, where the host is an IP address or a name. The port defaults to
/// Kindling's.
async fn resolve_server(host: &str) -> Result<SocketAddr> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, KINDLING_PORT));
    }
    let with_port = if host.contains(':') {
        host.to_owned()
    } else {
        format!("{host}:{KINDLING_PORT}")
    };
    let address = tokio::net::lookup_host(&with_port)
        .await
        .ok()
        .and_then(|mut addresses| addresses.next());
    address.ok_or_else(|| {
        fail(
            ErrorKind::InvalidArgument,
            format!("cannot resolve `{host}`"),
            "use the address of a control-plane node, as shown by `hearth node machine list`",
        )
    })
}

/// Returns the source address that this machine uses to reach `server`. Connecting a UDP socket sends no
/// packets.
fn source_address(server: SocketAddr) -> Result<IpAddr> {
    let wildcard: SocketAddr = if server.is_ipv4() {
        (std::net::Ipv4Addr::UNSPECIFIED, 0).into()
    } else {
        (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
    };
    let address = UdpSocket::bind(wildcard).and_then(|socket| {
        socket.connect(server)?;
        socket.local_addr()
    });
    let address = address.with_context(|| format!("no route to {}", server.ip()))?;
    Ok(address.ip())
}

/// Returns a Chainfire client that uses the certificate of this node's local tools.
fn connect_chainfire(layout: &Layout) -> Result<Client> {
    let identity = Identity::load(&layout.tls(&layout.operator()))?;
    // The local member is listed first. Move it to the end, because it may not be running yet, and serves few
    // requests while it is a learner.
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

fn find_member<'a>(members: &'a [Member], url: &str) -> Option<&'a Member> {
    let has_url = |member: &&Member| member.peer_urls.iter().any(|candidate| candidate == url);
    members.iter().find(has_url)
}

/// Adds this node's member to Chainfire as a learner. Does nothing if the member has local state, so that a
/// member which was removed from the cluster does not add itself again.
async fn add_learner(layout: &Layout) -> Result<()> {
    // A joined node's tools use the certificate of its Chainfire member, so `operator` returns that name.
    let member_name = layout.operator();
    let member_dir = layout.state_dir(&member_name);
    let identity_file = member_dir.join("member");
    let raft_log = member_dir.join("raft");
    // `hearth chainfire recover` leaves only the log, so either one counts.
    let has_local_state = identity_file.exists() || raft_log.exists();
    if has_local_state {
        return Ok(());
    }
    let client = connect_chainfire(layout)?;
    let url = peer_url(layout)?;
    retry_membership_change("Chainfire to add this node as a learner", async || {
        if find_member(&client.member_list().await?, &url).is_some() {
            return Ok(MembershipChange::Done);
        }
        let as_learner = true;
        client.member_add(std::slice::from_ref(&url), as_learner).await?;
        Ok(MembershipChange::Done)
    })
    .await
}

/// Promotes this node's member to a voter, retrying until it has caught up with the leader.
async fn promote(layout: &Layout) -> Result<()> {
    let client = connect_chainfire(layout)?;
    let url = peer_url(layout)?;
    retry_membership_change("this node's Chainfire member to catch up", async || {
        let members = client.member_list().await?;
        match find_member(&members, &url) {
            Some(member) if member.is_learner => {
                client.member_promote(member.id).await?;
                Ok(MembershipChange::Done)
            }
            Some(_voter) => Ok(MembershipChange::Done),
            None => Ok(MembershipChange::NotAMember),
        }
    })
    .await
}

/// The outcome of one attempt to add or promote this node's member.
enum MembershipChange {
    Done,
    /// This node is not in the member list.
    NotAMember,
}

/// Retries a membership change that Chainfire may refuse temporarily, as while another member is joining or
/// the learner is behind.
async fn retry_membership_change(
    description: &str,
    attempt: impl AsyncFn() -> chainfire_client::Result<MembershipChange>,
) -> Result<()> {
    let started = Instant::now();
    let mut progress = Progress::new();
    loop {
        let reason = match attempt().await {
            Ok(MembershipChange::Done) => return Ok(()),
            Ok(MembershipChange::NotAMember) => "this node was removed from the cluster".to_owned(),
            Err(error) if error.is_learner_behind() => "it is still copying the cluster's data".to_owned(),
            Err(error) => error.to_string(),
        };
        if started.elapsed() > MEMBERSHIP_CHANGE_TIMEOUT {
            return Err(fail(
                ErrorKind::Unavailable,
                format!("timed out waiting for {description}: {reason}"),
                "check `hearth status` on the other nodes, then run `hearth up` here to retry",
            ));
        }
        progress.show(format!("waiting for {description} ({reason})"));
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn print_summary(layout: &Layout) -> Result<()> {
    let address = layout.spec.address.context("this machine has no address")?;
    let others: Vec<String> = layout
        .spec
        .peers
        .iter()
        .map(|other| format!("{} at {}", other.name, other.address))
        .collect();
    let role_names: Vec<_> = layout.spec.roles.iter().map(|role| role.as_str()).collect();
    let rows = [
        ("node", format!("{} at {address}", layout.spec.name)),
        ("roles", role_names.join(", ")),
        ("reboot", super::up::reboot_summary(layout)),
        ("peers", others.join(", ")),
        ("data", layout.data.display().to_string()),
        ("logs", layout.data.join("log").display().to_string()),
        (
            "next",
            "hearth status; hearth login --username admin; hearth down".to_owned(),
        ),
    ];
    let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]);
    print(&table(&["item", "value"], rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns, as TOML, the Chainfire overrides that a new node with `role` inherits from its cluster.
    fn inherited_chainfire_overrides(role: RoleSet, election_timeout_ms: Option<u32>) -> Option<String> {
        let response = serde_json::json!({
                "machine": "m", "domain": "d", "issuer": "i", "certificates": [], "others": [],
        });
        let mut settings = serde_json::json!({
            "issuer": "i", "routed_network": "10.77.0.0/16", "user_network": "127.77.0.0/16",
        });
        if let Some(ms) = election_timeout_ms {
            settings["chainfire_election_timeout_ms"] = ms.into();
        }
        let response: JoinResponse = serde_json::from_value(response).unwrap();
        let settings: ClusterSettings = serde_json::from_value(settings).unwrap();

        let mut spec = NodeSpec::new("node02".parse().unwrap());
        spec.roles = vec![role];
        inherit_cluster_settings(&mut spec, response, Some(settings)).unwrap();
        spec.overrides.get("chainfire").map(ToString::to_string)
    }

    #[test]
    fn a_new_member_inherits_the_raft_timing() {
        let long_timeout_ms = Some(5000);
        let default_timeout = None;
        assert_eq!(
            inherited_chainfire_overrides(RoleSet::ControlPlane, long_timeout_ms).unwrap(),
            "election_timeout_ms = 5000\n"
        );
        assert_eq!(
            inherited_chainfire_overrides(RoleSet::ControlPlane, default_timeout),
            None
        );
        // A compute-only node has no member to configure.
        assert_eq!(
            inherited_chainfire_overrides(RoleSet::Compute, long_timeout_ms),
            None
        );
    }

    #[test]
    fn an_existing_spec_must_match_the_token() {
        let required = NodeSpec {
            joined: true,
            ..NodeSpec::new("gpu".parse().unwrap())
        };
        let with_roles = |roles: &[RoleSet]| NodeSpec {
            roles: roles.to_vec(),
            ..required.clone()
        };
        // `required` has the default roles, control-plane and compute. Their order does not matter.
        check_describes_same_node(&with_roles(&[RoleSet::Compute, RoleSet::ControlPlane]), &required)
            .unwrap();
        let error = check_describes_same_node(&with_roles(&[RoleSet::Compute]), &required)
            .unwrap_err()
            .to_string();
        assert!(error.contains("`roles` is `compute`"), "{error}");
        assert!(error.contains("`compute,control-plane`"), "{error}");
    }

    #[test]
    fn a_join_rejects_the_spec_of_another_node() {
        let required = NodeSpec {
            address: Some([192, 0, 2, 1].into()),
            joined: true,
            ..NodeSpec::new("node02".parse().unwrap())
        };
        let accepts = |change: fn(&mut NodeSpec)| {
            let mut existing = required.clone();
            change(&mut existing);
            check_describes_same_node(&existing, &required).is_ok()
        };
        assert!(accepts(|spec| spec.roles.reverse()));
        assert!(!accepts(|spec| spec.name = "node03".parse().unwrap()));
        assert!(!accepts(|spec| spec.roles = vec![RoleSet::Compute]));
        assert!(!accepts(|spec| spec.address = None));
    }

    #[test]
    fn a_join_does_not_resume_in_the_directory_of_a_first_node() {
        let data = tempfile::tempdir().unwrap();
        let token = Token::new("node01".parse().unwrap(), [7; 16], b"authority");
        let layout = Layout::new(data.path(), NodeSpec::new(token.node.clone())).unwrap();
        layout.sync().unwrap();
        let error = load_joined_node(data.path(), &token).unwrap_err().to_string();
        assert!(error.contains("already belongs to a cluster"), "{error}");
    }
}
