//! The kernel, the container and the time to live of a new VM.

use std::collections::BTreeSet;

use feature_tables::tables::plasmavmc::MICROVMS;
use hearth_service::error::ApiError;
use plasmavmc_client::container::{Container, ContainerImage, DEFAULT_KERNEL, Mount};
use plasmavmc_client::hardware::ImageDefaults;
use plasmavmc_client::settings::VmConfig;
use plasmavmc_core::{BASIC_VOLUMES_OF_VM, Hypervisor};
use plasmavmc_store::records::{ContainerRecord, ImageRecord, ImageReference, MicroVm};
use plasmavmc_store::{Store, Stored, WriteSet, unchanged};

use crate::Scope;
use crate::error::{invalid, precondition};
use crate::image::usable::{usable_container, usable_kernel};

/// `microvm` needs no KVM, so it runs on every node.
const DEFAULT_CONTAINER_HYPERVISOR: &str = "microvm";
/// The size of a container's writable layer. The file takes only the space that is written.
const DEFAULT_LAYER_BYTES: u64 = 1 << 30;
/// Below this, ext4 has no journal.
const MIN_LAYER_BYTES: u64 = 16 << 20;
/// Debian's kernel does not boot with less.
const MIN_CONTAINER_MEMORY_BYTES: u64 = 128 << 20;
/// The limit for a container's command, environment and mounts together, as JSON.
pub(crate) const MAX_CONTAINER_BYTES: usize = 64 << 10;
const MAX_TTL_S: u32 = 366 * 24 * 3600;

pub(crate) async fn require_support(store: &Store) -> Result<(), ApiError> {
    let level = iam_client::feature_level::read(store.client()).await?;
    MICROVMS
        .require(level)
        .map_err(|error| precondition(error.to_string()))
}

fn has_firmware(request: &VmConfig) -> bool {
    ["", Hypervisor::KVM.as_str()].contains(&request.hypervisor.as_str())
}

/// Fills in a user's request from its image. A container image moves from `image` to `container.image`, because
/// the root disk is not made from it.
pub(super) fn apply_defaults(request: &mut VmConfig, image: &ImageDefaults) -> Result<(), ApiError> {
    if image.container.is_some() && !request.image.is_empty() {
        let name = std::mem::take(&mut request.image);
        let container = request.container.get_or_insert_default();
        if !container.image.is_empty() && container.image != name {
            return Err(invalid("`image` and `container.image` differ").hint("give one of them"));
        }
        container.image = name;
    }
    if let Some(container) = &request.container {
        let unnamed_mounts = container.mounts.iter().filter(|mount| mount.volume.is_none());
        if unnamed_mounts.count() > request.data_disks.as_ref().map_or(0, Vec::len) {
            return Err(invalid("a mount has neither a `volume` nor a data disk").hint("name its volume"));
        }
        if request.hypervisor.is_empty() {
            DEFAULT_CONTAINER_HYPERVISOR.clone_into(&mut request.hypervisor);
        }
        if request.disk_bytes == 0 {
            request.disk_bytes = DEFAULT_LAYER_BYTES;
        }
    }
    if request.kernel.is_none() && !has_firmware(request) {
        let fallback = request.container.as_ref().map(|_| DEFAULT_KERNEL.to_owned());
        request.kernel = image.kernel.clone().or(fallback);
    }
    Ok(())
}

/// The validated kernel and container of a request.
#[derive(Clone, Debug, Default)]
pub struct Boot {
    pub microvm: MicroVm,
    /// The existing volumes that the container mounts, in the order of its mounts.
    pub volumes: Vec<String>,
    /// Guards that fail the transaction if one of the images has changed since it was read.
    pub image_guards: WriteSet,
}

