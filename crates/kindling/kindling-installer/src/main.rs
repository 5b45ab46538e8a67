//! `kindling-installer`: makes a node of a machine that started from the network, or from the ISO image.
//!
//! ```text
//!   kernel command line ──> Kindling, known by its authority's hash ──hello──> wait | leave | erase | install
//!   install: verify, disk │ partition, format, copy, configure, boot, finish ──> restart from the disk
//!            nothing is written │ before this line
//! ```
//!
//! Does not know: who approves machines, what a node runs. It starts nothing of the installed system.
//! Entry points: `main`, once the image's `/init` has a network; `install` follows Kindling's order, and `local` the
//! command line of a first machine's console.
//! Invariants:
//! * Everything that is installed has been compared with the signed manifest before a disk is written to.
//! * Kindling has been told, and has answered, before that too: an installation that is cut off begins anew, on the same
//!   disks and on no other.
//! * The token goes from Kindling's answer to a file of the disk that only root reads, and nowhere else.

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
use kindling_client::metal::{Action, Claim, Hello, Installation, Registration, fingerprint};
use sha2::{Digest, Sha256};

mod boot;
mod disk;
mod fetch;
mod host;
mod install;
mod local;
mod program;
mod settings;
mod storage;
mod system;
mod talk;

use host::Host;
use install::Installer;
use program::restart;
use settings::Settings;

/// Pause between two questions whether the machine was approved.
const LOOK: Duration = Duration::from_secs(2);
/// Pause after something went wrong.
const RETRY: Duration = Duration::from_secs(30);
/// Where files are kept until the machine starts again: memory.
const MEMORY: &str = "/run/hearth";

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
        None => tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start")
            .and_then(|runtime| runtime.block_on(run(&cli.command_line))),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("hearth: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// A secret that nobody else knows.
fn new_secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

/// Says on the console what people know the machine by.
fn introduce(claim: &Claim) {
    println!(
        "hearth: machine {}, fingerprint {}",
        claim.machine,
        fingerprint(&hex::encode(Sha256::digest(&claim.secret)))
    );
}

async fn run(command_line: &Path) -> Result<()> {
    let text = std::fs::read_to_string(command_line)
        .with_context(|| format!("cannot read `{}`", command_line.display()))?;
    let settings = Settings::parse(&text)?;
    let kindling = connect(&settings).await?;
    let host = Host::real();
    // An installation that was cut off has left the secret on its disk.
    let mut recalled = host.disks().iter().find_map(|found| disk::recall(&found.device));
    let claim = Claim {
        machine: settings.machine.clone(),
        secret: recalled.clone().unwrap_or_else(new_secret),
    };
    introduce(&claim);
    let mut installer = Installer {
        host: &host,
        kindling: &kindling,
        at: &settings.kindling,
        claim,
        memory: Path::new(MEMORY),
    };
    let mut said = String::new();
    loop {
        let (words, pause) = match next(&installer).await {
            Ok(Some(words)) => {
                // Nothing goes on, and whoever had the machine before may know that secret.
                if recalled.take().is_some() {
                    installer.claim.secret = new_secret();
                    introduce(&installer.claim);
                }
                (words, LOOK)
            }
            Ok(None) => return restart(),
            Err(error) => (format!("{error:#}; retrying"), RETRY),
        };
        if words != said {
            println!("hearth: {words}");
            said = words;
        }
        tokio::time::sleep(pause).await;
    }
}

/// Asks what to do, and does it. None: the machine is to start again.
async fn next(installer: &Installer<'_>) -> Result<Option<String>> {
    match register(installer).await? {
        Action::Wait => Ok(Some(format!(
            "waiting for `hearth metal approve {} --as NODE`",
            installer.claim.machine
        ))),
        Action::Leave => {
            println!("hearth: booting from the local disk");
            Ok(None)
        }
        Action::Erase(serials) => {
            installer.erase(&serials).await?;
            let lines: Vec<String> = serials
                .iter()
                .map(|serial| format!("disk {serial} is erased"))
                .collect();
            Ok(Some(lines.join("; ")))
        }
        Action::Install(Installation { order, layout }) => {
            installer.install(&order, &layout).await?;
            Ok(None)
        }
    }
}

async fn register(installer: &Installer<'_>) -> Result<Action> {
    let facts = installer.host.facts();
    let registration = Registration {
        claim: installer.claim.clone(),
        devices: installer.host.devices(&facts.disks),
        facts,
    };
    match installer.kindling.register(&registration).await {
        // An older server, or more devices than it stores. Neither prevents a plain installation.
        Err(error)
            if matches!(
                error.kind(),
                Some(ErrorKind::NotFound | ErrorKind::InvalidArgument)
            ) =>
        {
            let hello = Hello {
                machine: registration.claim.machine,
                secret: registration.claim.secret,
                facts: registration.facts,
            };
            Ok(installer.kindling.hello(&hello).await?.into())
        }
        action => Ok(action?),
    }
}

/// A client of Kindling that trusts the authority with the right hash, and nobody else.
async fn connect(settings: &Settings) -> Result<KindlingClient> {
    let url = format!("https://{}", settings.kindling);
    let mut said = false;
    let authority = loop {
        match kindling_client::authority(&url, &settings.authority).await {
            Ok(authority) => break authority,
            Err(error) if !said => println!("hearth: {:#}; retrying", anyhow::Error::from(error)),
            Err(_) => {}
        }
        said = true;
        tokio::time::sleep(LOOK).await;
    };
    let folder = Path::new(MEMORY);
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create `{MEMORY}`"))?;
    let ca = folder.join("ca.crt");
    write_private(&ca, authority.as_bytes())?;
    Ok(KindlingClient::new(&url, &ca, None)?)
}
