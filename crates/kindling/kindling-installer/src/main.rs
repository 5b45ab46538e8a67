//! `kindling-installer` installs Hearth on a machine that has booted from the network or from the ISO image.
//!
//! After a network boot, the installer reads Kindling's address and CA hash from the kernel command line and
//! registers. Kindling responds with an action: wait, boot from the local disk, erase disks, or install. An
//! installation has these steps, and ends with a reboot:
//!
//! ```text
//!   verify, disk │ partition, format, copy, configure, boot, finish
//!    (read-only) │ (write to the disks)
//! ```
//!
//! The installer does not know who approves machines or what a node runs, and it starts no service of the
//! installed system.
//!
//! Entry points: the image's `/init` runs `main` once the network is up. `install` carries out an
//! installation plan from Kindling. `local` installs a cluster's first machine from a command typed at its
//! console.
//!
//! Invariants:
//! * All files are verified against the signed manifest before any disk is written to.
//! * Kindling acknowledges the start of each step before the step runs. An interrupted installation therefore
//!   restarts from the beginning, on the same disks and no others.
//! * The join token is written only to a file that only root can read.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Parser;
use hearth_service::pki::write_private;
use hearth_types::ErrorKind;
use kindling_client::KindlingClient;
use kindling_client::metal::{
    Action, BasicRegistration, Installation, InstallerCredentials, Registration, fingerprint,
};
use sha2::{Digest, Sha256};

mod boot;
mod disk;
mod fetch;
mod host;
mod install;
mod local;
mod program;
mod retry;
mod settings;
mod storage;
mod system;

use host::Host;
use install::Installer;
use program::restart;
use settings::Settings;

/// Interval between polls while Kindling is unreachable or the machine awaits approval.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// In-memory directory for downloaded files. Its contents are lost at reboot.
const RAM_DIR: &str = "/run/hearth";

#[derive(Parser)]
#[command(
    name = "kindling-installer",
    version,
    about = "Install a network-booted machine as a Hearth node"
)]
struct Cli {
    /// File with the kernel command line, which names the Kindling server
    #[arg(long, default_value = "/proc/cmdline")]
    command_line: PathBuf,
    #[command(subcommand)]
    local: Option<local::Command>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let outcome = match cli.local {
        Some(command) => local::run(command, &cli.command_line),
        None => run_network_installer(&cli.command_line),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("hearth: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_network_installer(command_line: &Path) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start")?;
    runtime.block_on(serve_actions(command_line))
}

/// Generates the random secret that authenticates this installer to Kindling.
fn new_secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

/// Prints the machine's MAC address and fingerprint on the console, so that an administrator can identify it.
fn print_identity(credentials: &InstallerCredentials) {
    println!(
        "hearth: machine {}, fingerprint {}",
        credentials.machine,
        fingerprint(&hex::encode(Sha256::digest(&credentials.secret)))
    );
}

/// Polls Kindling and performs its actions, until an action ends with a reboot.
async fn serve_actions(command_line: &Path) -> Result<()> {
    let text = std::fs::read_to_string(command_line)
        .with_context(|| format!("cannot read `{}`", command_line.display()))?;
    let settings = Settings::parse(&text)?;
    let kindling = connect(&settings).await?;
    let host = Host::real();

    // An administrator's approval applies only to the holder of one secret. An interrupted installation
    // leaves that secret on the disks, so that this boot can resume without a new approval.
    let saved_secret = host
        .disks()
        .iter()
        .find_map(|local_disk| disk::read_secret(&local_disk.device));
    let mut uses_saved_secret = saved_secret.is_some();
    let credentials = InstallerCredentials {
        machine: settings.machine.clone(),
        secret: saved_secret.unwrap_or_else(new_secret),
    };
    print_identity(&credentials);
    let mut installer = Installer {
        host: &host,
        kindling: &kindling,
        kindling_address: &settings.kindling,
        credentials,
        download_dir: Path::new(RAM_DIR),
    };

    let mut last_status = String::new();
    loop {
        let (status, delay) = match run_next_action(&installer).await {
            Ok(NextStep::Poll { status }) => {
                // There is no installation to resume. Replace a secret that came from a disk, because a
                // previous user of the machine may know it.
                if uses_saved_secret {
                    uses_saved_secret = false;
                    installer.credentials.secret = new_secret();
                    print_identity(&installer.credentials);
                }
                (status, POLL_INTERVAL)
            }
            Ok(NextStep::Reboot) => return restart(),
            Err(error) => (format!("{error:#}; retrying"), RETRY_DELAY),
        };
        if status != last_status {
            println!("hearth: {status}");
            last_status = status;
        }
        tokio::time::sleep(delay).await;
    }
}

/// What the installer does after an action.
enum NextStep {
    /// Show `status` on the console, and register again.
    Poll {
        status: String,
    },
    Reboot,
}

/// Registers with Kindling and performs the action that it returns.
async fn run_next_action(installer: &Installer<'_>) -> Result<NextStep> {
    match register(installer).await? {
        Action::Wait => Ok(NextStep::Poll {
            status: format!(
                "waiting for `hearth metal approve {} --as NODE`",
                installer.credentials.machine
            ),
        }),
        Action::Leave => {
            println!("hearth: booting from the local disk");
            Ok(NextStep::Reboot)
        }
        Action::Erase(serials) => {
            installer.erase(&serials).await?;
            let lines: Vec<String> = serials
                .iter()
                .map(|serial| format!("disk {serial} is erased"))
                .collect();
            Ok(NextStep::Poll {
                status: lines.join("; "),
            })
        }
        Action::Install(Installation { order: plan, layout }) => {
            installer.install(&plan, &layout).await?;
            Ok(NextStep::Reboot)
        }
    }
}

async fn register(installer: &Installer<'_>) -> Result<Action> {
    let inventory = installer.host.inventory();
    let registration = Registration {
        claim: installer.credentials.clone(),
        devices: installer.host.devices(&inventory.disks),
        facts: inventory,
    };
    match installer.kindling.register(&registration).await {
        // `NotFound` means that the server is an older one. `InvalidArgument` means that the machine has more
        // devices than the server can store. A basic registration omits the devices, and still allows an
        // installation with the default disk and network layout.
        Err(error)
            if matches!(
                error.kind(),
                Some(ErrorKind::NotFound | ErrorKind::InvalidArgument)
            ) =>
        {
            let basic = BasicRegistration {
                machine: registration.claim.machine,
                secret: registration.claim.secret,
                facts: registration.facts,
            };
            Ok(installer.kindling.register_basic(&basic).await?.into())
        }
        action => Ok(action?),
    }
}

/// Returns a client that trusts only the CA whose hash is on the kernel command line. Retries until it has
/// downloaded that CA's certificate.
async fn connect(settings: &Settings) -> Result<KindlingClient> {
    let url = format!("https://{}", settings.kindling);
    let mut has_printed_error = false;
    let ca_certificate = loop {
        let error = match kindling_client::fetch_ca_certificate(&url, &settings.ca_sha256).await {
            Ok(certificate) => break certificate,
            Err(error) => error,
        };
        if !has_printed_error {
            println!("hearth: {:#}; retrying", anyhow::Error::from(error));
        }
        has_printed_error = true;
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let dir = Path::new(RAM_DIR);
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create `{RAM_DIR}`"))?;
    let ca_path = dir.join("ca.crt");
    write_private(&ca_path, ca_certificate.as_bytes())?;
    Ok(KindlingClient::new(&url, &ca_path, None)?)
}