impl Boot {
    pub async fn from_request(scope: &Scope<'_>, request: &VmConfig) -> Result<Self, ApiError> {
        let mut boot = Self::default();
        if request.kernel.is_none() && request.container.is_none() && request.ttl_s.is_none() {
            return Ok(boot);
        }
        require_support(scope.store).await?;
        check_request(request)?;
        if let Some(container) = &request.container {
            // `image` is still set if it names no container image, which this lookup reports.
            let name = if container.image.is_empty() {
                &request.image
            } else {
                &container.image
            };
            let (image, config) = usable_container(scope, name).await?;
            check_container_vm(request, container, &image.value)?;
            let mut settings = complete(container, &config)?;
            settings.image_sha256 = Some(image.value.sha256.clone());
            // Existing volumes are attached before the data disks.
            settings.mounts.sort_by_key(|mount| mount.volume.is_none());
            boot.volumes = settings
                .mounts
                .iter_mut()
                .filter_map(|mount| mount.volume.take())
                .collect();
            let image = boot.use_image(&image);
            boot.microvm.container = Some(Box::new(ContainerRecord { image, settings }));
        }
        if let Some(name) = &request.kernel {
            boot.microvm.kernel = Some(boot.use_image(&usable_kernel(scope, name).await?));
        }
        Ok(boot)
    }

    fn use_image(&mut self, image: &Stored<ImageRecord>) -> ImageReference {
        self.image_guards
            .guards
            .push(unchanged(&image.value.key(), image.revision));
        ImageReference::from(&image.value)
    }
}

fn check_request(request: &VmConfig) -> Result<(), ApiError> {
    if request
        .ttl_s
        .is_some_and(|ttl_s| !(1..=MAX_TTL_S).contains(&ttl_s))
    {
        return Err(invalid("invalid time to live").hint("use 1 second to 366 days"));
    }
    if has_firmware(request) && (request.kernel.is_some() || request.container.is_some()) {
        return Err(invalid(
            "a VM on `kvm` boots from its disk, so it cannot have a kernel or container image",
        )
        .hint("use the hypervisor `microvm` or `firecracker`"));
    }
    Ok(())
}

/// Refuses the parts of a request that a container would ignore or could not start with.
fn check_container_vm(
    request: &VmConfig,
    container: &Container,
    image: &ImageRecord,
) -> Result<(), ApiError> {
    if container
        .image_sha256
        .as_ref()
        .is_some_and(|sha256| *sha256 != image.sha256)
    {
        return Err(precondition(format!(
            "image `{}` has other contents than the container needs",
            image.name
        ))
        .hint("import the original image under that name"));
    }
    if !request.image.is_empty() || !request.user_data.is_empty() {
        return Err(invalid("a container has neither a disk image nor user data")
            .hint("omit them, and configure the container with its command and environment"));
    }
    if request.disk_bytes < MIN_LAYER_BYTES || request.memory_bytes < MIN_CONTAINER_MEMORY_BYTES {
        let message = format!(
            "a container needs at least {} MiB of memory and {} MiB of disk",
            MIN_CONTAINER_MEMORY_BYTES >> 20,
            MIN_LAYER_BYTES >> 20
        );
        return Err(invalid(message).hint("give it more with `--memory` and `--disk`"));
    }
    Ok(())
}

/// Completes a request from its image, as `docker run` does. Completing the result again changes nothing.
fn complete(request: &Container, image: &ContainerImage) -> Result<Container, ApiError> {
    let mut container = request.clone();
    if request.command.is_empty() && request.entrypoint.is_none() {
        container.command.clone_from(&image.command);
    }
    let entrypoint = container.entrypoint.replace(Vec::new());
    container
        .command
        .splice(..0, entrypoint.unwrap_or_else(|| image.entrypoint.clone()));
    for (name, value) in &image.env {
        container.env.entry(name.clone()).or_insert_with(|| value.clone());
    }
    container.user.get_or_insert_with(|| image.user.clone());
    container
        .working_dir
        .get_or_insert_with(|| image.working_dir.clone());
    container
        .stop_signal
        .get_or_insert_with(|| image.stop_signal.clone());
    check_container(&container)?;
    Ok(container)
}

