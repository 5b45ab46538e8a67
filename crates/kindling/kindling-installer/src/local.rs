//! Installs a cluster's first machine from the ISO image, when there is no Kindling server yet. The operator
//! starts the installation by typing `hearth-install` at the machine's console.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use hearth_types::Name;
use kindling_client::manifest::ARTIFACTS;
use kindling_client::metal::layout::{BondMode, Layout, RaidLevel, interface, usable_disk};

use crate::host::Host;
use crate::program::{self, restart};
use crate::storage::Storage;
use crate::system::{self, System};

/// Mount point of the ISO image, set up by the image's `/init`.
const ISO_MOUNT_POINT: &str = "/run/iso";
/// Directory in which the new node keeps the image's files for `hearth metal publish`.
const PUBLISH_DIR: &str = "usr/share/hearth/metal";

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the disks and network interfaces
    Devices,
    /// Install the first node of a new cluster from the ISO image
    #[command(override_usage = "hearth-install [OPTIONS] --disk <DISK> --address <IP/PREFIX>")]
    Install(Box<Install>),
}

/// The layout flags are those of `hearth metal approve`.
#[derive(Args)]
pub(crate) struct Install {
    /// Serial number, WWID or path of the boot disk
    #[arg(long)]
    disk: String,
    /// Static address, such as 10.0.0.1/24
    #[arg(long, value_name = "IP/PREFIX")]
    address: String,
    /// Name of the node
    #[arg(long, default_value = "node01")]
    name: Name,
    /// DNS domain of the cluster
    #[arg(long, default_value = "hearth.internal")]
    domain: String,
    /// Overwrite disks that are not empty
    #[arg(long)]
    wipe: bool,
    /// Second boot disk, which mirrors the first (RAID 1)
    #[arg(long, value_name = "DISK")]
    mirror: Option<String>,
    /// Disk for the data directory; repeat it for a RAID array
    #[arg(long = "data-disk", value_name = "DISK")]
    data_disks: Vec<String>,
    /// RAID level of the data disks: raid0, raid1 or raid10 (default: raid1 for two, raid10 for more)
    #[arg(long, value_name = "LEVEL")]
    data_raid: Option<RaidLevel>,
    /// Network interface, by name or MAC address (default: the only one)
    #[arg(long)]
    interface: Option<String>,
    /// Interfaces to bond with it
    #[arg(long, value_name = "INTERFACE", value_delimiter = ',')]
    bond: Vec<String>,
    /// Bonding mode: 802.3ad (default), active-backup or balance-xor
    #[arg(long, value_name = "MODE")]
    bond_mode: Option<BondMode>,
    /// VLAN of the address
    #[arg(long, value_name = "ID")]
    vlan: Option<u16>,
    /// Default gateway
    #[arg(long, value_name = "IP")]
    gateway: Option<Ipv4Addr>,
    /// DNS servers
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    dns: Vec<Ipv4Addr>,
    /// NTP servers (default: Debian's pool)
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    ntp: Vec<String>,
    /// Console of the installed system, such as ttyS1,115200 (default: the ISO's)
    #[arg(long, value_name = "DEVICE")]
    console: Option<String>,
}

impl Install {
    fn layout(&self) -> Layout {
        let mut layout = Layout::default();
        layout.mirror.clone_from(&self.mirror);
        layout.data_disks.clone_from(&self.data_disks);
        layout.data_raid = self.data_raid;
        layout.bond.clone_from(&self.bond);
        layout.bond_mode = self.bond_mode;
        layout.vlan = self.vlan;
        layout.address = Some(self.address.clone());
        layout.gateway = self.gateway;
        layout.dns.clone_from(&self.dns);
        layout.ntp.clone_from(&self.ntp);
        layout.console.clone_from(&self.console);
        layout
    }
}

pub(crate) fn run(command: Command, command_line_file: &Path) -> Result<()> {
    let host = Host::real();
    let args = match command {
        Command::Devices => {
            list_devices(&host);
            return Ok(());
        }
        Command::Install(args) => args,
    };
    let kernel_command_line = fs::read_to_string(command_line_file)?;
    install(&host, &args, &kernel_command_line)?;
    println!(
        "hearth: {} is installed; remove the medium and press Enter to reboot",
        args.name
    );
    std::io::stdin().read_line(&mut String::new())?;
    restart()
}

