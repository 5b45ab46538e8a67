//! `hearth metal os`: shows the images of bare-metal nodes, and starts and follows the rollouts that change them.
//!
//! A node has two image slots. An update is staged in the spare slot, and then booted on trial. An image's ID
//! has the type of a release.

use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result};
use hearth_types::{ErrorKind, Name};
use kindling_client::os::OsStatus;
use kindling_client::rollout::{RolloutKind, RolloutRequest};
use serde::Serialize;

use super::os_image::{self, Image};
use crate::cli::metal::os::{Os, Rollout};
use crate::commands::cluster::rollout::{Server, follow};
use crate::commands::cluster::upgrade::machine::Machine;
use crate::commands::env::Env;
use crate::failure::fail;
use crate::output::{Row, note};

const SECONDS_PER_DAY: u64 = 86_400;

#[derive(Serialize)]
struct NodeOsRow {
    node: Name,
    os: Option<OsStatus>,
    /// Why the node's OS status could not be read.
    error: Option<String>,
}

impl Row for NodeOsRow {
    const HEADER: &'static [&'static str] = &["node", "image", "age", "kernel", "spare", "state", "error"];

    fn cells(&self) -> Vec<String> {
        let Some(os) = &self.os else {
            // Only the first and the last column are known.
            let mut cells = vec![self.node.to_string()];
            cells.resize(Self::HEADER.len() - 1, String::new());
            cells.push(self.error.clone().unwrap_or_default());
            return cells;
        };
        let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let age = match os.built_at_s {
            Some(built_at_s) => format!("{}d", now_s.saturating_sub(built_at_s) / SECONDS_PER_DAY),
            None => String::new(),
        };
        vec![
            self.node.to_string(),
            os.running.as_deref().unwrap_or("not bare metal").to_owned(),
            age,
            os.kernel.clone(),
            os.spare.as_ref().map(ToString::to_string).unwrap_or_default(),
            format!("{:?}", os.activity).to_lowercase(),
            os.failure.clone().unwrap_or_default(),
        ]
    }
}

pub(super) async fn run(env: &Env, data_dir: &Path, command: Os) -> Result<()> {
    match command {
        Os::Sign { directory, key } => os_image::sign(&directory, &key),
        Os::List => {
            let mut rows = Vec::new();
            for machine in Machine::list_in_upgrade_order(env).await? {
                let os = os_status(env, &machine).await;
                let error = os.as_ref().err().map(|error| error.root_cause().to_string());
                rows.push(NodeOsRow {
                    node: machine.node,
                    os: os.ok(),
                    error,
                });
            }
            env.out.list(&rows)
        }
        Os::Show { node } => {
            let machines = Machine::list_in_upgrade_order(env).await?;
            let os = os_status(env, find_machine(&machines, &node)?).await?;
            let row = NodeOsRow {
                node,
                os: Some(os.clone()),
                error: None,
            };
            let mut fields: Vec<_> = NodeOsRow::HEADER.iter().copied().zip(row.cells()).collect();
            fields.extend(
                os.packages
                    .iter()
                    .map(|(name, version)| ("package", format!("{name} {version}"))),
            );
            env.out.show(&os, &fields)
        }
        Os::Update {
            directory,
            replace_key,
            rollout,
        } => {
            let mut image = Image::open(directory.unwrap_or_else(|| data_dir.join("metal")))?;
            image.signed.replace_key = replace_key;
            let mut request = rollout_request(RolloutKind::OsUpdate, rollout);
            request.image = Some(image.signed.clone());
            run_rollout(env, &request, Some(&image)).await
        }
        Os::Rollback { to, rollout } => {
            let mut request = rollout_request(RolloutKind::OsRollback, rollout);
            request.target = to;
            let image_to_upload = None;
            run_rollout(env, &request, image_to_upload).await
        }
    }
}

fn find_machine<'a>(machines: &'a [Machine], node: &Name) -> Result<&'a Machine> {
    let matching = machines.iter().find(|machine| machine.node == *node);
    matching.ok_or_else(|| {
        fail(
            ErrorKind::NotFound,
            format!("no node `{node}`"),
            "`hearth metal os list` lists them",
        )
    })
}

async fn os_status(env: &Env, machine: &Machine) -> Result<OsStatus> {
    let status = machine.kindling(env).await?.os().await;
    status.with_context(|| {
        format!(
            "cannot get the OS status of {}; an older node needs `hearth cluster upgrade` first",
            machine.node
        )
    })
}

fn rollout_request(kind: RolloutKind, options: Rollout) -> RolloutRequest {
    let mut request = RolloutRequest::default();
    request.kind = kind;
    request.nodes = options.node;
    request.restart_vms = options.restart_vms;
    request.health_timeout_s = Some(options.health_timeout);
    request
}

/// Uploads `image` to one server, starts the rollout there, and follows it.
async fn run_rollout(env: &Env, request: &RolloutRequest, image: Option<&Image>) -> Result<()> {
    let machines = Machine::list_in_upgrade_order(env).await?;
    // Reject unknown node names before the upload.
    for node in &request.nodes {
        find_machine(&machines, node)?;
    }
    let server = Server::require(env, &machines).await?;
    if let Some(image) = image {
        let running = server.running();
        let has_driver =
            running.is_some_and(|rollout| rollout.driver.is_some() && rollout.target == *image.id());
        for file in image.files.iter().filter(|_| !has_driver) {
            let contents = std::fs::read(image.directory.join(file.name))?;
            server.machine.upload(env, &file.release, contents).await?;
        }
    }
    let started = server.start(env, request).await?;
    let nodes: Vec<_> = started
        .machines
        .iter()
        .map(|machine| machine.node.clone())
        .collect();
    follow(env, &machines, started).await?;

    for node in nodes {
        let host = env.context.plasmavmc().await?.get_node(&node.parse()?).await;
        if host.is_ok_and(|host| !host.schedulable) {
            note(format!(
                "{node} was already cordoned and stays so; `hearth node maintenance disable {node}` ends that"
            ));
        }
    }
    Ok(())
}
