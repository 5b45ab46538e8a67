//! `hearth up`: creates the node if needed, starts it, and signs the CLI in.
//!
//! A node runs some of these roles: `chainfire` (the Raft store), `aegis` (identity), `plasmavmc` (the VM
//! API), `agent` (runs the VMs), `flashdns` (DNS), `flaredb-*` (databases) and `kindling` (admits machines).

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result};
use hearth_node::plan::RESTORING_FILE;
use hearth_node::roles;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::types::{Node, NodeState, Vm};

use super::first_vm;
use super::init;
use super::join;
use super::layout::Layout;
use super::missing_data;
use super::sign_in::{self, DEFAULT_PROJECT, credentials_file};
use super::supervisor::{self, POLL_INTERVAL, READY_TIMEOUT};
use super::unit_files::{self, InstallUnits};
use crate::cli::cluster::ClusterOptions;
use crate::context::Context;
use crate::failure::fail;
use crate::output::{Progress, details, note, print};

pub(crate) struct Options {
    pub(crate) cluster: ClusterOptions,
    pub(crate) units: InstallUnits,
    /// Whether to boot an example VM, unless an earlier run has done so.
    pub(crate) first_vm: bool,
    /// The values of `--accept-data-loss`: what may start empty although its data has disappeared.
    pub(crate) accept_data_loss: Vec<String>,
    /// The file to use as the tiny example image, instead of the installed one.
    pub(crate) image: Option<PathBuf>,
}

pub(crate) async fn run(data: &Path, options: &Options, context: &Context) -> Result<()> {
    let started = Instant::now();

    // Create or update the node's files.
    check_restore_finished(data)?;
    missing_data::check_not_unmounted(data, &options.accept_data_loss, context)?;
    // These options contradict an address, which `init::run` reports before anything is changed.
    let keeps_simulation =
        options.cluster.nodes.is_some_and(|nodes| nodes > 1) || options.cluster.base_port.is_some();
    let requested_address = options.cluster.address.filter(|_| !keeps_simulation);
    if let Some(address) = requested_address.or(super::merge::pending_address(data)?) {
        change_address(data, address, options).await?;
    }

    let (layout, is_new) = init::run(data, &options.cluster)?;
    if is_new {
        note(format!("created a new cluster in {}", layout.data.display()));
    }
    missing_data::accept_data_loss(&layout, &options.accept_data_loss)?;
    unit_files::prepare(&layout, options.units, is_new).await?;
    missing_data::abort_if_store_is_missing(&layout)?;

    // A node that has joined another machine's cluster has its own start procedure.
    if layout.spec.joined {
        return join::start(&layout, options.image.as_deref(), context).await;
    }

    // Start the services.
    let runs_guests = layout.spec.runs("agent");
    let tiny_image_path = if runs_guests {
        super::tiny_image::ensure_image(&layout, options.image.as_deref())?
    } else {
        None
    };
    start_services(&layout, started).await?;

    // Sign in and, on a node that runs guests, boot the example VM.
    let is_signed_in = layout.spec.runs("aegis") && sign_in::run(&layout, context).await?;
    if !is_signed_in || !runs_guests {
        // Orphans are resources that exist but have no record, as after the restore of an older backup.
        super::orphans::report(&layout, context).await;
        return print_summary(&layout, None);
    }
    let client = context.plasmavmc().await?;
    let node = wait_nodes(&layout, &client).await?;
    super::orphans::report(&layout, context).await;
    let has_image = super::default_images::ensure(&client, tiny_image_path.as_deref()).await?;
    if !options.first_vm {
        // Record the choice, so that later runs do not create the VM either.
        first_vm::mark_done(&layout)?;
    }

    // The cluster is usable now, and a first guest can take minutes to boot.
    print_summary(&layout, node.as_ref())?;
    if has_image && !first_vm::is_done(&layout) {
        let project: Name = DEFAULT_PROJECT.parse().context("the project's name")?;
        let vm = first_vm::run(&layout, &client, &project).await?;
        print_example_vm(&layout, &vm)?;
    }
    Ok(())
}

