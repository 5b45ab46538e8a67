//! Creates the restored node: its keys, its spec, and its member of Chainfire (the cluster's Raft store).
//!
//! A spec is a node's configuration; its overrides are extra settings for single processes. A spec has an
//! address only in a cluster of several machines.
//!
//! In a drill (a rehearsal beside the live cluster), the node must not use the live cluster's addresses or
//! storage.

use std::fs::{self, File};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path};

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_node::plan::{RESTORING_FILE, STALE_LEASES_FILE};
use hearth_node::{NodeSpec, RoleSet, SpecFile, pki};
use hearth_service::format::parse_toml;
use hearth_service::incarnation::Incarnation;
use hearth_service::pki::write_private;
use hearth_types::ErrorKind;
use plasmavmc_client::backups::cluster::format::{
    CHAINFIRE_FILE, NODE_FILE_PREFIX, PUBLIC_CERTIFICATE_FILES,
};

use super::choices::RestoreChoices;
use super::source::{RestoreSource, repository_failure};
use super::{managed_spec, overrides};
use crate::cli::cluster::backup::{ClusterRestore as Options, SharedVolumes};
use crate::cluster::layout::Layout;
use crate::cluster::{guest_network, init, reset, supervisor};
use crate::failure::fail;

/// The directory in which the specs of all control-plane nodes are saved for the operator's reference.
const SPECS_DIRECTORY: &str = "restored-specs";

/// Returns the specs of the backup's control-plane nodes, in the order of `metadata.specs`.
fn parse_specs(source: &RestoreSource) -> Result<Vec<NodeSpec>> {
    let parse = |(node, text): (&String, &String)| {
        parse_toml(text).with_context(|| {
            format!("cannot read the spec of `{node}`; restore with the release that took the backup")
        })
    };
    source.metadata.specs.iter().map(parse).collect()
}

/// Returns the spec of the node that this machine replaces: the one given with `--node`, or by default the
/// cluster's first node.
fn choose_spec(specs: &[NodeSpec], options: &Options) -> Result<NodeSpec> {
    let candidates = specs
        .iter()
        .filter(|spec| options.node.as_ref().is_none_or(|node| spec.name == *node));
    // Prefer the cluster's first node, which is the only one that has not joined. `false` sorts first.
    let chosen = candidates.min_by_key(|spec| spec.joined);
    chosen.cloned().ok_or_else(|| {
        let names = Vec::from_iter(specs.iter().map(|spec| spec.name.as_str())).join(", ");
        fail(
            ErrorKind::NotFound,
            "the backup has no such control-plane node",
            format!("use --node with one of: {names}"),
        )
    })
}

/// Turns `spec` into the spec of a cluster's first node on this machine. Returns descriptions of the settings
/// that had to be dropped. With `single_node`, this node takes over the VMs and volumes of all nodes.
fn adapt_spec_to_this_machine(
    spec: &mut NodeSpec,
    options: &Options,
    single_node: bool,
) -> Result<Vec<String>> {
    let mut dropped = Vec::new();
    let old_address = spec.address;
    // A drill never keeps the old address, even if no new one was given.
    if options.drill || options.address.is_some() {
        spec.address = options.address;
    }
    if options.drill && spec.public != Default::default() {
        spec.public = Default::default();
        dropped.push("the public name: it leads to the original cluster".to_owned());
    }
    if let Some(address) = spec.address {
        init::check_own_address(address).context("pass this machine's address with --address")?;
        // A machine with an address runs one Chainfire member, on the standard ports.
        spec.local_members = 1;
        spec.base_port = None;
    }
    if let Err(error) = crate::cluster::public_address::check(spec) {
        spec.public.address = None;
        dropped.push(format!("the floating address: {error}"));
    }
    if single_node {
        spec.local_nodes = 1;
        if !spec.roles.contains(&RoleSet::Compute) {
            spec.roles.push(RoleSet::Compute);
        }
    }

    // This node founds the cluster, even if the node that it replaces had joined.
    spec.joined = false;
    spec.issuer = None;
    spec.peers = Vec::new();

    // Without a public name or URL, tokens name the node's address as their issuer.
    let is_issuer_the_address =
        spec.public.name.is_none() && spec.public.url.is_none() && spec.public.address.is_none();
    if !options.drill && spec.address != old_address && is_issuer_the_address {
        dropped.push(
            "the token issuer: it is this machine's address now; update OIDC clients and identity providers"
                .to_owned(),
        );
    }
    dropped.extend(adapt_overrides(spec, options));
    spec.validate()?;
    Ok(dropped)
}

