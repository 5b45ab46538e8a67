//! The machine state of the Firecracker mock, and the simulated guest on its serial console.
//!
//! Each error string becomes the `fault_message` of an API response, so the wording imitates Firecracker's.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::wire::{
    BootSource, Drive, HugePages, Logger, MachineConfig, Metrics, MmdsConfig, NetworkInterface, VmState,
    Vsock,
};

const MAX_VCPUS: u8 = 32;
/// Maximum length of the kernel command line on x86-64.
const MAX_BOOT_ARGS_BYTES: usize = 2048;
/// Linux's limit on the length of a network interface name.
const MAX_INTERFACE_NAME_BYTES: usize = 15;
/// The smallest MTU that IPv4 allows.
const MIN_MTU: u16 = 68;
/// A running guest prints one numbered line, a *tick*, per interval.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Number of ticks that the guest takes to shut down after Ctrl+Alt+Del.
const SHUTDOWN_TICKS: u32 = 2;
/// Kernel command line argument that makes the guest ignore Ctrl+Alt+Del.
const IGNORE_SHUTDOWN_ARG: &str = "imitation.deaf";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    NotStarted,
    Running,
    Paused,
}

impl State {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::NotStarted => "Not started",
            Self::Running => "Running",
            Self::Paused => "Paused",
        }
    }
}

#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) id: String,
    pub(crate) state: State,
    pub(crate) vcpus: u8,
    pub(crate) memory_mib: usize,
    boot_source: Option<BootSource>,
    /// Whether each drive is the root device, by drive id.
    drives: BTreeMap<String, bool>,
    /// The guest MAC address of each NIC, by interface id.
    nics: BTreeMap<String, Option<String>>,
    /// The open tap devices, and the sockets of volumes and of the vsock device.
    host_files: Vec<OwnedFd>,
    is_halted: bool,
    log: Option<File>,
    metrics_path: Option<String>,
    /// Ticks left until the guest exits; set by Ctrl+Alt+Del.
    shutdown_ticks_left: Option<u32>,
}

impl Machine {
    pub(crate) fn new(id: String) -> Self {
        Self {
            id,
            state: State::NotStarted,
            vcpus: 1,
            memory_mib: 128,
            boot_source: None,
            drives: BTreeMap::new(),
            nics: BTreeMap::new(),
            host_files: Vec::new(),
            is_halted: false,
            log: None,
            metrics_path: None,
            shutdown_ticks_left: None,
        }
    }

    /// Writes a line to the log file. Without a log file, the line goes to stdout and is interleaved with the
    /// guest's console output, as in Firecracker.
    pub(crate) fn log(&mut self, line: &str) {
        let line = format!("[{}] {line}\n", self.id);
        // Logging is best effort: a write error, such as a full disk, only loses the line.
        let _ = match &mut self.log {
            Some(file) => file.write_all(line.as_bytes()),
            None => std::io::stdout().write_all(line.as_bytes()),
        };
    }

    pub(crate) fn set_logger(&mut self, logger: Logger) -> Result<(), String> {
        const LEVELS: [&str; 7] = ["off", "trace", "debug", "info", "warn", "warning", "error"];
        if let Some(level) = logger.level
            && !LEVELS.contains(&level.to_lowercase().as_str())
        {
            return Err("Invalid LevelFilter".to_owned());
        }
        if let Some(path) = logger.log_path {
            // Like Firecracker, neither append nor truncate: existing contents are overwritten from the
            // start.
            let file = OpenOptions::new()
                .create(true)
                .read(true)
                .write(true)
                .truncate(false)
                .open(path);
            self.log = Some(file.map_err(|e| format!("Logger error: Failed to open target file: {e}"))?);
        }
        Ok(())
    }

    pub(crate) fn set_metrics(&mut self, metrics: Metrics) -> Result<(), String> {
        if self.metrics_path.is_some() {
            return Err(
                "Metrics error: Cannot initialize the metrics system: already initialized.".to_owned(),
            );
        }
        File::options()
            .create(true)
            .append(true)
            .open(&metrics.metrics_path)
            .map_err(|e| {
                format!("Metrics error: Cannot initialize the metrics system due to bad user input: {e}")
            })?;
        self.metrics_path = Some(metrics.metrics_path);
        Ok(())
    }

    pub(crate) fn flush_metrics(&mut self) -> Result<(), String> {
        let path = self
            .metrics_path
            .as_ref()
            .ok_or("Internal VMM error: metrics are not initialized")?;
        let result = File::options()
            .append(true)
            .open(path)
            .and_then(|mut f| f.write_all(b"{}\n"));
        result.map_err(|e| format!("Internal VMM error: {e}"))
    }