/// Gives the node in `data` a new address, if there is a node and its address differs.
async fn change_address(data: &Path, address: std::net::IpAddr, options: &Options) -> Result<()> {
    if Layout::exists(data)
        && let Some(new_layout) = Layout::with_address(data, address)?
    {
        init::check_options(&new_layout, &options.cluster)?;
    }
    // A single-machine node has no address. Giving it one renames its Chainfire member and the member's
    // directory. A missing directory would not be renamed, so check for missing data first. An interrupted
    // merge has passed this check, and may have renamed the directory.
    if let Ok(old_layout) = Layout::load(data)
        && old_layout.spec.address.is_none()
        && !super::merge::has_emptied_other_nodes(data)?
    {
        missing_data::accept_data_loss(&old_layout, &options.accept_data_loss)?;
        missing_data::abort_if_store_is_missing(&old_layout)?;
    }
    super::address::change(data, address).await
}

/// Starts the services, and waits until they are ready. The reported time is counted from `started`.
async fn start_services(layout: &Layout, started: Instant) -> Result<()> {
    supervisor::start(layout)?;
    // If the node's address has just changed, tell Chainfire.
    super::address::announce(layout).await?;
    supervisor::wait_ready(layout).await?;
    // Record which processes have data by now, so that a later start notices if it disappears.
    layout.record_stores()?;
    super::database::wait_ready(layout).await?;
    super::merge::finish(layout).await?;
    note(format!(
        "all services are ready after {:.1} s",
        started.elapsed().as_secs_f64()
    ));
    supervisor::wait_registered(layout).await;
    Ok(())
}

/// Refuses to start a node whose restore was interrupted, because its databases may be incomplete.
fn check_restore_finished(data: &Path) -> Result<()> {
    if !data.join(RESTORING_FILE).exists() {
        return Ok(());
    }
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("a restore into `{}` was interrupted", data.display()),
        "run the same `hearth cluster restore` command again",
    ))
}

