//! `hearth volume`: manages volumes, which are disks that outlive the VMs they are attached to.

mod contents;

use std::time::Duration;

use anyhow::Result;
use hearth_types::{ErrorKind, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::storage::{VolumeConfig, VolumeDetails};
use plasmavmc_client::types::{Volume, VolumeCreate};

use super::env::Env;
use super::image::suggest_import;
use super::{listing, op, trash};
use crate::cli::volume::{Volume as Command, VolumeCreate as CreateArgs};
use crate::cli::wait::Wait;
use crate::commands::integrity;
use crate::failure::fail;
use crate::output::format_labels;
use crate::output::time::date_and_age;
use crate::output::{Progress, Row, bytes, note, or_dash};

/// Maximum number of volumes in a listing.
const LIST_LIMIT: usize = 100_000;

impl Row for VolumeDetails {
    const HEADER: &'static [&'static str] = &[
        "name", "kind", "state", "size", "class", "node", "vm", "pool", "reason",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.to_string(),
            kind_label(self).to_owned(),
            self.state.as_str().to_owned(),
            bytes(self.size_bytes),
            self.class.clone(),
            or_dash(self.node.as_ref()),
            or_dash(self.vm.as_ref()),
            or_dash(self.pool.as_ref()),
            self.state_reason.clone().unwrap_or_default(),
        ]
    }
}

const fn kind_label(volume: &Volume) -> &'static str {
    if volume.snapshot { "snapshot" } else { "volume" }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    let project = env.project()?;
    match command {
        Command::List(projects) => {
            listing::print_in_projects(env, &client, projects, async |client, project| {
                client.all_volume_details(project, LIST_LIMIT).await
            })
            .await
        }
        Command::Show { name } => {
            let volume = client
                .get_volume_details(&project, &parse_volume_name(&name)?)
                .await?;
            show(env, &volume)
        }
        Command::Create(args) => create(env, &client, &project, args).await,
        Command::Update {
            name,
            new_name,
            deletion_protection,
            labels,
        } => {
            let mut update = plasmavmc_client::storage::VolumeUpdate::default();
            update.labels = labels.patch()?;
            update.name = new_name;
            update.deletion_protection = deletion_protection;
            let env = &env
                .comparing(async |env| {
                    show(
                        env,
                        &client
                            .get_volume_details(&project, &parse_volume_name(&name)?)
                            .await?,
                    )
                })
                .await;
            let volume = client
                .update_volume(&project, &parse_volume_name(&name)?, &update)
                .await?;
            show(env, &volume)
        }
        Command::Snapshot {
            name,
            snapshot,
            wait,
            labels,
        } => {
            let request = VolumeCreate {
                name: snapshot,
                source: Some(parse_volume_name(&name)?.to_string()),
                snapshot: true,
                ..VolumeCreate::default()
            };
            let mut request = VolumeConfig::from(request);
            request.labels = labels.parse()?;
            let volume = client.create_volume_from(&project, &request).await?;
            wait_and_show(env, &client, volume, &wait).await
        }
        Command::Attach { name, vm, wait } => {
            let volume = client
                .attach_volume(&project, &parse_volume_name(&name)?, &vm)
                .await?;
            wait_and_show(env, &client, volume, &wait).await
        }
        Command::Detach { name, wait } => {
            let volume = client.detach_volume(&project, &parse_volume_name(&name)?).await?;
            wait_and_show(env, &client, volume, &wait).await
        }
        Command::Resize { name, size, wait } => {
            let volume = client
                .resize_volume(&project, &parse_volume_name(&name)?, size)
                .await?;
            wait_and_show(env, &client, volume, &wait).await
        }
        Command::Move { name, to, node, wait } => {
            let volume = client
                .move_volume(&project, &parse_volume_name(&name)?, &to.into_request(node))
                .await?;
            wait_and_show(env, &client, volume, &wait).await
        }
        Command::Upload(args) => {
            let volume = contents::upload(&client, &project, &parse_volume_name(&args.name)?, &args).await?;
            show(env, &volume.into())
        }
        Command::Download(args) => {
            contents::download(env, &client, &project, &parse_volume_name(&args.name)?, &args).await
        }
        Command::Delete { name, purge, wait } => {
            let name = parse_volume_name(&name)?;
            let volume = if purge {
                client.purge_volume(&project, &name).await?
            } else {
                client.delete_volume(&project, &name).await?
            };
            if wait.wait {
                wait_for_operation(&client, &volume, &wait).await?;
                note(format!("deleted the volume `{}`", volume.name));
            } else {
                note(format!("deleting the volume `{}`", volume.name));
            }
            if !purge {
                note(trash::undo_advice(&volume.name));
            }
            Ok(())
        }
    }
}