fn list_devices(host: &Host) {
    let inventory = host.inventory();
    let devices = host.devices(&inventory.disks);
    println!("Disks:");
    for disk in &inventory.disks {
        let contents = if disk.in_use { "not empty" } else { "blank" };
        let ids = devices.ids_of(&disk.name).join(", ");
        let gib = disk.size_bytes >> 30;
        println!("  {}: {gib} GiB, {contents}, {ids} {}", disk.serial, disk.model);
    }
    println!("Interfaces:");
    for nic in &devices.interfaces {
        println!("  {}: {}", nic.name, nic.mac);
    }
}

fn install(host: &Host, args: &Install, kernel_command_line: &str) -> Result<()> {
    let inventory = host.inventory();
    let devices = host.devices(&inventory.disks);
    // The MAC address of the interface that gets the node's IP address.
    let mac = match (&args.interface, devices.interfaces.as_slice()) {
        (Some(id), _) => interface(id, &devices)?,
        (None, [only]) => &only.mac,
        (None, interfaces) => bail!(
            "this machine has {} network interfaces; choose one with --interface",
            interfaces.len()
        ),
    };
    ensure!(
        args.domain.contains('.') && args.domain.split('.').all(|label| label.parse::<Name>().is_ok()),
        "`{}` is not a domain name such as `hearth.internal`",
        args.domain
    );

    // Select the disks and verify the medium before anything is written.
    let boot_serial = &usable_disk(&args.disk, &inventory, &devices)?.serial;
    let layout = args.layout().resolve(boot_serial, mac, &inventory, &devices)?;
    let storage = Storage::select(host, boot_serial, &layout, args.wipe)?;
    println!("{}\nhearth: verifying the medium", storage.describe());
    program::run(
        "sh",
        &["-c", &format!("cd {ISO_MOUNT_POINT} && sha256sum -c SHA256SUMS")],
        "",
    )
    .context("the medium is missing or damaged; nothing was written")?;

    let system = System {
        node: &args.name,
        machine: mac,
        layout: &layout,
        storage: &storage,
        files: Path::new(ISO_MOUNT_POINT),
        image: system::image_id(Path::new(ISO_MOUNT_POINT))?,
    };
    println!("hearth: partitioning");
    system::unmount_all()?;
    // Only a network installation has a secret, with which it authenticates to Kindling.
    let installer_secret = None;
    storage.partition(installer_secret)?;
    storage.format()?;
    println!("hearth: copying");
    system.unpack()?;

    // `BEGIN=yes` makes the first boot create a cluster instead of joining one.
    let no_dhcp_lease = "";
    system.configure(no_dhcp_lease, &format!("BEGIN=yes\nDOMAIN={}\n", args.domain))?;
    copy_artifacts_for_publishing(&system)?;

    let kernel_args = without_iso_arguments(kernel_command_line);
    println!("{}", system.make_bootable(&kernel_args, host.is_uefi())?);
    system::unmount_all()
}

/// Copies the ISO's files into the new system, from where they can be published to install further machines.
fn copy_artifacts_for_publishing(system: &System<'_>) -> Result<()> {
    let publish_dir = Path::new(system::SLOTS_DIR).join(&system.image).join(PUBLISH_DIR);
    fs::create_dir_all(&publish_dir)?;
    for name in ARTIFACTS {
        fs::copy(system.files.join(name), publish_dir.join(name))
            .with_context(|| format!("cannot copy `{name}`"))?;
    }

    Ok(())
}

/// Returns the kernel arguments that the installed system inherits: all but those for booting the ISO.
fn without_iso_arguments(command_line: &str) -> String {
    let is_iso_argument = |word: &str| {
        ["hearth.iso=", "initrd=", "BOOT_IMAGE="]
            .iter()
            .any(|prefix| word.starts_with(prefix))
    };
    let arguments: Vec<&str> = command_line
        .split_whitespace()
        .filter(|word| !is_iso_argument(word))
        .collect();
    arguments.join(" ")
}
