//! Sets up network boot on this node: publishes the installer's files through Kindling, and configures
//! dnsmasq for DHCP and PXE. Kindling is the service that admits new machines.
//!
//! A machine boots in three steps: its firmware loads iPXE from dnsmasq over TFTP, iPXE loads the boot script
//! from Kindling over HTTP, and the script starts the installer.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hearth_disk::durable;
use hearth_service::pki::write_private;
use hearth_types::ErrorKind;
use kindling_client::manifest::{Artifact, MANIFEST, Manifest, ManifestKey, NIX_CACHE, SIGNATURE};
use nix::sys::signal::Signal;
use sha2::{Digest, Sha256};

use super::boot_image::BootImage;
use super::layout::Layout;
use super::supervisor;
use super::{host_programs, init, nix_cache};
use crate::cli::metal::Dhcp;
use crate::failure::fail;
use crate::output::note;
use crate::processes::ProcessHandle;

/// Port on which Kindling serves the boot script and the installer's files, separate from its API port.
const NETBOOT_PORT: u16 = 8446;
/// Where Debian and Fedora install iPXE.
const IPXE_DIRECTORIES: [&str; 2] = ["/usr/lib/ipxe", "/usr/share/ipxe"];
/// File names of iPXE's UEFI build on Debian and Fedora.
const IPXE_UEFI_FILE_NAMES: [&str; 2] = ["snponly.efi", "ipxe-snponly-x86_64.efi"];
const IPXE_BIOS_FILE_NAME: &str = "undionly.kpxe";
/// The supervisor starts a node's processes in numbered stages.
const LAST_START_STAGE: u32 = 5;
/// How long a process may take to exit or to restart.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// dnsmasq counts as started once it has run for this long.
const MIN_DNSMASQ_UPTIME_S: u64 = 2;
const COPY_BUFFER_BYTES: usize = 1 << 20;

/// Copies the installer's files into the data directory, signs their manifest, and configures Kindling to
/// serve them.
pub(crate) async fn publish(data: &Path, source_dir: &Path, kernel_args: &str) -> Result<()> {
    let mut layout = Layout::load(data)?;
    layout.check_config_versions()?;
    let address = kindling_address(&layout)?;
    if kernel_args.contains(char::is_control) {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "--kernel-args contains a control character",
            "separate the arguments with spaces",
        ));
    }

    let mut image = BootImage::find(source_dir)?;
    let listen_address = SocketAddr::new(address, NETBOOT_PORT);
    if image.nix_cache.is_some() {
        image
            .kernel_args
            .push(format!("hearth.cache=http://{listen_address}/{NIX_CACHE}"));
    }
    let all_kernel_args = combine_kernel_args(&image, kernel_args);

    let key = load_or_create_manifest_key(&layout)?;
    let dir = layout.data.join("metal");
    // The systems come before the installer that needs them.
    let cache_dir = dir.join(NIX_CACHE);
    let cache_files = match &image.nix_cache {
        Some(source) => nix_cache::copy(source, &cache_dir)?,
        None => BTreeSet::new(),
    };
    copy_and_sign(&image, &dir, &key)?;
    nix_cache::prune(&cache_dir, &cache_files)?;

    let mut netboot = toml::Table::new();
    netboot.insert("listen".to_owned(), listen_address.to_string().into());
    netboot.insert("artifacts".to_owned(), dir.display().to_string().into());
    netboot.insert("key".to_owned(), key.public().into());
    netboot.insert("kernel_args".to_owned(), all_kernel_args.into());
    let has_changed = set_netboot(&mut layout, netboot)?;
    if has_changed {
        restart_kindling(&layout).await?;
    }
    note(format!(
        "serving http://{listen_address}/boot.ipxe; point DHCP at it with `hearth metal configure-dhcp`"
    ));
    Ok(())
}

/// Returns the image's own kernel arguments, followed by those of `--kernel-args`.
fn combine_kernel_args(image: &BootImage, option_args: &str) -> String {
    // A NixOS image brings its own kernel arguments, including `console=`. The kernel uses the last
    // `console=`, so appending the option's default value would override the image's choice.
    let is_option_default = option_args == crate::cli::metal::DEFAULT_KERNEL_ARGS;
    let mut all_args = image.kernel_args.clone();
    if !is_option_default || image.kernel_args.is_empty() {
        all_args.push(option_args.to_owned());
    }
    all_args.join(" ")
}

