//! Tests containers and kernel images in the provider.
//!
//! Covers: sdk/, terraform/

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform, Requirement, tiny_image_with_kernels};

use super::tofu::{self, Tofu};

const NEEDS: &[Requirement] = &[
    Requirement::Program("umoci", "umoci"),
    Requirement::Program("sqfstar", "squashfs-tools"),
];
const IMAGE_SCRIPT: &str =
    "umoci init --layout oci; umoci new --image oci:1; umoci insert --image oci:1 /bin/busybox /busybox
    tar -C oci -cf app.tar .";
const MAIN: &str = r#"
terraform {
  required_providers {
    hearth = { source = "hearth.internal/hearth/hearth" }
  }
}
resource "hearth_image" "kernel" {
  name        = "linux"
  source_file = "KERNEL_FILE"
}
resource "hearth_image" "app" {
  name        = "app"
  source_file = "IMAGE_FILE"
}
resource "hearth_vm" "app" {
  name      = "app"
  image     = hearth_image.app.id
  kernel    = hearth_image.kernel.name
  ttl       = 3600
  running   = false
  container = { command = ["/busybox", "sleep", "1"] }
}
"#;

#[test]
fn a_changed_container_is_replaced() -> Result<()> {
    let Some(mirror) = tofu::install()? else {
        return Ok(());
    };
    let kernel = tiny_image_with_kernels()?.with_file_name("microvm-kernel.tar");
    Platform::light_scenario(NEEDS, |platform| {
        platform.up("--nodes 1 --no-first-vm")?;
        let directory = platform.sandbox().path();
        Cmd::new("sh").arg("-ec").arg(IMAGE_SCRIPT).dir(directory).ok()?;
        let main = MAIN
            .replace("KERNEL_FILE", &kernel.to_string_lossy())
            .replace("IMAGE_FILE", &directory.join("app.tar").to_string_lossy());
        let tofu = Tofu::prepare(platform, &mirror, "containers", &[("main.tf", &main)])?;
        tofu.converge()?;
        let first = platform.json("vm show app")?;
        ensure!(
            first["kernel"] == "linux" && first["expires_at"].is_string(),
            "{first}"
        );

        tofu.write("main.tf", &main.replace("sleep", "echo"))?;
        tofu.converge()?;
        let second = platform.json("vm show app")?;
        ensure!(
            second["id"] != first["id"] && second["container"]["command"][1] == "echo",
            "{second}"
        );
        tofu.command("destroy -auto-approve").ok().map(drop)
    })
}
