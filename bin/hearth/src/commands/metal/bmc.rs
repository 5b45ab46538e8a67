//! Commands that manage the BMCs of bare-metal machines, and control power and the boot device through them.
//! The CLI never contacts a BMC itself. It asks Kindling, the provisioning service, to do so.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_types::ErrorKind;
use kindling_client::bmc::{
    Bmc, BmcAuth, BmcCreate, BmcUpdate, MachineBootDevice, MachinePower, MachinePowerAction,
    MachinePowerState, Password,
};
use kindling_client::metal::Mac;

use crate::cli::metal::bmc::{self as cli, AuthMethod, BmcCommand, BootDevice, Power, PowerArgs};
use crate::commands::env::Env;
use crate::commands::input::prompt;
use crate::commands::input::text_file::{self, secret_from_stdin};
use crate::commands::listing;
use crate::failure::fail;
use crate::output::{Progress, Row, note};

const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
/// The interval is long because every poll logs in to the BMC.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// This is more than the server accepts. A file that is slightly too large is therefore refused by the
/// server, whose error states the real limit.
const MAX_CA_FILE_BYTES: u64 = 24 << 10;

impl Row for Bmc {
    const HEADER: &'static [&'static str] = &["machine", "address", "username", "system", "model", "serial"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.machine.to_string(),
            self.address.clone(),
            self.username.clone(),
            self.system.clone(),
            self.model.clone(),
            self.serial.clone(),
        ]
    }
}

pub(super) async fn run(env: &Env, command: BmcCommand) -> Result<()> {
    match command {
        BmcCommand::Bmc(command) => manage(env, command).await,
        BmcCommand::Boot { machine, device } => set_boot(env, &machine, device).await,
        BmcCommand::Power(Power::Status { machine }) => {
            let power = env.context.kindling().await?.power(&machine).await?;
            show_power(env, &power)
        }
        BmcCommand::Power(Power::On(args)) => set_power(env, &args, MachinePowerAction::On).await,
        BmcCommand::Power(Power::Off { args, graceful }) => {
            let action = if graceful {
                MachinePowerAction::Shutdown
            } else {
                MachinePowerAction::Off
            };
            set_power(env, &args, action).await
        }
        BmcCommand::Power(Power::Cycle(args)) => set_power(env, &args, MachinePowerAction::Cycle).await,
    }
}

async fn manage(env: &Env, command: cli::Bmc) -> Result<()> {
    let kindling = env.context.kindling().await?;
    match command {
        cli::Bmc::Add {
            machine,
            address,
            username,
            options,
        } => {
            let request = BmcCreate {
                machine,
                address,
                username,
                ca_pem: options.ca_file.as_deref().map(read_ca).transpose()?,
                password: read_password(options.password_stdin)?,
                fingerprint: options.fingerprint,
                system: options.system,
                auth: options.auth.map(to_bmc_auth).unwrap_or_default(),
            };
            show(env, &kindling.create_bmc(&request).await?)
        }
        cli::Bmc::Update {
            machine,
            address,
            username,
            options,
        } => {
            // The server requires the password again when the address or the trusted certificate changes.
            let needs_password =
                address.is_some() || options.ca_file.is_some() || options.fingerprint.is_some();
            let ca_pem = options.ca_file.as_deref().map(read_ca).transpose()?;
            let password = if options.password_stdin || (needs_password && prompt::has_terminal()) {
                Some(read_password(options.password_stdin)?)
            } else {
                None
            };
            let update = BmcUpdate {
                address,
                username,
                ca_pem,
                password,
                fingerprint: options.fingerprint,
                system: options.system,
                auth: options.auth.map(to_bmc_auth),
            };
            let env = &env
                .comparing(async |env| show(env, &kindling.bmc(&machine).await?))
                .await;
            show(env, &kindling.update_bmc(&machine, &update).await?)
        }
        cli::Bmc::List => listing::print(env, &kindling, async |kindling| kindling.bmcs().await).await,
        cli::Bmc::Show { machine } => show(env, &kindling.bmc(&machine).await?),
        cli::Bmc::Delete { machine } => Ok(kindling.delete_bmc(&machine).await?),
    }
}