    pub(crate) fn set_machine_config(&mut self, config: MachineConfig) -> Result<(), String> {
        let is_odd_with_smt = config.smt && config.vcpu_count > 1 && config.vcpu_count % 2 == 1;
        if config.vcpu_count == 0 || config.vcpu_count > MAX_VCPUS || is_odd_with_smt {
            return Err(format!(
                "Machine config error: The number of vCPUs must be greater than 0, less than {MAX_VCPUS} and must \
                 be 1 or an even number if SMT is enabled."
            ));
        }
        let granularity_mib = match config.huge_pages {
            Some(HugePages::TwoMib | HugePages::Transparent) => 2,
            Some(HugePages::None) | None => 1,
        };
        if config.mem_size_mib == 0 || !config.mem_size_mib.is_multiple_of(granularity_mib) {
            return Err(
                "Machine config error: The memory size (MiB) is either 0, or not a multiple of the configured page size."
                    .to_owned(),
            );
        }
        self.vcpus = config.vcpu_count;
        self.memory_mib = config.mem_size_mib;
        Ok(())
    }

    pub(crate) fn set_boot(&mut self, source: BootSource) -> Result<(), String> {
        File::open(&source.kernel_image_path)
            .map_err(|e| format!("Boot source error: The kernel file cannot be opened: {e}"))?;
        if let Some(initrd) = &source.initrd_path {
            File::open(initrd).map_err(|e| {
                format!(
                    "Boot source error: The initrd file cannot be opened due to invalid path or invalid \
                     permissions. {e}"
                )
            })?;
        }
        if source
            .boot_args
            .as_ref()
            .is_some_and(|args| args.len() >= MAX_BOOT_ARGS_BYTES || !args.is_ascii())
        {
            return Err(
                "Boot source error: The kernel command line is invalid: too large or not ASCII".to_owned(),
            );
        }
        self.boot_source = Some(source);
        Ok(())
    }

    pub(crate) fn set_drive(&mut self, drive: Drive) -> Result<(), String> {
        let reject = |reason: &str| {
            Err(format!(
                "Drive config error: Unable to create the virtio block device: {reason}"
            ))
        };
        if let (Some(socket), None, None) = (&drive.socket, &drive.path_on_host, drive.is_read_only) {
            return match UnixStream::connect(socket) {
                Ok(stream) => {
                    self.host_files.push(stream.into());
                    Ok(())
                }
                Err(error) => reject(&format!("Vhost-user error: {error}")),
            };
        }
        // A drive without a vhost-user socket needs a path and `is_read_only`.
        let (Some(path), None) = (&drive.path_on_host, &drive.socket) else {
            return reject("invalid combination of fields");
        };
        let Some(read_only) = drive.is_read_only else {
            return reject("invalid combination of fields");
        };
        if let Err(error) = File::options().read(true).write(!read_only).open(path) {
            return reject(&format!("Error manipulating the backing file: {error} {path}"));
        }
        let has_other_root = self
            .drives
            .iter()
            .any(|(id, is_root)| *is_root && *id != drive.drive_id);
        if drive.is_root_device && has_other_root {
            return Err("Drive config error: A root block device already exists!".to_owned());
        }
        self.drives.insert(drive.drive_id, drive.is_root_device);
        Ok(())
    }

    pub(crate) fn set_nic(&mut self, nic: NetworkInterface) -> Result<(), String> {
        let reject = |reason: String| Err(format!("Network config error: {reason}"));
        if nic.host_dev_name.is_empty() || nic.host_dev_name.len() > MAX_INTERFACE_NAME_BYTES {
            return reject("Could not create the network device: Invalid interface name".to_owned());
        }
        if nic.mtu.is_some_and(|mtu| mtu < MIN_MTU) {
            return reject("Could not create the network device: invalid MTU".to_owned());
        }
        if let Some(mac) = &nic.guest_mac {
            let pairs: Vec<&str> = mac.split(':').collect();
            let is_hex_pair = |p: &&str| p.len() == 2 && p.bytes().all(|b| b.is_ascii_hexdigit());
            if pairs.len() != 6 || !pairs.iter().all(is_hex_pair) {
                return Err(format!(
                    "An error occurred when deserializing the json body of a request: invalid MAC `{mac}`."
                ));
            }
            let is_used_by_other_nic = self
                .nics
                .iter()
                .any(|(id, used_mac)| *id != nic.iface_id && used_mac.as_ref() == Some(mac));
            if is_used_by_other_nic {
                return reject(format!("The MAC address is already in use: {mac}"));
            }
        }
        match plasmavmc_hypervisor::tap::open(&nic.host_dev_name) {
            Ok(tap) => self.host_files.push(tap.into()),
            Err(error) => {
                return reject(format!(
                    "Could not create the network device: Open tap device failed: {error}"
                ));
            }
        }
        self.nics.insert(nic.iface_id, nic.guest_mac);
        Ok(())
    }

