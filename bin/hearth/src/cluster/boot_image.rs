//! Locates the installer files for `hearth metal publish`. The installer is either Debian-based or the result
//! of `nix build ./nix#netboot`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use hearth_types::ErrorKind;
use kindling_client::manifest::{ARTIFACTS, INITRD, KERNEL, NIX_CACHE, NIX_CACHE_INFO};

use crate::failure::fail;

/// The iPXE script of a NixOS installer. A directory without it holds a Debian-based installer.
const NIXOS_SCRIPT: &str = "netboot.ipxe";
/// A NixOS installer with this kernel argument looks for its binary cache beside the script. Earlier ones have
/// the systems in their initramfs.
const SCRIPT_URL_ARG: &str = "hearth.script=";

/// An installer's files.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BootImage {
    /// The name that each file is served under, and its local path.
    pub(super) files: Vec<(&'static str, PathBuf)>,
    /// Kernel arguments that the installer needs in order to boot.
    pub(super) kernel_args: Vec<String>,
    /// The Nix binary cache with the machines' systems, if the installer needs one.
    pub(super) nix_cache: Option<PathBuf>,
}

impl BootImage {
    pub(super) fn find(directory: &Path) -> Result<Self> {
        let script = directory.join(NIXOS_SCRIPT);
        let image = if script.is_file() {
            let text = std::fs::read_to_string(&script)
                .with_context(|| format!("cannot read `{}`", script.display()))?;
            Self::from_nixos_script(directory, &text).ok_or_else(|| {
                fail(
                    ErrorKind::InvalidArgument,
                    format!("`{}` has no `kernel` line with `init=`", script.display()),
                    "publish the result of `nix build ./nix#netboot`",
                )
            })?
        } else {
            let files = ARTIFACTS.map(|name| (name, directory.join(name))).into();
            Self {
                files,
                kernel_args: Vec::new(),
                nix_cache: None,
            }
        };
        if let Some((_, missing)) = image.files.iter().find(|(_, path)| !path.is_file()) {
            return Err(fail(
                ErrorKind::NotFound,
                format!("file `{}` not found", missing.display()),
                "`./hearth metal image` builds the files and publishes them",
            ));
        }
        if let Some(cache) = &image.nix_cache
            && !cache.join(NIX_CACHE_INFO).is_file()
        {
            return Err(fail(
                ErrorKind::NotFound,
                format!(
                    "`{}` is not the binary cache with the machines' systems",
                    cache.display()
                ),
                "copy the whole result of `nix build ./nix#netboot` and follow its links, as `rsync -rL result/` does",
            ));
        }
        Ok(image)
    }

    /// Parses the script's line `kernel FILE ARGUMENT...`. Returns `None` if there is no such line, or if it
    /// lacks `init=`.
    fn from_nixos_script(directory: &Path, script: &str) -> Option<Self> {
        let kernel_line = script
            .lines()
            .find_map(|line| line.trim().strip_prefix("kernel "))?;
        let mut words = kernel_line.split_whitespace();
        let kernel = directory.join(words.next()?);
        // Drop `initrd=` and iPXE variables. Kindling, the service that serves the installer, has its own
        // boot script, which names the initrd itself and sets no variables.
        let words = words.filter(|word| !word.starts_with("initrd=") && !word.contains("${"));
        let kernel_args: Vec<String> = words.map(str::to_owned).collect();
        if !kernel_args.iter().any(|word| word.starts_with("init=")) {
            return None;
        }
        Some(Self {
            files: vec![(KERNEL, kernel), (INITRD, directory.join(INITRD))],
            kernel_args,
            nix_cache: kernel_line
                .contains(SCRIPT_URL_ARG)
                .then(|| directory.join(NIX_CACHE)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_arguments_of_a_nixos_image_are_read_from_its_script() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, text| std::fs::write(dir.path().join(name), text).unwrap();
        let error = || BootImage::find(dir.path()).unwrap_err().to_string();

        write(NIXOS_SCRIPT, "#!ipxe\nkernel bzImage quiet\n");
        assert!(error().contains("init="));

        write(
            NIXOS_SCRIPT,
            "#!ipxe\n# the kernel line\nkernel bzImage init=/nix/store/x/init initrd=initrd root=fstab ${cmdline}\ninitrd initrd\nboot\n",
        );
        write("bzImage", "");
        assert!(error().contains("initrd` not found"));

        write("initrd", "");
        let image = BootImage::find(dir.path()).unwrap();
        assert_eq!(image.kernel_args, ["init=/nix/store/x/init", "root=fstab"]);
        assert_eq!(image.files[0], (KERNEL, dir.path().join("bzImage")));
        assert_eq!(image.nix_cache, None);

        write(
            NIXOS_SCRIPT,
            "kernel bzImage init=/init hearth.script=${filename}\n",
        );
        assert!(error().contains("not the binary cache"));
        std::fs::create_dir(dir.path().join("cache")).unwrap();
        write("cache/nix-cache-info", "");
        let image = BootImage::find(dir.path()).unwrap();
        assert_eq!(image.kernel_args, ["init=/init"]);
        assert_eq!(image.nix_cache, Some(dir.path().join("cache")));
    }
}