const fn to_bmc_auth(method: AuthMethod) -> BmcAuth {
    match method {
        AuthMethod::Auto => BmcAuth::Auto,
        AuthMethod::Session => BmcAuth::Session,
        AuthMethod::Basic => BmcAuth::Basic,
    }
}

/// Prompts for the password if standard input is a terminal, even with `from_stdin`, to avoid an echo.
fn read_password(from_stdin: bool) -> Result<Password> {
    if prompt::has_terminal() {
        return prompt::password("BMC password").map(Password);
    }
    if !from_stdin {
        return Err(fail(
            ErrorKind::InvalidArgument,
            "there is no terminal to ask for the BMC's password",
            "add --password-stdin",
        ));
    }
    secret_from_stdin().map(Password)
}

fn read_ca(path: &Path) -> Result<String> {
    text_file::read_lossy("CA file", path, MAX_CA_FILE_BYTES)
}

async fn set_power(env: &Env, args: &PowerArgs, action: MachinePowerAction) -> Result<()> {
    let result = env
        .context
        .kindling()
        .await?
        .set_power(&args.machine, action)
        .await?;
    if !args.wait {
        // Kindling sends no Redfish reset if the machine is already in the requested state.
        let sent = match result.reset_types.as_slice() {
            [] => "nothing".to_owned(),
            types => types.join(", "),
        };
        let fields = [
            ("previous state", result.previous_state.to_string()),
            ("sent", sent),
        ];
        return env.out.show(&result, &fields);
    }
    let desired_state = match action {
        MachinePowerAction::On | MachinePowerAction::Cycle => MachinePowerState::On,
        MachinePowerAction::Off | MachinePowerAction::Shutdown => MachinePowerState::Off,
    };
    let power = wait_for_power_state(env, &args.machine, desired_state).await?;
    show_power(env, &power)
}

async fn wait_for_power_state(
    env: &Env,
    machine: &Mac,
    desired_state: MachinePowerState,
) -> Result<MachinePower> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut progress = Progress::new();
    loop {
        // Create a new client for each poll, because the access token may expire during the wait.
        let power = env.context.kindling().await?.power(machine).await;
        let power = power.context("the BMC accepted the action, but its result cannot be read")?;
        if power.state == desired_state {
            return Ok(power);
        }
        if Instant::now() >= deadline {
            return Err(fail(
                ErrorKind::DeadlineExceeded,
                format!("the power state of `{machine}` is still `{}`", power.state),
                "check the machine's console and the BMC's log",
            ));
        }
        progress.show(format!("waiting until {machine} is {desired_state}"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn set_boot(env: &Env, machine: &Mac, device: BootDevice) -> Result<()> {
    let device = match device {
        BootDevice::Pxe => MachineBootDevice::Pxe,
        BootDevice::Disk => MachineBootDevice::Disk,
        BootDevice::None => MachineBootDevice::None,
    };
    let power = env
        .context
        .kindling()
        .await?
        .set_boot_device(machine, device)
        .await?;
    if power.boot_override.as_ref().is_some_and(|boot| boot.continuous) {
        note("warning: this BMC applies the override to every boot, not only to the next one");
    }
    show_power(env, &power)
}

fn show_power(env: &Env, power: &MachinePower) -> Result<()> {
    let boot = match &power.boot_override {
        None => "none".to_owned(),
        Some(boot) if boot.continuous => format!("{}, every boot", boot.target),
        Some(boot) => format!("{}, once", boot.target),
    };
    env.out.show(
        power,
        &[("power", power.state.to_string()), ("boot override", boot)],
    )
}

fn show(env: &Env, bmc: &Bmc) -> Result<()> {
    let trust = match &bmc.fingerprint {
        Some(fingerprint) => format!("pinned, SHA-256 {fingerprint}"),
        None => "verified by CA".to_owned(),
    };
    let auth = match bmc.auth {
        BmcAuth::Auto => "auto",
        BmcAuth::Session => "session",
        BmcAuth::Basic => "basic",
    };
    let mut fields: Vec<_> = Bmc::HEADER.iter().copied().zip(bmc.cells()).collect();
    fields.extend([("auth", auth.to_owned()), ("certificate", trust)]);
    env.out.show(bmc, &fields)
}