fn load_or_create_manifest_key(layout: &Layout) -> Result<ManifestKey> {
    let path = layout.pki("metal.key");
    init::write_secret_if_missing(&path, &rand::random::<[u8; 32]>())?;
    let seed = fs::read(&path).with_context(|| format!("cannot read `{}`", path.display()))?;
    Ok(ManifestKey::from_seed(&seed)?)
}

/// Copies the image's files into `dir`, and writes their signed manifest.
fn copy_and_sign(image: &BootImage, dir: &Path, key: &ManifestKey) -> Result<()> {
    durable::create_dir_all(dir, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create the directory `{}`", dir.display()))?;
    let mut artifacts = vec![];
    for (name, file) in &image.files {
        artifacts.push(copy_artifact(file, dir, name)?);
    }
    // Write the manifest after the files. Meanwhile, a booting machine may download a new file with the old
    // manifest; it notices the mismatch and retries.
    let text = serde_json::to_vec_pretty(&Manifest::new(artifacts))?;
    write_private(&dir.join(MANIFEST), &text)?;
    write_private(
        &dir.join(kindling_client::manifest::PUBLIC_KEY),
        key.public().as_bytes(),
    )?;
    write_private(&dir.join(SIGNATURE), key.sign(&text).as_bytes())?;
    Ok(())
}

/// Restarts Kindling if it is running, so that it reads its new configuration.
async fn restart_kindling(layout: &Layout) -> Result<()> {
    let is_supervised = ProcessHandle::from_file(&layout.pid_file("supervisor")).is_some();
    let Some(kindling) = ProcessHandle::from_file(&layout.pid_file("kindling")) else {
        return Ok(());
    };
    if is_supervised {
        // The supervisor starts it again.
        terminate(kindling).await;
        supervisor::wait_ready(layout).await?;
    } else if super::systemd::runs_per_process_units(layout) {
        super::services::restart(layout, &layout.processes_of("kindling")).await?;
    } else {
        note("restart Kindling to apply this");
    }
    Ok(())
}

/// Sends SIGTERM and waits up to [`PROCESS_TIMEOUT`] for the process to exit.
async fn terminate(process: ProcessHandle) {
    process.signal(Signal::SIGTERM);
    let started = Instant::now();
    while process.is_alive() && started.elapsed() < PROCESS_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs dnsmasq under the supervisor, which starts and restarts the node's processes.
pub(crate) async fn serve_dhcp(data: &Path, options: &Dhcp) -> Result<()> {
    let layout = Layout::load(data)?;
    // Nothing would start dnsmasq there: the units are those of the node spec's processes.
    if host_programs::is_nixos() {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "on NixOS, dnsmasq and its open ports belong to the system's configuration",
            "set `services.hearth.dhcp.interface` for this machine, and roll it out",
        ));
    }
    let Some(program) = host_programs::find("dnsmasq") else {
        return Err(fail(
            ErrorKind::FailedPrecondition,
            "dnsmasq is not installed",
            host_programs::install_hint("dnsmasq"),
        ));
    };
    layout.check_config_versions()?;
    let conf = layout.conf("dhcp").with_extension("conf");
    // The supervisor manages dnsmasq, so dnsmasq stays in the foreground, writes no pid file, and logs to
    // standard error.
    let service_settings = format!(
        "keep-in-foreground\npid-file=\nlog-facility=-\ndhcp-leasefile={}\n",
        layout.state_dir("dhcp.leases").display()
    );
    let config = dnsmasq_config(data, options)? + &service_settings;
    write_private(&conf, config.as_bytes())?;

    add_dnsmasq_to_process_list(&layout, &program, &conf)?;
    restart_dnsmasq(&layout).await?;
    note(format!("serving DHCP and PXE on `{}`", options.interface));
    Ok(())
}

