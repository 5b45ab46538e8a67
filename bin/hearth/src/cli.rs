//! What can be typed.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use hearth_types::Name;
use kindling_client::Token;
use plasmavmc_client::types::RestartPolicy;

use crate::cli_chainfire::Chainfire;
use crate::cli_iam::{Audit, Iam};
use crate::cli_metal::Metal;
use crate::output::Format;

#[derive(Parser)]
#[command(
    name = "hearth",
    version,
    about = "A private cloud: virtual machines, their names, and who may touch them",
    after_help = "Start with `hearth up`. Exit codes and the file formats stand in docs/guides/command-line.md."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Args)]
pub(crate) struct Global {
    /// How data is printed
    #[arg(short, long, global = true, value_enum, default_value = "table")]
    pub(crate) output: Format,
    /// Context of the configuration file to use
    #[arg(long, global = true, env = "HEARTH_CONTEXT")]
    pub(crate) context: Option<String>,
    /// Project to work in; the context's when absent
    #[arg(long, global = true, env = "HEARTH_PROJECT")]
    pub(crate) project: Option<Name>,
    /// Name of this request: the same command with the same key is carried out once (made up when absent)
    #[arg(long, global = true, value_name = "KEY")]
    pub(crate) idempotency_key: Option<String>,
    /// Data folder of the cluster on this machine
    #[arg(long, global = true, env = "HEARTH_DATA_DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Starts the cluster on this machine, making it first when there is none
    Up(Up),
    /// Makes this machine one of a cluster that another one has begun (`hearth up --address`)
    Join(Join),
    /// Stops guests and services of this machine; data stays
    Down {
        /// Seconds that guests get to switch off before they are switched off
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=3600))]
        guest_timeout: u64,
    },
    /// Shows every service of this machine, asked live
    Status,
    /// Looks for what stands in the way, each finding with its cure
    Doctor(ClusterOptions),
    /// The cluster's files, and upgrades of its machines
    #[command(subcommand)]
    Cluster(Cluster),
    /// Signs in
    Login(Login),
    /// Ends the sign-in
    Logout,
    /// Shows who is signed in, and what they may
    Whoami,
    /// Disk images that VMs boot from
    #[command(subcommand)]
    Image(Image),
    /// Virtual machines
    #[command(subcommand)]
    Vm(Vm),
    /// What was asked of VMs, and what became of it
    #[command(subcommand)]
    Op(Op),
    /// Prints what happens to the project's VMs, as it happens
    Events {
        /// Begin after the event with this id
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
    /// The machines that guests run on
    #[command(subcommand)]
    Node(Node),
    /// Machines without a system: started from the network, approved, installed
    #[command(subcommand)]
    Metal(Metal),
    /// Volumes: disks that live longer than the VMs they are attached to
    #[command(subcommand)]
    Volume(Volume),
    /// Groups of VMs that are placed apart or together
    #[command(subcommand)]
    Group(Group),
    /// Networks of a project's own, with addresses that others may have, too
    #[command(subcommand)]
    Network(Network),
    /// Security groups: who may begin a conversation with a VM, and with whom a VM may
    #[command(subcommand)]
    SecurityGroup(SecurityGroup),
    /// What a project's VMs may take
    #[command(subcommand)]
    Quota(Quota),
    /// Zones of the name server
    #[command(subcommand)]
    Dns(Dns),
    /// The database
    #[command(subcommand)]
    Db(Db),
    /// What the platform's services have measured; without a name, what there is
    Metrics(Metrics),
    /// Users, projects and rights
    #[command(subcommand)]
    Iam(Iam),
    /// The audit trail: checks that it is whole, exports it
    #[command(subcommand)]
    Audit(Audit),
    /// The store: members, backups, recovery
    Chainfire(Chainfire),
    /// Prints a completion script: `source <(hearth completion bash)`
    Completion { shell: clap_complete::Shell },
}