async fn create(env: &Env, client: &PlasmaClient, project: &Name, args: CreateArgs) -> Result<()> {
    let request = VolumeCreate {
        name: args.name,
        // 0 selects the size of the image or source.
        size_bytes: args.size.unwrap_or(0),
        class: args.class.unwrap_or_default(),
        node: args.node,
        image: args.image,
        source: args.from,
        snapshot: false,
    };
    let mut request = VolumeConfig::from(request);
    request.labels = args.labels.parse()?;
    request.pool = args.pool;
    request.deletion_protection = args.deletion_protection == Some(true);
    let created = client.create_volume_from(project, &request).await;
    let volume = suggest_import(env, request.image.as_deref().unwrap_or_default(), created).await?;
    wait_and_show(env, client, volume, &args.wait).await
}

/// Parses the name or ID of an existing volume. An invalid name gets an error that explains it, which is more
/// helpful than "not found".
fn parse_volume_name(name: &str) -> Result<Name> {
    Name::or_id(name).map_err(|error| {
        fail(
            ErrorKind::InvalidArgument,
            format!("`{name}` is not a valid volume name: {error}"),
            "`hearth volume list` shows the names",
        )
    })
}

async fn wait_for_operation(client: &PlasmaClient, volume: &Volume, wait: &Wait) -> Result<()> {
    if let Some(operation) = &volume.operation {
        let limit = Duration::from_secs(wait.timeout);
        op::wait(client, &volume.project, operation, limit, &mut Progress::new()).await?;
    }
    Ok(())
}

/// Waits for the volume's operation if `--wait` is in effect, then prints the volume.
async fn wait_and_show(
    env: &Env,
    client: &PlasmaClient,
    volume: impl Into<VolumeDetails>,
    wait: &Wait,
) -> Result<()> {
    let volume = volume.into();
    if !wait.wait {
        return show(env, &volume);
    }
    wait_for_operation(client, &volume, wait).await?;
    let volume = client.get_volume_details(&volume.project, &volume.name).await?;
    show(env, &volume)
}

fn show(env: &Env, volume: &VolumeDetails) -> Result<()> {
    let fields = [
        ("name", volume.name.to_string()),
        ("id", volume.id.to_string()),
        ("project", volume.project.to_string()),
        ("kind", kind_label(volume).to_owned()),
        ("state", volume.state.as_str().to_owned()),
        ("reason", volume.state_reason.clone().unwrap_or_default()),
        ("size", bytes(volume.size_bytes)),
        ("class", volume.class.clone()),
        ("node", volume.node.clone().unwrap_or_default()),
        ("pool", volume.pool.clone().unwrap_or_default()),
        ("vm", volume.vm.clone().unwrap_or_default()),
        ("source", volume.source.clone().unwrap_or_default()),
        ("image", volume.image.clone().unwrap_or_default()),
        (
            "deletion protection",
            if volume.deletion_protection { "on" } else { "" }.to_owned(),
        ),
        ("integrity", integrity::describe(volume.integrity.as_ref())),
        ("guest serial", volume.serial.clone()),
        ("labels", format_labels(&volume.labels)),
        ("created", date_and_age(&volume.created_at)),
    ];
    env.out.show(volume, &fields)
}