/// Adds dnsmasq to the supervisor's processes under the name `dhcp`, unless it is listed already.
fn add_dnsmasq_to_process_list(layout: &Layout, program: &Path, conf: &Path) -> Result<()> {
    let process_list = layout.conf("processes");
    // The supervisor needs a readiness URL, and dnsmasq has none. Use Kindling's URL, because booting
    // machines depend on Kindling too.
    let entry = format!(
        "\n[[process]]\n\
         name = \"dhcp\"\n\
         program = {program:?}\n\
         args = [\"--conf-file={conf}\"]\n\
         stage = {LAST_START_STAGE}\n\
         ready = \"https://127.0.0.1:{kindling_port}/readyz\"\n",
        conf = conf.display(),
        kindling_port = layout.port(hearth_node::roles::KINDLING)
    );
    let processes = fs::read_to_string(&process_list)
        .with_context(|| format!("cannot read `{}`", process_list.display()))?;
    let is_listed = processes.contains("\nname = \"dhcp\"\n");
    if !is_listed {
        write_private(&process_list, (processes + &entry).as_bytes())?;
    }
    Ok(())
}

/// Restarts dnsmasq, so that it reads its new configuration, and checks that it stays up.
async fn restart_dnsmasq(layout: &Layout) -> Result<()> {
    let running = || ProcessHandle::from_file(&layout.pid_file("dhcp"));
    if let Some(old) = running() {
        terminate(old).await;
    }
    supervisor::start(layout)?;
    let started = Instant::now();
    let uptime_s = || running().and_then(ProcessHandle::age_s).unwrap_or(0);
    while uptime_s() < MIN_DNSMASQ_UPTIME_S {
        if started.elapsed() > PROCESS_TIMEOUT {
            return Err(fail(
                ErrorKind::Unavailable,
                "dnsmasq keeps exiting",
                format!("see {}", layout.log("dhcp").display()),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the address at which other machines reach this node's Kindling.
fn kindling_address(layout: &Layout) -> Result<IpAddr> {
    match layout.spec.address {
        Some(address) if layout.spec.runs("kindling") => Ok(address),
        _ => Err(fail(
            ErrorKind::FailedPrecondition,
            "this node does not run Kindling, so machines cannot join through it",
            "use a control-plane node of a cluster that was created with `hearth up --address IP`",
        )),
    }
}

/// Copies a file atomically to `name` in the directory, and returns its size and digest.
fn copy_artifact(from: &Path, dir: &Path, name: &str) -> Result<Artifact> {
    let temp_path = dir.join(format!("{name}.new"));
    let copy = || -> std::io::Result<(u64, String)> {
        let mut source = File::open(from)?;
        let mut target = File::create(&temp_path)?;
        let mut digest = Sha256::new();
        let mut size = 0;
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        loop {
            let length = source.read(&mut buffer)?;
            if length == 0 {
                break;
            }
            let chunk = &buffer[..length];
            digest.update(chunk);
            target.write_all(chunk)?;
            size += chunk.len() as u64;
        }
        durable::commit(&target, &temp_path, &dir.join(name))?;
        Ok((size, hex::encode(digest.finalize())))
    };
    let (size_bytes, sha256) =
        copy().with_context(|| format!("cannot copy `{}` to `{}`", from.display(), dir.display()))?;
    Ok(Artifact {
        name: name.to_owned(),
        size_bytes,
        sha256,
    })
}

/// Sets the table `[kindling.netboot]`, and returns whether Kindling's configuration has changed.
///
/// Kindling's configuration file is generated from the node spec (the file that describes this node). A
/// setting written directly into the generated file is an "edit", and takes precedence over the spec.
fn set_netboot(layout: &mut Layout, netboot: toml::Table) -> Result<bool> {
    let kindling = layout
        .process("kindling")
        .context("this node does not run Kindling")?;
    let before = layout.config(&kindling)?;
    let is_spec_read_only = hearth_node::SpecFile::is_managed(&layout.data);
    if is_spec_read_only {
        // The spec cannot be changed, as on NixOS. Store the table as an edit, in place of any earlier one.
        layout.drop_edits("kindling.netboot")?;
        let path = layout.conf(&kindling.name);
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read `{}`", path.display()))?;
        write_private(&path, format!("{text}\n[kindling.netboot]\n{netboot}").as_bytes())?;
    } else {
        let overrides = layout.spec.overrides.entry("kindling".to_owned()).or_default();
        overrides.insert("netboot".to_owned(), netboot.into());
        layout.save_spec()?;
        // Release 0.1.0 stored the table as an edit, which would hide the new value in the spec.
        layout.drop_edits("kindling.netboot")?;
    }
    layout.sync()?;
    Ok(layout.config(&kindling)? != before)
}

/// Validates the options and returns a dnsmasq configuration, for either full DHCP or proxy DHCP alongside
/// another server.
pub(crate) fn dnsmasq_config(data: &Path, options: &Dhcp) -> Result<String> {
    let address = kindling_address(&Layout::load(data)?)?;
    if let Some((first, last)) = options.first.zip(options.last)
        && first > last
    {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("{first} comes after {last}"),
            "give the lower address as --first",
        ));
    }
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    if !options.interface.bytes().all(is_name_byte) {
        return Err(fail(
            ErrorKind::InvalidArgument,
            format!("`{}` is not a valid interface name", options.interface),
            "`ip -brief link` shows them",
        ));
    }
    Ok(render_dnsmasq_config(address, options))
}

fn render_dnsmasq_config(address: IpAddr, options: &Dhcp) -> String {
    let script_url = format!("http://{}/boot.ipxe", SocketAddr::new(address, NETBOOT_PORT));
    let installed_dir = IPXE_DIRECTORIES
        .into_iter()
        .find(|directory| Path::new(directory).is_dir());
    let ipxe_dir = options
        .ipxe_dir
        .as_deref()
        .or(installed_dir)
        .unwrap_or(IPXE_DIRECTORIES[0]);
    let uefi_file = IPXE_UEFI_FILE_NAMES
        .into_iter()
        .find(|name| Path::new(ipxe_dir).join(name).exists())
        .unwrap_or(IPXE_UEFI_FILE_NAMES[0]);

    // The command line has either an address range or `--proxy`.
    let address_range = options.first.zip(options.last);
    let dhcp_settings = match address_range {
        Some((first, last)) => full_dhcp_settings(first..=last, options, uefi_file, &script_url),
        None => proxy_dhcp_settings(address, uefi_file, &script_url),
    };
    // `port=0` turns dnsmasq's DNS server off. Only iPXE sends DHCP option 175, so that option sets the tag
    // `ipxe`, which tells iPXE's requests from the firmware's.
    format!(
        "# PXE boot of Hearth's installer. Generated by `hearth metal configure-dhcp`.\n\
         port=0\n\
         interface={interface}\n\
         bind-interfaces\n\
         # Firmware gets iPXE (Debian's package `ipxe`), iPXE gets its script.\n\
         enable-tftp\n\
         tftp-root={ipxe_dir}\n\
         dhcp-match=set:ipxe,175\n\
         {dhcp_settings}",
        interface = options.interface,
    )
}

/// Renders the settings with which dnsmasq both assigns addresses and offers boot files.
fn full_dhcp_settings(
    addresses: std::ops::RangeInclusive<Ipv4Addr>,
    options: &Dhcp,
    uefi_file: &str,
    script_url: &str,
) -> String {
    let (first, last) = addresses.into_inner();
    let router_line = dhcp_option_line("router", options.router);
    let dns_line = dhcp_option_line("dns-server", options.dns);
    // Client architectures 7 and 9 are 64-bit UEFI. Other firmware gets the BIOS build.
    format!(
        "# Authoritative: this network must have no other DHCP server.\n\
         # Leases are permanent, because they become the nodes' addresses.\n\
         dhcp-range={first},{last},infinite\n\
         dhcp-ignore-clid\n\
         dhcp-authoritative\n\
         {router_line}\
         {dns_line}\
         dhcp-match=set:uefi,option:client-arch,7\n\
         dhcp-match=set:uefi,option:client-arch,9\n\
         dhcp-boot=tag:ipxe,{script_url}\n\
         dhcp-boot=tag:!ipxe,tag:uefi,{uefi_file}\n\
         dhcp-boot=tag:!ipxe,tag:!uefi,{IPXE_BIOS_FILE_NAME}\n"
    )
}

/// Renders a DHCP option that holds an address. If there is no address, the option is written without a
/// value; if it were left out, dnsmasq would offer its own address.
fn dhcp_option_line(name: &str, address: Option<Ipv4Addr>) -> String {
    match address {
        Some(address) => format!("dhcp-option=option:{name},{address}\n"),
        None => format!("dhcp-option=option:{name}\n"),
    }
}

/// Renders the settings with which dnsmasq offers only boot files, while another server assigns addresses.
fn proxy_dhcp_settings(address: IpAddr, uefi_file: &str, script_url: &str) -> String {
    let mut settings = format!("# Proxy DHCP: assigns no addresses.\ndhcp-range={address},proxy\n");
    let boot_files = [
        ("x86PC", IPXE_BIOS_FILE_NAME),
        ("BC_EFI", uefi_file),
        ("x86-64_EFI", uefi_file),
    ];
    for (architecture, ipxe_file) in boot_files {
        settings += &format!("pxe-service=tag:!ipxe,{architecture},Hearth,{ipxe_file}\n");
        settings += &format!("pxe-service=tag:ipxe,{architecture},Hearth,{script_url}\n");
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a node that has an address, and therefore runs Kindling.
    fn node_with_kindling(data: &Path) -> Layout {
        let mut spec = hearth_node::NodeSpec::new("first".parse().unwrap());
        spec.address = Some([192, 0, 2, 1].into());
        let layout = Layout::new(data, spec).unwrap();
        layout.sync().unwrap();
        layout
    }

    #[test]
    fn netboot_settings_replace_those_in_kindlings_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = node_with_kindling(dir.path());
        // Store a table in the generated file, as release 0.1.0 did.
        let file = layout.conf("kindling");
        let edited = fs::read_to_string(&file).unwrap() + "\n[kindling.netboot]\nkey = \"old\"\n";
        fs::write(&file, edited).unwrap();

        let new_table = || "key = \"new\"".parse().unwrap();
        // Only the first call changes the configuration.
        assert!(set_netboot(&mut layout, new_table()).unwrap());
        assert!(!set_netboot(&mut layout, new_table()).unwrap());
        let layout = Layout::load(dir.path()).unwrap();
        let config = layout.config(&layout.process("kindling").unwrap()).unwrap();
        assert_eq!(config["kindling"]["netboot"]["key"].as_str(), Some("new"));
    }

    #[test]
    fn netboot_settings_persist_when_the_spec_is_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let mut layout = node_with_kindling(dir.path());
        // Replace the spec with a link to it, as on NixOS.
        let link = hearth_node::SpecFile::path(dir.path());
        let stored = dir.path().join("stored");
        fs::rename(&link, &stored).unwrap();
        std::os::unix::fs::symlink(&stored, &link).unwrap();

        for (key, expect_change) in [("one", true), ("two", true), ("two", false)] {
            let table = format!("key = '{key}'").parse().unwrap();
            assert_eq!(set_netboot(&mut layout, table).unwrap(), expect_change);
            let config = Layout::load(dir.path())
                .unwrap()
                .config(&layout.process("kindling").unwrap());
            assert_eq!(config.unwrap()["kindling"]["netboot"]["key"].as_str(), Some(key));
        }
        assert!(link.is_symlink());
    }

    #[test]
    fn a_file_is_copied_with_its_digest() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("source"), b"abc").unwrap();
        let artifact = copy_artifact(&dir.path().join("source"), dir.path(), "kernel").unwrap();
        assert_eq!(fs::read(dir.path().join("kernel")).unwrap(), b"abc");
        assert_eq!(artifact.size_bytes, 3);
        // FIPS 180-2, appendix B.1.
        assert_eq!(
            artifact.sha256,
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }

    #[test]
    fn a_copied_image_file_survives_a_power_cut() {
        // `begin` reruns this test under `strace`, and checks that the writes between `assume_durable` and
        // `acknowledge` were synced. Only the traced run gets a scenario.
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        fs::write(scenario.dir().join("source"), "kernel").unwrap();
        scenario.assume_durable();
        copy_artifact(&scenario.dir().join("source"), scenario.dir(), "kernel").unwrap();
        scenario.acknowledge("copy");
    }
}