#[derive(Args, Clone)]
pub(crate) struct ClusterOptions {
    /// Nodes that this machine acts as, 1 to 16 (3 at first; fixed from then on)
    #[arg(long)]
    pub(crate) nodes: Option<u32>,
    /// Domain that all names end in (`hearth.internal` at first; fixed from then on)
    #[arg(long)]
    pub(crate) domain: Option<String>,
    /// First of the ports to use, instead of the well-known ones
    #[arg(long)]
    pub(crate) base_port: Option<u16>,
    /// This machine's address for other machines, which can join then (fixed from then on)
    #[arg(long)]
    pub(crate) address: Option<IpAddr>,
}

/// Passes a token where the list of processes does not show it.
pub(crate) const TOKEN_VARIABLE: &str = "HEARTH_JOIN_TOKEN";

#[derive(Args)]
pub(crate) struct Join {
    /// Address of a machine of the cluster
    pub(crate) at: String,
    /// What `hearth node token create` printed there
    #[arg(long, env = TOKEN_VARIABLE, hide_env_values = true)]
    pub(crate) token: Token,
    /// This machine's address for the others; the one that it reaches them with when absent
    #[arg(long)]
    pub(crate) address: Option<IpAddr>,
    /// Ask nothing (for `./hearth join`, which installs packages)
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// File of the image `tiny` (./hearth makes it and passes it)
    #[arg(long, env = "HEARTH_TINY_IMAGE", hide = true)]
    pub(crate) tiny_image: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct Up {
    #[command(flatten)]
    pub(crate) cluster: ClusterOptions,
    /// Ask nothing (for `./hearth up`, which installs packages)
    #[arg(short, long)]
    pub(crate) yes: bool,
    /// Do not create the VM `hello` at the very first start
    #[arg(long)]
    pub(crate) no_first_vm: bool,
    /// File of the image `tiny` (./hearth makes it and passes it)
    #[arg(long, env = "HEARTH_TINY_IMAGE", hide = true)]
    pub(crate) tiny_image: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum Cluster {
    /// Makes the certificates and configuration files that do not exist yet
    Init(ClusterOptions),
    /// Shows which build of `hearthd` each machine runs
    Releases,
    /// Has one machine after the other run another build; one that it fails on goes back, and the upgrade stops there
    Upgrade {
        /// The built `hearthd`
        program: PathBuf,
    },
    /// Has one machine after the other run an earlier build
    Rollback {
        /// Which; the one that the first machine ran before when absent
        #[arg(long, value_name = "RELEASE")]
        to: Option<kindling_client::release::Release>,
    },
}

#[derive(Args)]
pub(crate) struct Login {
    /// Sign in with a password instead of in a browser
    #[arg(long)]
    pub(crate) username: Option<String>,
    /// Read the password from standard input
    #[arg(long, requires = "username")]
    pub(crate) password_stdin: bool,
    /// A code of your authenticator app, or a recovery code, when the account has a second factor
    #[arg(long, requires = "username")]
    pub(crate) code: Option<String>,
    /// Use an API key, read from standard input, instead of signing in
    #[arg(long, conflicts_with = "username")]
    pub(crate) api_key_stdin: bool,
    /// Aegis's address, for a cluster that there is no context of yet
    #[arg(long, requires = "ca")]
    pub(crate) url: Option<String>,
    /// PlasmaVMC's address; Aegis's host with port 8444 when absent
    #[arg(long, requires = "url")]
    pub(crate) vm_url: Option<String>,
    /// Address of FlashDNS's API; Aegis's host with port 8081 when absent
    #[arg(long, requires = "url")]
    pub(crate) dns_url: Option<String>,
    /// Address of FlareDB's gateway; Aegis's host with port 8448 when absent
    #[arg(long, requires = "url")]
    pub(crate) db_url: Option<String>,
    /// The cluster's CA certificate
    #[arg(long, requires = "url")]
    pub(crate) ca: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum Image {
    /// Lists the images
    List,
    /// Shows an image
    Show { name: Name },
    /// Imports a disk image, such as a distribution's cloud image
    Import {
        /// File, or its address on the web
        #[arg(value_name = "FILE|URL")]
        source: String,
        /// Name it gets
        #[arg(long)]
        name: Name,
        /// SHA-256 that the file must have
        #[arg(long)]
        sha256: Option<String>,
        /// SHA-512 that the file must have
        #[arg(long)]
        sha512: Option<String>,
        /// qcow2 or raw; found out from the file when absent
        #[arg(long)]
        format: Option<String>,
    },
    /// Deletes an image that no VM uses
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Vm {
    /// Creates a VM and starts it
    Create(Box<VmCreate>),
    /// Lists the project's VMs
    List,
    /// Shows a VM
    Show { name: String },
    /// Lists what the project's VMs have taken, month by month, for a bill
    Usage {
        /// Only this month, such as 2026-12
        #[arg(long)]
        month: Option<String>,
    },
    /// Starts a VM
    Start {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Stops a VM: asks the guest first
    Stop {
        name: String,
        /// Cut the power
        #[arg(long)]
        force: bool,
        /// Seconds that the guest gets before its power is cut, 1 to 3600
        #[arg(long)]
        grace: Option<u32>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Resets a VM, as its reset button would
    Reset {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Lets a running VM go on on another node; its own disk goes along, volumes must be shared ones
    Migrate {
        name: String,
        /// Node that it is to go to; the best one when absent
        #[arg(long)]
        to: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Lets a running VM stand still; its memory stays
    Pause {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Lets a paused VM go on
    Resume {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Shuts a VM down and starts it from another image; its own disk is then its last one, with the serial number `rescued`
    Rescue {
        name: String,
        /// What it boots from meanwhile
        #[arg(long, default_value = "tiny")]
        image: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Ends a rescue: shuts the VM down and starts it from its own disk
    Unrescue {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Deletes a VM and its disk
    Delete {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Opens the serial console; Ctrl-] leaves it
    Console { name: String },
    /// Lets a VNC viewer on this computer see the screen, once
    Vnc {
        name: String,
        /// Where on 127.0.0.1 the viewer connects; 0: any free port
        #[arg(long, default_value_t = 5900)]
        port: u16,
    },
    /// Backs a disk of a running VM up into a folder; after the first time only what has changed
    Backup {
        name: String,
        folder: PathBuf,
        /// One of its volumes; the disk that it boots from when absent
        #[arg(long)]
        volume: Option<Name>,
        /// Everything, so that the earlier files are not needed for it
        #[arg(long)]
        full: bool,
    },
    /// Says of every node what speaks for and against it for this VM
    Explain { name: String },
    /// Puts a VM into other security groups, running or not; none: the project's default one
    Secure {
        name: String,
        /// Names of the security groups
        groups: Vec<String>,
    },
}

#[derive(Subcommand)]
pub(crate) enum Op {
    /// Lists the operations that are remembered, the latest last
    List {
        /// Only those of this VM
        #[arg(long)]
        vm: Option<String>,
    },
    /// Shows an operation and its steps
    Show { id: String },
    /// Waits until an operation has ended
    Wait {
        id: String,
        /// Longest wait, in seconds
        #[arg(long, default_value_t = 300)]
        timeout: u64,
    },
}

#[derive(Args)]
pub(crate) struct Wait {
    /// Wait until it is so
    #[arg(long)]
    pub(crate) wait: bool,
    /// Longest wait, in seconds
    #[arg(long, default_value_t = 300)]
    pub(crate) timeout: u64,
}

#[derive(Args)]
pub(crate) struct VmCreate {
    pub(crate) name: String,
    /// Image to boot
    #[arg(long, required_unless_present = "boot_volume")]
    pub(crate) image: Option<String>,
    /// Volume to boot from, in the place of a disk of its own; it stays when the VM is deleted
    #[arg(long, conflicts_with_all = ["image", "disk", "volume_class"])]
    pub(crate) boot_volume: Option<String>,
    /// `shared`: its disk is a shared volume, which goes along when --ha restarts it on another node
    #[arg(long)]
    pub(crate) volume_class: Option<String>,
    /// Virtual CPUs
    #[arg(long, default_value_t = 1)]
    pub(crate) cpus: u32,
    /// Memory, such as 256MiB or 2GiB
    #[arg(long, default_value = "256MiB", value_parser = size)]
    pub(crate) memory: u64,
    /// Size of the disk; the image's own when absent
    #[arg(long, value_parser = size)]
    pub(crate) disk: Option<u64>,
    /// File with public SSH keys that may sign in (may be given more than once)
    #[arg(long)]
    pub(crate) ssh_key: Vec<PathBuf>,
    /// File with cloud-init user data
    #[arg(long)]
    pub(crate) user_data: Option<PathBuf>,
    /// Label of the VM (may be given more than once)
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) label: Vec<(String, String)>,
    /// Group that it becomes a member of (may be given more than once)
    #[arg(long)]
    pub(crate) group: Vec<String>,
    /// Network of the project that it is in, instead of the one that all projects share
    #[arg(long)]
    pub(crate) network: Option<String>,
    /// Security group that it is in, instead of the project's default one (may be given more than once)
    #[arg(long)]
    pub(crate) security_group: Vec<String>,
    /// Only nodes with this label (may be given more than once)
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) node_label: Vec<(String, String)>,
    /// Only nodes of this architecture, such as x86_64
    #[arg(long)]
    pub(crate) architecture: Option<String>,
    /// Only nodes that can do this, such as kvm (may be given more than once)
    #[arg(long)]
    pub(crate) feature: Vec<String>,
    /// Only where CPUs and memory come from one NUMA cell
    #[arg(long)]
    pub(crate) one_numa_cell: bool,
    /// When its node is lost, restart it on another one, from the image: what was on its disk is lost then
    #[arg(long)]
    pub(crate) ha: bool,
    /// When its node starts it again: on-failure (as absent), always (also after it has switched itself off), never
    #[arg(long, value_name = "POLICY", value_parser = restart_policy)]
    pub(crate) restart: Option<RestartPolicy>,
    /// What runs it: kvm (as absent), or another that `hearth node show` lists, such as microvm or firecracker
    #[arg(long)]
    pub(crate) hypervisor: Option<String>,
    /// Create nothing: say of every node whether the VM could go there, and why not
    #[arg(long, conflicts_with = "wait")]
    pub(crate) explain: bool,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

#[derive(Subcommand)]
pub(crate) enum Node {
    /// Lists the nodes
    List,
    /// Shows a node
    Show { name: Name },
    /// Places no new VMs on a node; those that it has run on
    Cordon { name: Name },
    /// Places VMs on a node again, and drains it no more
    Uncordon { name: Name },
    /// Tokens that let machines join the cluster
    #[command(subcommand)]
    Token(NodeToken),
    /// Lists the cluster's machines, those that have a token and have not come yet too
    Machines,
    /// Takes a machine out of the cluster, for ever: its certificates are refused from then on
    Remove {
        name: Name,
        /// Also when VMs are placed there: they are lost to the cluster
        #[arg(long)]
        force: bool,
    },
    /// Lets the running VMs of a node go to other nodes, and says why the rest stays
    Drain {
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Sets labels of a node, over those that its agent says
    Label {
        name: Name,
        /// KEY=VALUE sets a label, KEY- takes one away
        #[arg(required = true, value_parser = label_change)]
        labels: Vec<(String, Option<String>)>,
    },
}

#[derive(Subcommand)]
pub(crate) enum NodeToken {
    /// Makes a token for one machine and prints it; there: `hearth join ADDRESS --token TOKEN`
    Create {
        /// The node that the machine becomes; the next free number when absent
        #[arg(long)]
        name: Option<Name>,
        /// How long it is good, such as 30m, 1h or 2d
        #[arg(long, default_value = "1h", value_parser = seconds)]
        ttl: u64,
    },
}

#[derive(Subcommand)]
pub(crate) enum Group {
    /// Lists the project's groups
    List,
    /// Shows a group and where its VMs are
    Show { name: Name },
    /// Creates a group; `hearth vm create --group NAME` puts VMs into it
    Create {
        name: String,
        /// Its VMs go to different nodes
        #[arg(long, conflicts_with = "together", required_unless_present = "together")]
        apart: bool,
        /// Its VMs go to one node
        #[arg(long)]
        together: bool,
        /// Refuse a VM rather than break the rule
        #[arg(long)]
        strict: bool,
    },
    /// Deletes a group that no VM is in
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum Network {
    /// Lists the project's networks
    List,
    /// Shows a network and its VMs
    Show { name: Name },
    /// Creates a network; `hearth vm create --network NAME` puts VMs into it
    Create {
        name: String,
        /// Its addresses, /16 to /29
        #[arg(long, value_name = "CIDR")]
        subnet: String,
    },
    /// Deletes a network that no VM is in
    Delete { name: Name },
}

#[derive(Subcommand)]
pub(crate) enum SecurityGroup {
    /// Lists the project's security groups and what they allow
    List,
    /// Shows a security group, its rules and its VMs
    Show { name: Name },
    /// Creates a security group; `hearth vm create --security-group NAME` and `hearth vm secure` put VMs into it
    Create {
        name: String,
        #[command(flatten)]
        rules: Rules,
        /// Its VMs may begin nothing but what a rule allows; otherwise, without `--egress`, they may begin everything
        #[arg(long)]
        closed_egress: bool,
    },
    /// Allows more, at once
    Allow {
        name: Name,
        #[command(flatten)]
        rules: Rules,
    },
    /// Takes away what was allowed: conversations that no other rule allows end
    Revoke {
        name: Name,
        #[command(flatten)]
        rules: Rules,
    },
    /// Deletes a security group that no VM is in
    Delete { name: Name },
}

/// Rules of a security group: each traffic with each other side.
#[derive(Args)]
pub(crate) struct Rules {
    /// What others may begin with its VMs: tcp:22, udp:8000-8100, tcp, udp, icmp or any (may be given more than once)
    #[arg(long, value_name = "TRAFFIC")]
    pub(crate) ingress: Vec<String>,
    /// Who those are: a network such as 192.0.2.0/24, a security group, outside (whoever is no VM) or anyone
    /// (`anyone` at first; may be given more than once)
    #[arg(long, value_name = "PEER", requires = "ingress")]
    pub(crate) from: Vec<String>,
    /// What its VMs may begin with others (may be given more than once)
    #[arg(long, value_name = "TRAFFIC")]
    pub(crate) egress: Vec<String>,
    /// Who those are, as with --from
    #[arg(long, value_name = "PEER", requires = "egress")]
    pub(crate) to: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum Volume {
    /// Lists the project's volumes
    List,
    /// Shows a volume
    Show { name: String },
    /// Creates a volume: empty, or a copy of an image
    Create(VolumeCreate),
    /// Makes a snapshot of a volume, attached or not; `create --from` makes a volume from it
    Snapshot {
        name: String,
        /// The snapshot's name
        #[arg(long = "as")]
        snapshot: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Attaches a volume to a VM, running or not
    Attach {
        name: String,
        /// The VM
        vm: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Detaches a volume from its VM; a running guest is asked to let go of it
    Detach {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Makes a volume larger, attached or not
    Resize {
        name: String,
        /// The new size, such as 20GiB
        #[arg(value_parser = size)]
        size: u64,
        #[command(flatten)]
        wait: Wait,
    },
    /// Deletes a volume that is attached to no VM, with everything on it
    Delete {
        name: String,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Args)]
pub(crate) struct VolumeCreate {
    pub(crate) name: String,
    /// Size such as 10GiB; may be left out with --image and --from
    #[arg(long, value_parser = size, required_unless_present_any = ["image", "from"])]
    pub(crate) size: Option<u64>,
    /// Storage class: local (on one node) or shared (every node can have it); without it local, or that of --from
    #[arg(long)]
    pub(crate) class: Option<String>,
    /// Volume or snapshot that it is a copy of, as that one is now
    #[arg(long, conflicts_with = "image")]
    pub(crate) from: Option<String>,
    /// Node of a local volume; without it the one with the most room
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Image that it is a copy of
    #[arg(long)]
    pub(crate) image: Option<String>,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

#[derive(Subcommand)]
pub(crate) enum Quota {
    /// Shows what the project may take and what it takes
    Show,
    /// Sets limits; those that are left out stay, `none` lifts one
    Set(QuotaSet),
}

#[derive(Args)]
#[group(required = true, multiple = true)]
pub(crate) struct QuotaSet {
    /// Number of VMs, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) vms: Option<Limit>,
    /// Virtual CPUs, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) cpus: Option<Limit>,
    /// Memory such as 64GiB, or none
    #[arg(long, value_parser = size_limit)]
    pub(crate) memory: Option<Limit>,
    /// Disk such as 1TiB, or none
    #[arg(long, value_parser = size_limit)]
    pub(crate) disk: Option<Limit>,
    /// Number of volumes, or none
    #[arg(long, value_parser = count_limit)]
    pub(crate) volumes: Option<Limit>,
    /// Size of all volumes such as 1TiB, or none
    #[arg(long, value_parser = size_limit)]
    pub(crate) volume_size: Option<Limit>,
}

/// A limit of a quota, or that there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit(pub(crate) Option<u64>);

fn count_limit(text: &str) -> Result<Limit, String> {
    match text {
        "none" => Ok(Limit(None)),
        _ => text
            .parse::<u32>()
            .map(|n| Limit(Some(n.into())))
            .map_err(|_| "give a number, or none".to_owned()),
    }
}

fn size_limit(text: &str) -> Result<Limit, String> {
    match text {
        "none" => Ok(Limit(None)),
        _ => size(text).map(|n| Limit(Some(n))),
    }
}

fn restart_policy(text: &str) -> Result<RestartPolicy, &'static str> {
    let found = RestartPolicy::ALL
        .into_iter()
        .find(|policy| policy.as_str() == text);
    found.ok_or("use on-failure, always or never")
}

/// `KEY=VALUE`.
fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| "give KEY=VALUE, as in rack=a".to_owned())?;
    Ok((key.to_owned(), value.to_owned()))
}

/// `KEY=VALUE`, or `KEY-` to take it away.
fn label_change(text: &str) -> Result<(String, Option<String>), String> {
    match text.strip_suffix('-').filter(|key| !key.contains('=')) {
        Some(key) => Ok((key.to_owned(), None)),
        None => pair(text)
            .map(|(key, value)| (key, Some(value)))
            .map_err(|_| "give KEY=VALUE to set a label, KEY- to take one away".to_owned()),
    }
}

#[derive(Subcommand)]
pub(crate) enum Db {
    /// Shows the database's stores and keyspaces, as the operator of this machine
    Status {
        /// Every region, too
        #[arg(long)]
        regions: bool,
    },
    /// Has the placement driver leave a region alone for a while: what `hearth db status` says that it plans is not done
    LeaveAlone {
        /// The region's number
        region: u64,
        /// For how many seconds; 0 ends it
        #[arg(long, value_name = "SECONDS", default_value_t = 600)]
        seconds: u32,
    },
    /// Takes stores out in good order
    #[command(subcommand)]
    Store(DbStore),
    /// Makes a database, as the operator of this machine
    Create {
        /// Its name, also the keyspace's: a-z, 0-9 and -
        name: Name,
        /// How much it may hold, such as 10GiB; without it there is no limit
        #[arg(long, value_name = "SIZE", value_parser = size)]
        quota_bytes: Option<u64>,
        /// How many requests a second it takes
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        quota_rps: Option<u64>,
        /// The project whose people and service accounts use it; without one only roles on the whole cluster count
        #[arg(long)]
        project: Option<Name>,
        /// Who else reaches it: path of a certificate's identity, such as `node/node01`; may be repeated
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
    },
    /// Lists the databases with what they hold
    #[command(visible_alias = "ls")]
    List,
    /// Shows one database
    Show {
        /// Its name
        name: Name,
    },
    /// Gets a client's certificate for a database from Aegis, and prints how to use it
    Credentials {
        /// The database's name
        name: Name,
        /// How long it is valid, 1 to 365
        #[arg(long, default_value_t = 30)]
        days: u32,
        /// Folder for the files
        #[arg(long, value_name = "FOLDER", default_value = ".")]
        out: PathBuf,
    },
    /// Changes a database's limits, or who reaches it
    Set {
        /// Its name
        name: Name,
        /// How much it may hold, such as 10GiB, or none
        #[arg(long, value_name = "SIZE", value_parser = size_limit)]
        quota_bytes: Option<Limit>,
        /// How many requests a second it takes, or none
        #[arg(long, value_name = "N", value_parser = count_limit)]
        quota_rps: Option<Limit>,
        /// Gives it to another project; the certificates of its clients end
        #[arg(long)]
        project: Option<Name>,
        /// Ends all certificates of its clients at once, and takes it from who was named with --identity
        #[arg(long)]
        revoke_credentials: bool,
        /// Who else reaches it from now on, instead of those who did; may be repeated
        #[arg(long, value_name = "PATH")]
        identity: Vec<String>,
    },
    /// Writes what a database holds at this moment into a file, while it is used
    Backup {
        /// Its name; also DEFAULT
        name: String,
        /// The file
        file: PathBuf,
    },
    /// Checks a backup from end to end and shows what it holds
    BackupStatus {
        /// The file
        file: PathBuf,
    },
    /// Fills a new or empty database from a backup; after an interruption the same command goes on
    Restore {
        /// The database; made if there is none
        name: String,
        /// The file
        file: PathBuf,
    },
    /// Deletes a database with everything in it
    #[command(visible_alias = "rm")]
    Delete {
        /// Its name
        name: Name,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum DbStore {
    /// Moves a store's replicas to the others, while everything is used; also those of a store that is dead
    Drain {
        /// Its name or number
        store: String,
        /// Wait until it is empty
        #[arg(long)]
        wait: bool,
    },
    /// Lets a drained store take replicas again
    Undrain {
        /// Its name or number
        store: String,
    },
    /// Forgets a store that is drained and empty, for good
    Remove {
        /// Its name or number
        store: String,
    },
}

#[derive(Args)]
pub(crate) struct Metrics {
    /// The metric; of one that only grows, people see by how much a second
    pub(crate) name: Option<String>,
    /// How far back, such as 15m or 2d
    #[arg(long, default_value = "1h", value_parser = seconds)]
    pub(crate) since: u64,
}

#[derive(Subcommand)]
pub(crate) enum Dns {
    /// Lists the zones that you may see
    Zones,
    /// Zones that are kept elsewhere, copied by FlashDNS as their secondary
    #[command(subcommand)]
    Zone(DnsZone),
    /// Prints a zone's stored records as a zone file; those of running VMs are not in it
    Export {
        /// Such as default.hearth.internal
        zone: String,
        /// Write to this file instead
        #[arg(long)]
        file: Option<PathBuf>,
    },
    /// Replaces a zone's stored records by those of a zone file
    ///
    /// The file is checked as a whole first: with anything wrong in it, nothing is changed.
    Import {
        /// Such as default.hearth.internal
        zone: String,
        /// The zone file; - reads standard input
        file: PathBuf,
        /// Change nothing: say what would change
        #[arg(long)]
        dry_run: bool,
    },
    /// Keys that sign zone transfers (TSIG)
    #[command(subcommand)]
    Key(DnsKey),
    /// Shows who changed which records of a zone, when, and what stood there before
    History {
        /// Such as default.hearth.internal
        zone: String,
        /// How many changes, newest first; at most 100
        #[arg(long, default_value_t = 20)]
        limit: u32,
        /// Only changes older than this one
        #[arg(long, value_name = "ID")]
        before: Option<String>,
    },
    /// Takes a change of a zone's records back, as a whole, when nothing of it was changed again since
    Undo {
        zone: String,
        /// From `hearth dns history`
        id: String,
    },
    /// Signs a zone (DNSSEC): the domain or a reverse zone
    ///
    /// Nobody relies on the signatures before the zone above has the DS, see `hearth dns ds`.
    Sign {
        /// Such as hearth.internal
        zone: String,
    },
    /// Shows the keys of a signed zone
    Keys { zone: String },
    /// Prints the DS records that the zone above shall have, or notes that it has them
    Ds {
        zone: String,
        /// The zone above has the DS with this tag, and no other
        #[arg(long, value_name = "TAG", conflicts_with = "gone")]
        seen: Option<u16>,
        /// The zone above has no DS any more
        #[arg(long)]
        gone: bool,
    },
    /// Makes a key that will follow the one in use
    ///
    /// A zone-signing key does so by itself. A key-signing key waits until its DS was seen, see `hearth dns ds --seen`.
    Roll {
        zone: String,
        /// Which key
        #[arg(value_enum)]
        key: RollRole,
    },
    /// Begins to unsign a zone; the DS in the zone above has to go first
    Unsign {
        zone: String,
        /// At once; while the zone above has a DS, validating resolvers find no name of the zone
        #[arg(long)]
        force: bool,
    },
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum RollRole {
    /// The key-signing key, which the zone above refers to
    Ksk,
    /// The zone-signing key
    Zsk,
}

#[derive(Subcommand)]
pub(crate) enum DnsZone {
    /// Copies a zone from other servers and answers from the copy; changes follow by themselves
    Create {
        /// Such as office.example
        name: String,
        /// Address of a server that has the zone, such as 192.0.2.1 or 192.0.2.1:5300; several with commas
        #[arg(long, required = true, value_delimiter = ',', value_name = "ADDRESS")]
        primaries: Vec<String>,
        /// Ask with this key, see `hearth dns key create --secret-stdin`
        #[arg(long, value_name = "NAME")]
        key: Option<String>,
        /// It is a catalog zone (RFC 9432): copy the zones that it lists, too
        #[arg(long)]
        catalog: bool,
    },
    /// Copies it no longer
    #[command(visible_alias = "rm")]
    Delete {
        /// Such as office.example
        name: String,
    },
}

#[derive(Subcommand)]
pub(crate) enum DnsKey {
    /// Lists your keys
    List,
    /// Makes a key with your rights; its secret is shown this once
    Create {
        /// A domain name, such as office.example
        name: String,
        /// hmac-sha256, hmac-sha384 or hmac-sha512
        #[arg(long, default_value = "hmac-sha256")]
        algorithm: String,
        /// Read the secret, in base64, from standard input instead of making one up
        #[arg(long)]
        secret_stdin: bool,
        /// Let it transfer whole zones
        #[arg(long)]
        transfer: bool,
    },
    /// Deletes a key
    Delete { name: String },
}

/// `90s`, `30m`, `1h`, `2d`.
fn seconds(text: &str) -> Result<u64, String> {
    let wrong = || "give a time such as 30m, 1h or 2d".to_owned();
    let (number, unit) = text
        .split_at_checked(text.len().saturating_sub(1))
        .ok_or_else(wrong)?;
    let unit = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 24 * 3600,
        _ => return Err(wrong()),
    };
    let number: u64 = number.parse().map_err(|_| wrong())?;
    number.checked_mul(unit).ok_or_else(wrong)
}

/// `256MiB`, `2GiB`, `2G` or a number of bytes.
fn size(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text.get(digits.len()..).unwrap_or_default();
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kib" => 10,
        "m" | "mib" => 20,
        "g" | "gib" => 30,
        "t" | "tib" => 40,
        _ => {
            return Err(format!(
                "`{unit}` is not a unit; use KiB, MiB, GiB or TiB, as in 256MiB"
            ));
        }
    };
    let number: u64 = digits
        .trim()
        .parse()
        .map_err(|_| "give a size such as 256MiB or 2GiB".to_owned())?;
    number
        .checked_mul(1 << shift)
        .ok_or_else(|| "the size is too large".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!(size("256MiB"), Ok(256 << 20));
        assert_eq!(size("2G"), Ok(2 << 30));
        assert_eq!(size("4096"), Ok(4096));
        for bad in ["", "MiB", "2 XB", "-1GiB", "99999999999TiB"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn times_have_units() {
        assert_eq!(
            (seconds("90s"), seconds("1h"), seconds("2d")),
            (Ok(90), Ok(3600), Ok(172_800))
        );
        for bad in ["", "h", "1", "1w", "-1h", "1é"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn labels_and_limits_are_read() {
        assert_eq!(
            label_change("rack=a-"),
            Ok(("rack".to_owned(), Some("a-".to_owned())))
        );
        assert_eq!(label_change("rack-"), Ok(("rack".to_owned(), None)));
        assert!(label_change("rack").is_err() && pair("rack").is_err());
        assert_eq!(size_limit("none"), Ok(Limit(None)));
        assert_eq!(size_limit("1GiB"), Ok(Limit(Some(1 << 30))));
        assert_eq!(count_limit("7"), Ok(Limit(Some(7))));
        assert!(count_limit("1GiB").is_err());
    }
}