    /// The mock has no guest agent, so it accepts no connection.
    pub(crate) fn set_vsock(&mut self, vsock: Vsock) -> Result<(), String> {
        if vsock.guest_cid < 3 {
            return Err("Vsock config error: invalid guest CID".to_owned());
        }
        let listener =
            UnixListener::bind(&vsock.uds_path).map_err(|error| format!("Vsock config error: {error}"))?;
        self.host_files.push(listener.into());
        Ok(())
    }

    /// Validates the configuration of the metadata service (MMDS). The mock serves no metadata, so it stores
    /// nothing.
    pub(crate) fn set_mmds(&mut self, config: MmdsConfig) -> Result<(), String> {
        if config.network_interfaces.is_empty() {
            return Err("MMMDS config error: The list of network interface IDs that allow forwarding MMDS requests is \
                        empty."
                .to_owned());
        }
        if let Some(unknown) = config
            .network_interfaces
            .iter()
            .find(|id| !self.nics.contains_key(*id))
        {
            return Err(format!(
                "MMMDS config error: the interface `{unknown}` is not known"
            ));
        }
        if config
            .ipv4_address
            .is_some_and(|address| !address.is_link_local())
        {
            return Err("MMMDS config error: The MMDS IPv4 address is not link local.".to_owned());
        }
        Ok(())
    }

    pub(crate) fn boot(&mut self) -> Result<(), String> {
        if self.boot_source.is_none() {
            return Err("Start microvm error: Cannot start microvm without kernel configuration.".to_owned());
        }
        self.state = State::Running;
        write_console("imitation: kernel is up\r\n");
        Ok(())
    }

    pub(crate) fn set_vm_state(&mut self, requested: VmState) {
        self.state = match requested {
            VmState::Paused => State::Paused,
            VmState::Resumed => State::Running,
        };
    }

    /// Starts the guest's shutdown, unless it has already started or the guest was booted to ignore the keys.
    pub(crate) fn ctrl_alt_del(&mut self) {
        let args = self
            .boot_source
            .as_ref()
            .and_then(|source| source.boot_args.as_deref())
            .unwrap_or_default();
        if !args.split(' ').any(|arg| arg == IGNORE_SHUTDOWN_ARG) {
            self.shutdown_ticks_left.get_or_insert(SHUTDOWN_TICKS);
        }
    }

    /// Advances a running guest by one tick.
    fn tick(&mut self, number: u64) {
        if self.state != State::Running || self.is_halted {
            return;
        }
        write_console(&format!("tick {number}\r\n"));
        match &mut self.shutdown_ticks_left {
            Some(0) => self.handle_input("reboot"),
            Some(ticks_left) => *ticks_left -= 1,
            None => {}
        }
    }

    fn handle_input(&mut self, input: &str) {
        match input.trim() {
            "reboot" => self.reset("reboot: Restarting system"),
            "panic" => self.reset("Kernel panic - not syncing: test\r\nRebooting in 1 seconds.."),
            "poweroff" => {
                write_console("[    1.000000] reboot: System halted\r\n");
                self.is_halted = true;
            }
            _ => write_console(&format!("heard: {input}")),
        }
    }

    fn reset(&mut self, last_words: &str) -> ! {
        write_console(&format!("[    1.000000] {last_words}\r\n"));
        self.log("Firecracker exiting successfully. exit_code=0");
        std::process::exit(0)
    }
}

fn write_console(text: &str) {
    // Ignore errors: the guest keeps running if the console is closed.
    let _ = std::io::stdout().write_all(text.as_bytes());
    let _ = std::io::stdout().flush();
}

/// Runs the simulated guest, which prints ticks while it is running and echoes console input. Exits the
/// process when the guest shuts down.
pub(crate) async fn run_guest(machine: Arc<Mutex<Machine>>) {
    let for_input = machine.clone();
    std::thread::spawn(move || read_stdin(&for_input));
    let mut tick_count = 0;
    loop {
        tokio::time::sleep(TICK_INTERVAL).await;
        let mut machine = machine.lock().unwrap_or_else(PoisonError::into_inner);
        if machine.state == State::Running {
            tick_count += 1;
        }
        machine.tick(tick_count);
    }
}

fn read_stdin(machine: &Mutex<Machine>) {
    let mut buffer = [0; 256];
    while let Ok(count @ 1..) = std::io::stdin().read(&mut buffer) {
        let input = String::from_utf8_lossy(buffer.get(..count).unwrap_or_default()).into_owned();
        machine
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .handle_input(&input);
    }
}
