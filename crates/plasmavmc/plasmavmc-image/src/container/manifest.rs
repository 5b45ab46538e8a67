//! Finds the configuration and the layers in an OCI image layout, or in the older archive of `docker save`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::config::ContainerConfig;
use super::digest::{check_digest, damaged, digest_of};
use crate::ImportError;
use crate::archive::Member;
use crate::bytes::printable;

const OCI_INDEX: &str = "index.json";
const DOCKER_MANIFEST: &str = "manifest.json";
/// The limit that registries have for a manifest.
const MAX_JSON_BYTES: u64 = 4 << 20;
const MAX_INDEX_DEPTH: usize = 4;
const MAX_LAYERS: usize = 256;
const ONE_IMAGE_HINT: &str =
    "save one image for linux/amd64, for example with `skopeo copy` or `docker save`";

pub(super) struct Image {
    pub(super) config: ContainerConfig,
    pub(super) layers: Vec<Layer>,
}

pub(super) struct Layer {
    pub(super) path: PathBuf,
    /// The digest of the layer once it is decompressed.
    pub(super) diff_id: String,
}

/// An index or a manifest.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Document {
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    platform: Option<Platform>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
}

impl Platform {
    fn is_supported(&self) -> bool {
        self.os == "linux" && self.architecture == "amd64"
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    layers: Option<Vec<String>>,
    repo_tags: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct ImageConfig {
    #[serde(flatten)]
    platform: Platform,
    config: Option<RunConfig>,
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

/// Docker writes `null` for an unset list.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RunConfig {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    user: Option<String>,
    working_dir: Option<String>,
    stop_signal: Option<String>,
}

pub(crate) fn is_image(members: &[Member]) -> bool {
    if Member::find(members, "oci-layout").is_some() {
        return true;
    }
    // Other archives have a file of this name too.
    let manifest = Member::find(members, DOCKER_MANIFEST);
    manifest.is_some_and(|member| parse::<Vec<DockerManifest>>(&member.path, DOCKER_MANIFEST).is_ok())
}

pub(super) fn read(members: &[Member]) -> Result<Image, ImportError> {
    if Member::find(members, "oci-layout").is_some() {
        read_oci(members)
    } else {
        read_docker(members)
    }
}

fn find<'a>(members: &'a [Member], name: &str) -> Result<&'a Path, ImportError> {
    let member = Member::find(members, name).ok_or_else(|| damaged(format!("`{name}` is missing")))?;
    Ok(&member.path)
}

fn parse<T: DeserializeOwned>(path: &Path, name: &str) -> Result<T, ImportError> {
    if path.metadata()?.len() > MAX_JSON_BYTES {
        return Err(damaged(format!(
            "{name} is larger than {} MiB",
            MAX_JSON_BYTES >> 20
        )));
    }
    serde_json::from_slice(&std::fs::read(path)?)
        .map_err(|error| damaged(format!("{name} is invalid: {error}")))
}

fn blob<'a>(members: &'a [Member], descriptor: &Descriptor) -> Result<&'a Path, ImportError> {
    let path = find(
        members,
        &format!("blobs/{}", descriptor.digest.replacen(':', "/", 1)),
    )?;
    check_digest(path, &descriptor.digest, "a blob")?;
    Ok(path)
}

fn read_oci(members: &[Member]) -> Result<Image, ImportError> {
    let mut document: Document = parse(find(members, OCI_INDEX)?, OCI_INDEX)?;
    let mut reference = String::new();
    for _ in 0..MAX_INDEX_DEPTH {
        let Some(manifests) = document.manifests else {
            break;
        };
        let chosen = choose(manifests)?;
        let annotation = |name: &str| chosen.annotations.as_ref()?.get(name).cloned();
        reference = annotation("io.containerd.image.name").unwrap_or(reference);
        document = parse(blob(members, &chosen)?, "the manifest")?;
    }
    let config = document
        .config
        .ok_or_else(|| damaged("its index leads to no manifest"))?;
    let (config, diff_ids) = read_config(blob(members, &config)?, reference)?;
    let descriptors = document.layers.unwrap_or_default();
    check_layer_count(descriptors.len(), diff_ids.len())?;
    let mut layers = Vec::new();
    for (descriptor, diff_id) in descriptors.iter().zip(diff_ids) {
        let path = blob(members, descriptor)?.to_owned();
        layers.push(Layer { path, diff_id });
    }
    Ok(Image { config, layers })
}