fn check_container(container: &Container) -> Result<(), ApiError> {
    if container.command.first().is_none_or(String::is_empty) {
        return Err(
            invalid("the container has no command, and its image has no default")
                .hint("give one, as in `hearth run IMAGE -- COMMAND`"),
        );
    }
    if container
        .env
        .keys()
        .any(|name| name.is_empty() || name.contains('='))
    {
        return Err(invalid(
            "the name of an environment variable must not be empty or contain `=`",
        ));
    }
    let variables = container.env.iter().flat_map(|(name, value)| [name, value]);
    let mut texts = container
        .command
        .iter()
        .chain(variables)
        .chain(&container.working_dir);
    if texts.any(|text| text.contains('\0'))
        || serde_json::json!(container).to_string().len() > MAX_CONTAINER_BYTES
    {
        let limit_kib = MAX_CONTAINER_BYTES >> 10;
        let message =
            format!("a container's command and environment must have at most {limit_kib} KiB, and no NUL");
        return Err(invalid(message).hint("put larger data into the image or a volume"));
    }
    check_mounts(&container.mounts)
}

fn check_mounts(mounts: &[Mount]) -> Result<(), ApiError> {
    if mounts.len() > BASIC_VOLUMES_OF_VM {
        return Err(invalid(format!(
            "a container has at most {BASIC_VOLUMES_OF_VM} mounts"
        )));
    }
    let mut paths = BTreeSet::new();
    let mut volumes = BTreeSet::new();
    for Mount { path, volume, .. } in mounts {
        let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
        let is_plain = !path.contains('\0') && !names.iter().any(|name| matches!(*name, "." | ".."));
        if !path.starts_with('/') || !is_plain || matches!(names[..], [] | ["proc" | "sys" | "dev", ..]) {
            return Err(
                invalid(format!("a volume cannot be mounted at `{}`", path.escape_debug()))
                    .hint("use an absolute path such as /data, outside /proc, /sys and /dev"),
            );
        }
        if !paths.insert(names) || volume.as_ref().is_some_and(|volume| !volumes.insert(volume)) {
            return Err(invalid(format!(
                "the mount at `{path}` repeats a path or a volume"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn completed(request: Value) -> Result<Container, ApiError> {
        let image = json!({ "entrypoint": ["init"], "command": ["serve"], "env": { "A": "1", "B": "2" }, "user": "app" });
        complete(
            &serde_json::from_value(request).unwrap(),
            &serde_json::from_value(image).unwrap(),
        )
    }

    #[test]
    fn a_request_overrides_its_image_as_under_docker() {
        for (request, expected) in [
            (json!({}), vec!["init", "serve"]),
            (json!({ "command": ["check"] }), vec!["init", "check"]),
            (json!({ "entrypoint": ["sh"] }), vec!["sh"]),
            (json!({ "entrypoint": [], "command": ["ls"] }), vec!["ls"]),
        ] {
            let container = completed(request).unwrap();
            assert_eq!(container.command, expected);
            // A restore sends the completed form.
            assert_eq!(completed(json!(container)).unwrap(), container);
        }
        let container = completed(json!({ "env": { "B": "" }, "user": "" })).unwrap();
        assert_eq!(json!(container.env), json!({ "A": "1", "B": "" }));
        assert_eq!(container.user.as_deref(), Some(""));
    }

    #[test]
    fn invalid_containers_are_refused() {
        for request in [
            json!({ "entrypoint": [] }),
            json!({ "command": ["a\0"] }),
            json!({ "env": { "A=": "" } }),
            json!({ "env": { "A": "x".repeat(MAX_CONTAINER_BYTES) } }),
            json!({ "mounts": [{ "path": "data" }] }),
            json!({ "mounts": [{ "path": "//" }] }),
            json!({ "mounts": [{ "path": "/a/../proc" }] }),
            json!({ "mounts": [{ "path": "/a" }, { "path": "/a/" }] }),
            json!({ "mounts": [{ "path": "/a", "volume": "v" }, { "path": "/b", "volume": "v" }] }),
        ] {
            assert!(completed(request.clone()).is_err(), "{request}");
        }
    }
}