/// Removes the configuration overrides that cannot apply on this machine, and returns their descriptions.
fn adapt_overrides(spec: &mut NodeSpec, options: &Options) -> Vec<String> {
    let mut dropped = Vec::new();
    for (process, mut settings) in std::mem::take(&mut spec.overrides) {
        // The files for network boot are not in the backup. The `netboot` settings also name an address of
        // the old machine, and Kindling (the provisioning service) does not start if that address is missing.
        if settings.remove("netboot").is_some() {
            dropped.push("network boot: publish it again with `hearth metal publish`".to_owned());
        }
        for key in overrides::remove(&mut settings, options.drill) {
            dropped.push(format!(
                "the setting {process}.{key}: it refers to the original cluster"
            ));
        }
        if settings.is_empty() {
            continue;
        }
        // A spec is invalid if it has overrides for a process that the node does not run. Put the overrides
        // back one process at a time, to find those processes.
        spec.overrides.insert(process.clone(), settings);
        if spec.validate().is_err() {
            spec.overrides.remove(&process);
            dropped.push(format!(
                "the settings of process {process}: this node has no such process"
            ));
        }
    }
    dropped
}

/// Returns whether shared volumes keep their current contents. If any may have survived, the user must choose.
fn keeps_shared_volumes(layout: &Layout, options: &Options, source: &RestoreSource) -> Result<bool> {
    // A drill restores shared volumes as local volumes.
    if options.drill {
        return Ok(false);
    }
    let has_files = has_visible_files(&layout.shared_dir());
    match options.shared_volumes {
        Some(choice) => Ok(choice == SharedVolumes::Keep),
        None if has_files || source.metadata.has_rbd_volumes => Err(fail(
            ErrorKind::FailedPrecondition,
            "the volumes in Ceph or in the shared directory may be newer than the backup",
            "pass `--shared-volumes keep` if that storage has survived, or `--shared-volumes restore` to overwrite them",
        )),
        None => Ok(false),
    }
}

/// Returns whether `directory` has an entry that is not hidden. An unreadable directory counts as empty.
fn has_visible_files(directory: &Path) -> bool {
    let Ok(entries) = fs::read_dir(directory) else {
        return false;
    };
    entries
        .flatten()
        .any(|entry| !entry.file_name().to_string_lossy().starts_with('.'))
}

/// Returns whether this node takes over the VMs and volumes of all the cluster's nodes.
fn restores_onto_single_node(original: &NodeSpec, options: &Options) -> bool {
    // A machine without an address can simulate several nodes. A machine with an address cannot.
    let merges_local_nodes = options.address.is_some() && original.local_nodes > 1;
    // Other machines cannot join a drill that has no address.
    let is_isolated_drill = options.drill && options.address.is_none();
    options.single_node || merges_local_nodes || is_isolated_drill
}