/// Selects the entry of an index that a guest can run.
fn choose(mut manifests: Vec<Descriptor>) -> Result<Descriptor, ImportError> {
    manifests.retain(|manifest| manifest.platform.as_ref().is_none_or(Platform::is_supported));
    // One image may be listed under several tags.
    manifests.sort_by(|left, right| left.digest.cmp(&right.digest));
    manifests.dedup_by(|left, right| left.digest == right.digest);
    only(manifests)
}

fn only<T>(images: Vec<T>) -> Result<T, ImportError> {
    let message = format!("the archive holds {} images for linux/amd64", images.len());
    let [image] = images
        .try_into()
        .map_err(|_| ImportError::unusable(message, ONE_IMAGE_HINT))?;
    Ok(image)
}

fn read_docker(members: &[Member]) -> Result<Image, ImportError> {
    let manifest: DockerManifest = only(parse(find(members, DOCKER_MANIFEST)?, DOCKER_MANIFEST)?)?;
    let config_path = find(members, &manifest.config)?;
    // The configuration is named after its digest, as `HEX.json` or `sha256:HEX`.
    let name = manifest.config.trim_end_matches(".json");
    let hex = name.rsplit(['/', ':']).next().unwrap_or(name);
    if hex.len() == 64 {
        check_digest(config_path, &format!("sha256:{hex}"), "the configuration")?;
    }
    let reference = manifest.repo_tags.into_iter().flatten().next();
    let (config, diff_ids) = read_config(config_path, reference.unwrap_or_default())?;
    let names = manifest.layers.unwrap_or_default();
    check_layer_count(names.len(), diff_ids.len())?;
    let mut layers = Vec::new();
    for (name, diff_id) in names.iter().zip(diff_ids) {
        // A repeated layer is a symbolic link, which was not extracted.
        let has_contents = |member: &&Member| digest_of(&member.path).is_ok_and(|digest| digest == diff_id);
        let member = Member::find(members, name).or_else(|| members.iter().find(has_contents));
        let path = member
            .ok_or_else(|| damaged(format!("`{name}` is missing")))?
            .path
            .clone();
        layers.push(Layer { path, diff_id });
    }
    Ok(Image { config, layers })
}

fn check_layer_count(in_manifest: usize, in_config: usize) -> Result<(), ImportError> {
    if in_manifest != in_config {
        return Err(damaged(format!(
            "its manifest has {in_manifest} layers, and its configuration {in_config}"
        )));
    }
    if in_manifest > MAX_LAYERS {
        let message = format!("the image has {in_manifest} layers, and the limit is {MAX_LAYERS}");
        return Err(ImportError::unusable(message, "build it with fewer layers"));
    }
    Ok(())
}

/// Returns the configuration, and the digests of the layers.
fn read_config(path: &Path, reference: String) -> Result<(ContainerConfig, Vec<String>), ImportError> {
    let image: ImageConfig = parse(path, "the configuration")?;
    if !image.platform.is_supported() {
        let Platform { os, architecture } = &image.platform;
        let message = printable(&format!(
            "the image is for {os}/{architecture}, not for linux/amd64"
        ));
        return Err(ImportError::unusable(message, ONE_IMAGE_HINT));
    }
    let run = image.config.unwrap_or_default();
    let config = ContainerConfig {
        entrypoint: run.entrypoint.unwrap_or_default(),
        command: run.cmd.unwrap_or_default(),
        env: run.env.unwrap_or_default(),
        user: run.user.unwrap_or_default(),
        working_dir: run.working_dir.unwrap_or_default(),
        stop_signal: run.stop_signal.unwrap_or_default(),
        reference: printable(&reference),
    };
    Ok((config, image.rootfs.diff_ids.unwrap_or_default()))
}
