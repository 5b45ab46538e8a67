//! `hearth node device`: PCI and USB passthrough. A mapping offers interchangeable devices under one name.

use anyhow::Result;
use hearth_types::ErrorKind;
use plasmavmc_client::devices::{DeviceMapping, DeviceMappingConfig, NodeDevice};

use super::env::Env;
use crate::cli::device::{Device as Command, DeviceSettings};
use crate::failure::fail;
use crate::output::list_cell;
use crate::output::{Row, note};

impl Row for NodeDevice {
    const HEADER: &'static [&'static str] = &[
        "bus",
        "address",
        "id",
        "group",
        "driver",
        "description",
        "passthrough",
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.bus.clone(),
            self.address.clone(),
            self.id.clone(),
            self.iommu_group
                .map_or_else(|| "-".to_owned(), |group| group.to_string()),
            self.driver.clone(),
            self.description.clone(),
            self.unavailable
                .as_ref()
                .map_or_else(|| "yes".to_owned(), |reason| format!("no: {reason}")),
        ]
    }
}

impl Row for DeviceMapping {
    const HEADER: &'static [&'static str] = &["name", "free", "description", "projects"];

    fn cells(&self) -> Vec<String> {
        let projects = if self.config.all_projects {
            "all".to_owned()
        } else {
            list_cell(&self.config.projects, ", ", "projects")
        };
        vec![
            self.name.clone(),
            format!("{}/{}", self.free, self.total),
            self.description.clone(),
            projects,
        ]
    }
}

pub(super) async fn run(env: &Env, command: Command) -> Result<()> {
    let client = env.plasmavmc().await?;
    match command {
        Command::Scan { node } => env.out.list(&client.get_node_host(&node).await?.devices),
        Command::List => {
            let mappings = match client.list_device_mappings(env.global.project.as_ref()).await {
                // Without `--project`, the request is for all mappings. A user who may not see them all may
                // still see those of the current project.
                Err(error) if error.kind() == Some(ErrorKind::PermissionDenied) => {
                    client.list_device_mappings(Some(&env.project()?)).await?
                }
                result => result?,
            };
            env.out.list(&mappings.items)
        }
        Command::Show { name } => show(env, &client.get_device_mapping(&name).await?),
        Command::Create(settings) => {
            let mut config = DeviceMappingConfig::default();
            // The current project is the default, which the options may replace.
            config.projects.push(env.project()?.to_string());
            apply_settings(&settings, &mut config);
            let mapping = client.create_device_mapping(&settings.name, config).await?;
            show(env, &mapping)
        }
        Command::Update { settings, remove } => {
            let before = client.get_device_mapping(&settings.name).await?;
            let env = &env.comparing(async |env| show(env, &before)).await;
            let mut config = before.config;
            for removal in remove {
                // A device may have several addresses. Any subset of them selects the whole device.
                let index = config.devices.iter().position(|device| {
                    device.node == removal.node
                        && removal
                            .addresses
                            .iter()
                            .all(|address| device.addresses.contains(address))
                });
                let Some(index) = index else {
                    let message = format!(
                        "the mapping has no device {}={}",
                        removal.node,
                        removal.addresses.join(",")
                    );
                    return Err(fail(
                        ErrorKind::NotFound,
                        message,
                        "`hearth node device show` lists its devices",
                    ));
                };
                config.devices.remove(index);
            }
            apply_settings(&settings, &mut config);
            let mapping = client.update_device_mapping(&settings.name, &config).await?;
            show(env, &mapping)
        }
        Command::Delete { name } => {
            client.delete_device_mapping(&name).await?;
            note(format!("deleted the device mapping `{name}`"));
            Ok(())
        }
    }
}

fn apply_settings(settings: &DeviceSettings, config: &mut DeviceMappingConfig) {
    config.devices.extend_from_slice(&settings.add);
    let replaces_projects = settings.all_projects || !settings.allow_project.is_empty();
    if replaces_projects {
        config.all_projects = settings.all_projects;
        config.projects = settings.allow_project.clone();
    }
}

/// Shows the mapping's table columns, followed by one line for each device with its node and state.
fn show(env: &Env, mapping: &DeviceMapping) -> Result<()> {
    let mut fields: Vec<_> = DeviceMapping::HEADER
        .iter()
        .copied()
        .zip(mapping.cells())
        .collect();
    for (device, state) in mapping.config.devices.iter().zip(&mapping.states) {
        fields.push((&device.node, format!("{}: {state}", device.addresses.join(","))));
    }
    env.out.show(mapping, &fields)
}