/// Creates the node's data directory from the backup. All checks run first, so that a failed check leaves the
/// directory unchanged.
pub(super) async fn create(
    data: &Path,
    options: &Options,
    source: &RestoreSource,
) -> Result<(Layout, RestoreChoices)> {
    let specs = parse_specs(source)?;
    let managed_spec = managed_spec::read(data)?;
    let backed_up_spec = match managed_spec::find_in_backup(managed_spec.as_ref(), &specs, options) {
        Some(spec) => spec,
        None => choose_spec(&specs, options)?,
    };
    let original_layout = Layout::new(data, backed_up_spec)?;
    let mut layout = original_layout.clone();

    // Decide what to restore, and check that this machine can run it.
    let single_node = restores_onto_single_node(&original_layout.spec, options);
    let mut not_restored = adapt_spec_to_this_machine(&mut layout.spec, options, single_node)?;
    if let Some(managed_spec) = managed_spec {
        managed_spec::check(&managed_spec, &layout.spec, options)?;
        layout.spec = managed_spec;
        not_restored = vec![format!(
            "the nodes' settings: the linked specs apply; those of the backup are in {SPECS_DIRECTORY}/"
        )];
    } else {
        not_restored.extend(describe_overrides_of_other_nodes(&layout, &specs));
    }
    not_restored.push("stored metrics and logs: backups do not include them".to_owned());
    let restore_id: u64 = rand::random();
    let choices = RestoreChoices {
        id: format!("{restore_id:016x}"),
        drill: options.drill,
        backup: source.manifest.id.clone(),
        single_node,
        keep_shared_volumes: keeps_shared_volumes(&layout, options, source)?,
        revoke_credentials: options.revoke_credentials,
        not_restored,
    };
    supervisor::check_ports_are_free(&layout)?;
    if !options.drill {
        guest_network::check(&layout.spec)?;
    }

    prepare_data_directory(&layout, &original_layout, &choices)?;
    extract_node_files(&mut layout, source).await?;
    // An incarnation is an id in a cluster's certificates. It tells the restored cluster from the original.
    pki::record_incarnation(&layout, &Incarnation::new(restore_id, options.drill))?;
    download_chainfire(&layout, source).await?;
    let is_multi_machine = layout.spec.address.is_some();
    if is_multi_machine {
        pki::issue_operator_certificate(&layout, &new_machine_name(layout.spec.name.as_str()))?;
    }
    layout.save_spec()?;
    init::complete_setup(&layout)?;
    Ok((layout, choices))
}

/// Creates the directories, and the marker files which say that a restore is in progress.
fn prepare_data_directory(layout: &Layout, original_layout: &Layout, choices: &RestoreChoices) -> Result<()> {
    if layout.data.join(RESTORING_FILE).exists() {
        // An interrupted attempt may have left files from a different backup.
        let _ = fs::remove_dir_all(layout.data.join("pki"));
        let _ = reset::remove_conf(&layout.data);
    }

    // `create_directories` enables the directory for shared volumes only in a single-machine cluster. It gets
    // the original layout, so that such a cluster keeps its shared volumes even if it now has an address.
    init::create_directories(original_layout)?;
    write_private(&layout.data.join(RESTORING_FILE), &serde_json::to_vec(choices)?)?;
    // The restored store will still hold the original cluster's leases. Until they are revoked, this marker
    // keeps every process but Chainfire from starting.
    write_private(&layout.data.join(STALE_LEASES_FILE), &[])?;
    Ok(())
}

/// Returns the name for this machine's certificates. The lost machine's name is revoked, so the new name has
/// a random suffix. `node_name` is cut to 54 characters, so that the result fits in a DNS label (63).
fn new_machine_name(node_name: &str) -> String {
    format!("{node_name:.54}-{:08x}", rand::random::<u32>())
}

/// Tells the operator, for each other node that had overrides, where to find them.
fn describe_overrides_of_other_nodes(layout: &Layout, specs: &[NodeSpec]) -> Vec<String> {
    let mut descriptions = Vec::new();
    for other in specs
        .iter()
        .filter(|other| other.name != layout.spec.name && !other.overrides.is_empty())
    {
        let file = layout
            .data
            .join(SPECS_DIRECTORY)
            .join(format!("{}.toml", other.name));
        descriptions.push(format!(
            "the overrides of node {}: copy them from {} once it has joined",
            other.name,
            file.display()
        ));
    }
    descriptions
}