/// Waits until all nodes on this machine are ready, so that VMs can be placed. One machine may run several
/// nodes, to simulate a cluster. Returns the first node.
async fn wait_nodes(layout: &Layout, client: &PlasmaClient) -> Result<Option<Node>> {
    let started = Instant::now();
    let mut progress = Progress::new();
    loop {
        let nodes = client.list_nodes().await.context("cannot list the nodes")?.items;
        let ready_nodes = nodes.iter().filter(|n| n.state == NodeState::Ready).count();
        if u32::try_from(ready_nodes).unwrap_or(u32::MAX) >= layout.spec.local_nodes {
            return Ok(nodes.into_iter().next());
        }
        if started.elapsed() > READY_TIMEOUT {
            return Err(fail(
                ErrorKind::Unavailable,
                format!(
                    "{ready_nodes} of {} nodes have registered",
                    layout.spec.local_nodes
                ),
                format!("the agents' logs are in {}", layout.data.join("log").display()),
            ));
        }
        progress.tick(format!(
            "waiting for nodes: {ready_nodes} of {}",
            layout.spec.local_nodes
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn reboot_summary(layout: &Layout) -> String {
    match super::systemd::reboot_problem(layout) {
        Some((problem, fix)) => format!("{problem}: {fix}"),
        None => "Hearth starts and stops with the machine".to_owned(),
    }
}

/// A label and its value.
type SummaryRow = (&'static str, String);

/// Prints how to reach the cluster, and what to try next. `node` is given if this machine runs guests.
fn print_summary(layout: &Layout, node: Option<&Node>) -> Result<()> {
    let host = layout
        .spec
        .address
        .unwrap_or(std::net::Ipv4Addr::LOCALHOST.into());
    let mut rows = service_rows(layout, host);
    if let Some(node) = node {
        let speed = if node.accelerator == "kvm" {
            "run with KVM"
        } else {
            "are emulated (`hearth doctor` says why)"
        };
        rows.push(("guests", format!("{speed}; network: {}", node.network_mode)));
    }
    rows.push(("data and logs", layout.data.display().to_string()));
    rows.push(("reboot", reboot_summary(layout)));
    if layout.spec.runs("kindling") {
        rows.push(("add a node", add_node_advice(host)));
    }
    print_rows("Hearth is running.", &rows)?;
    let next = [suggested_command(layout), "hearth status", "hearth down"];
    print(&format!("\nNext:\n  {}", next.join("\n  ")))
}

fn print_rows(title: &str, rows: &[SummaryRow]) -> Result<()> {
    let lines = details(rows).replace('\n', "\n  ");
    print(&format!("\n{title}\n  {lines}"))
}

fn add_node_advice(host: std::net::IpAddr) -> String {
    // The firewall of a NixOS machine admits only the machines of its inventory.
    if super::host_programs::is_nixos() {
        return "add it to the inventory and roll that out; install it; hearth node token create --name NAME"
            .to_owned();
    }
    format!("hearth node token create; on that machine: hearth join {host} --token TOKEN")
}

/// Returns the rows that tell how to reach the services which this node runs.
fn service_rows(layout: &Layout, host: std::net::IpAddr) -> Vec<SummaryRow> {
    let spec = &layout.spec;
    let pd_port = layout.port(roles::FLAREDB_PD);
    let dns_port = layout.port(roles::DNS);
    let api_address = std::net::SocketAddr::new(host, layout.port(roles::API));
    let api = layout
        .public_url()
        .unwrap_or_else(|| format!("https://{api_address}"));

    // Each entry has the role that must run, a label and a value.
    let credentials = format!("username and password in {}", credentials_file(layout).display());
    let mut services = vec![("api", "web console", api), ("aegis", "sign in", credentials)];
    // The console's address serves all REST APIs. Without it, each service is reached on its own port.
    if !spec.runs("api") {
        services.push(("aegis", "identity", layout.url(roles::AEGIS)));
        services.push(("plasmavmc", "virtual machines", layout.url(roles::PLASMAVMC)));
    }
    services.extend([
        (
            "chainfire",
            "store (etcd v3)",
            layout.chainfire_endpoints().join(", "),
        ),
        (
            "flaredb-pd",
            "database",
            format!(
                "127.0.0.1:{pd_port} (TiKV), {}",
                layout.url(roles::FLAREDB_GATEWAY)
            ),
        ),
        (
            "flashdns",
            "DNS",
            format!("127.0.0.1:{dns_port} for {}", spec.domain),
        ),
    ]);
    let running = services.into_iter().filter(|(role, ..)| spec.runs(role));
    running.map(|(_, label, value)| (label, value)).collect()
}

fn print_example_vm(layout: &Layout, vm: &Vm) -> Result<()> {
    let dns_port = layout.port(roles::DNS);
    let address = vm.address.map_or_else(|| "-".to_owned(), |a| a.to_string());
    let rows = [
        ("address", format!("{address}, {}", vm.dns_name)),
        (
            "serial console",
            format!("hearth vm console {} (exit with Ctrl-])", vm.name),
        ),
        (
            "DNS lookup",
            format!("dig @127.0.0.1 -p {dns_port} {}", vm.dns_name),
        ),
    ];
    print_rows(&format!("The first VM, `{}`, has booted.", vm.name), &rows)
}

/// Returns a command to try next: the first example whose role this node runs.
fn suggested_command(layout: &Layout) -> &'static str {
    let has_tiny_image = layout.probe_image().exists();
    let vm_example = if has_tiny_image {
        "hearth vm create web --image tiny --wait"
    } else {
        "hearth image import debian-13"
    };
    let examples = [
        ("agent", vm_example),
        ("flashdns", "hearth dns zone list"),
        ("flaredb-pd", "hearth db status"),
        ("aegis", "hearth iam whoami"),
    ];
    for (role, command) in examples {
        if layout.spec.runs(role) {
            return command;
        }
    }
    "hearth chainfire status"
}
