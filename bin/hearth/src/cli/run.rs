//! Arguments of `hearth run`.

use clap::Args;
use plasmavmc_client::container::Mount;
use plasmavmc_client::types::RestartPolicy;

use super::labels::NewLabels;
use super::values::{self, key_value_pair, restart_policy, size};

#[derive(Args)]
pub(crate) struct Run {
    /// A container image from `hearth image list`, or oci://REGISTRY/REPOSITORY:TAG, which is imported on first use
    #[arg(value_name = "IMAGE|oci://REFERENCE")]
    pub(crate) source: String,
    /// The command and its arguments, which follow the entry point (default: the image's)
    #[arg(last = true)]
    pub(crate) command: Vec<String>,
    /// Leave the VM running, and show it
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Name of the VM (default: a random one)
    #[arg(long)]
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) labels: NewLabels,
    /// Delete the VM after this time (default: 24h; with --detach, never)
    #[arg(long, value_name = "DURATION", value_parser = values::duration::<u32>)]
    pub(crate) ttl: Option<u32>,
    /// Restart policy: on-failure (default), always or never
    #[arg(long, value_name = "POLICY", value_parser = restart_policy, requires = "detach")]
    pub(crate) restart: Option<RestartPolicy>,
    /// Program that replaces the image's entry point and command; empty for none
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) entrypoint: Option<String>,
    /// Environment variable (repeatable). Without a value, it is taken from this program's environment
    #[arg(short, long, value_name = "KEY[=VALUE]", value_parser = variable)]
    pub(crate) env: Vec<(String, String)>,
    /// User and group, by name or number (default: the image's)
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub(crate) user: Option<String>,
    /// Directory in which the command starts (default: the image's)
    #[arg(short, long, value_name = "DIRECTORY")]
    pub(crate) workdir: Option<String>,
    /// Mount a detached volume; a blank one is formatted with ext4 (repeatable)
    #[arg(short, long, value_name = "VOLUME:PATH[:ro]", value_parser = mount)]
    pub(crate) volume: Vec<Mount>,
    /// Virtual CPUs (default: 1)
    #[arg(long)]
    pub(crate) cpus: Option<u32>,
    /// Memory, from 128MiB (default: 256MiB)
    #[arg(long, value_parser = size)]
    pub(crate) memory: Option<u64>,
    /// Size of the writable layer (default: 1GiB)
    #[arg(long, value_parser = size)]
    pub(crate) disk: Option<u64>,
    /// Private network (default: the network that all projects share)
    #[arg(long)]
    pub(crate) network: Option<String>,
    /// Security group (repeatable; default: the project's default group)
    #[arg(long)]
    pub(crate) security_group: Vec<String>,
    /// Hypervisor: microvm (default) or firecracker
    #[arg(long)]
    pub(crate) hypervisor: Option<String>,
    /// Kernel image (default: the image's, else microvm-kernel)
    #[arg(long, value_name = "IMAGE")]
    pub(crate) kernel: Option<String>,
    /// Require a node label (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value_pair)]
    pub(crate) node_label: Vec<(String, String)>,
}

fn variable(text: &str) -> Result<(String, String), String> {
    if let Some((name, value)) = text.split_once('=') {
        return Ok((name.to_owned(), value.to_owned()));
    }
    let value = std::env::var(text).map_err(|error| format!("{error}; use KEY=VALUE"))?;
    Ok((text.to_owned(), value))
}

fn mount(text: &str) -> Result<Mount, &'static str> {
    let (volume, path, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        [volume, path] | [volume, path, "rw"] => (volume, path, false),
        [volume, path, "ro"] => (volume, path, true),
        _ => return Err("use VOLUME:PATH or VOLUME:PATH:ro, such as data:/var/lib/app"),
    };
    if volume.is_empty() || volume.starts_with(['/', '.', '~']) {
        return Err("a local directory cannot be mounted; name a volume from `hearth volume list`");
    }
    let mut mount = Mount::default();
    mount.volume = Some(volume.to_owned());
    path.clone_into(&mut mount.path);
    mount.read_only = read_only;
    Ok(mount)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_names_a_volume_and_a_known_mode() {
        assert!(mount("data:/data:ro").unwrap().read_only);
        assert_eq!(mount("data:/data").unwrap().path, "/data");
        for text in ["data", "./data:/data", "/data:/data", ":/data", "data:/data:z"] {
            assert!(mount(text).is_err(), "{text}");
        }
    }
}