/// Extracts the node's keys and certificates from the backup, and saves the specs of all nodes.
async fn extract_node_files(layout: &mut Layout, source: &RestoreSource) -> Result<()> {
    for file in &source.manifest.files {
        let Some(path) = file.name.strip_prefix(NODE_FILE_PREFIX).map(Path::new) else {
            continue;
        };
        // Refuse `..` and absolute paths, which would lead out of the data directory.
        anyhow::ensure!(
            path.components().all(|part| matches!(part, Component::Normal(_))),
            "the backup has an invalid file name"
        );
        let mut contents = Vec::new();
        source
            .extract(&file.name, &mut contents)
            .await
            .map_err(repository_failure)?;
        write_private(&layout.data.join(path), &contents)?;
    }

    fs::set_permissions(layout.pki("ca.crt"), fs::Permissions::from_mode(0o644))
        .context("the backup has no CA certificate")?;
    if !SpecFile::is_managed(&layout.data) {
        use_restored_public_certificate(layout);
    }
    save_specs_for_reference(layout, source)
}

fn save_specs_for_reference(layout: &Layout, source: &RestoreSource) -> Result<()> {
    let directory = layout.data.join(SPECS_DIRECTORY);
    durable::create_dir_all(&directory, durable::DEFAULT_DIR_MODE)
        .with_context(|| format!("cannot create `{}`", directory.display()))?;
    for (spec, text) in parse_specs(source)?.iter().zip(source.metadata.specs.values()) {
        write_private(&directory.join(format!("{}.toml", spec.name)), text.as_bytes())?;
    }
    Ok(())
}

/// Points the spec at the public certificate and key from the backup, or at none if either is missing.
fn use_restored_public_certificate(layout: &mut Layout) {
    let [certificate, key] = PUBLIC_CERTIFICATE_FILES.map(|file| layout.data.join(file));
    let has_public_certificate =
        layout.spec.public.certificate.is_some() && certificate.exists() && key.exists();
    if has_public_certificate {
        layout.spec.public.certificate = Some(certificate);
        layout.spec.public.key = Some(key);
    } else {
        layout.spec.public.certificate = None;
        layout.spec.public.key = None;
    }
}

fn chainfire_file(layout: &Layout) -> std::path::PathBuf {
    layout.data.join("run/chainfire.backup")
}

async fn download_chainfire(layout: &Layout, source: &RestoreSource) -> Result<()> {
    let path = chainfire_file(layout);
    let write_error = || format!("cannot write `{}`", path.display());
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&path)
        .with_context(write_error)?;
    source
        .extract(CHAINFIRE_FILE, &mut file)
        .await
        .map_err(repository_failure)?;
    durable::sync_new_file(&file, &path).with_context(write_error)
}

/// Restores the Chainfire members' data directories. Members that an earlier attempt with the same
/// `restore_id` has restored are left unchanged.
pub(super) async fn restore_chainfire(
    layout: &Layout,
    source: &RestoreSource,
    restore_id: &str,
) -> Result<()> {
    let file = chainfire_file(layout);
    if !file.exists() {
        download_chainfire(layout, source).await?;
    }
    let mut command = tokio::process::Command::new(supervisor::hearthd_path()?);
    command
        .args(["chainfire-tool", "restore", "--token", restore_id])
        .arg(&file);
    for member in layout.processes_of("chainfire") {
        command.arg("--config").arg(layout.conf(&member.name));
    }

    let output = command
        .kill_on_drop(true)
        .output()
        .await
        .context("cannot run `hearthd`");
    // Delete the downloaded backup even if the tool could not be started.
    let _ = fs::remove_file(&file);
    let output = output?;
    if output.status.success() {
        return Ok(());
    }

    // The tool reports an error as JSON on standard output. If there is none, use its standard error.
    let reply: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = reply["error"].as_str().unwrap_or(&stderr);
    Err(fail(
        ErrorKind::FailedPrecondition,
        format!("cannot restore Chainfire: {}", reason.trim()),
        "",
    ))
}
