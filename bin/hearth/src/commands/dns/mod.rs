//! `hearth dns`: dispatches the FlashDNS commands.

mod history;
mod import;
mod key;
mod key_files;
mod record;
mod signing;
mod timestamp;
mod zone;

use anyhow::Result;
use flashdns_client::dnssec::{Denial, DenialMode, ImportKeys};
use flashdns_client::types::KeyRole;

use self::signing::{show_denial, show_ds};
use super::env::Env;
use crate::cli::dns::zone::DnsZone;
use crate::cli::dns::{DenialChoice, Dns as Command, RollRole};
use crate::output::note;

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.context.flashdns().await?;
    match command {
        Command::Zones => zone::run(env, &client, DnsZone::List).await,
        Command::Zone(command) => zone::run(env, &client, *command).await,
        Command::Record(command) => record::run(env, &client, command).await,
        Command::Key(command) => key::run(env, &client, command).await,
        Command::Export(args) => import::export(env, args).await,
        Command::Import(args) => import::import(env, args, import::MissingZone::Fail).await,
        Command::ImportServer(args) => import::server::run(env, &args).await,
        Command::History { zone, limit, before } => {
            let history = client.history(&zone, limit, before.as_deref()).await?;
            env.out.list(&history.changes)
        }
        Command::Undo { zone, id } => {
            let undo_result = client.undo(&zone, &id).await?;
            env.out.show(&undo_result, &[("change", undo_result.id.clone())])
        }
        Command::Denial {
            zone,
            mode,
            iterations,
            salt,
            chain,
        } => {
            // Without a mode, the command only shows how the zone proves that a name does not exist.
            let status = match mode {
                None => client.dnssec_status(&zone).await?,
                Some(mode) => {
                    let mut denial = Denial::new(match mode {
                        DenialChoice::Compact => DenialMode::Compact,
                        DenialChoice::Nsec => DenialMode::Nsec,
                        DenialChoice::Nsec3 => DenialMode::Nsec3,
                    });
                    denial.iterations = iterations.unwrap_or(0);
                    denial.salt = salt.unwrap_or_default();
                    denial.chain = chain;
                    client.set_denial(&zone, &denial).await?
                }
            };
            show_denial(env, &status.denial)
        }
        Command::Sign {
            zone,
            key_file,
            ksk,
            zsk,
        } => {
            let unspecified_role = None;
            let mut keys = key_files::read(&key_file, unspecified_role)?;
            keys.extend(key_files::read(&ksk, Some(KeyRole::Ksk))?);
            keys.extend(key_files::read(&zsk, Some(KeyRole::Zsk))?);
            if !keys.is_empty() {
                let status = client.import_keys(&zone, &ImportKeys::new(keys)).await?;
                note(format!(
                    "`{zone}` is signed with the imported keys; compare `hearth dns dnssec show-ds {zone}` with the parent zone"
                ));
                return env.out.list(&status.keys);
            }

            // No key files were given, so the server generates the keys.
            let signed_zone = client.sign_zone(&zone).await?;
            note(format!(
                "signed `{zone}`; once its KSK is ready, `hearth dns dnssec show-ds {zone}` prints the DS record for the parent zone"
            ));
            env.out.list(&signed_zone.keys)
        }
        Command::Algorithm { zone, algorithm } => signing::algorithm(env, &client, &zone, algorithm).await,
        Command::ExportKeys { zone, directory } => {
            signing::export_keys(env, &client, &zone, &directory).await
        }
        Command::Keys { zone } => env.out.list(&client.signed_zone(&zone).await?.keys),
        Command::Ds { zone, seen, gone } => {
            // `--seen TAG` and `--gone` report the DS record in the parent zone. With `--gone`, `seen` is
            // `None`, which tells the server that there is no DS.
            let reports_parent_ds = seen.is_some() || gone;
            let signed_zone = if reports_parent_ds {
                client.ds_seen(&zone, seen).await?
            } else {
                client.signed_zone(&zone).await?
            };
            show_ds(&signed_zone)
        }
        Command::Roll { zone, key } => {
            let role = match key {
                RollRole::Ksk => KeyRole::Ksk,
                RollRole::Zsk => KeyRole::Zsk,
            };
            env.out.list(&client.roll_key(&zone, role).await?.keys)
        }
        Command::Unsign { zone, force } => {
            client.unsign_zone(&zone, force).await?;
            note(if force {
                format!("disabled DNSSEC for `{zone}`")
            } else {
                format!(
                    "remove the DS record of `{zone}` from the parent zone, then run `hearth dns dnssec show-ds {zone} --gone`"
                )
            });
            Ok(())
        }
    }
}
